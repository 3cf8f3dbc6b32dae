//! A made-up cluster as a function of time. Each second all loads and rates change, and one process in fifty is replaced.

use agent::view::VIEW_PROCESSES_MAX;
use cluster::queue::Totals;
use jobs::output::{CHUNK_BYTES_MAX, OutputChunk};
use protocol::api::jobs::{JOB_ROWS_MAX, JobFilter, JobResponse, JobRow, TaskOutput};
use protocol::api::pages::{ViewPage, ViewQuery, count_homes_on_page};
use protocol::api::usage::UsageRow;
use protocol::api::{Connection, PrivateDetails};
use protocol::rates::{ClusterRates, EndRate, HomeRates, LinkKind, LinkRate, OpenDescriptor, Rate};
use protocol::view::{
    ConversationEnd, EventKind, EventLevel, LoggedEvent, MoveInProgress, Node, Process, ProcessDetails,
    ProcessState, QueueSummary, TaskCounts, View, Viewer,
};

/// The cluster during one second.
pub(super) struct Model {
    pub(super) started_unix_ms: u64,
    pub(super) second: u32,
}

impl Model {
    pub(super) fn page(&self, query: &ViewQuery) -> ViewPage {
        let first = (0..NODES).find(|home| Some(node_name(*home)) == query.from_home).unwrap_or(0);
        let of_home = |home: u32| (home..PROCESSES).step_by(NODES as usize);
        let count = count_homes_on_page((first..NODES).map(|home| of_home(home).count()));
        let mut page =
            ViewPage { next_home: (first..NODES).nth(count).map(node_name), ..ViewPage::default() };
        if query.from_home.is_none() {
            page.view = self.view_without_processes();
            page.load_sample_counts =
                (0..NODES).map(|node| (node_name(node), u64::from(HISTORY + self.second))).collect();
            page.omit_known_load_samples(query);
        }
        page.view.processes =
            (first..NODES).take(count).flat_map(of_home).map(|at| self.process(at)).collect();
        page
    }

    pub(super) fn unpaged_view(&self) -> View {
        let processes = (0..PROCESSES).take(VIEW_PROCESSES_MAX).map(|index| self.process(index)).collect();
        View { processes, ..self.view_without_processes() }
    }

    fn view_without_processes(&self) -> View {
        let now = self.started_unix_ms + u64::from(self.second) * 1000;
        let node = |index: u32| Node {
            name: node_name(index),
            cpu_percent: Some(percent(index, self.second + HISTORY - 1)),
            cpus: 96,
            mem_used_bytes: Some(u64::from(100 + index) << 30),
            mem_total_bytes: Some(256 << 30),
            guests: 26,
            away: 26,
            rtt_ms: Some(0.2),
            last_seen_unix_ms: Some(now),
            load_history: (self.second..self.second + HISTORY).map(|second| percent(index, second)).collect(),
            server: Some(index < 3),
            requested_cpus: Some(PROCESSES / NODES),
            ..Node::default()
        };
        let event = |number: u32| LoggedEvent {
            at_unix_ms: self.started_unix_ms + u64::from(number) * 1000 - 100_000,
            level: EventLevel::Info,
            process: None,
            node: Some(node_name(number % NODES)),
            text: format!("event {number}: {} is connected", node_name(number % NODES)),
            kind: EventKind::Other,
            user: None,
            reason_code: None,
        };
        let moving = |index: u32| MoveInProgress {
            process: self.process(index).id(),
            from: node_name(index),
            to: node_name(index + 1),
            round: 1,
            bytes_sent: u64::from(1 + self.second) << 24,
            bytes_total: Some(4 << 30),
            started_unix_ms: self.started_unix_ms - 1000,
            reason: Some("the node is low on memory".into()),
        };
        let counts = |jobs: u64| {
            let running = jobs * u64::from(RUNNING);
            let (waiting, failed) =
                (jobs * u64::from(TASKS - ENDED - RUNNING), jobs * u64::from(ENDED / 100));
            TaskCounts { running, waiting, failed, cores: running, held: 0 }
        };
        let users = (0..JOBS).map(|job| (user_name(job), counts(1))).collect();
        View {
            cluster: "large".into(),
            node: node_name(0),
            taken_at_unix_ms: now,
            nodes: (0..NODES).map(node).collect(),
            events: (self.second..self.second + 100).map(event).collect(),
            moves: [1, 2, 4].map(moving).to_vec(),
            viewer: Some(Viewer { uid: 0, user: "root".into(), is_in_homing_group: false }),
            queue: Some(QueueSummary { is_available: true, total: counts(JOBS.into()), users }),
            ..View::default()
        }
    }

    fn pid(&self, index: u32) -> u32 {
        1000 + index + if index % 50 == 49 { PROCESSES * self.second } else { 0 }
    }

    /// A third of the processes are away, and three quarters have a parent.
    fn process(&self, index: u32) -> Process {
        let (home, is_away, job) = (index % NODES, index.is_multiple_of(3), index / RUNNING);
        let calls_per_s = if is_away { 10.0 * percent(index + 1, self.second) } else { 0.0 };
        Process {
            pid: self.pid(index),
            command: format!("solver-{}", index % 17),
            user: user_name(job),
            home: node_name(home),
            at: node_name(if is_away { (home + 7) % NODES } else { home }),
            state: if is_away { ProcessState::Away } else { ProcessState::Home },
            cpu_percent: Some(percent(index, self.second)),
            threads: 1,
            rss_bytes: Some(u64::from(100 + index % 900 + self.second) << 20),
            calls_per_s,
            call_bytes_per_s: 500.0 * calls_per_s,
            call_wait_percent: is_away.then_some(calls_per_s / 50.0),
            lineage: Some(ProcessDetails {
                parent: (!(index / NODES).is_multiple_of(4)).then(|| self.pid(index - NODES)),
                job: Some(format!("{}_{}", job + 1, ENDED + index % RUNNING)),
                ..ProcessDetails::default()
            }),
            ..Process::default()
        }
    }

    pub(super) fn private_details(&self) -> Vec<PrivateDetails> {
        let details = |process: Process| PrivateDetails {
            command: format!("/opt/bin/{} --input /data/part-{}.h5", process.command, process.pid),
            process: process.id(),
            obstacle: None,
            obstacle_code: None,
        };
        (0..PROCESSES).map(|index| details(self.process(index))).collect()
    }

    /// Returns pipes that form chains of processes of the same home. The inode number of each is its writer's index.
    pub(super) fn connections(&self) -> Vec<Connection> {
        let end = |index: u32| {
            let Process { home, pid, command, at, .. } = self.process(index);
            ConversationEnd { home, pid, command, at }
        };
        let pipe = |index: u32| Connection {
            from: end(index),
            to: end(index + NODES),
            by: "pipe".into(),
            inodes: [index.into(); 2],
            bytes: None,
        };
        (0..PIPES).map(pipe).collect()
    }

    pub(super) fn rates(&self) -> ClusterRates {
        let rate = |index: u32| {
            let share = 1.0 + percent(index, self.second);
            Rate { bytes_per_s: 1e5 * share, messages_per_s: 10.0 * share }
        };
        let home = |home: u32| {
            let away = (home..PIPES).step_by(NODES as usize).filter(|index| index.is_multiple_of(3));
            let end = |index: u32| EndRate {
                pid: self.pid(index),
                descriptor: OpenDescriptor {
                    fd: 1,
                    inode: index.into(),
                    peer_inode: None,
                    is_write_end: None,
                },
                rate: rate(index),
            };
            let ends: Vec<EndRate> = away.map(end).collect();
            let counted_pids = ends.iter().map(|end| end.pid).collect();
            HomeRates { home: node_name(home), counted_pids, ends, ..HomeRates::default() }
        };
        let links = |from: u32| {
            [(7, LinkKind::Calls), (NODES - 7, LinkKind::Calls), (1, LinkKind::Ports), (2, LinkKind::Direct)]
                .map(|(distance, kind)| LinkRate {
                    from: node_name(from),
                    to: node_name((from + distance) % NODES),
                    kind,
                    rate: rate(from + distance),
                })
        };
        ClusterRates { homes: (0..NODES).map(home).collect(), links: (0..NODES).flat_map(links).collect() }
    }

    pub(super) fn usage(&self) -> Vec<UsageRow> {
        let row = |job: u32| {
            let totals = Totals { cpu_ms: u64::from(job + 1) * 36_000_000, ..Totals::default() };
            UsageRow { user: Some((2000 + job, user_name(job))), node: None, totals }
        };
        (0..JOBS).map(row).collect()
    }

    pub(super) fn select(&self, filter: &JobFilter) -> JobResponse {
        let Some(job) = filter.job.as_ref().and_then(|job| job.parse::<u32>().ok()) else {
            let active = (1..=JOBS).filter(|_| filter.finished_since_unix_ms.is_none());
            return JobResponse::Rows { rows: active.map(|job| self.job_row(job)).collect(), more: 0 };
        };
        let is_selected = |task: &u32| {
            u64::from(*task) >= filter.start.unwrap_or(0)
                && (filter.states.is_empty() || filter.states.iter().any(|state| state == task_state(*task)))
        };
        let mut tasks = (0..TASKS).filter(is_selected);
        let rows = tasks.by_ref().take(JOB_ROWS_MAX).map(|task| self.task_row(job, task)).collect();
        JobResponse::Rows { rows, more: u32::try_from(tasks.count()).unwrap_or(u32::MAX) }
    }

    fn job_row(&self, job: u32) -> JobRow {
        JobRow {
            id: job.to_string(),
            name: Some(format!("sweep-{job}")),
            command: "/opt/bin/solver --input /data/part.h5".into(),
            user: user_name(job - 1),
            state: "running".into(),
            array: Some(format!("0-{}", TASKS - 1)),
            waiting: TASKS - ENDED - RUNNING,
            running: RUNNING,
            done: ENDED - ENDED / 100,
            failed: ENDED / 100,
            cpus: 1,
            memory_bytes: 2 << 30,
            submitted_unix_ms: self.started_unix_ms - 3_600_000,
            started_unix_ms: Some(self.started_unix_ms - 3_000_000),
            cpu_time_ms: Some(u64::from(self.second) * 1000),
            memory_used_bytes: Some(u64::from(100 + self.second) << 20),
            ..JobRow::default()
        }
    }

    fn task_row(&self, job: u32, task: u32) -> JobRow {
        let (state, has_started, has_ended) = (task_state(task), task < ENDED + RUNNING, task < ENDED);
        JobRow {
            id: format!("{job}_{task}"),
            state: state.into(),
            array: None,
            home: has_started.then(|| node_name(task % NODES)),
            code: has_ended.then_some(u8::from(state == "failed")),
            started_unix_ms: has_started.then(|| self.started_unix_ms - 60_000),
            ended_unix_ms: has_ended.then(|| self.started_unix_ms - 1000),
            ..self.job_row(job)
        }
    }

    /// Returns a chunk of a log that starts with 4,000 lines and gains 20 a second.
    pub(super) fn output(&self, offset: u64) -> TaskOutput {
        let end = LINE_BYTES * u64::from(4000 + 20 * self.second);
        let offset = offset.min(end);
        let byte = |at: u64| match at % LINE_BYTES {
            0 => b'\n',
            column => b'a' + u8::try_from((at / LINE_BYTES + column) % 26).unwrap_or(0),
        };
        let chunk = OutputChunk {
            offset,
            bytes: (offset..end.min(offset + CHUNK_BYTES_MAX)).map(byte).collect(),
            turns: Vec::new(),
        };
        TaskOutput {
            chunk,
            attempt: 0,
            is_finished: false,
            will_retry: false,
            file: None,
            dropped_bytes: 0,
            file_error: None,
        }
    }
}

fn task_state(task: u32) -> &'static str {
    match task {
        ..ENDED if task % 100 == 7 => "failed",
        ..ENDED => "done",
        _ if task < ENDED + RUNNING => "running",
        _ => "waiting",
    }
}

/// Returns a scattered value from 0 to 99.
fn percent(index: u32, second: u32) -> f32 {
    let mixed = (index.wrapping_mul(7919) ^ second.wrapping_mul(104_729)).wrapping_mul(2_654_435_761);
    ((mixed >> 16) % 100) as f32
}

fn node_name(index: u32) -> String {
    format!("node{index:02}")
}

fn user_name(job: u32) -> String {
    format!("user{job:02}")
}

const NODES: u32 = 64;
const PROCESSES: u32 = JOBS * RUNNING;
const PIPES: u32 = 3 * NODES;
const JOBS: u32 = 20;

/// Number of tasks of each job, of which the first [`ENDED`] have ended and the next [`RUNNING`] run.
const TASKS: u32 = 10_000;
const ENDED: u32 = 3000;
const RUNNING: u32 = 250;

/// Number of samples in a node's load history.
const HISTORY: u32 = 300;

const LINE_BYTES: u64 = 64;
