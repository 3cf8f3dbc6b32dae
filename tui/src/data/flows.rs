//! Joins conversations into pipelines, and groups the clients of each port.

use std::collections::{BTreeMap, HashMap, HashSet};

use itertools::Itertools;
use protocol::view::{Conversation, ConversationEnd, FlowSnapshot, PortStatus};

use super::Data;
use super::history::Series;
use crate::table::spec::row_key;

/// Maximum number of pipes in one row, so that it fits in 80 columns. A longer pipeline continues in the next row.
const PIPES_PER_ROW_MAX: usize = 2;

/// The last flow snapshot, as rows.
#[derive(Debug, Default)]
pub(crate) struct Flows {
    pub(crate) snapshot: FlowSnapshot,
    pub(crate) rows: Vec<FlowRow>,
}

/// A part of a pipeline, a connection, a port, or clients of a port.
#[derive(Debug, Default)]
pub(crate) struct FlowRow {
    pub(crate) key: u64,
    /// Index of the row with the start of the pipeline, or with the port.
    pub(crate) parent: Option<usize>,
    /// Index of the port in the snapshot, in the row of a port and in those of its clients.
    pub(crate) port: Option<usize>,
    /// Indices of the row's conversations in the snapshot; none in the row of a port.
    pub(crate) conversations: Vec<usize>,
    /// The program that actions apply to, and its peer if it has just one.
    pub(crate) program: Option<ConversationEnd>,
    pub(crate) peer: Option<ConversationEnd>,
    pub(crate) user: String,
    pub(crate) kind: String,
    /// The commands and the port's name, the `HOME/PID`s, and the nodes, as words for filters.
    pub(crate) names: String,
    pub(crate) processes: String,
    pub(crate) nodes: String,
    pub(crate) bytes_per_s: Option<f32>,
    pub(crate) messages_per_s: Option<f32>,
    pub(crate) history: Series,
}

impl Flows {
    /// Builds the rows of a snapshot, which continue the histories of `previous`.
    pub(super) fn new(mut snapshot: FlowSnapshot, previous: Flows, data: &Data) -> Flows {
        snapshot.conversations.retain(|conversation| conversation.by != "calls");
        // The snapshot's order follows the rates, and would join forked pipelines differently each time.
        snapshot.conversations.sort_by(|a, b| (&a.from, &a.to, &a.by).cmp(&(&b.from, &b.to, &b.by)));
        let all = &snapshot.conversations;
        let mut by_kind: HashMap<String, Vec<usize>> =
            (0..all.len()).into_group_map_by(|&index| all[index].by.clone());
        let mut rows = Vec::new();
        for (index, port) in snapshot.ports.iter().enumerate() {
            let clients = by_kind.remove(&port.full_name()).unwrap_or_default();
            add_port(&mut rows, index, port, &clients, all, data);
        }
        for pipeline in join_pipes(&by_kind.remove("pipe").unwrap_or_default(), all) {
            let start = rows.len();
            for (part, pipes) in pipeline.chunks(PIPES_PER_ROW_MAX).enumerate() {
                rows.push(FlowRow { parent: (part > 0).then_some(start), ..describe(pipes, all, data) });
            }
        }
        rows.extend(by_kind.into_values().flatten().sorted().map(|index| describe(&[index], all, data)));
        let mut histories: HashMap<u64, Series> =
            previous.rows.into_iter().map(|row| (row.key, row.history)).collect();
        for row in &mut rows {
            row.history = histories.remove(&row.key).unwrap_or_default();
            row.history.push(row.bytes_per_s.unwrap_or(0.0));
        }
        Flows { snapshot, rows }
    }

    /// Returns the conversations of a row.
    pub(crate) fn conversations<'a>(&'a self, row: &'a FlowRow) -> impl Iterator<Item = &'a Conversation> {
        row.conversations.iter().map(move |&index| &self.snapshot.conversations[index])
    }
}

/// Adds the row of a port, and one for each group of clients that have the same command, node and path.
fn add_port(
    rows: &mut Vec<FlowRow>,
    index: usize,
    port: &PortStatus,
    clients: &[usize],
    all: &[Conversation],
    data: &Data,
) {
    let (name, parent) = (port.full_name(), rows.len());
    let kind = if port.kind == "queue" { "queue" } else { "port" };
    let server = port.server.as_ref();
    let ends = server.into_iter().chain(clients.iter().map(|&client| &all[client].from)).collect_vec();
    rows.push(FlowRow {
        key: row_key(&name),
        port: Some(index),
        program: port.server.clone(),
        user: server.and_then(|server| owner(server, data)).unwrap_or_else(|| port.user.clone()),
        kind: kind.to_owned(),
        bytes_per_s: port.bytes_per_s,
        messages_per_s: port.messages_per_s,
        ..with_words(&name, &ends)
    });
    let mut groups: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for &client in clients {
        let Conversation { from, path, .. } = &all[client];
        groups.entry((&from.command, &from.at, path.label())).or_default().push(client);
    }
    for (shared, group) in groups {
        let row = describe(&group, all, data);
        rows.push(FlowRow {
            key: row_key((&name, shared)),
            parent: Some(parent),
            port: Some(index),
            kind: kind.to_owned(),
            bytes_per_s: group.iter().filter_map(|&client| all[client].bytes_per_s).sum1(),
            messages_per_s: group.iter().filter_map(|&client| all[client].messages_per_s).sum1(),
            ..row
        });
    }
}

/// Returns the row of one or more conversations, with the rates of the fastest.
fn describe(indices: &[usize], all: &[Conversation], data: &Data) -> FlowRow {
    let first = &all[indices[0]];
    let conversations = indices.iter().map(|&index| &all[index]).collect_vec();
    let ends =
        conversations.iter().flat_map(|&conversation| [&conversation.from, &conversation.to]).collect_vec();
    let fastest = |rate: fn(&Conversation) -> Option<f32>| {
        conversations.iter().copied().filter_map(rate).reduce(f32::max)
    };
    FlowRow {
        key: row_key((identity(&first.from), identity(&first.to), &first.by)),
        conversations: indices.to_vec(),
        program: Some(first.from.clone()),
        peer: Some(first.to.clone()),
        user: ends.iter().find_map(|end| owner(end, data)).unwrap_or_default(),
        kind: first.by.clone(),
        bytes_per_s: fastest(|conversation| conversation.bytes_per_s),
        messages_per_s: fastest(|conversation| conversation.messages_per_s),
        ..with_words(&first.by, &ends)
    }
}

fn with_words(name: &str, ends: &[&ConversationEnd]) -> FlowRow {
    FlowRow {
        names: ends.iter().map(|end| end.command.as_str()).chain([name]).join(" "),
        processes: ends.iter().map(|end| format!("{}/{}", end.home, end.pid)).join(" "),
        nodes: ends.iter().map(|end| end.at.as_str()).join(" "),
        ..FlowRow::default()
    }
}

/// Joins pipes whose reader writes to the next one. Every pipe ends up in exactly one pipeline.
fn join_pipes(pipes: &[usize], all: &[Conversation]) -> Vec<Vec<usize>> {
    let readers: HashSet<(&str, u32)> = pipes.iter().map(|&pipe| identity(&all[pipe].to)).collect();
    let mut by_writer = pipes.iter().copied().into_group_map_by(|&pipe| identity(&all[pipe].from));
    let writers = pipes.iter().map(|&pipe| identity(&all[pipe].from));
    // Pipelines start at a program that reads no pipe. What is left after those are branches and cycles.
    let starts = writers.clone().filter(|writer| !readers.contains(writer)).chain(writers);
    let mut pipelines = Vec::new();
    for mut writer in starts {
        let mut pipeline = Vec::new();
        while let Some(pipe) = by_writer.get_mut(&writer).and_then(Vec::pop) {
            pipeline.push(pipe);
            writer = identity(&all[pipe].to);
        }
        if !pipeline.is_empty() {
            pipelines.push(pipeline);
        }
    }
    pipelines
}

fn identity(end: &ConversationEnd) -> (&str, u32) {
    (&end.home, end.pid)
}

fn owner(end: &ConversationEnd, data: &Data) -> Option<String> {
    data.process(&end.home, end.pid).map(|process| process.user.clone())
}

#[cfg(test)]
mod tests {
    use protocol::view::ConversationPath;

    use super::*;

    #[test]
    fn pipes_are_joined_across_branches_and_cycles() {
        let end = |pid| ConversationEnd { home: "n1".into(), pid, command: "cat".into(), at: "n1".into() };
        let all = [(2, 3), (1, 2), (2, 4), (8, 9), (9, 8)].map(|(from, to)| Conversation {
            from: end(from),
            to: end(to),
            by: "pipe".into(),
            connections: 1,
            crosses_nodes: false,
            is_direct: false,
            bytes_per_s: None,
            path: ConversationPath::Local,
            messages_per_s: None,
        });
        assert_eq!(join_pipes(&[0, 1, 2, 3, 4], &all), [vec![1, 2], vec![0], vec![3, 4]]);
    }
}
