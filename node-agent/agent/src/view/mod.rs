//! Builds the view that `ps`, `nodes` and `top` display from the nodes' reports.

use std::collections::HashMap;

use protocol::api::Response;
use protocol::exchange::Message;
use protocol::peer::{BodySample, Report};
use protocol::view::{LoggedEvent, Node, NodeState, Process, ProcessState, View};
use transport::NodeId;

pub use crate::bounds::VIEW_PROCESSES_MAX;
pub use crate::report::sum_flows;

mod overview;
pub(crate) mod page;

/// An agent's information about one node, from which views are built.
#[derive(Clone, Debug)]
pub struct NodeSnapshot<'a> {
    /// Node ID.
    pub id: NodeId,
    /// Node name.
    pub name: &'a str,
    /// Reachability of the node.
    pub state: NodeState,
    /// Round-trip time; `None` for the agent's own node.
    pub rtt_ms: Option<f32>,
    /// Time of the last message from the node, in milliseconds since 1970-01-01 UTC.
    pub last_seen_unix_ms: Option<u64>,
    /// CPU load, sampled once a second, newest last.
    pub load_history: Vec<f32>,
    /// The node's latest report of its load and processes; `None` if it has not sent one.
    pub report: Option<&'a Report>,
}

/// Merges the nodes' reports into a view of the cluster that has no processes yet. The first node is the one that builds
/// the view.
#[must_use]
pub fn view_without_processes(
    cluster: &str,
    now_unix_ms: u64,
    nodes: &[NodeSnapshot<'_>],
    events: Vec<LoggedEvent>,
) -> View {
    let reports = || nodes.iter().filter_map(|node| node.report);
    View {
        cluster: cluster.to_owned(),
        node: nodes.first().map(|node| node.name).unwrap_or_default().to_owned(),
        taken_at_unix_ms: now_unix_ms,
        nodes: nodes.iter().map(node_row).collect(),
        flows: reports().flat_map(|report| &report.flows).take(VIEW_FLOWS_MAX).cloned().collect(),
        events,
        moves: reports().flat_map(|report| &report.moves).take(VIEW_MOVES_MAX).cloned().collect(),
        ..View::default()
    }
}

/// Returns the processes of the selected homes, at most [`VIEW_PROCESSES_MAX`]. A process's location comes from its
/// home, its resource usage from its guest.
#[must_use]
pub fn merged_processes(nodes: &[NodeSnapshot<'_>], is_selected: impl Fn(NodeId) -> bool) -> Vec<Process> {
    let homes = || nodes.iter().filter(|node| is_selected(node.id));
    let names: HashMap<NodeId, &str> = homes().map(|node| (node.id, node.name)).collect();
    let bodies: BodySamples<'_> = nodes
        .iter()
        .filter_map(|node| node.report)
        .flat_map(|report| &report.bodies)
        .filter_map(|body| Some(((*names.get(&body.family.home)?, body.pid), body)))
        .collect();
    let states: HashMap<&str, NodeState> = nodes.iter().map(|node| (node.name, node.state)).collect();
    // The first node is the one that builds the view. A node that only it cannot reach counts as lost for its own
    // processes, but not for those of other homes.
    let local_node = nodes.first().map(|node| node.name);
    let is_lost = |process: &Process| match states.get(process.at.as_str()) {
        Some(NodeState::Lost) => true,
        Some(NodeState::Unreached) => local_node == Some(process.home.as_str()),
        Some(NodeState::Ok | NodeState::Suspect) | None => false,
    };
    // Wardens do not need agents, so a family can outlive its guest's agent. The last report of a silent home says
    // nothing about the present.
    let is_current = |process: &Process| {
        matches!(states.get(process.home.as_str()), Some(NodeState::Ok | NodeState::Suspect))
    };
    let is_in_contact = |process: &Process| process.is_in_contact && is_current(process);
    homes()
        .filter_map(|node| Some((node, node.report?)))
        // Trust a node's report only for processes whose home is that node.
        .flat_map(|(node, report)| report.processes.iter().filter(move |process| process.home == node.name))
        .map(|process| {
            let guest_silence = process.guest_silence.filter(|_| is_current(process));
            let row = Process { guest_silence, ..process.clone() };
            merge_body_sample(row, &bodies, is_lost(process) && !is_in_contact(process))
        })
        .take(VIEW_PROCESSES_MAX)
        .collect()
}

/// Drops processes from the end of the view in a response, and then the oldest load samples, until it fits into one
/// message.
#[must_use]
pub fn shrink_to_fit_message(mut response: Response) -> Response {
    while !response.fits_size_limit() {
        let view: &mut View = match &mut response {
            Response::View(view) => view,
            Response::ViewPage(page) => &mut page.view,
            _ => break,
        };
        if !view.processes.is_empty() {
            view.processes.truncate(view.processes.len() * 3 / 4);
        } else if view.nodes.iter().any(|node| !node.load_history.is_empty()) {
            for Node { load_history, .. } in &mut view.nodes {
                load_history.drain(..load_history.len().div_ceil(4));
            }
        } else {
            break;
        }
    }
    response
}

/// The guests' measurements of bodies, by the name of the home and the PID there.
type BodySamples<'a> = HashMap<(&'a str, u32), &'a BodySample>;

/// Completes the entry of a process that is away with what its guest has measured. `is_lost` says that nothing
/// arrives from the guest.
fn merge_body_sample(mut process: Process, bodies: &BodySamples<'_>, is_lost: bool) -> Process {
    if process.at == process.home {
        return process;
    }
    if let Some(body) = bodies.get(&(process.home.as_str(), process.pid)) {
        process.cpu_percent = Some(body.cpu_percent);
        process.rss_bytes = Some(body.rss_bytes);
        process.threads = body.threads;
    }
    if process.state == ProcessState::Away && is_lost {
        process.state = ProcessState::Frozen;
    }
    process
}

fn node_row(node: &NodeSnapshot<'_>) -> Node {
    let count = |number: usize| u32::try_from(number).unwrap_or(0);
    let processes = node.report.into_iter().flat_map(|report| &report.processes);
    let alive = matches!(node.state, NodeState::Ok | NodeState::Suspect);
    let sample = node.report.filter(|_| alive).map(|report| report.sample);
    Node {
        name: node.name.to_owned(),
        state: node.state,
        closed: sample.and_then(|sample| sample.closed),
        cpu_percent: sample.map(|sample| sample.cpu_percent),
        cpus: sample.map_or(0, |sample| sample.cpus),
        mem_used_bytes: sample.map(|sample| sample.mem_used_bytes),
        mem_total_bytes: sample.map(|sample| sample.mem_total_bytes),
        guests: node.report.filter(|_| alive).map_or(0, |report| count(report.bodies.len())),
        away: count(processes.filter(|process| process.at != process.home).count()),
        rtt_ms: node.rtt_ms.filter(|_| alive),
        last_seen_unix_ms: node.last_seen_unix_ms,
        load_history: node.load_history.clone(),
        is_balancing_off: node.report.is_some_and(|report| report.sample.is_balancing_off),
        ..Node::default()
    }
}

/// Maximum number of flows between nodes in the cluster view that the dashboard shows.
const VIEW_FLOWS_MAX: usize = 1000;

/// Maximum number of migrations in progress in the cluster view that the dashboard shows.
const VIEW_MOVES_MAX: usize = 500;

#[cfg(test)]
mod tests {
    use protocol::peer::NodeLoadSample;
    use protocol::view::FlowKind;
    use transport::{ProcessId, wire};

    use super::*;

    fn process(at: &str) -> Process {
        Process {
            pid: 7,
            command: "sim".into(),
            user: "ana".into(),
            home: "alpha".into(),
            at: at.into(),
            state: if at == "alpha" { ProcessState::Home } else { ProcessState::Away },
            cpu_percent: None,
            threads: 1,
            rss_bytes: None,
            calls_per_s: 0.0,
            call_bytes_per_s: 0.0,
            effects: 0,
            epoch: 1,
            last_pause_us: None,
            moves: 1,
            lineage: None,
            confinement: None,
            call_wait_percent: None,
            is_in_contact: false,
            guest_silence: None,
            coverage: None,
            cached_calls: 0,
        }
    }

    fn report(processes: Vec<Process>, bodies: Vec<BodySample>) -> Report {
        let sample = NodeLoadSample {
            cpu_percent: 50.0,
            cpus: 2,
            mem_used_bytes: 1,
            mem_total_bytes: 2,
            ..NodeLoadSample::default()
        };
        Report {
            incarnation: 1,
            sample,
            processes,
            bodies,
            flows: vec![],
            moves: vec![],
            events: vec![],
            accounting: None,
            repeats_rows: false,
        }
    }

    fn snapshot<'a>(id: u8, name: &'a str, state: NodeState, report: Option<&'a Report>) -> NodeSnapshot<'a> {
        let id = NodeId([id; 32]);
        NodeSnapshot {
            id,
            name,
            state,
            rtt_ms: Some(1.0),
            last_seen_unix_ms: Some(1),
            load_history: vec![],
            report,
        }
    }

    fn build_view(nodes: &[NodeSnapshot<'_>]) -> View {
        View {
            processes: merged_processes(nodes, |_| true),
            ..view_without_processes("lab", 5, nodes, vec![])
        }
    }

    fn body() -> BodySample {
        let family = ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 1 };
        BodySample { family, pid: 7, cpu_percent: 99.0, rss_bytes: 4096, threads: 5 }
    }

    #[test]
    fn location_comes_from_home_and_usage_from_the_guest() {
        let (alpha, bravo) = (report(vec![process("bravo")], vec![]), report(vec![], vec![body()]));
        let nodes = [
            snapshot(1, "alpha", NodeState::Ok, Some(&alpha)),
            snapshot(2, "bravo", NodeState::Ok, Some(&bravo)),
        ];
        let view = build_view(&nodes);
        let [shown] = view.processes.as_slice() else { panic!("{view:?}") };
        assert_eq!((shown.cpu_percent, shown.rss_bytes, shown.threads), (Some(99.0), Some(4096), 5));
        assert_eq!((view.nodes[0].away, view.nodes[0].guests), (1, 0));
        assert_eq!((view.nodes[1].away, view.nodes[1].guests), (0, 1));
        assert_eq!(view.node, "alpha");
    }

    #[test]
    fn the_view_names_the_nodes_without_load_balancing() {
        let (alpha, mut bravo) = (report(vec![], vec![]), report(vec![], vec![]));
        bravo.sample.is_balancing_off = true;
        let view = build_view(&[
            snapshot(1, "alpha", NodeState::Ok, Some(&alpha)),
            snapshot(2, "bravo", NodeState::Ok, Some(&bravo)),
        ]);
        assert_eq!(["alpha", "bravo"].map(|name| view.is_balancing_off_on(name)), [false, true]);
    }

    #[test]
    fn a_body_at_a_lost_node_is_frozen() {
        let alpha = report(vec![process("bravo")], vec![]);
        let bravo = report(vec![], vec![body()]);
        let nodes = [
            snapshot(1, "alpha", NodeState::Ok, Some(&alpha)),
            snapshot(2, "bravo", NodeState::Lost, Some(&bravo)),
        ];
        let view = build_view(&nodes);
        assert_eq!(view.processes[0].state, ProcessState::Frozen);
        assert_eq!((view.nodes[1].cpu_percent, view.nodes[1].rtt_ms), (None, None));
    }

    #[test]
    fn a_family_in_contact_is_not_frozen_by_the_loss_of_an_agent() {
        let in_contact = Process { is_in_contact: true, ..process("bravo") };
        let silent = Process { pid: 8, calls_per_s: 36.0, ..process("bravo") };
        let alpha = report(vec![in_contact, silent], vec![]);
        let states = |home_state| -> Vec<_> {
            let view = build_view(&[
                snapshot(3, "charlie", NodeState::Ok, None),
                snapshot(1, "alpha", home_state, Some(&alpha)),
                snapshot(2, "bravo", NodeState::Lost, None),
            ]);
            view.processes.iter().map(|process| process.state).collect()
        };
        assert_eq!(states(NodeState::Ok), [ProcessState::Away, ProcessState::Frozen]);
        assert_eq!(states(NodeState::Lost), [ProcessState::Frozen; 2]);
    }

    #[test]
    fn a_body_is_frozen_only_if_its_own_home_cannot_reach_it() {
        let alpha = report(vec![process("bravo")], vec![]);
        let alpha = |state| snapshot(1, "alpha", state, Some(&alpha));
        let bravo = snapshot(2, "bravo", NodeState::Unreached, None);
        let seen_by = |nodes: &[NodeSnapshot<'_>]| build_view(nodes).processes[0].state;
        assert_eq!(seen_by(&[alpha(NodeState::Ok), bravo.clone()]), ProcessState::Frozen);
        let charlie = snapshot(3, "charlie", NodeState::Ok, None);
        assert_eq!(seen_by(&[charlie, alpha(NodeState::Ok), bravo]), ProcessState::Away);
    }

    #[test]
    fn a_view_of_a_large_cluster_fits_a_message() {
        let command = crate::bounds::truncate_command(&"€".repeat(10_000));
        let full_report = report(vec![Process { command, ..process("alpha") }; VIEW_PROCESSES_MAX], vec![]);
        let nodes: Vec<_> = (0..255)
            .map(|id| {
                let load_history = vec![1.0; protocol::view::LOAD_HISTORY_MAX];
                NodeSnapshot { load_history, ..snapshot(id, "alpha", NodeState::Ok, Some(&full_report)) }
            })
            .collect();
        let response = shrink_to_fit_message(Response::View(Box::new(build_view(&nodes))));
        let Response::View(view) = response else { panic!("{response:?}") };
        assert!(view.processes.len() > VIEW_PROCESSES_MAX / 4);
        wire::check_round_trip(&*view).unwrap();
    }

    #[test]
    fn reports_about_processes_of_another_home_are_ignored() {
        let (alpha, bravo) = (report(vec![], vec![]), report(vec![process("bravo")], vec![]));
        let nodes = [
            snapshot(1, "alpha", NodeState::Ok, Some(&alpha)),
            snapshot(2, "bravo", NodeState::Ok, Some(&bravo)),
        ];
        assert_eq!(build_view(&nodes).processes, []);
    }

    #[test]
    fn flows_between_the_same_nodes_are_summed() {
        let flow = |from: &str, calls_per_s| protocol::view::Flow {
            from: from.into(),
            to: "alpha".into(),
            kind: FlowKind::Calls,
            calls_per_s,
            bytes_per_s: 10.0,
        };
        let sums = sum_flows([flow("bravo", 1.0), flow("charlie", 2.0), flow("bravo", 3.0)]);
        assert_eq!(sums.len(), 2);
        assert_eq!((sums[0].calls_per_s, sums[0].bytes_per_s), (4.0, 20.0));
    }
}
