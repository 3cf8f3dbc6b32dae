//! Runs the dashboard on a fake cluster, for trying out its display and keys.
//!
//! `demo` runs normally; `demo still` always sends the same view; `demo ends SECONDS` closes the event channel after
//! that time; `demo panics` panics on the first request.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use protocol::view::{
    EventLevel, Flow, FlowKind, LOAD_HISTORY_MAX, LoggedEvent, MoveInProgress, Node, NodeState, Process,
    ProcessState, View,
};
use tui::RequestOutcome;
use tui::terminal::{Terminal, TerminalError};
use tui::{App, Event, Request, Theme, run};

/// Interval between views.
const PERIOD: Duration = Duration::from_secs(1);

/// Duration of a fake migration, in views.
const MOVE_STEPS: u64 = 4;

fn main() -> Result<(), TerminalError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let (is_static, stop_after) = match words[..] {
        ["still"] => (true, None),
        ["ends", seconds] => (false, seconds.parse().ok().map(Duration::from_secs)),
        _ => (false, None),
    };
    let (events, received) = channel();
    let (requests, request_rx) = channel();
    thread::spawn(move || run_source(&events, &request_rx, is_static, stop_after));
    let app = App::new(Theme::from_environment(), 0);
    // Sending fails once the source thread has exited; the dashboard already reports that.
    run(Terminal::enter_raw_mode()?, app, &received, |request| {
        assert!(words != ["panics"], "deliberate panic on request: {request}");
        drop(requests.send(request));
    })
}

/// Sends views and replies to requests until the dashboard exits.
fn run_source(
    events: &Sender<Event>,
    request_rx: &Receiver<Request>,
    is_static: bool,
    stop_after: Option<Duration>,
) {
    let start = Instant::now();
    let mut cluster = Cluster::new();
    loop {
        if stop_after.is_some_and(|stop_after| start.elapsed() >= stop_after)
            || events.send(Event::View(cluster.view.clone())).is_err()
        {
            return;
        }
        let next = Instant::now() + PERIOD;
        while let Ok(request) = request_rx.recv_timeout(next.saturating_duration_since(Instant::now())) {
            let result = cluster.reply(&request);
            if events.send(Event::RequestDone(request, result)).is_err() {
                return;
            }
        }
        thread::sleep(next.saturating_duration_since(Instant::now()));
        if !is_static {
            cluster.step();
        }
    }
}

struct Cluster {
    view: View,
    steps: u64,
}

impl Cluster {
    fn new() -> Cluster {
        let programs = [
            ("python3 fit.py", "ana", 2),
            ("xz -T2 big.tar", "ana", 1),
            ("redis-server *:6379", "redis", 3),
            ("bash ./loop.sh", "li", 1),
            ("sort -k2 words", "li", 2),
            ("java -jar app.jar", "ci", 3),
        ];
        let processes = (41_207..).step_by(97).zip(programs).map(|(pid, (command, user, at))| Process {
            pid,
            command: command.into(),
            user: user.into(),
            home: "n1".into(),
            at: format!("n{at}"),
            state: if at == 1 { ProcessState::Home } else { ProcessState::Away },
            cpu_percent: Some(90.0),
            threads: at * 2,
            rss_bytes: Some(u64::from(pid) * 12_345),
            ..Process::default()
        });
        let nodes = ["n1", "n2", "n3"].map(|name| Node {
            name: name.into(),
            state: NodeState::Ok,
            closed: None,
            cpu_percent: None,
            cpus: 2,
            mem_used_bytes: Some(1 << 30),
            mem_total_bytes: Some(4 << 30),
            guests: 0,
            away: 0,
            rtt_ms: (name != "n1").then_some(0.2),
            last_seen_unix_ms: None,
            load_history: Vec::new(),
            server: None,
        });
        let view = View {
            cluster: "dev".into(),
            node: "n1".into(),
            nodes: nodes.into(),
            processes: processes.collect(),
            ..View::default()
        };
        let mut cluster = Cluster { view, steps: 0 };
        cluster.step();
        cluster
    }

    fn step(&mut self) {
        self.steps += 1;
        let steps = self.steps;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.view.taken_at_unix_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        let wave = |phase: u64| ((steps * 7 + phase * 31) % 100) as f32 / 100.0;
        for (phase, process) in (0..).zip(&mut self.view.processes) {
            process.cpu_percent = Some(60.0 + 40.0 * wave(phase));
            let forwards = process.state == ProcessState::Away;
            process.calls_per_s = if forwards { 1_000.0 * wave(phase + 3) } else { 0.0 };
            process.call_bytes_per_s = process.calls_per_s * 700.0;
        }
        if steps.is_multiple_of(2 * MOVE_STEPS) {
            self.start_move();
        }
        self.advance_moves();
        self.update_totals(wave(5));
    }

    fn start_move(&mut self) {
        let index = usize::try_from(self.steps / (2 * MOVE_STEPS)).unwrap_or(0) % self.view.processes.len();
        let number = 1 + (self.steps / (2 * MOVE_STEPS)) % 3;
        let to = format!("n{number}");
        let process = &mut self.view.processes[index];
        if process.at == to || process.state == ProcessState::Moving {
            return;
        }
        process.state = ProcessState::Moving;
        self.view.moves.push(MoveInProgress {
            process: process.id(),
            from: process.at.clone(),
            to,
            round: 0,
            bytes_sent: 0,
            bytes_total: process.rss_bytes,
            started_unix_ms: self.view.taken_at_unix_ms,
        });
    }

    fn advance_moves(&mut self) {
        let view = &mut self.view;
        for migration in &mut view.moves {
            migration.round += 1;
            migration.bytes_sent += migration.bytes_total.unwrap_or(0) / MOVE_STEPS;
        }
        let done = view.moves.extract_if(.., |migration| u64::from(migration.round) >= MOVE_STEPS);
        for moved in done {
            let found = view.processes.iter_mut().find(|process| process.id() == moved.process);
            let Some(process) = found else { continue };
            process.at = moved.to.clone();
            process.state = if process.at == process.home { ProcessState::Home } else { ProcessState::Away };
            process.epoch += 1;
            process.moves += 1;
            process.last_pause_us = Some(9_000 + u64::from(process.pid) % 7_000);
            let (pid, command) = (process.pid, &process.command);
            view.events.push(LoggedEvent {
                at_unix_ms: view.taken_at_unix_ms,
                level: EventLevel::Info,
                kind: Default::default(),
                user: None,
                process: Some(moved.process),
                node: None,
                text: format!(
                    "{pid} {command}: moved {} -> {}, epoch {}, pause 11 ms",
                    moved.from, moved.to, process.epoch
                ),
            });
        }
    }

    fn update_totals(&mut self, wave: f32) {
        let view = &mut self.view;
        let mut flows = Vec::new();
        for node in &mut view.nodes {
            let here = view.processes.iter().filter(|process| process.at == node.name);
            let load = 30.0 * here.count() as f32 + 10.0 * wave;
            node.cpu_percent = Some(load.min(100.0));
            node.load_history.push(load.min(100.0));
            let surplus = node.load_history.len().saturating_sub(LOAD_HISTORY_MAX);
            node.load_history.drain(..surplus);
            node.last_seen_unix_ms = Some(view.taken_at_unix_ms);
            let away = |process: &&Process| process.at != process.home;
            let guests = view.processes.iter().filter(away).filter(|process| process.at == node.name);
            let calls: f32 = guests.clone().map(|process| process.calls_per_s).sum();
            node.guests = u32::try_from(guests.count()).unwrap_or(u32::MAX);
            let own = view.processes.iter().filter(away).filter(|process| process.home == node.name);
            node.away = u32::try_from(own.count()).unwrap_or(u32::MAX);
            if calls > 0.0 {
                let flow = |from: &str, to: &str, bytes_per_s| Flow {
                    from: from.into(),
                    to: to.into(),
                    kind: FlowKind::Calls,
                    calls_per_s: calls,
                    bytes_per_s,
                };
                flows.push(flow(&node.name, "n1", calls * 500.0));
                flows.push(flow("n1", &node.name, calls * 200.0));
            }
        }
        view.flows = flows;
    }

    fn reply(&self, request: &Request) -> RequestOutcome {
        match request {
            Request::Why { process } => RequestOutcome::Done(format!(
                "{} can move\n  n1  can: yes  (home)\n  n2  can: yes\n  n3  can: yes  load too high for a gain",
                process.pid
            )),
            Request::Quit => RequestOutcome::Done(String::new()),
            _ => RequestOutcome::Failed("this is a demo cluster; nothing was done".to_owned()),
        }
    }
}
