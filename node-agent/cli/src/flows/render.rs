//! The tables of `homing flows`.

use std::collections::HashMap;

use machine::exit::Failure;
use protocol::view::{Conversation, ConversationPath, FlowSnapshot, NodeTraffic, PortStatus, QueueDepth};

use super::conversations::FORWARDED_CALLS;
use crate::output::{print, print_bytes};
use crate::table::{self, Align, Column, Narrowing, format_bytes};

/// Prints the conversations, and then the accesses to shared memory, the forwarded calls, the ports and the traffic
/// between nodes if there are any.
pub(super) fn print_tables(snapshot: &FlowSnapshot, is_bold: bool) -> Result<(), Failure> {
    let (calls, conversations): (Vec<&Conversation>, Vec<&Conversation>) =
        snapshot.conversations.iter().partition(|flow| flow.by == FORWARDED_CALLS);
    let rows = conversations.iter().copied().map(conversation_row);
    print(&table::render(FLOW_COLUMNS, rows, is_bold).with_narrowing(FLOW_NARROWING))?;
    let shared_memory = conversations.iter().filter(|flow| flow.by == Conversation::SHARED_MEMORY);
    let rows: Vec<_> = shared_memory.copied().map(accesses_row).collect();
    if !rows.is_empty() {
        print_bytes(b"\n")?;
        let table = table::render(ACCESS_COLUMNS, rows, is_bold);
        print(&table.with_heading(ACCESSES_HEADING).with_narrowing(CALL_NARROWING))?;
    }
    if !calls.is_empty() {
        print_bytes(b"\n")?;
        let table = table::render(CALL_COLUMNS, calls.into_iter().map(calls_row), is_bold);
        print(&table.with_heading(CALLS_HEADING).with_narrowing(CALL_NARROWING))?;
    }
    if !snapshot.ports.is_empty() {
        print_bytes(b"\n")?;
        let mut visible_clients: HashMap<&str, u32> = HashMap::new();
        for flow in conversations {
            *visible_clients.entry(flow.by.as_str()).or_default() += flow.connections;
        }
        let visible =
            |port: &PortStatus| visible_clients.get(port.full_name().as_str()).copied().unwrap_or(0);
        let rows = snapshot.ports.iter().map(|port| port_row(port, visible(port)));
        print(&table::render(PORT_COLUMNS, rows, is_bold).with_narrowing(PORT_NARROWING))?;
    }
    if !snapshot.traffic.is_empty() {
        print_bytes(b"\n")?;
        print(&table::render(TRAFFIC_COLUMNS, snapshot.traffic.iter().map(traffic_row), is_bold))?;
    }
    Ok(())
}

fn conversation_row(flow: &Conversation) -> Vec<String> {
    let rate = match flow.bytes_per_s {
        None if flow.path == ConversationPath::Local => "local".into(),
        rate => table::cell(rate.map(format_rate)),
    };
    let crosses = if flow.crosses_nodes { "yes" } else { "no" };
    let (from, to, count) = (flow.from.to_string(), flow.to.to_string(), flow.connections.to_string());
    vec![from, to, flow.kind_label(), count, crosses.into(), rate, flow.path.label().into()]
}

fn accesses_row(flow: &Conversation) -> Vec<String> {
    let rate = table::cell(flow.messages_per_s.map(|rate| format!("{rate:.0}")));
    vec![flow.from.to_string(), flow.from.home.clone(), rate]
}

fn calls_row(calls: &Conversation) -> Vec<String> {
    vec![
        calls.from.to_string(),
        calls.from.home.clone(),
        table::cell(calls.messages_per_s.map(|rate| format!("{rate:.0}"))),
        table::cell(calls.bytes_per_s.map(format_rate)),
    ]
}

/// Returns a port's throughput, and says whether it lacks that of clients which the viewer may not see.
pub(super) fn port_rate(port: &PortStatus, visible_clients: u32) -> String {
    let has_home_replied = port.messages_per_s.is_some();
    match (port.bytes_per_s.map(format_rate), visible_clients < port.clients) {
        (Some(rate), true) => format!("{rate} + hidden"),
        (None, true) => "hidden".into(),
        (None, false) if port.clients == 0 && has_home_replied => format_rate(0.0),
        (rate, false) => table::cell(rate),
    }
}

fn port_row(port: &PortStatus, visible_clients: u32) -> Vec<String> {
    let queue = port.queue.map(|QueueDepth { depth, capacity }| match capacity {
        Some(capacity) => format!("{depth}/{capacity}"),
        None => depth.to_string(),
    });
    vec![
        port.full_name(),
        port.kind.clone(),
        table::cell(port.server.as_ref()),
        port.clients.to_string(),
        table::cell(queue),
        port_rate(port, visible_clients),
    ]
}

fn traffic_row(pair: &NodeTraffic) -> Vec<String> {
    let rates =
        [pair.calls_bytes_per_s, pair.ports_bytes_per_s, pair.direct_bytes_per_s, pair.migration_bytes_per_s];
    let accesses = format!("{:.0}", pair.shm_accesses_per_s);
    [pair.from.clone(), pair.to.clone()].into_iter().chain(rates.map(format_rate)).chain([accesses]).collect()
}

#[allow(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
fn format_rate(bytes_per_s: f32) -> String {
    format_bytes(bytes_per_s as u64)
}

const FLOW_COLUMNS: &[Column] = &[
    ("PROGRAM", Align::Left),
    ("TALKS TO", Align::Left),
    ("BY", Align::Left),
    ("COUNT", Align::Right),
    ("CROSSES", Align::Left),
    ("BYTES/s", Align::Right),
    ("PATH", Align::Left),
];

/// Cells are wrapped rather than cut, because they end with a process ID or are the name of a port.
const FLOW_NARROWING: &[Narrowing] = &[
    Narrowing::Hide("CROSSES"),
    Narrowing::Wrap("PROGRAM", 24),
    Narrowing::Wrap("TALKS TO", 24),
    Narrowing::Hide("COUNT"),
    Narrowing::Wrap("BY", 12),
    Narrowing::Wrap("PATH", 7),
    Narrowing::Hide("PATH"),
];

const ACCESSES_HEADING: &str = "Accesses to shared memory that stays at home (shm above)";

const ACCESS_COLUMNS: &[Column] =
    &[("PROGRAM", Align::Left), ("HOME", Align::Left), ("ACCESSES/s", Align::Right)];

const CALLS_HEADING: &str =
    "System calls forwarded to home (their bytes include the data through home above)";

const CALL_COLUMNS: &[Column] =
    &[("PROGRAM", Align::Left), ("HOME", Align::Left), ("CALLS/s", Align::Right), ("BYTES/s", Align::Right)];

const CALL_NARROWING: &[Narrowing] = &[Narrowing::Wrap("PROGRAM", 24)];

const PORT_COLUMNS: &[Column] = &[
    ("PORT", Align::Left),
    ("TYPE", Align::Left),
    ("SERVER", Align::Left),
    ("CLIENTS", Align::Right),
    ("QUEUE", Align::Right),
    ("BYTES/s", Align::Right),
];

const PORT_NARROWING: &[Narrowing] =
    &[Narrowing::Wrap("SERVER", 24), Narrowing::Hide("TYPE"), Narrowing::Wrap("PORT", 20)];

const TRAFFIC_COLUMNS: &[Column] = &[
    ("FROM", Align::Left),
    ("TO", Align::Left),
    ("CALLS B/s", Align::Right),
    ("PORTS B/s", Align::Right),
    ("DIRECT B/s", Align::Right),
    ("MIGRATION B/s", Align::Right),
    ("SHM/s", Align::Right),
];
