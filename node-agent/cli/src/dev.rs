//! `homing dev`: starts several nodes on this machine, shows their events, and shuts them down.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use machine::config::RUN_DIR;
use machine::exit::{ExitCode, Failure};
use protocol::api::client::{Client, unexpected_reply};
use protocol::api::{Request, Response};
use time::{OffsetDateTime, UtcOffset};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::args::{CommonArgs, DevArgs};
use super::show::event_line;
use super::table::{format_count, format_time_of_day};
use super::{OrFail, block_on, print, top};
use dev_cluster::daemon::protocol::FromDaemon;
use dev_cluster::daemon_client::{DaemonClient, PowerCutRequest, daemon_died_failure};
use dev_cluster::demo::{self, Summary};
use dev_cluster::paths::{DevPaths, node_name};

pub(super) fn run_dev_cluster(common: &CommonArgs, args: &DevArgs) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        let why = "creating namespaces and network interfaces requires root";
        let failure = Failure::new(ExitCode::NotAllowed, CREATE_NODES_ERROR, why);
        return Err(failure.with_advice("sudo homing dev"));
    }
    if args.demo && args.nodes < 2 {
        let why = "a single node has no destination to migrate to";
        let failure = Failure::new(ExitCode::Usage, "cannot run the demo", why);
        return Err(failure.with_advice("use --nodes 2 or more"));
    }
    let homing_exe = std::env::current_exe().or_fail("cannot find the homing program")?;
    // The local UTC offset can be read only while the process is single-threaded.
    let utc_offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    block_on(DevSession { common, args, paths: dev_paths(common), homing_exe, utc_offset }.run())?
}

/// Returns the paths of the dev cluster that these options select.
pub(super) fn dev_paths(common: &CommonArgs) -> DevPaths {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    DevPaths { run_dir: absolute(&common.run_dir), first_agent_socket: absolute(&common.agent_socket()) }
}

/// One invocation of `homing dev`.
struct DevSession<'a> {
    common: &'a CommonArgs,
    args: &'a DevArgs,
    paths: DevPaths,
    homing_exe: PathBuf,
    utc_offset: UtcOffset,
}

impl DevSession<'_> {
    async fn run(&self) -> Result<(), Failure> {
        let stop = stop_on_signals()?;
        self.clean_up_killed_session().await?;
        let started = Instant::now();
        let balance = self.args.balance || self.args.demo;
        let mut daemon = DaemonClient::start(&self.homing_exe, &self.paths, self.args.nodes, balance)?;
        match daemon.recv().await {
            Some(FromDaemon::Ready) => print(&self.welcome_text(started.elapsed()))?,
            Some(FromDaemon::Failed(failure)) => return Err(failure),
            _ => return Err(daemon_died_failure(CREATE_NODES_ERROR)),
        }
        if let Some(limit) = self.args.limit.or(self.args.demo.then_some(demo::DEFAULT_DEMO_DURATION)) {
            let stop = stop.clone();
            tokio::spawn(async move {
                sleep(limit).await;
                stop.send_replace(true);
            });
        }
        let mut deferred = Vec::new();
        let (power_switch, power_cuts) = mpsc::channel(1);
        let outcome = tokio::select! {
            outcome = self.run_foreground(&stop, power_switch) => outcome,
            () = daemon.relay(power_cuts, |message| match self.has_dashboard() {
                // The dashboard owns the screen, so print these messages after it has closed.
                true => deferred.push(message),
                false => self.log(&message),
            }) => return Err(daemon_died_failure("the dev nodes have stopped unexpectedly")),
        };
        deferred.iter().for_each(|message| self.log(message));
        let stopped = daemon.stop(|message| self.log(message)).await;
        // Print the summary last, after the dashboard has restored the screen.
        if let Some(summary) = outcome? {
            self.print_summary(&summary);
        }
        stopped
    }

    /// Cleans up after a `homing dev` that was killed. Fails if an agent that `homing dev` did not start is using the
    /// socket.
    async fn clean_up_killed_session(&self) -> Result<(), Failure> {
        if let Some(daemon) = DaemonClient::take_over(&self.paths).await? {
            self.log(
                "a previous `homing dev` was killed; bringing its processes home and stopping its nodes",
            );
            return daemon.stop(|message| self.log(message)).await;
        }
        let socket = &self.paths.first_agent_socket;
        if !self.paths.cluster_dir().exists() && Client::connect(socket).await.is_ok() {
            let why = format!("an agent is already running at {}", socket.display());
            let next = "use that cluster, stop its agent, or choose another directory with --run-dir";
            return Err(Failure::new(ExitCode::Failed, CREATE_NODES_ERROR, why).with_advice(next));
        }
        Ok(())
    }

    /// Runs the demo, dashboard or event log until the user or a signal stops it. Returns the outcome of the demo, if
    /// there was one.
    async fn run_foreground(
        &self,
        stop: &watch::Sender<bool>,
        power_switch: mpsc::Sender<PowerCutRequest>,
    ) -> Result<Option<Summary>, Failure> {
        if !self.args.demo {
            let shown =
                if self.args.tui { self.show_dashboard(stop).await } else { self.print_events(stop).await };
            return shown.map(|()| None);
        }
        let report = |line: &str| {
            if !self.has_dashboard() {
                self.log(line);
            }
        };
        let demo = async {
            let result = demo::run(
                &self.homing_exe,
                &self.paths,
                self.args.nodes,
                power_switch,
                stop.subscribe(),
                report,
            )
            .await;
            stop.send_replace(true);
            result
        };
        let output = async { if self.has_dashboard() { self.show_dashboard(stop).await } else { Ok(()) } };
        let (demo, output) = tokio::join!(demo, output);
        demo.and_then(|summary| output.map(|()| Some(summary)))
    }

    fn has_dashboard(&self) -> bool {
        self.args.tui || (self.args.demo && std::io::stdout().is_terminal())
    }

    async fn show_dashboard(&self, stop: &watch::Sender<bool>) -> Result<(), Failure> {
        let (common, offset, mut stopped) = (self.common.clone(), self.utc_offset, stop.subscribe());
        let task = tokio::task::spawn_blocking(move || {
            top::show_dashboard(&common, offset, async move {
                // A dropped sender also means stop.
                let _ = stopped.wait_for(|&stop| stop).await;
            })
        });
        let result = task.await.or_fail("cannot show the dashboard").flatten();
        stop.send_replace(true);
        result
    }

    fn print_summary(&self, summary: &Summary) {
        let Summary { output, primes, searched_below: below, results, moves, lost_node } = summary;
        let power_cut =
            lost_node.as_ref().map(|node| format!(" and a power cut at {node}")).unwrap_or_default();
        self.log("the workers have finished with this output:");
        // As in `log`, a closed standard output does not make the demo fail.
        let _ = print(&format!("{}\n", output.join("\n")));
        self.log(&format!(
            "{primes} primes below {below}, as a sieve confirms; {results} results came by pipe and by TCP, across {}{power_cut}",
            format_count(*moves, "migration", "s")
        ));
    }

    /// Prints the events of n1's agent as they arrive.
    async fn print_events(&self, stop: &watch::Sender<bool>) -> Result<(), Failure> {
        let mut stopped = stop.subscribe();
        let mut after = 0;
        loop {
            // Keep going if the agent was killed: the daemon reports that, and migrated programs continue to run.
            if let Ok(mut client) = Client::connect(&self.paths.first_agent_socket).await {
                match client.request(&Request::Events { after }, |_, _| {}).await {
                    Ok(Response::Events { events, next }) => {
                        after = next;
                        events.iter().try_for_each(|event| print(&event_line(event, self.utc_offset)))?;
                    }
                    Ok(other) => return Err(unexpected_reply(&other)),
                    Err(failure) => tracing::debug!("{failure}"),
                }
            }
            tokio::select! {
                () = sleep(EVENT_POLL_INTERVAL) => {}
                _ = stopped.wait_for(|&stop| stop) => return Ok(()),
            }
        }
    }

    fn welcome_text(&self, took: Duration) -> String {
        let others: String = (2..=self.args.nodes).map(|number| format!(", {}", node_name(number))).collect();
        let homing = std::env::args().next().unwrap_or_else(|| "homing".into());
        let socket = match self.paths.first_agent_socket == Path::new(RUN_DIR).join("agent.sock") {
            true => String::new(),
            false => format!(" --socket {}", self.paths.first_agent_socket.display()),
        };
        format!(
            "{} nodes ready in {:.2} s: n1 (this machine){others}; from another terminal:\n\x20 {homing}{socket} run -- \
             CMD     start a program, or find a running one with: ps --all\n\x20 {homing}{socket} \
             move PID n2    migrate the program to n2; `home` brings it back\n\x20 {homing}{socket} \
             top            show the dashboard\nCtrl-C brings every process home and stops the \
             nodes\n",
            self.args.nodes,
            took.as_secs_f32(),
        )
    }

    fn log(&self, message: &str) {
        // Ignore a closed standard output: the nodes must still be shut down.
        let time = format_time_of_day(OffsetDateTime::now_utc(), self.utc_offset);
        let _ = print(&format!("{time}  {message}\n"));
    }
}

/// Returns a flag that becomes true on SIGINT, SIGTERM or SIGHUP.
pub(super) fn stop_on_signals() -> Result<watch::Sender<bool>, Failure> {
    let (stop, _) = watch::channel(false);
    for kind in [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()] {
        let mut signals = signal(kind).or_fail("cannot install signal handlers")?;
        let stop = stop.clone();
        tokio::spawn(async move {
            signals.recv().await;
            stop.send_replace(true);
        });
    }
    Ok(stop)
}

const CREATE_NODES_ERROR: &str = "cannot create nodes on this machine";
const EVENT_POLL_INTERVAL: Duration = Duration::from_millis(250);
