//! `homing flows`: shows which programs communicate with each other. Pipes and connections come from the agents, port
//! connections from the relay, and forwarded calls from the view.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use machine::exit::Failure;
use ports::control::{self, PortRow};
use ports::users::PeerProcess;
use protocol::api::client::unexpected_reply;
use protocol::api::{Connection, Request, Response};
use protocol::view::{Conversation, ConversationEnd, Process};
use serde_json::json;

use super::args::CommonArgs;
use super::table::{self, Align, Column, Narrowing, format_bytes};
use super::{connect, print, print_json, show, use_colour};

pub(super) async fn list_flows(common: &CommonArgs, is_json: bool) -> Result<(), Failure> {
    let mut meter = FlowMeter::default();
    meter.sample(common).await?;
    tokio::time::sleep(FLOW_SAMPLE_INTERVAL).await;
    let flows = meter.sample(common).await?;
    if is_json {
        return print_json(&json!({ "v": 1, "flows": flows }));
    }
    let rows = flows.iter().map(|flow| {
        #[allow(clippy::cast_possible_truncation, reason = "fractions of a byte are not shown")]
        let rate = flow.bytes_per_s.map_or("unknown".into(), |rate| format_bytes(rate as u64));
        let crosses = if flow.crosses_nodes { "yes" } else { "no" };
        let (from, to) = (flow.from.to_string(), flow.to.to_string());
        vec![from, to, flow.kind_label(), flow.connections.to_string(), crosses.into(), rate]
    });
    print(&table::render(FLOW_COLUMNS, rows, use_colour(common.color)).with_narrowing(FLOW_NARROWING))
}

/// Computes transfer rates from the byte counters of consecutive samples.
#[derive(Default)]
pub(super) struct FlowMeter {
    /// The byte count of each connection and when it was sampled, keyed by the connection's home and the inodes of its
    /// two ends.
    last_byte_counts: HashMap<(String, [u64; 2]), (u64, Instant)>,
}

impl FlowMeter {
    /// Returns the current data flows between programs, sorted by rate, highest first, and then by whether they cross
    /// nodes.
    pub(super) async fn sample(&mut self, common: &CommonArgs) -> Result<Vec<Conversation>, Failure> {
        let mut agent = connect(common).await?;
        let processes = show::request_view(&mut agent, false).await?.processes;
        let response = agent.request(&Request::Connections, |_, _| {}).await?;
        let Response::Connections(mut connections) = response else {
            return Err(unexpected_reply(&response));
        };
        // An error means that the relay has just exited, so there are no port connections.
        let ports = control::list(&common.dirs().ports_root()).await.unwrap_or_default();
        for port in ports.into_iter().filter_map(port_connections).flatten() {
            connections
                .retain(|other| other.to.home != port.to.home || !other.inodes.contains(&port.inodes[0]));
            connections.push(port);
        }
        // An agent that lacks this request has offloaded no ends of direct channels.
        let offloaded = match agent.request(&Request::OffloadedEnds, |_, _| {}).await {
            Ok(Response::OffloadedEnds(offloaded)) => offloaded,
            _ => Vec::new(),
        };
        let mut flows = self.group_into_flows(connections, &processes, &offloaded);
        let away = processes.iter().filter(|process| process.at != process.home);
        flows.extend(away.filter(|process| process.calls_per_s > 0.0).map(forwarded_calls_flow));
        let rate = |conversation: &Conversation| conversation.bytes_per_s.unwrap_or(0.0);
        flows.sort_by(|one, other| {
            rate(other).total_cmp(&rate(one)).then(other.crosses_nodes.cmp(&one.crosses_nodes))
        });
        Ok(flows)
    }

    /// Sums the connections between the same two programs into one flow each. `offloaded` lists, for each home, the
    /// inodes of its direct channels.
    fn group_into_flows(
        &mut self,
        connections: Vec<Connection>,
        processes: &[Process],
        offloaded: &[(String, Vec<u64>)],
    ) -> Vec<Conversation> {
        let (before, now) = (std::mem::take(&mut self.last_byte_counts), Instant::now());
        let mut flows = BTreeMap::new();
        for Connection { mut from, mut to, by, inodes, bytes } in connections {
            for end in [&mut from, &mut to] {
                let process = processes.iter().find(|one| one.pid == end.pid && one.home == end.home);
                process.inspect(|process| end.at.clone_from(&process.at));
            }
            let is_direct =
                offloaded.iter().any(|(home, offloaded)| *home == to.home && offloaded.contains(&inodes[1]));
            let (key, bytes) = ((to.home.clone(), inodes), bytes.filter(|_| !is_direct));
            let rate = bytes.zip(before.get(&key)).map(|(bytes, (previous_bytes, at))| {
                bytes.saturating_sub(*previous_bytes) as f32 / (now - *at).as_secs_f32()
            });
            self.last_byte_counts.extend(bytes.map(|bytes| (key, (bytes, now))));
            let crosses_nodes =
                from.at != to.at || !is_direct && (from.home != from.at || to.home != from.at);
            let flow_key = (from.clone(), to.clone(), by.clone(), is_direct);
            let empty =
                Conversation { from, to, by, connections: 0, is_direct, crosses_nodes, bytes_per_s: None };
            let sum = flows.entry(flow_key).or_insert(empty);
            sum.connections += 1;
            sum.bytes_per_s = sum.bytes_per_s.into_iter().chain(rate).reduce(|one, other| one + other);
        }
        flows.into_values().collect()
    }
}

fn port_connections(PortRow { home, port, usage }: PortRow) -> Option<impl Iterator<Item = Connection>> {
    let to_end = |PeerProcess { node, pid, program, .. }| ConversationEnd {
        home: node.to_string(),
        pid,
        command: program.into(),
        at: node.into(),
    };
    let (usage, by) = (usage?, format!("{home}/{}", port.name));
    let to = to_end(usage.server.clone()?);
    Some(usage.visible_clients().map(move |client| Connection {
        from: to_end(client.process),
        to: to.clone(),
        by: by.clone(),
        inodes: [client.inode; 2],
        bytes: client.bytes,
    }))
}

fn forwarded_calls_flow(process: &Process) -> Conversation {
    let program =
        process.command.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let [from, to] = [&process.at, &process.home].map(|at| ConversationEnd {
        home: process.home.clone(),
        pid: process.pid,
        command: program.into(),
        at: at.clone(),
    });
    Conversation {
        from,
        to,
        by: "calls".into(),
        connections: 1,
        is_direct: false,
        crosses_nodes: true,
        bytes_per_s: Some(process.call_bytes_per_s),
    }
}

const FLOW_COLUMNS: &[Column] = &[
    ("PROGRAM", Align::Left),
    ("TALKS TO", Align::Left),
    ("BY", Align::Left),
    ("COUNT", Align::Right),
    ("CROSSES", Align::Left),
    ("BYTES/s", Align::Right),
];

/// Cells are wrapped rather than cut, because they end with a process ID or are the name of a port.
const FLOW_NARROWING: &[Narrowing] = &[
    Narrowing::Wrap("PROGRAM", 24),
    Narrowing::Wrap("TALKS TO", 24),
    Narrowing::Hide("COUNT"),
    Narrowing::Hide("CROSSES"),
    Narrowing::Wrap("BY", 12),
];

const FLOW_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
