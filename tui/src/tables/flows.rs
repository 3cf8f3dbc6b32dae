//! The tables of pipelines, connections and ports, and of the traffic between nodes.

use std::cmp::Reverse;

use protocol::view::{Conversation, ConversationEnd, ConversationPath, NodeTraffic, PortStatus};

use crate::data::flows::FlowRow;
use crate::data::{Data, Subject};
use crate::format::{counted, format_byte_rate};
use crate::graph::{peak, progress_bar, sparkline};
use crate::table::spec::Width::{Fit, Fixed, Flexible};
use crate::table::spec::{CellInput, Column, NEVER_SHOWN, Row, RowOptions, TableSpec, Value};
use crate::text::{Text, clip};
use crate::theme::Tone;

/// Explains the arrows.
pub(crate) const ARROW_LEGEND: &str = "== direct  -- through home  .. local";

/// Rows are ordered by these steps of bytes per second, so that small changes do not shuffle them.
const RATE_STEPS: [f32; 4] = [1.0, 3e3, 3e5, 3e7];

/// The lengths to which commands are cut, one after the other, until a row fits.
const COMMAND_CHARACTERS: [usize; 4] = [32, 12, 8, 5];

pub(super) static FLOWS: TableSpec = TableSpec {
    title: "Flows",
    placeholder: "no pipes, connections or ports between managed programs",
    tree_column: 1,
    revision: |data| data.revisions.flows,
    rows,
    subject: |data, index| Subject::Flow(flow(data, index)),
    columns: &[
        Column::user(2, |data, index| Value::optional_text(Some(flow(data, index).user.as_str()))),
        Column::text(
            "FLOW",
            Flexible(60),
            0,
            "program @node, and each arrow's bytes per second",
            |data, index| Value::Text(&flow(data, index).names),
        )
        .shown_as(show_flow),
        Column::text("KIND", Fit(12), 1, "pipe, unix, tcp, shm, port or queue", |data, index| {
            Value::Text(&flow(data, index).kind)
        }),
        Column::text(
            "PATH",
            Fit(12),
            4,
            "direct (==), through home (--), or local (..) on one node",
            |data, index| {
                let mut paths =
                    data.flows.conversations(flow(data, index)).map(|conversation| conversation.path);
                let Some(first) = paths.next() else { return Value::None };
                Value::Text(if paths.all(|path| path == first) { first.label() } else { "mixed" })
            },
        ),
        Column::number("RATE", 3, "bytes per second; of a pipeline, its fastest pipe", |data, index| {
            flow(data, index).bytes_per_s.map_or(Value::None, Value::BytesPerSecond)
        }),
        Column::number("MSG/s", 5, "reads and writes, or accesses, per second", |data, index| {
            flow(data, index).messages_per_s.map_or(Value::None, Value::PerSecond)
        }),
        Column::text("TREND", Fixed(12), 6, "the recent rate, newest on the right", |data, index| {
            flow(data, index).bytes_per_s.map_or(Value::None, Value::BytesPerSecond)
        })
        .drawn_as(show_history),
        Column::text("AT", Fit(0), NEVER_SHOWN, "", |data, index| Value::Text(&flow(data, index).nodes)),
        Column::text("PROCESS", Fit(0), NEVER_SHOWN, "", |data, index| {
            Value::Text(&flow(data, index).processes)
        }),
    ],
};

pub(super) static TRAFFIC: TableSpec = TableSpec {
    title: "Traffic by kind",
    placeholder: "nothing crosses between nodes",
    tree_column: 0,
    revision: |data| data.revisions.flows,
    rows: traffic_rows,
    subject: |_, _| Subject::Nothing,
    columns: &[
        Column::text("FROM", Fit(16), 0, "the sending node", |data, index| {
            Value::Text(&traffic(data, index).from)
        }),
        Column::text("TO", Fit(16), 0, "the receiving node", |data, index| {
            Value::Text(&traffic(data, index).to)
        }),
        Column::number("TOTAL", 0, "bytes per second of all kinds", |data, index| {
            rate(traffic(data, index).total_bytes_per_s())
        }),
        Column::number("CALLS", 1, "forwarded system calls", |data, index| {
            rate(traffic(data, index).calls_bytes_per_s)
        }),
        Column::number("PORTS", 2, "connections to ports", |data, index| {
            rate(traffic(data, index).ports_bytes_per_s)
        }),
        Column::number("DIRECT", 3, "direct channels", |data, index| {
            rate(traffic(data, index).direct_bytes_per_s)
        }),
        Column::number("MIGRATIONS", 4, "memory of migrations", |data, index| {
            rate(traffic(data, index).migration_bytes_per_s)
        }),
        Column::number("MSG/s", 5, "calls and messages per second", |data, index| {
            Value::PerSecond(traffic(data, index).messages_per_s)
        }),
        Column::number("SHM/s", 6, "accesses per second to shared memory at home", |data, index| {
            let accesses = traffic(data, index).shm_accesses_per_s;
            if accesses > 0.0 { Value::PerSecond(accesses) } else { Value::None }
        }),
    ],
};

/// The number of the first column of [`TRAFFIC`] with a figure.
const FIRST_FIGURE: usize = 2;

/// Returns the column that the node matrix shows after its key was pressed this many times.
pub(crate) fn matrix_figure(presses: usize) -> &'static Column {
    let figures = &TRAFFIC.columns[FIRST_FIGURE..];
    &figures[presses % figures.len()]
}

/// Returns the label of a conversation's arrow. The cost of shared memory lies in its accesses, not in their bytes.
fn arrow_label(conversation: &Conversation) -> String {
    match conversation.messages_per_s {
        Some(accesses) if conversation.by == Conversation::SHARED_MEMORY => {
            format!("{accesses:.0} accesses/s")
        }
        _ => rate_text(conversation.path, conversation.bytes_per_s),
    }
}

/// Returns a rate for an arrow: `local` where the kernel counts nothing, and `?` if there is no measurement.
fn rate_text(path: ConversationPath, bytes_per_s: Option<f32>) -> String {
    match bytes_per_s {
        Some(rate) => format_byte_rate(rate),
        None if path == ConversationPath::Local => "local".to_owned(),
        None => "?".to_owned(),
    }
}

fn flow(data: &Data, index: usize) -> &FlowRow {
    &data.flows.rows[index]
}

fn traffic(data: &Data, index: usize) -> &NodeTraffic {
    &data.flows.snapshot.traffic[index]
}

fn rate(bytes_per_s: f32) -> Value<'static> {
    if bytes_per_s >= 0.5 { Value::BytesPerSecond(bytes_per_s) } else { Value::None }
}

fn rate_step(bytes_per_s: f32) -> Reverse<usize> {
    Reverse(RATE_STEPS.iter().filter(|&&step| bytes_per_s >= step).count())
}

fn rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let flows = &data.flows.rows;
    let mut rows: Vec<Row> =
        flows.iter().enumerate().map(|(index, flow)| Row::new(flow.key, index, flow.parent)).collect();
    // The parts of a pipeline stay in order.
    rows.sort_by_cached_key(|row| {
        rate_step(flows[row.parent.unwrap_or(row.index)].bytes_per_s.unwrap_or(0.0))
    });
    rows
}

fn traffic_rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let mut rows = Row::list(data.flows.snapshot.traffic.iter().map(|pair| (&pair.from, &pair.to)));
    rows.sort_by_cached_key(|row| rate_step(traffic(data, row.index).total_bytes_per_s()));
    rows
}

fn show_flow(cell: &CellInput<'_>) -> Text {
    let mut text = Text::default();
    for characters in COMMAND_CHARACTERS {
        text = flow_text(cell.data, flow(cell.data, cell.index), characters);
        if text.width() <= cell.width {
            break;
        }
    }
    text
}

fn flow_text(data: &Data, row: &FlowRow, characters: usize) -> Text {
    let program = |end: &ConversationEnd| {
        Text::new(clip(&end.command, characters), Tone::Strong).and(format!(" @{}", end.at), Tone::Plain)
    };
    let conversations: Vec<&Conversation> = data.flows.conversations(row).collect();
    match (conversations.first(), row.port.map(|port| &data.flows.snapshot.ports[port])) {
        (None, None) => Text::default(),
        (None, Some(port)) => {
            let server = port.server.as_ref().map(|server| program(server).and(" ", Tone::Plain));
            server.unwrap_or_default().then(port_text(port, characters))
        }
        (Some(first), Some(_)) => {
            let count = conversations.len();
            let copies = if count > 1 { format!(" (x{count})") } else { String::new() };
            arrow("<", first.path, &rate_text(first.path, row.bytes_per_s), " ")
                .then(program(&first.from))
                .and(copies, Tone::Dim)
        }
        (Some(first), None) => conversations.iter().fold(program(&first.from), |chain, next| {
            let tail = if next.by == "pipe" { " " } else { " <" };
            chain.then(arrow(tail, next.path, &arrow_label(next), "> ")).then(program(&next.to))
        }),
    }
}

fn port_text(port: &PortStatus, characters: usize) -> Text {
    let mut text = Text::new(clip(&port.full_name(), characters + 16), Tone::Accent);
    if let Some(queue) = port.queue {
        text = match queue.capacity {
            Some(capacity) => text
                .and(" ", Tone::Plain)
                .then(progress_bar(queue.depth as f32 / capacity as f32, 4))
                .and(format!(" {}/{capacity} queued", queue.depth), Tone::Plain),
            None => text.and(format!(" {} queued", queue.depth), Tone::Plain),
        };
    }
    let rate = port.bytes_per_s.map(|rate| format!(", {}", format_byte_rate(rate))).unwrap_or_default();
    text.and(format!(", {}{rate}", counted(port.clients, "client")), Tone::Plain)
}

fn arrow(tail: &str, path: ConversationPath, label: &str, head: &str) -> Text {
    let (shaft, tone) = match path {
        ConversationPath::Direct => ("==", Tone::Good),
        ConversationPath::ThroughHome => ("--", Tone::Plain),
        ConversationPath::Local => ("..", Tone::Dim),
    };
    Text::new(format!("{tail}{shaft}{label}{shaft}{head}"), tone)
}

fn show_history(cell: &CellInput<'_>) -> Text {
    if cell.value == Value::None {
        return Text::default();
    }
    let samples = flow(cell.data, cell.index).history.newest(cell.width);
    Text::new(sparkline(&samples, peak(&samples, 1.0), cell.width), Tone::Accent)
}
