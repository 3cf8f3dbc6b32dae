//! Describes the selected row in full, the most useful facts first.

use itertools::Itertools;
use job_options::{OPTIONS, Units};
use protocol::api::jobs::JobRow;
use protocol::view::{EventKind, LoggedEvent, Process, RunOutlook};

use crate::app::App;
use crate::data::cores::node_holders;
use crate::data::flows::FlowRow;
use crate::data::jobs::has_ended;
use crate::data::{Data, Subject, job_of, process_key};
use crate::format::{
    counted, format_age, format_byte_rate, format_bytes, format_cores, format_count, format_downtime,
    format_gain, short_command,
};
use crate::graph::{area_graph, peak, sparkline};
use crate::tables::jobs::{self, job_name, job_state};
use crate::tables::nodes::{self, node_state};
use crate::tables::programs::{mobility, obstacle, process_state};
use crate::text::{Text, clip, wrap};
use crate::theme::Tone;

pub(super) const LABEL_WIDTH: usize = 9;

/// Width of the current value at the right of a graph.
const FIGURE_WIDTH: usize = 8;

/// Maximum number of events or connections that are listed.
const LISTED_MAX: usize = 20;

/// A graph gets one line for each this many rows of the panel.
const ROWS_PER_GRAPH_LINE: usize = 7;

/// Lines of labelled values.
struct Sheet<'a> {
    data: &'a Data,
    value_width: usize,
    graph_lines: usize,
    lines: Vec<Text>,
}

/// Returns a title and lines for a panel of the given size.
pub(super) fn describe(app: &App, width: usize, height: usize) -> (Text, Vec<Text>) {
    let value_width = width.saturating_sub(LABEL_WIDTH).max(FIGURE_WIDTH * 2);
    let graph_lines = (height / ROWS_PER_GRAPH_LINE).clamp(1, 6);
    let mut sheet = Sheet { data: &app.data, value_width, graph_lines, lines: Vec::new() };
    let title = match app.subject() {
        Subject::Node(index) => sheet.describe_node(index),
        Subject::Process(process) => sheet.describe_process(process),
        Subject::Job(job) => sheet.describe_job(job, app.may_control(&job.user)),
        Subject::Flow(flow) => sheet.describe_flow(flow),
        Subject::Event(event) => {
            sheet.field(&app.data.time(event.at_unix_ms), &event.text);
            if let EventKind::Migrated { reason: Some(reason), .. } = &event.kind {
                sheet.field("why", reason);
            }
            Text::new("Event", Tone::Strong)
        }
        Subject::Nothing | Subject::User(_) | Subject::FoldedEvents => Text::new("Details", Tone::Strong),
    };
    (title, sheet.lines)
}

fn titled(name: &str, state: Text) -> Text {
    Text::new(clip(name, 40), Tone::Strong).and("  ", Tone::Plain).then(state)
}

impl Sheet<'_> {
    fn describe_node(&mut self, index: usize) -> Text {
        let data = self.data;
        let (node, usage) = (&data.view.nodes[index], &data.cores.nodes[index]);
        let figure = node.cpu_percent.map(|percent| format!("{percent:.0}%")).unwrap_or_default();
        self.graph("cpu", &node.load_history, 100.0, &figure);
        if let Some(idle) = data.cores.idle[index] {
            let [idle, own, guest, other] = [idle, usage.own, usage.guest, usage.other].map(format_cores);
            self.field(
                "cores",
                &format!("{idle} of {} idle; busy: own {own}, guest {guest}, unmanaged {other}", node.cpus),
            );
        }
        self.field("who", &node_holders(usage));
        if let Some(cpus) = node.requested_cpus.filter(|&cpus| cpus > 0) {
            self.field("home of", &format!("tasks that reserve {}, on any nodes", counted(cpus, "core")));
        }
        self.field("memory", &nodes::memory_text(node));
        if node.gpus > 0 {
            self.field("GPUs", &format!("{} of {} in use", node.gpus_in_use, node.gpus));
        }
        self.field("programs", &format!("{} here as guests, {} of its own away", node.guests, node.away));
        self.field("role", if node.server == Some(true) { "Raft server" } else { "" });
        self.field("rtt", &node.rtt_ms.map(|ms| format!("{ms:.1}ms")).unwrap_or_default());
        self.events(|event| event.node.as_ref() == Some(&node.name));
        titled(&node.name, node_state(node))
    }

    fn describe_process(&mut self, process: &Process) -> Text {
        let data = self.data;
        if let Some(track) = data.history.processes.get(&process_key(&process.home, process.pid)) {
            let samples = self.samples_per_graph();
            let (cpu, calls) = (track.cpu_percent.newest(samples), track.calls_per_s.newest(samples));
            self.graph(
                "cpu",
                &cpu,
                peak(&cpu, 100.0),
                &format!("{:.0}%", process.cpu_percent.unwrap_or(0.0)),
            );
            self.graph(
                "calls",
                &calls,
                peak(&calls, 10.0),
                &format!("{}/s", format_count(process.calls_per_s)),
            );
        }
        let target = data.migration_of(process).map(|moving| format!(", moving to {}", moving.to));
        let pause = process.last_pause_us.map(|us| format!(", last pause {}", format_downtime(us)));
        let (target, pause, moves) =
            (target.unwrap_or_default(), pause.unwrap_or_default(), counted(process.moves, "move"));
        self.field("at", &format!("{}{target}; home {}; {moves}{pause}", process.at, process.home));
        match obstacle(process) {
            Some(obstacle) => self.field("moves?", &format!("no: {obstacle}")),
            None => self.field("moves?", mobility(data, process)),
        }
        self.describe_run(data.run_of(process));
        let job = job_of(process).map(|job| format!(", job {job}")).unwrap_or_default();
        let memory =
            process.rss_bytes.map(|bytes| format!(", {} of memory", format_bytes(bytes))).unwrap_or_default();
        self.field("user", &format!("{}{job}, {}{memory}", process.user, counted(process.threads, "thread")));
        self.field("command", &process.command);
        if process.at != process.home {
            let waits = process.call_wait_percent.map(|percent| format!(", waits {percent:.0}% of its time"));
            let (rate, waits) = (format_byte_rate(process.call_bytes_per_s), waits.unwrap_or_default());
            let effects = counted(process.effects, "call");
            self.field("to home", &format!("{rate}{waits}; {effects} with side effects"));
        }
        if let Some(coverage) = process.coverage {
            self.field("recovery", &coverage.describe(data.view.taken_at_unix_ms));
        }
        if process.cached_calls > 0 {
            self.field(
                "cache",
                &format!("{} answered at the guest", counted(process.cached_calls, "file call")),
            );
        }
        if let Some(confinement) = &process.confinement {
            let refused = counted(confinement.refused_calls, "call");
            self.field("confined", &format!("{}, {refused} refused", confinement.profile));
        }
        let id = process.id();
        self.events(|event| event.process.as_ref() == Some(&id));
        let name = format!("{}/{} {}", process.home, process.pid, short_command(&process.command));
        titled(&name, process_state(data, process))
    }

    fn describe_job(&mut self, job: &JobRow, may_read_log: bool) -> Text {
        let data = self.data;
        self.field(if has_ended(job) { "ended" } else { "why" }, &job.note);
        if job.array.is_some() {
            let JobRow { done, failed, running, waiting, .. } = job;
            self.field(
                "tasks",
                &format!("{done} done, {failed} failed, {running} running, {waiting} waiting"),
            );
        }
        self.describe_processes_of(job);
        self.describe_run(data.run_of_job(job));
        let units = Units { bytes: format_bytes, ms: format_age };
        self.field("asks", &OPTIONS.iter().filter_map(|option| option.summary?(job, units)).join(", "));
        self.field("command", &job.command);
        self.field("queued", &format!("at {} by {}", data.time(job.submitted_unix_ms), job.user));
        if !may_read_log {
            self.field("log", &format!("only {} and root can read it", job.user));
        }
        self.field("started", &job.started_unix_ms.map(|start| data.time(start)).unwrap_or_default());
        self.field("nodes", &job.nodes.join(", "));
        if let Some(usage) = job.usage.as_ref().filter(|usage| usage.is_measured()) {
            let (cpu, moves) = (format_age(usage.cpu_ms), counted(usage.migrations, "migration"));
            self.field("used", &format!("{cpu} of CPU, peak memory {}, {moves}", jobs::memory_text(job)));
        }
        titled(&format!("Job {} {}", job.id, job_name(job)), job_state(job))
    }

    fn describe_run(&mut self, run: Option<RunOutlook>) {
        let Some(RunOutlook { gain_percent, covered_percent, obstacle }) = run else { return };
        let covered = covered_percent.map(|percent| format!("; covered for {percent}% of its time away"));
        let gain = format_gain(gain_percent);
        self.field("run", &format!("{gain} as fast as at home alone{}", covered.unwrap_or_default()));
        self.field("obstacle", obstacle.map_or("", |obstacle| obstacle.description()));
    }

    fn describe_processes_of(&mut self, job: &JobRow) {
        let data = self.data;
        let processes: Vec<&Process> = data.processes_of(job).collect();
        if processes.is_empty() {
            return;
        }
        let cpu_percent =
            processes.iter().filter_map(|process| process.cpu_percent).fold(0.0_f32, |sum, one| sum + one);
        // The sum of the processes' resident memory would count shared pages several times.
        let memory = job.memory_used_bytes.map(|bytes| format!(", {} of memory", format_bytes(bytes)));
        self.field("uses", &format!("{cpu_percent:.0}% CPU{}", memory.unwrap_or_default()));
        let mut names: Vec<String> = processes
            .iter()
            .take(LISTED_MAX)
            .map(|process| format!("{}/{}", process.home, process.pid))
            .collect();
        names
            .extend((processes.len() > LISTED_MAX).then(|| format!("{} more", processes.len() - LISTED_MAX)));
        self.field("PIDs", &names.join(", "));
    }

    fn describe_flow(&mut self, flow: &FlowRow) -> Text {
        let data = self.data;
        if let Some(rate) = flow.bytes_per_s {
            let samples = flow.history.newest(self.samples_per_graph());
            self.graph("rate", &samples, peak(&samples, 1.0), &format_byte_rate(rate));
        }
        if let Some(port) = flow.port.map(|port| &data.flows.snapshot.ports[port]) {
            self.field(
                "port",
                &format!("{}, {}, {}", port.full_name(), port.kind, counted(port.clients, "client")),
            );
            self.field("server", &port.server.as_ref().map(ToString::to_string).unwrap_or_default());
        }
        for conversation in data.flows.conversations(flow).take(LISTED_MAX) {
            let rate = conversation.bytes_per_s.map(|rate| format!(", {}", format_byte_rate(rate)));
            let route = format!("{}{}", conversation.path.label(), rate.unwrap_or_default());
            self.field(&flow.kind, &format!("{} -> {}: {route}", conversation.from, conversation.to));
        }
        Text::new("Flow", Tone::Strong)
    }

    /// Adds the newest events that `is_relevant` selects.
    fn events(&mut self, is_relevant: impl Fn(&LoggedEvent) -> bool) {
        let data = self.data;
        for event in data.view.events.iter().rev().filter(|event| is_relevant(event)).take(LISTED_MAX) {
            self.field(&data.time(event.at_unix_ms), &event.text);
        }
    }

    /// Adds a value, wrapped if necessary, unless it is empty.
    fn field(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            let lines = wrap(value, self.value_width);
            self.add(label, lines.into_iter().map(Text::plain));
        }
    }

    fn samples_per_graph(&self) -> usize {
        (self.value_width - FIGURE_WIDTH) * self.graph_lines.min(2)
    }

    fn graph(&mut self, label: &str, samples: &[f32], top: f32, figure: &str) {
        let width = self.value_width - FIGURE_WIDTH;
        let lines = match self.graph_lines {
            1 => vec![sparkline(samples, top, width)],
            height => area_graph(samples, top, width, height),
        };
        let figures = std::iter::once(format!(" {figure}")).chain(std::iter::repeat(String::new()));
        let lines = lines.into_iter().zip(figures);
        self.add(label, lines.map(|(line, figure)| Text::new(line, Tone::Accent).and(figure, Tone::Plain)));
    }

    fn add(&mut self, mut label: &str, lines: impl Iterator<Item = Text>) {
        for line in lines {
            self.lines.push(Text::new(format!("{label:<LABEL_WIDTH$}"), Tone::Dim).then(line));
            label = "";
        }
    }
}
