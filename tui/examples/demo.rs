//! Runs the dashboard on a made-up cluster, for trying out its display and keys.
//!
//! `demo` runs normally; `demo still` always sends the same data; `demo ends SECONDS` closes the event channel after
//! that time; `demo panics` panics on the first request.

#[path = "../tests/dashboard/common/sample.rs"]
mod sample;

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

use protocol::view::LOAD_HISTORY_MAX;
use tui::terminal::{Terminal, TerminalError};
use tui::{App, Charset, Event, Request, RequestOutcome, Subscription, Theme, run};

use crate::sample::Sample;

/// Interval between views.
const PERIOD: Duration = Duration::from_secs(1);

/// A message from the dashboard to the source of its data.
enum Message {
    Request(Request),
    Subscription(Subscription),
}

fn main() -> Result<(), TerminalError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (is_static, stop_after) = match words[..] {
        ["still"] => (true, None),
        ["ends", seconds] => (false, seconds.parse().ok().map(Duration::from_secs)),
        _ => (false, None),
    };
    let (events, received) = channel();
    let (messages, inbox) = channel();
    thread::spawn(move || run_source(&events, &inbox, is_static, stop_after));
    let app = App::new(Theme::from_environment(), Charset::from_environment(), 0);
    // Sending fails once the source thread has exited; the dashboard already reports that.
    let on_request = |request: Request| {
        assert!(words != ["panics"], "deliberate panic on request: {request}");
        drop(messages.send(Message::Request(request)));
    };
    let on_subscription =
        |subscription: Subscription| drop(messages.send(Message::Subscription(subscription)));
    run(Terminal::enter_raw_mode()?, app, &received, on_request, on_subscription)
}

/// Sends data and replies to requests until the dashboard exits.
fn run_source(
    events: &Sender<Event>,
    inbox: &Receiver<Message>,
    is_static: bool,
    stop_after: Option<Duration>,
) {
    let start = Instant::now();
    let mut sample = Sample::new();
    let mut subscription = Subscription::default();
    let mut batch = sample.events(&subscription);
    while batch.drain(..).all(|event| events.send(event).is_ok())
        && stop_after.is_none_or(|limit| start.elapsed() < limit)
    {
        match inbox.recv_timeout(PERIOD) {
            Ok(Message::Request(request)) => batch.push(reply(&sample, request)),
            Ok(Message::Subscription(new)) => subscription = new,
            Err(RecvTimeoutError::Timeout) if is_static => {}
            Err(RecvTimeoutError::Timeout) => advance(&mut sample, start.elapsed().as_secs_f32()),
            Err(RecvTimeoutError::Disconnected) => return,
        }
        batch.extend(sample.events(&subscription));
    }
}

fn reply(sample: &Sample, request: Request) -> Event {
    match &request {
        Request::MoveOptions { process } => sample.move_options(process),
        _ => Event::RequestDone(
            request,
            RequestOutcome::Failed("this is a demo cluster; nothing was done".to_owned()),
        ),
    }
}

/// Lets a second pass: loads rise and fall, a migration proceeds, and the log grows.
fn advance(sample: &mut Sample, seconds: f32) {
    let view = &mut sample.view;
    view.taken_at_unix_ms += 1_000;
    for process in view.processes.iter_mut().filter(|process| process.cpu_percent > Some(0.0)) {
        process.cpu_percent = Some(120.0 + 80.0 * (seconds / 5.0 + process.pid as f32).sin());
    }
    for node in view.nodes.iter_mut().filter(|node| node.cpu_percent.is_some()) {
        let here = view.processes.iter().filter(|process| process.at == node.name);
        let load = here.filter_map(|process| process.cpu_percent).sum::<f32>() / node.cpus as f32;
        node.cpu_percent = Some(load);
        node.load_history.push(load);
        let surplus = node.load_history.len().saturating_sub(LOAD_HISTORY_MAX);
        node.load_history.drain(..surplus);
    }
    for moving in &mut view.moves {
        let total = moving.bytes_total.unwrap_or(1);
        moving.bytes_sent = (moving.bytes_sent + total / 12) % total;
    }
    sample.stdout.push_str(&format!("rendered a tile after {seconds:.0} s\n"));
}
