//! `sinfo`: lists the nodes. Each node label is a partition, and so is the whole cluster.

use std::collections::HashSet;
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::WHOLE_CLUSTER_PARTITION;
use itertools::Itertools;
use machine::exit::Failure;
use protocol::api::details::{ClusterCapacity, NodeDetails};

use crate::columns::FieldKind::{Plain, Sum};
use crate::columns::{Field, Layout};
use crate::getopt::{Given, OptionError};
use crate::interface::SINFO;
use crate::output::Output;
use crate::values;

/// Nodes of one partition that are equal in all printed fields.
struct Group {
    partition: String,
    time_limit_ms: Option<u64>,
    labels: String,
    first: NodeDetails,
    others: Vec<NodeDetails>,
}

/// The options of one command.
pub(crate) struct Listing {
    options: Vec<Given>,
    states: Option<Vec<StateTest>>,
    partitions: Option<HashSet<String>>,
    nodes: Option<HashSet<String>>,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<(), Failure> {
    let listing = Listing::parse(args)?;
    let capacity = crate::connect(socket).await?.capacity().await?;
    Output::new().print_all(listing.lines(&capacity)?)
}

impl Listing {
    pub(crate) fn parse(args: Vec<OsString>) -> Result<Listing, OptionError> {
        let options = SINFO.options(args)?;
        let find = |name: &str| options.iter().rfind(|given| given.name == name);
        let states = find("states").map(parse_states).transpose()?;
        let expand = |list: &str| values::expand_host_list(list, values::HOSTS).map(HashSet::from_iter);
        let list = |name| find(name).map(|given| given.expand("a list of names", expand)).transpose();
        Ok(Listing { states, partitions: list("partition")?, nodes: list("nodes")?, options })
    }

    pub(crate) fn lines(
        &self,
        capacity: &ClusterCapacity,
    ) -> Result<impl Iterator<Item = String>, OptionError> {
        let find = |name: &str| self.options.iter().rfind(|given| given.name == name);
        let is_listed = |list: &Option<HashSet<String>>, name: &String| {
            list.as_ref().is_none_or(|list| list.contains(name))
        };
        let mut singles = single_nodes(capacity);
        singles.retain(|single| {
            is_listed(&self.partitions, &single.partition)
                && is_listed(&self.nodes, &single.first.name)
                && self.states.as_ref().is_none_or(|states| states.iter().any(|has_state| has_state(single)))
        });
        let is_by_node = find("Node").is_some();
        let default = default_format(&singles, is_by_node, find("summarize").is_some());
        let default = Given { name: "format", written: "--format".to_owned(), value: Some(default) };
        let is_default = !is_by_node && find("summarize").is_none();
        let default =
            Given::from_environment("SINFO_FORMAT", "format").filter(|_| is_default).unwrap_or(default);
        let layout = Layout::of_option(FIELDS, find("format").or(find("Format")).unwrap_or(&default))?;
        let keys: Vec<_> =
            layout.fields().filter(|field| field.kind == Plain).unique_by(|field| field.name).collect();
        let mut groups: Vec<Group> = Vec::new();
        for single in singles {
            let is_equal =
                |group: &&mut Group| keys.iter().all(|field| (field.value)(group) == (field.value)(&single));
            match groups.iter_mut().find(is_equal).filter(|_| !is_by_node) {
                Some(group) if group.nodes().any(|node| node.name == single.first.name) => {}
                Some(group) => group.others.push(single.first),
                None => groups.push(single),
            }
        }
        let header = find("noheader").is_none().then(|| layout.header());
        Ok(header.into_iter().chain(groups.into_iter().map(move |group| layout.row(&group))))
    }
}

/// Returns a format whose columns are wide enough for the names of the partitions and nodes.
fn default_format(singles: &[Group], is_by_node: bool, is_summary: bool) -> String {
    let width =
        |title: &str, length: fn(&Group) -> usize| singles.iter().map(length).fold(title.len(), usize::max);
    let partition = width("PARTITION", |single| single.marked_partition().len());
    let node = width("NODELIST", |single| single.first.name.len()) + 1;
    match (is_by_node, is_summary) {
        (true, _) => format!("%{node}N %.6D %.{partition}P %6t"),
        (false, true) => format!("%{partition}P %.5a %.10l %.16F %N"),
        (false, false) => format!("%{partition}P %.5a %.10l %.6D %.6t %N"),
    }
}

/// Returns whether the first node of a group has a certain state.
type StateTest = fn(&Group) -> bool;

fn parse_states(given: &Given) -> Result<Vec<StateTest>, OptionError> {
    let tests = given.items()?.unique().map(|item| {
        let state = STATES.iter().find(|(names, _)| names.iter().any(|name| name.eq_ignore_ascii_case(item)));
        state
            .map(|(_, test)| *test)
            .ok_or_else(|| given.invalid(format!("the state `{item}` is not supported")))
    });
    tests.collect()
}

/// The states that `--states` selects. As in Slurm, a drained node is also idle, and a mixed one is also allocated.
const STATES: &[(&[&str], StateTest)] = &[
    (&["all"], |_| true),
    (&["idle"], |group| group.first.is_reachable && group.first.free_cores >= group.first.cores),
    (&["alloc", "allocated"], |group| group.first.is_reachable && group.first.free_cores < group.first.cores),
    (&["mix", "mixed"], |group| {
        group.first.is_reachable && (1..group.first.cores).contains(&group.first.free_cores)
    }),
    (&["down"], |group| !group.first.is_reachable),
    (&["drain"], |group| group.first.is_drained),
    (&["drained"], |group| group.state().0 == "drained"),
    (&["drng", "draining"], |group| group.state().0 == "draining"),
];

/// Iterates over the partitions, each with its nodes in the order of their names.
pub(crate) fn partitions(capacity: &ClusterCapacity) -> impl Iterator<Item = (&str, Vec<&NodeDetails>)> {
    let labels = &capacity.rules.labels;
    let names = [WHOLE_CLUSTER_PARTITION].into_iter().chain(labels.keys().map(String::as_str));
    names.map(move |name| {
        let members = labels.get(name);
        let nodes =
            capacity.nodes.iter().filter(|node| members.is_none_or(|members| members.contains(&node.name)));
        (name, nodes.sorted_by_key(|node| &node.name).collect::<Vec<_>>())
    })
}

/// Returns a group for each node in each of its partitions.
fn single_nodes(capacity: &ClusterCapacity) -> Vec<Group> {
    let labels = &capacity.rules.labels;
    let pairs =
        partitions(capacity).flat_map(|(name, nodes)| nodes.into_iter().map(move |node| (name, node)));
    let group = |(partition, node): (&str, &NodeDetails)| Group {
        partition: partition.to_owned(),
        time_limit_ms: capacity.rules.longest_time_limit_ms,
        labels: labels
            .iter()
            .filter(|(_, nodes)| nodes.contains(&node.name))
            .map(|(label, _)| label)
            .join(","),
        first: node.clone(),
        others: Vec::new(),
    };
    pairs.map(group).collect()
}

impl Group {
    fn nodes(&self) -> impl Iterator<Item = &NodeDetails> {
        std::iter::once(&self.first).chain(&self.others)
    }

    fn marked_partition(&self) -> String {
        format!("{}{}", self.partition, if self.partition == WHOLE_CLUSTER_PARTITION { "*" } else { "" })
    }

    /// Returns the long and the short name of the state.
    fn state(&self) -> (&'static str, &'static str) {
        match self.first {
            NodeDetails { is_reachable: false, .. } => ("down*", "down*"),
            NodeDetails { is_drained: true, cores, free_cores, .. } if free_cores < cores => {
                ("draining", "drng")
            }
            NodeDetails { is_drained: true, .. } => ("drained", "drain"),
            NodeDetails { free_cores: 0, .. } => ("allocated", "alloc"),
            NodeDetails { cores, free_cores, .. } if free_cores < cores => ("mixed", "mix"),
            _ => ("idle", "idle"),
        }
    }

    /// Returns `ALLOCATED/IDLE/OTHER/TOTAL`, given the allocated and the total amount of a node.
    fn counts(&self, amounts: fn(&NodeDetails) -> (u32, u32)) -> String {
        let [mut allocated, mut idle, mut other] = [0; 3];
        for node in self.nodes() {
            let (used, total) = amounts(node);
            allocated += used;
            *if node.is_reachable && !node.is_drained { &mut idle } else { &mut other } += total - used;
        }
        format!("{allocated}/{idle}/{other}/{}", allocated + idle + other)
    }
}

fn or_null(text: String) -> String {
    if text.is_empty() { "(null)".to_owned() } else { text }
}

const FIELDS: &[Field<Group>] = &[
    Field::new('P', "Partition", "PARTITION", Plain, Group::marked_partition),
    Field::new('R', "PartitionName", "PARTITION", Plain, |group| group.partition.clone()),
    Field::new('a', "Available", "AVAIL", Plain, |_| "up".to_owned()),
    Field::new('l', "Time", "TIMELIMIT", Plain, |group| {
        group.time_limit_ms.map_or("infinite".to_owned(), values::format_short_time)
    }),
    Field::new('t', "StateCompact", "STATE", Plain, |group| group.state().1.to_owned()),
    Field::new('T', "StateLong", "STATE", Plain, |group| group.state().0.to_owned()),
    Field::new('n', "NodeHost", "HOSTNAMES", Plain, |group| group.first.name.clone()),
    Field::new('c', "CPUs", "CPUS", Plain, |group| group.first.cores.to_string()),
    Field::new('m', "Memory", "MEMORY", Plain, |group| (group.first.memory_bytes >> 20).to_string()),
    Field::new('f', "Features", "AVAIL_FEATURES", Plain, |group| or_null(group.labels.clone())),
    Field::new('G', "Gres", "GRES", Plain, |group| {
        or_null(group.first.devices.iter().map(|(name, count)| format!("{name}:{count}")).join(","))
    }),
    Field::new(' ', "GresUsed", "GRES_USED", Plain, |group| {
        let held = |name: &String| group.first.devices_held.get(name).copied().unwrap_or(0);
        or_null(group.first.devices.keys().map(|name| format!("{name}:{}", held(name))).join(","))
    }),
    Field::new('p', "PriorityTier", "PRIO_TIER", Plain, |_| "1".to_owned()),
    Field::new('I', "PriorityJobFactor", "PRIO_JOB_FACTOR", Plain, |_| "1".to_owned()),
    Field::new('D', "Nodes", "NODES", Sum, |group| group.nodes().count().to_string()),
    Field::new('N', "NodeList", "NODELIST", Sum, |group| group.nodes().map(|node| &node.name).join(",")),
    Field::new('C', "CPUsState", "CPUS(A/I/O/T)", Sum, |group| {
        group.counts(|node| (node.cores.saturating_sub(node.free_cores), node.cores))
    }),
    Field::new('F', "NodeAIOT", "NODES(A/I/O/T)", Sum, |group| {
        group.counts(|node| (u32::from(node.free_cores < node.cores), 1))
    }),
];
