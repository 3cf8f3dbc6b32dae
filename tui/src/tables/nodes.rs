//! The tables of nodes and of users.

use protocol::view::{Node, NodeState};

use crate::data::cores::{NOTABLE_CORES, UserLoad, node_holders};
use crate::data::{Data, Subject};
use crate::format::{format_bytes, format_cores};
use crate::graph::{sparkline, stacked_bar};
use crate::table::spec::Width::{Fit, Fixed, Flexible};
use crate::table::spec::{CellInput, Column, Row, RowOptions, TableSpec, Value, natural_key};
use crate::text::Text;
use crate::theme::Tone;

pub(super) static NODES: TableSpec = TableSpec {
    title: "Nodes",
    placeholder: "no nodes",
    tree_column: 0,
    revision: |data| data.revisions.view,
    rows: node_rows,
    subject: |_, index| Subject::Node(index),
    columns: &[
        Column::text("NODE", Fit(20), 0, "nodes that need attention come first", |data, index| {
            Value::Text(&node(data, index).name)
        }),
        Column::text(
            "STATE",
            Fit(10),
            0,
            "ok; suspect, unreached, lost; drained, reclaimed, blocked",
            |data, index| Value::Text(node(data, index).label()),
        )
        .shown_as(|cell| node_state(node(cell.data, cell.index))),
        Column::text("ROLE", Fit(6), 8, "server: a Raft server, which keeps the queue", |data, index| {
            Value::optional_text((node(data, index).server == Some(true)).then_some("server"))
        }),
        Column::text(
            "█own ▒guest ░unmanaged",
            Fixed(22),
            2,
            "busy cores: its own programs, guest processes, and what homing does not manage",
            |data, index| node(data, index).cpu_percent.map_or(Value::None, Value::Rounded),
        )
        .drawn_as(show_cores),
        Column::number(
            "IDLE",
            0,
            "cores that nothing keeps busy, whether or not a job has reserved them",
            |data, index| data.cores.idle[index].map_or(Value::None, Value::Cores),
        )
        .shown_as(show_idle),
        Column::number("MEM", 3, "memory in use, of all memory", |data, index| {
            node(data, index).mem_used_bytes.map_or(Value::None, Value::Bytes)
        })
        .shown_as(|cell| Text::plain(memory_text(node(cell.data, cell.index)))),
        Column::number("GPUS", 2, "GPUs that tasks hold, of all GPUs", |data, index| {
            let node = node(data, index);
            if node.gpus > 0 { Value::Whole(node.gpus_in_use.into()) } else { Value::None }
        })
        .shown_as(|cell| Text::plain(gpu_text(node(cell.data, cell.index)))),
        Column::number("OUT", 7, "its own processes that run elsewhere", |data, index| {
            Value::Whole(node(data, index).away.into())
        }),
        Column::number("IN", 7, "guest processes", |data, index| {
            Value::Whole(node(data, index).guests.into())
        }),
        Column::text(
            "LOAD",
            Flexible(8),
            4,
            "the load of up to five minutes, newest on the right",
            |data, index| node(data, index).cpu_percent.map_or(Value::None, Value::Rounded),
        )
        .drawn_as(|cell| {
            Text::new(sparkline(&node(cell.data, cell.index).load_history, 100.0, cell.width), Tone::Accent)
        }),
        Column::text(
            "WHO",
            Flexible(22),
            1,
            "busy cores by user; unmanaged is load outside homing",
            |data, index| {
                Value::optional_text(data.cores.nodes[index].by_user.first().map(|(user, _)| user.as_str()))
            },
        )
        .shown_as(|cell| Text::plain(node_holders(&cell.data.cores.nodes[cell.index]))),
    ],
};

pub(super) static USERS: TableSpec = TableSpec {
    title: "Users",
    placeholder: "no user has work here",
    tree_column: 0,
    revision: |data| data.revisions.view,
    rows: |data, _| Row::list(data.cores.users.iter().map(|user| &user.name)),
    subject: |data, index| Subject::User(&user(data, index).name),
    columns: &[
        Column::user(0, |data, index| Value::Text(&user(data, index).name)),
        Column::number("BUSY", 0, "cores that the user's programs keep busy", |data, index| {
            Value::Cores(user(data, index).cores)
        }),
        Column::number(
            "RESERVED",
            3,
            "cores of the running tasks; --cpus 0 reserves none, but counts as 1 for a cap",
            |data, index| Value::Whole(user(data, index).tasks.cores),
        ),
        Column::number("RUNNING", 2, "running tasks", |data, index| {
            Value::Whole(user(data, index).tasks.running)
        }),
        Column::number("WAITING", 1, "tasks that wait or are held", |data, index| {
            Value::Whole(user(data, index).tasks.waiting)
        }),
        Column::number("CORE-HOURS TODAY", 4, "CPU time of the user's jobs since midnight", core_hours),
    ],
};

/// Returns a node's state as a word, in capitals if it is lost.
pub(crate) fn node_state(node: &Node) -> Text {
    match node.state {
        NodeState::Lost => Text::new("LOST", Tone::Bad),
        NodeState::Ok if node.closed.is_none() => Text::new(node.label(), Tone::Good),
        _ => Text::new(node.label(), Tone::Warning),
    }
}

/// Returns a node's used and total memory, such as `21G/32G`.
pub(crate) fn memory_text(node: &Node) -> String {
    let memory = node.mem_used_bytes.zip(node.mem_total_bytes);
    memory.map(|(used, total)| format!("{}/{}", format_bytes(used), format_bytes(total))).unwrap_or_default()
}

/// Returns how many of a node's GPUs tasks hold, such as `1/4`, if it has any.
fn gpu_text(node: &Node) -> String {
    if node.gpus > 0 { format!("{}/{}", node.gpus_in_use, node.gpus) } else { String::new() }
}

fn node(data: &Data, index: usize) -> &Node {
    &data.view.nodes[index]
}

fn user(data: &Data, index: usize) -> &UserLoad {
    &data.cores.users[index]
}

fn node_rows(data: &Data, _: RowOptions) -> Vec<Row> {
    let nodes = &data.view.nodes;
    let mut rows = Row::list(nodes.iter().map(|node| &node.name));
    rows.sort_by_key(|row| {
        let node = &nodes[row.index];
        (node.state == NodeState::Ok, node.closed.is_none(), natural_key(&node.name))
    });
    rows
}

fn show_cores(cell: &CellInput<'_>) -> Text {
    if cell.data.cores.idle[cell.index].is_none() {
        return Text::default();
    }
    let usage = &cell.data.cores.nodes[cell.index];
    let parts =
        [(usage.own, "█", Tone::Good), (usage.guest, "▒", Tone::Accent), (usage.other, "░", Tone::Plain)];
    // The sum exceeds the cores if the processes were measured a moment after the node.
    let total = (node(cell.data, cell.index).cpus as f32).max(usage.own + usage.guest);
    stacked_bar(&parts, total, NOTABLE_CORES, cell.width)
}

fn show_idle(cell: &CellInput<'_>) -> Text {
    let Value::Cores(idle) = cell.value else { return Text::default() };
    Text::plain(format_cores(idle)).and(format!(" of {}", node(cell.data, cell.index).cpus), Tone::Dim)
}

#[expect(clippy::cast_possible_truncation, reason = "the figure is shown with three digits or so")]
fn core_hours(data: &Data, index: usize) -> Value<'_> {
    let usage = data.usage.iter().find(|usage| usage.user == user(data, index).name);
    usage.map_or(Value::None, |usage| Value::Cores(usage.core_hours as f32))
}
