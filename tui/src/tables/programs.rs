//! The tables of processes: all of them, and those that forward the most system calls.

use std::cmp::Reverse;

use itertools::Itertools;
use protocol::view::{MoveInProgress, Process, ProcessState};

use super::runs;
use crate::data::{Data, Subject, job_of};
use crate::format::short_command;
use crate::table::spec::Width::{Fit, Flexible};
use crate::table::spec::{CellInput, Column, Row, RowOptions, TableSpec, Value};
use crate::text::Text;
use crate::theme::Tone;

/// A flat list is ordered by these steps of CPU usage, so that small changes do not shuffle it.
const CPU_PERCENT_STEPS: [f32; 3] = [2.0, 30.0, 150.0];

/// Number of the viewer's processes that lead a flat list. More would push everyone else's busy ones off the screen.
const LEADING_OWN_MAX: usize = 3;

const PID: Column =
    Column::text("PID", Fit(28), 0, "HOME/PID, as commands take it on any node", |data, index| {
        Value::Id(process(data, index).pid)
    })
    .shown_as(|cell| {
        Text::new(format!("{}/", process(cell.data, cell.index).home), Tone::Dim)
            .and(cell.value.format(), Tone::Plain)
    });

const COMMAND: Column =
    Column::text("COMMAND", Flexible(18), 0, "only the owner and root see the arguments", |data, index| {
        Value::Text(short_command(&process(data, index).command))
    });

const USER: Column = Column::user(2, |data, index| Value::Text(&process(data, index).user));

const AT: Column = Column::text("AT", Fit(12), 0, "the node where it runs", |data, index| {
    Value::Text(&process(data, index).at)
});

pub(super) static PROGRAMS: TableSpec = TableSpec {
    title: "Processes",
    placeholder: "no processes yet: start one with  homing run -- COMMAND",
    tree_column: 1,
    revision: |data| data.revisions.view,
    rows,
    subject: |data, index| Subject::Process(process(data, index)),
    columns: &[
        PID,
        COMMAND,
        USER,
        Column::text("JOB", Fit(12), 3, "the job or task that it belongs to", |data, index| {
            Value::optional_text(job_of(process(data, index)))
        }),
        Column::text("HOME", Fit(12), 10, "the node where it was started", |data, index| {
            Value::Text(&process(data, index).home)
        }),
        AT,
        Column::text(
            "STATE",
            Fit(10),
            1,
            "home, away, moving, or FROZEN while a node does not respond",
            |data, index| Value::Text(process(data, index).state.label()),
        )
        .shown_as(|cell| process_state(cell.data, process(cell.data, cell.index))),
        Column::number("CPU%", 1, "100 is one core", |data, index| {
            process(data, index).cpu_percent.map_or(Value::None, Value::Rounded)
        }),
        Column::number("MEM", 4, "resident memory", |data, index| {
            process(data, index).rss_bytes.map_or(Value::None, Value::Bytes)
        }),
        Column::number("GAIN", 3, runs::GAIN_HELP, |data, index| {
            runs::gain(data.run_of(process(data, index)))
        }),
        Column::number("COVERED", 7, runs::COVERED_HELP, |data, index| {
            runs::covered(data.run_of(process(data, index)))
        }),
        Column::number("CALLS/s", 5, "system calls forwarded to its home", calls),
        Column::number("THREADS", 9, "number of threads", |data, index| {
            Value::Whole(process(data, index).threads.into())
        }),
        Column::text(
            "MOVES?",
            Fit(28),
            6,
            "whether load balancing may move it, or what prevents it",
            |data, index| Value::Text(mobility(data, process(data, index))),
        )
        .shown_as(show_mobility),
    ],
};

pub(super) static CALLERS: TableSpec = TableSpec {
    title: "Costliest away from home",
    placeholder: "no process forwards system calls",
    tree_column: 1,
    revision: |data| data.revisions.view,
    rows: caller_rows,
    subject: |data, index| Subject::Process(process(data, index)),
    columns: &[
        PID,
        COMMAND,
        USER,
        AT,
        Column::number("CALLS/s", 0, "system calls forwarded to its home", calls),
        Column::number("BYTES", 3, "their payload", |data, index| {
            Value::BytesPerSecond(process(data, index).call_bytes_per_s)
        }),
        Column::number("WAITS%", 1, "estimated share of its time that it waits for them", |data, index| {
            process(data, index).call_wait_percent.map_or(Value::None, Value::Rounded)
        }),
    ],
};

/// Returns a process's state as a word, with the percentage sent during a migration.
pub(crate) fn process_state(data: &Data, process: &Process) -> Text {
    match process.state {
        ProcessState::Home => Text::plain("home"),
        ProcessState::Away => Text::new("away", Tone::Accent),
        ProcessState::Frozen => Text::new("FROZEN", Tone::Bad),
        ProcessState::Moving => match data.migration_of(process).and_then(MoveInProgress::percent_sent) {
            Some(percent) => Text::new(format!("moving {percent}%"), Tone::Accent),
            None => Text::new("moving", Tone::Accent),
        },
    }
}

/// Returns `by load`, `by hand`, `pinned` or `no`, or nothing if the home has not reported it.
pub(crate) fn mobility(data: &Data, process: &Process) -> &'static str {
    match &process.lineage {
        Some(details) if details.obstacle.is_some() => "no",
        Some(details) if details.pinned => "pinned",
        _ if data.view.is_balancing_off_on(&process.home) => "by hand",
        Some(_) => "by load",
        None => "",
    }
}

/// Returns why a process cannot migrate, if the viewer may know.
pub(crate) fn obstacle(process: &Process) -> Option<&str> {
    process.lineage.as_ref()?.obstacle.as_deref().filter(|obstacle| !obstacle.is_empty())
}

fn process(data: &Data, index: usize) -> &Process {
    &data.view.processes[index]
}

fn calls(data: &Data, index: usize) -> Value<'_> {
    let process = process(data, index);
    if process.state == ProcessState::Home { Value::None } else { Value::PerSecond(process.calls_per_s) }
}

fn show_mobility(cell: &CellInput<'_>) -> Text {
    match obstacle(process(cell.data, cell.index)) {
        Some(obstacle) => Text::new(format!("no: {obstacle}"), Tone::Warning),
        None => Text::plain(cell.value.format()),
    }
}

fn rows(data: &Data, options: RowOptions) -> Vec<Row> {
    let processes = &data.view.processes;
    let row = |(index, process): (usize, &Process)| {
        let parent = process.lineage.as_ref().and_then(|details| details.parent).filter(|_| !options.is_flat);
        Row::new(
            data.process_keys[index],
            index,
            parent.and_then(|pid| data.process_index(&process.home, pid)),
        )
    };
    let rows = processes.iter().enumerate().map(row).sorted_by_cached_key(|row| {
        let process = &processes[row.index];
        let cpu_percent = process.cpu_percent.filter(|_| options.is_flat).unwrap_or(0.0);
        let step = CPU_PERCENT_STEPS.iter().filter(|&&step| cpu_percent >= step).count();
        (Reverse(step), process.home.len(), process.home.as_str(), process.pid)
    });
    let mut leading = 0;
    let (mut own, others): (Vec<Row>, Vec<Row>) = rows.partition(|row| {
        let has_room = !options.is_flat || leading < LEADING_OWN_MAX;
        let leads = has_room && data.is_viewer(&processes[row.index].user);
        leading += usize::from(leads);
        leads
    });
    own.extend(others);
    own
}

fn caller_rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let processes = &data.view.processes;
    let callers = (0..processes.len()).filter(|&index| processes[index].calls_per_s >= 0.5);
    callers
        .sorted_by(|&left, &right| processes[right].calls_per_s.total_cmp(&processes[left].calls_per_s))
        .map(|index| Row::new(data.process_keys[index], index, None))
        .collect()
}
