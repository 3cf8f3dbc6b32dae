//! A made-up cluster with an example of every state, for the tests and the demo.

use protocol::api::jobs::JobRow;
use protocol::view::{
    Conversation, ConversationEnd, ConversationPath, EventKind, EventLevel, FlowSnapshot, LoggedEvent,
    MoveInProgress, Node, NodeState, NodeTraffic, PortStatus, Process, ProcessDetails, ProcessRef,
    ProcessState, QueueDepth, QueueSummary, RunOutlook, TaskCounts, View, Viewer,
};
use tui::{Event, JobList, LogTail, MoveOption, Subscription, UserUsage};

/// 2026-03-01 12:04:31 UTC.
const NOW_MS: u64 = 1_772_366_671_000;

const GIB: u64 = 1 << 30;
const MIB: f32 = 1_048_576.0;

/// Everything that a caller sends.
pub(crate) struct Sample {
    pub(crate) view: View,
    pub(crate) jobs: Vec<JobRow>,
    /// The tasks of job 88.
    pub(crate) tasks: Vec<JobRow>,
    pub(crate) flows: FlowSnapshot,
    /// The standard output of every task.
    pub(crate) stdout: String,
}

impl Sample {
    pub(crate) fn new() -> Sample {
        let view = view();
        let flows = flows(&view.processes);
        let render = JobRow {
            waiting: 67,
            running: 1,
            done: 31,
            failed: 1,
            ..job("88", "render", "ana", "running", "")
        };
        let task = |id: &str, state: &str, note: &str| JobRow {
            id: id.into(),
            state: state.into(),
            note: note.into(),
            ..render.clone()
        };
        let tasks = vec![
            task("88_1", "done", ""),
            task("88_7", "failed", "exit status 1"),
            JobRow { home: Some("alpha".into()), pid: Some(4410), ..task("88_31", "running", "") },
        ];
        let jobs = vec![
            JobRow { ended_unix_ms: Some(NOW_MS - 9_000), done: 1, ..job("87", "prep", "ana", "done", "") },
            JobRow { array: Some("1-100".into()), ..render },
            JobRow { waiting: 1, ..job("89", "report", "ana", "waiting", "waits for job 88") },
            JobRow {
                waiting: 1,
                ..job(
                    "90",
                    "fit",
                    "bob",
                    "waiting",
                    "no node has 40G of memory free; alpha has the most, 11G",
                )
            },
        ];
        Sample { view, jobs, tasks, flows, stdout: "loading scene harbour\n".into() }
    }

    /// Returns one round of the events for a subscription.
    pub(crate) fn events(&self, subscription: &Subscription) -> Vec<Event> {
        let list = |rows: &[JobRow]| JobList { rows: rows.to_vec(), ..JobList::default() };
        let mut events = vec![Event::View(Box::new(self.view.clone())), Event::Jobs(list(&self.jobs))];
        if subscription.flows {
            events.push(Event::Flows(self.flows.clone()));
        }
        if subscription.usage {
            events.push(Event::Usage(vec![UserUsage { user: "ana".into(), core_hours: 212.0 }]));
        }
        if let Some(job) = subscription.tasks_of.clone() {
            events.push(Event::Tasks { job, tasks: list(&self.tasks) });
        }
        if let Some(task) = subscription.log_of.clone() {
            let stderr = if task == "88_7" { "error: frame 7: texture sea.png not found\n" } else { "" };
            events.push(Event::Log(LogTail {
                task,
                stdout: self.stdout.clone(),
                stderr: stderr.into(),
                ..LogTail::default()
            }));
        }
        events
    }

    /// Returns the ranking of the nodes for a process: those that respond, in the order of the view.
    pub(crate) fn move_options(&self, process: &ProcessRef) -> Event {
        let at = self.view.processes.iter().find(|listed| listed.id() == *process).map(|listed| &listed.at);
        let options = self.view.nodes.iter().filter(|node| Some(&node.name) != at).map(|node| MoveOption {
            node: node.name.clone(),
            refusal: (node.state == NodeState::Lost).then(|| "it does not respond".to_owned()),
            note: String::new(),
        });
        Event::MoveOptions { process: process.clone(), options: options.collect() }
    }
}

fn view() -> View {
    let lost = Node {
        state: NodeState::Lost,
        cpu_percent: None,
        mem_used_bytes: None,
        last_seen_unix_ms: Some(NOW_MS - 250_000),
        server: Some(false),
        ..node("delta", 0.0)
    };
    let details = |parent, job: Option<&str>, obstacle: Option<&str>| {
        Some(ProcessDetails {
            parent,
            job: job.map(Into::into),
            obstacle: obstacle.map(Into::into),
            obstacle_code: None,
            pinned: false,
            run: job.map(|_| RunOutlook { gain_percent: 250, covered_percent: Some(80), obstacle: None }),
        })
    };
    let child = || details(Some(5120), None, None);
    let processes = vec![
        Process {
            lineage: details(None, Some("88_31"), None),
            ..process(4410, "/opt/render --frame 31", "ana", ["alpha", "charlie"], 400.0)
        },
        Process {
            state: ProcessState::Moving,
            ..process(812, "gmx mdrun", "bob", ["alpha", "alpha"], 100.0)
        },
        process(900, "redis-server", "ana", ["alpha", "bravo"], 0.0),
        process(5120, "sh backup.sh", "bob", ["bravo", "bravo"], 0.0),
        Process { lineage: child(), ..process(5121, "tar c data", "bob", ["bravo", "alpha"], 100.0) },
        Process { lineage: child(), ..process(5122, "xz -9", "bob", ["bravo", "charlie"], 100.0) },
        Process { lineage: child(), ..process(5123, "ssh vault", "bob", ["bravo", "bravo"], 0.0) },
        Process {
            lineage: details(None, None, Some("maps fit.db")),
            ..process(6001, "python3 fit.py", "ana", ["charlie", "charlie"], 100.0)
        },
    ];
    let moved = EventKind::Migrated {
        from: "alpha".into(),
        to: "charlie".into(),
        epoch: 1,
        pause_us: 9_000,
        reason: Some("alpha was crowded".into()),
    };
    let render = ProcessRef { home: "alpha".into(), pid: 4410 };
    let mut events: Vec<LoggedEvent> = (0..5)
        .map(|minute| LoggedEvent {
            process: Some(render.clone()),
            ..event(900 - minute * 60, EventLevel::Info, moved.clone(), "4410 render: moved alpha -> charlie")
        })
        .collect();
    events.push(LoggedEvent {
        node: Some("delta".into()),
        ..event(250, EventLevel::Error, EventKind::Other, "delta is lost")
    });
    events.push(event(100, EventLevel::Info, EventKind::JobStarted { job: 88 }, "job 88 started"));
    let tasks = TaskCounts { running: 1, waiting: 69, failed: 1, cores: 4, held: 0 };
    View {
        cluster: "lab".into(),
        node: "alpha".into(),
        taken_at_unix_ms: NOW_MS,
        nodes: vec![node("alpha", 50.0), node("bravo", 0.0), node("charlie", 75.0), lost],
        processes,
        events,
        moves: vec![MoveInProgress {
            process: ProcessRef { home: "alpha".into(), pid: 812 },
            from: "alpha".into(),
            to: "bravo".into(),
            round: 2,
            bytes_sent: GIB / 2,
            bytes_total: Some(GIB),
            started_unix_ms: NOW_MS - 6_000,
            reason: Some("bravo is idle".into()),
        }],
        viewer: Some(Viewer { uid: 1000, user: "ana".into(), is_in_homing_group: false }),
        reporter_of_removal: None,
        queue: Some(QueueSummary {
            is_available: true,
            total: tasks,
            users: [("ana".to_owned(), tasks)].into(),
        }),
        ..View::default()
    }
}

fn flows(processes: &[Process]) -> FlowSnapshot {
    let end = |index: usize| {
        let Process { home, pid, command, at, .. } = processes[index].clone();
        ConversationEnd { home, pid, at, command: command.split(' ').next().unwrap_or_default().into() }
    };
    let talk =
        |from: usize, to: usize, by: &str, path: ConversationPath, bytes_per_s: Option<f32>| Conversation {
            from: end(from),
            to: end(to),
            by: by.into(),
            connections: 1,
            crosses_nodes: path != ConversationPath::Local,
            is_direct: path == ConversationPath::Direct,
            bytes_per_s,
            path,
            messages_per_s: bytes_per_s.map(|bytes| bytes / 4096.0),
        };
    let cache = PortStatus {
        home: "alpha".into(),
        user: "ana".into(),
        name: "cache".into(),
        kind: "stream".into(),
        server: Some(end(2)),
        clients: 1,
        queue: None,
        bytes_per_s: Some(2.0 * MIB),
        messages_per_s: Some(512.0),
    };
    let queue = Some(QueueDepth { depth: 3, capacity: Some(8) });
    let frames = PortStatus {
        name: "frames".into(),
        kind: "queue".into(),
        server: None,
        queue,
        bytes_per_s: None,
        ..cache.clone()
    };
    let pair =
        |from: &str, to: &str| NodeTraffic { from: from.into(), to: to.into(), ..NodeTraffic::default() };
    FlowSnapshot {
        conversations: vec![
            talk(5, 6, "pipe", ConversationPath::ThroughHome, Some(3.0 * MIB)),
            talk(4, 5, "pipe", ConversationPath::Direct, Some(41.0 * MIB)),
            talk(7, 2, "alpha/ana/cache", ConversationPath::Direct, Some(2.0 * MIB)),
            talk(3, 6, "unix", ConversationPath::Local, None),
        ],
        ports: vec![cache, frames],
        traffic: vec![
            NodeTraffic { direct_bytes_per_s: 41.0 * MIB, ..pair("alpha", "charlie") },
            NodeTraffic { migration_bytes_per_s: 118.0 * MIB, ..pair("alpha", "bravo") },
            NodeTraffic {
                calls_bytes_per_s: 3.0 * MIB,
                ports_bytes_per_s: 2.0 * MIB,
                ..pair("charlie", "bravo")
            },
        ],
    }
}

fn node(name: &str, cpu_percent: f32) -> Node {
    Node {
        name: name.into(),
        cpu_percent: Some(cpu_percent),
        cpus: 8,
        mem_used_bytes: Some(21 * GIB),
        mem_total_bytes: Some(32 * GIB),
        last_seen_unix_ms: Some(NOW_MS),
        server: Some(true),
        load_history: (0..90_u8).map(|second| cpu_percent * f32::from(second) / 89.0).collect(),
        ..Node::default()
    }
}

fn process(pid: u32, command: &str, user: &str, [home, at]: [&str; 2], cpu_percent: f32) -> Process {
    Process {
        pid,
        command: command.into(),
        user: user.into(),
        home: home.into(),
        at: at.into(),
        state: if home == at { ProcessState::Home } else { ProcessState::Away },
        cpu_percent: Some(cpu_percent),
        threads: 1,
        rss_bytes: Some(GIB),
        calls_per_s: if home == at { 0.0 } else { 18.0 },
        lineage: Some(ProcessDetails::default()),
        ..Process::default()
    }
}

fn job(id: &str, name: &str, user: &str, state: &str, note: &str) -> JobRow {
    JobRow {
        id: id.into(),
        name: Some(name.into()),
        command: format!("./{name}"),
        user: user.into(),
        state: state.into(),
        note: note.into(),
        cpus: 1,
        submitted_unix_ms: NOW_MS - 600_000,
        started_unix_ms: (state != "waiting").then_some(NOW_MS - 500_000),
        ..JobRow::default()
    }
}

fn event(age_s: u64, level: EventLevel, kind: EventKind, text: &str) -> LoggedEvent {
    LoggedEvent {
        at_unix_ms: NOW_MS - age_s * 1_000,
        level,
        process: None,
        node: None,
        text: text.into(),
        kind,
        user: None,
        reason_code: None,
    }
}
