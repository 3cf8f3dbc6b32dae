//! `homing top`: feeds views to the dashboard and executes its keyboard commands.

use std::pin::pin;
use std::sync::mpsc;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use protocol::api::client::unexpected_reply;
use protocol::api::{MoveRequest, Request, Response, Target};
use rustix::process::{Pid, Signal, kill_process};
use time::UtcOffset;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{interval, sleep, timeout};
use tui::terminal::Terminal;
use tui::{App, Event, Request as DashboardCommand, RequestOutcome, Theme};

use super::args::{Color, CommonArgs};
use super::flows::FlowMeter;
use super::movement::format_why_report;
use super::process_name::ProcessName;
use super::remote::{request_detailed_view, request_home, signal_remote_process};
use super::{OrFail, block_on, connect, fetch_view};

pub(super) fn run_top(common: &CommonArgs) -> Result<(), Failure> {
    // The local UTC offset can be read only while the process is single-threaded.
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    show_dashboard(common, offset, async {
        match signal(SignalKind::terminate()) {
            Ok(mut terminate) => drop(terminate.recv().await),
            Err(_) => std::future::pending().await,
        }
    })
}

/// Shows the dashboard until the user quits or `stop` completes.
pub(super) fn show_dashboard(
    common: &CommonArgs,
    offset: UtcOffset,
    stop: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Failure> {
    // Fetch the first view before switching the terminal's mode, so that a missing agent gives an ordinary error
    // message.
    let first = block_on(fetch_view(common))??;
    let node = first.node.clone();
    let (events, received) = mpsc::channel();
    // This cannot fail, because the receiver is still in scope.
    let _ = events.send(Event::View(first));
    let (feed_common, feed_events) = (common.clone(), events.clone());
    std::thread::spawn(move || feed_views(&feed_common, stop, &feed_events));
    let theme = match common.color {
        Color::Never => Theme::Mono,
        Color::Always => Theme::Default,
        Color::Auto => Theme::from_environment(),
    };
    let failed = |error: &dyn std::error::Error| {
        Failure::from_error(ExitCode::Failed, "cannot show the dashboard", error)
            .with_advice("run it in a terminal, or use `homing ps` and `homing nodes`, which need none")
    };
    let terminal = Terminal::enter_raw_mode().map_err(|error| failed(&error))?;
    let on_command = |command: DashboardCommand| {
        let (common, events, node) = (common.clone(), events.clone(), node.clone());
        std::thread::spawn(move || {
            let outcome = execute_command(&common, &node, &command)
                .map_or_else(|failure| RequestOutcome::Failed(failure.to_string()), RequestOutcome::Done);
            // The dashboard may have exited in the meantime.
            let _ = events.send(Event::RequestDone(command, outcome));
        });
    };
    tui::run(terminal, App::new(theme, offset.whole_seconds()), &received, on_command)
        .map_err(|error| failed(&error))
}

/// Sends the dashboard a snapshot of the cluster, or a connection error, every second until the dashboard or the
/// process exits.
fn feed_views(common: &CommonArgs, stop: impl Future<Output = ()>, events: &mpsc::Sender<Event>) {
    let feeding = block_on(async {
        let mut stop = pin!(async {
            tokio::select! {
                () = stop => {}
                () = feed_conversations(common, events) => {}
            }
        });
        let mut ticker = interval(VIEW_REFRESH_INTERVAL);
        let mut client = None;
        loop {
            tokio::select! {
                _ = ticker.tick() => {}
                () = &mut stop => return drop(events.send(Event::Exit)),
            }
            let fetched = timeout(VIEW_FETCH_TIMEOUT, async {
                let connected = match client.take() {
                    Some(connected) => connected,
                    None => connect(common).await?,
                };
                request_detailed_view(client.insert(connected), false).await
            });
            let event = match fetched.await {
                Ok(Ok(view)) => Event::View(view),
                Ok(Err(failure)) => Event::Disconnected(failure.to_string()),
                Err(_) => Event::Disconnected("the agent does not reply".into()),
            };
            client.take_if(|_| matches!(event, Event::Disconnected(_)));
            if events.send(event).is_err() {
                return;
            }
        }
    });
    if let Err(failure) = feeding {
        // The dashboard may have exited in the meantime.
        let _ = events.send(Event::Disconnected(failure.to_string()));
    }
}

/// Periodically sends the dashboard the data flows between programs, until it exits. Forwarded system calls are
/// omitted, since the dashboard shows them separately.
async fn feed_conversations(common: &CommonArgs, events: &mpsc::Sender<Event>) {
    let mut meter = FlowMeter::default();
    loop {
        // Ignore errors: the view feed already reports an unresponsive agent.
        let mut conversations = meter.sample(common).await.unwrap_or_default();
        conversations.retain(|conversation| conversation.by != "calls");
        if events.send(Event::Conversations(conversations)).is_err() {
            return;
        }
        sleep(FLOW_REFRESH_INTERVAL).await;
    }
}

/// Executes a command that the user has given in the dashboard on `node`. Returns the text to show as its result.
fn execute_command(common: &CommonArgs, node: &str, command: &DashboardCommand) -> Result<String, Failure> {
    let (process, request) = match command {
        DashboardCommand::Move { process, node } => {
            (process, move_request(process.pid, Target::Node(node.clone())))
        }
        DashboardCommand::Home { process } => (process, move_request(process.pid, Target::Home)),
        DashboardCommand::Why { process } => (process, Request::Why { pid: process.pid, node: None }),
        DashboardCommand::Signal { process, signal } => {
            let process = ProcessName::seen_from(node, process);
            if process.home.is_some() {
                block_on(signal_remote_process(common, &process, signal.number()))??;
            } else {
                send_signal(process.pid, signal.number(), &format!("cannot execute the command: {command}"))?;
            }
            return Ok(format!("done: {command}"));
        }
        DashboardCommand::Quit => return Ok(String::new()),
    };
    match block_on(request_home(common, &ProcessName::seen_from(node, process), &request))?? {
        Response::Moved { from, report } => {
            Ok(format!("moved {from} -> {}, epoch {}", report.at, report.epoch))
        }
        Response::AlreadyThere { at } => Ok(format!("the process is at {at} already")),
        Response::Why(report) => Ok(format_why_report(&report)),
        other => Err(unexpected_reply(&other)),
    }
}

fn move_request(pid: u32, to: Target) -> Request {
    Request::Move(MoveRequest { pid, to, dry_run: false, wait: true })
}

/// Sends a signal to a process by its PID at home, with the user's own permissions. `what` is the first line of any
/// error.
fn send_signal(pid: u32, number: i32, what: &str) -> Result<(), Failure> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    match pid.zip(Signal::from_named_raw(number)) {
        Some((pid, signal)) => kill_process(pid, signal).or_fail(what),
        None => Err(Failure::new(ExitCode::Failed, what, "there is no such process")),
    }
}

const VIEW_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Refresh interval of the dashboard's data flows. Each refresh makes the homes read their programs' descriptors.
const FLOW_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

const VIEW_FETCH_TIMEOUT: Duration = Duration::from_secs(3);
