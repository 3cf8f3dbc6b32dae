//! The tables of `homing flows`.

use std::collections::HashMap;

use itertools::Itertools;
use machine::exit::Failure;
use protocol::view::{Conversation, ConversationPath, FlowSnapshot, PortStatus, QueueDepth};

use super::conversations::FORWARDED_CALLS;
use crate::output::{print, print_bytes};
use crate::table::{Narrowing, Table, cell, format_bytes};

/// Prints the conversations, and then the accesses to shared memory, the forwarded calls, the ports and the traffic
/// between nodes if there are any.
pub(super) fn print_tables(snapshot: &FlowSnapshot, is_bold: bool) -> Result<(), Failure> {
    let (calls, conversations): (Vec<&Conversation>, Vec<&Conversation>) =
        snapshot.conversations.iter().partition(|flow| flow.by == FORWARDED_CALLS);
    let table = Table::new(&conversations, is_bold)
        .left("PROGRAM", |flow| &flow.from)
        .left("TALKS TO", |flow| &flow.to)
        .left("BY", |flow| flow.kind_label())
        .right("COUNT", |flow| flow.connections)
        .left("CROSSES", |flow| if flow.crosses_nodes { "yes" } else { "no" })
        .right("BYTES/s", |flow| match flow.bytes_per_s {
            None if flow.path == ConversationPath::Local => "local".into(),
            rate => cell(rate.map(format_rate)),
        })
        .left("PATH", |flow| flow.path.label());
    print(&table.with_narrowing(FLOW_NARROWING))?;
    let shared_memory: Vec<_> =
        conversations.iter().copied().filter(|flow| flow.by == Conversation::SHARED_MEMORY).collect();
    if !shared_memory.is_empty() {
        print_bytes(b"\n")?;
        print(&trips_table(shared_memory, "ACCESSES/s", is_bold).with_heading(ACCESSES_HEADING))?;
    }
    if !calls.is_empty() {
        print_bytes(b"\n")?;
        let table = trips_table(calls, "CALLS/s", is_bold).with_heading(CALLS_HEADING);
        print(&table.right("BYTES/s", |flow| cell(flow.bytes_per_s.map(format_rate))))?;
    }
    if !snapshot.ports.is_empty() {
        print_bytes(b"\n")?;
        let mut visible_clients: HashMap<&str, u32> = HashMap::new();
        for flow in conversations {
            *visible_clients.entry(flow.by.as_str()).or_default() += flow.connections;
        }
        let visible =
            |port: &PortStatus| visible_clients.get(port.full_name().as_str()).copied().unwrap_or(0);
        let fill = |QueueDepth { depth, capacity }| [depth].into_iter().chain(capacity).join("/");
        let table = Table::new(&snapshot.ports, is_bold)
            .left("PORT", PortStatus::full_name)
            .left("TYPE", |port| &port.kind)
            .left("SERVER", |port| cell(port.server.as_ref()))
            .right("CLIENTS", |port| port.clients)
            .right("QUEUE", |port| cell(port.queue.map(fill)))
            .right("BYTES/s", |port| port_rate(port, visible(port)));
        print(&table.with_narrowing(PORT_NARROWING))?;
    }
    if !snapshot.traffic.is_empty() {
        print_bytes(b"\n")?;
        let table = Table::new(&snapshot.traffic, is_bold)
            .left("FROM", |pair| &pair.from)
            .left("TO", |pair| &pair.to)
            .right("CALLS B/s", |pair| format_rate(pair.calls_bytes_per_s))
            .right("PORTS B/s", |pair| format_rate(pair.ports_bytes_per_s))
            .right("DIRECT B/s", |pair| format_rate(pair.direct_bytes_per_s))
            .right("MIGRATION B/s", |pair| format_rate(pair.migration_bytes_per_s))
            .right("SHM/s", |pair| format!("{:.0}", pair.shm_accesses_per_s));
        print(&table)?;
    }
    Ok(())
}

/// Returns a table of the trips that programs make to their homes. `title` is that of their rate.
fn trips_table<'a>(
    flows: Vec<&'a Conversation>,
    title: &'static str,
    is_bold: bool,
) -> Table<&'a Conversation> {
    Table::new(flows, is_bold)
        .left("PROGRAM", |flow| &flow.from)
        .left("HOME", |flow| &flow.from.home)
        .right(title, |flow| cell(flow.messages_per_s.map(|rate| format!("{rate:.0}"))))
        .with_narrowing(&[Narrowing::Wrap("PROGRAM", 24)])
}

/// Returns a port's throughput, and says whether it lacks that of clients which the viewer may not see.
pub(super) fn port_rate(port: &PortStatus, visible_clients: u32) -> String {
    let has_home_replied = port.messages_per_s.is_some();
    match (port.bytes_per_s.map(format_rate), visible_clients < port.clients) {
        (Some(rate), true) => format!("{rate} + hidden"),
        (None, true) => "hidden".into(),
        (None, false) if port.clients == 0 && has_home_replied => format_rate(0.0),
        (rate, false) => cell(rate),
    }
}

#[allow(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
fn format_rate(bytes_per_s: f32) -> String {
    format_bytes(bytes_per_s as u64)
}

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

const CALLS_HEADING: &str =
    "System calls forwarded to home (their bytes include the data through home above)";

const PORT_NARROWING: &[Narrowing] =
    &[Narrowing::Wrap("SERVER", 24), Narrowing::Hide("TYPE"), Narrowing::Wrap("PORT", 20)];
