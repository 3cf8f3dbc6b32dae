//! The command line: parses the arguments, sends requests to the agent and prints the results. Data goes to standard
//! output, and messages go to standard error.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process;
use std::time::Duration;

use clap::Parser;
use machine::config::{NodeFile, read_json};
use machine::exit::{ExitCode, Failure};
use machine::{address, cgroup, priority};
use protocol::api::client::{Client, unexpected};
use protocol::api::{Request, Response};
use protocol::view::View;
use transport::version::Versions;
use wardens::Side;

use crate::agent::{self, AgentError};
use crate::hardening;
use crate::mover::place::Reserve;
use args::{AgentArgs, CaVerb, Cli, Common, RaftVerb, Verb};
use output::{print, print_json, print_status, print_table, start_logging, use_colour};
use warden_args::WardenArgs;

pub mod args;
mod ca;
mod cluster;
mod dev;
mod doctor;
mod drain;
mod flows;
pub mod jobs;
mod move_job;
mod movement;
mod output;
pub mod port;
mod process_tree;
mod run;
mod show;
mod table;
mod testload;
mod token;
mod top;
mod usage;
mod values;
pub mod warden_args;

/// Runs `homing` with these arguments, starting with the program name, and returns the exit code.
pub fn main(args: impl IntoIterator<Item = OsString>) -> process::ExitCode {
    let args: Vec<OsString> = args.into_iter().collect();
    let cli = match Cli::try_parse_from(&args) {
        Ok(cli) => cli,
        Err(error) => return usage::report(&error, &args).into(),
    };
    // These verbs report errors to their parent process themselves, because standard error belongs to the parent.
    match &cli.verb {
        Verb::NodeInit { spec } => return crate::dev::init::main(spec).into(),
        Verb::JobProgram { record } => return ::jobs::program::main(record).into(),
        Verb::DevDaemon { nodes, balance } => {
            return crate::dev::daemon::main(&dev::paths(&cli.common), *nodes, *balance).into();
        }
        _ => {}
    }
    dispatch(cli)
        .inspect_err(output::print_failure)
        .map_or_else(|failure| failure.code, |()| ExitCode::Done)
        .into()
}

fn dispatch(Cli { common, verb }: Cli) -> Result<(), Failure> {
    match verb {
        Verb::Init(args) => cluster::init(&common, args),
        Verb::Join(args) => run_verb(&common, cluster::join(&common, args)),
        Verb::Leave(args) => run_verb(&common, cluster::leave(&common, args.force)),
        Verb::Agent(args) => run_agent(&common, args),
        Verb::Run(args) => {
            let registered = run_verb(&common, run::register(&common, &args));
            registered.map_err(|failure| Failure { code: ExitCode::NotStarted, ..failure })?;
            Err(::jobs::start::exec_program(&args.command, args.cpu_baseline))
        }
        Verb::Ps(args) => show::ps(&common, &args),
        Verb::Nodes(args) => run_verb(&common, show::nodes(&common, args.json)),
        Verb::Move(args) => run_verb(&common, movement::migrate(&common, &args)),
        Verb::Pin(args) => run_verb(&common, movement::pin(&common, args.pid, true)),
        Verb::Unpin(args) => run_verb(&common, movement::pin(&common, args.pid, false)),
        Verb::Drain(args) => run_verb(&common, drain::drain(&common, &args)),
        Verb::Undrain { node } => run_verb(&common, drain::undrain(&common, &node)),
        Verb::Reclaim => run_verb(&common, drain::reclaim(&common)),
        Verb::Block => run_verb(&common, drain::block(&common, true)),
        Verb::Unblock => run_verb(&common, drain::block(&common, false)),
        Verb::Bring => run_verb(&common, drain::bring(&common)),
        Verb::Best { mem } => run_verb(&common, drain::best(&common, mem.map(|mem| mem.in_bytes(&common)))),
        Verb::Why(args) => run_verb(&common, movement::why(&common, &args)),
        Verb::Submit(args) => run_verb(&common, jobs::submit(&common, *args)),
        Verb::Jobs(args) => jobs::jobs(&common, &args),
        Verb::Logs(args) => run_verb(&common, jobs::logs(&common, args)),
        Verb::Attach(args) => run_verb(&common, exit_with_status(jobs::attach(&common, args))),
        Verb::Wait(args) => run_verb(&common, exit_with_status(jobs::wait(&common, args))),
        Verb::Kill(args) => run_verb(&common, jobs::kill(&common, args)),
        Verb::Hold(args) => run_verb(&common, jobs::hold(&common, args)),
        Verb::Resume(args) => run_verb(&common, jobs::resume(&common, args)),
        Verb::Cancel(args) => run_verb(&common, jobs::cancel(&common, args)),
        Verb::JobParent { record } => {
            start_logging(false, true);
            priority::reset();
            rustix::process::setsid().or_fail("cannot create a new session (setsid)")?;
            ::jobs::parent::main(&record, run::notify_task_changed)
        }
        Verb::Doctor(args) => doctor::doctor(&common, args.json),
        Verb::Flows(args) => run_verb(&common, flows::flows(&common, args.json)),
        Verb::Top => top::top(&common),
        Verb::Dev(args) => dev::dev(&common, &args),
        Verb::Events(args) => show::events(&common, &args),
        Verb::Testload(args) => testload::testload(&args),
        Verb::Token(verb) => run_verb(&common, cluster::token(&common, verb)),
        Verb::Node(verb) => run_verb(&common, cluster::node(&common, verb)),
        Verb::Ca(CaVerb::Show(args)) => run_verb(&common, ca::show(&common, args.json)),
        Verb::Ca(CaVerb::Rotate(args)) => run_verb(&common, ca::rotate(&common, &args)),
        Verb::Raft(RaftVerb::Status(args)) => run_verb(&common, cluster::raft_status(&common, args.json)),
        Verb::Port(verb) => port::port(&common, verb),
        Verb::Relay { settings } => port::relay(&settings),
        Verb::PortWorker => ports::worker::main().or_fail("the relay's port worker failed"),
        Verb::Warden(args) => run_warden(&args),
        Verb::EndWaits { waits } => migration::back::timeouts::enforce_deadlines(&waits)
            .or_fail("cannot enforce the timeouts of pending system calls"),
        Verb::GuestCgroup => {
            crate::service::hold_guest_cgroup().or_fail("cannot hold the control group for guests")
        }
        Verb::Trial => crate::self_test::main(),
        Verb::NodeInit { .. } | Verb::DevDaemon { .. } | Verb::JobProgram { .. } => Ok(()),
    }
}

fn run_agent(common: &Common, args: AgentArgs) -> Result<(), Failure> {
    hardening::close_inherited().or_fail("the agent cannot close inherited descriptors")?;
    start_logging(common.verbose, common.quiet);
    priority::raise();
    hardening::harden_agent().or_fail("the agent cannot protect its memory by becoming non-dumpable")?;

    let saved_listen = node_file(common)?.map(|node| node.listen);
    // Check only a new address. The agent waits for its saved address to come up.
    if let Some(listen) = args.listen.filter(|listen| saved_listen.is_some_and(|saved| saved != *listen)) {
        address::check_listen(listen, None).map_err(|error| {
            Failure::from_error(ExitCode::Failed, "the agent cannot listen on this address", &error)
                .next(error.advice())
        })?;
    }
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("/proc/self/exe"));
    let options = agent::Options {
        dirs: common.dirs(),
        socket: common.agent_socket(),
        listen: args.listen,
        announce: args.announce,
        ports: args.ports,
        allow_root: args.allow_root,
        port_users: args.port_users,
        lease_s: args.lease,
        reserve: Reserve {
            cpu_flags: args.without_cpu,
            guest_memory_bytes: args.guest_memory.map(|memory| memory.in_bytes(common)),
        },
        balancing: agent::BalancingOptions {
            enabled: !args.no_balance,
            cores: args.cpus,
            speed: args.speed,
            shares_machine: args.part,
            owners: args.owner,
        },
        versions: args.speak_version.map_or_else(Versions::for_agents, Versions::with_newest),
        program,
    };
    block_on(agent::serve(options))?.map_err(|error| {
        let next = match &error {
            AgentError::NoNode { .. } => "create a cluster with `homing init`, or join one with `homing join`",
            AgentError::AlreadyRunning { .. } => "use the running agent, or stop it first",
            AgentError::ClonedDisk { .. } => agent::CLONE_FIX_HINT,
            AgentError::Listen { .. } => {
                "check what is using the UDP port: homing doctor. If this machine's address has changed: homing agent --listen IP"
            }
            _ => "run `homing doctor`",
        };
        Failure::from_error(ExitCode::Failed, "the agent cannot serve", &error).next(next)
    })
}

/// Runs this process as a warden, in a separate session and cgroup so that it survives whatever terminates its agent.
fn run_warden(args: &WardenArgs) -> Result<(), Failure> {
    let (side, settings) = args.settings();
    let what = match side {
        Side::Home { pid } => format!("the home warden of process {pid} failed"),
        Side::Guest => "the guest warden failed".to_owned(),
    };
    start_logging(false, true);
    rustix::process::setsid().or_fail(&what)?;
    hardening::harden_warden().or_fail(&what)?;
    let _cgroup_guard = cgroup::leave_agent_cgroup(settings.control.parent().unwrap_or(Path::new("/")));
    wardens::run(side, settings).map_err(|error| Failure::from_error(ExitCode::Failed, what, &error))
}

/// Runs a verb until it completes or `--timeout` expires.
fn run_verb(common: &Common, verb: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    block_on(async {
        let Some(limit) = common.timeout else { return verb.await };
        tokio::time::timeout(limit, verb).await.unwrap_or_else(|_| {
            let why = format!("--timeout of {} has expired", table::duration(limit));
            let failure = Failure::new(ExitCode::UnderWay, "the operation is still under way", why);
            Err(failure.next("the operation may continue; check with: homing ps, homing events"))
        })
    })?
}

/// Exits with a job's status, which `ExitCode` cannot represent.
async fn exit_with_status(status: impl Future<Output = Result<u8, Failure>>) -> Result<(), Failure> {
    match status.await? {
        0 => Ok(()),
        status => process::exit(status.into()),
    }
}

/// Repeats a verb forever, or until `--timeout` expires.
fn repeat<F: Future<Output = Result<(), Failure>>>(
    common: &Common,
    pause: Duration,
    mut verb: impl FnMut() -> F,
) -> Result<(), Failure> {
    block_on(async {
        let forever = async {
            loop {
                verb().await?;
                tokio::time::sleep(pause).await;
            }
        };
        match common.timeout {
            None => forever.await,
            Some(limit) => tokio::time::timeout(limit, forever).await.unwrap_or(Ok(())),
        }
    })?
}

fn block_on<F: Future>(future: F) -> Result<F::Output, Failure> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(DISK_THREADS_MAX).build();
    Ok(runtime.or_fail("cannot start the event loop")?.block_on(future))
}

/// Maximum number of threads for blocking disk I/O. An agent may have hundreds of records to read, but its cgroup may
/// limit the number of threads, which the jobs need.
const DISK_THREADS_MAX: usize = 16;

async fn connect(common: &Common) -> Result<Client, Failure> {
    Client::connect(&common.agent_socket()).await
}

/// Sends one request to the agent, on a new connection.
async fn request_agent(common: &Common, request: &Request) -> Result<Response, Failure> {
    connect(common).await?.request(request, |_, _| {}).await
}

/// Sends a request whose only valid reply is `Ack`.
async fn request_ack(common: &Common, request: &Request) -> Result<(), Failure> {
    match request_agent(common, request).await? {
        Response::Ack => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// Fetches the nodes and managed processes of the cluster, on a new connection.
async fn fetch_view(common: &Common) -> Result<View, Failure> {
    show::view(&mut connect(common).await?, false).await
}

trait OrFail<T> {
    /// Converts an error into a failure with exit code 1. `what` names the operation, and the error is the reason.
    fn or_fail(self, what: &str) -> Result<T, Failure>;
}

impl<T, E: std::fmt::Display> OrFail<T> for Result<T, E> {
    fn or_fail(self, what: &str) -> Result<T, Failure> {
        self.map_err(|error| Failure::new(ExitCode::Failed, what, error))
    }
}

/// Reads the node's configuration file. Returns `None` if this machine is not a node.
fn node_file(common: &Common) -> Result<Option<NodeFile>, Failure> {
    read_json(&common.dirs().node_file()).map_err(|error| {
        Failure::from_error(ExitCode::Failed, "cannot read this node's configuration", &error)
    })
}

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
