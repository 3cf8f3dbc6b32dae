//! `homing flows`: shows which programs communicate with each other. Pipes, connections and their rates come from the
//! agents, port connections from the relay, and forwarded calls from the view.

use std::time::{Duration, Instant};

use machine::exit::Failure;
use ports::control::{self, PortRow};
use protocol::api::{Connection, Request, Response};
use protocol::rates::ClusterRates;
use protocol::view::{FlowSnapshot, Process};

use super::args::CommonArgs;
use super::{connect, fetch_view, print_versioned, use_colour};
use agent::rate_meter::RateMeter;
use rates::RateIndex;

mod conversations;
mod rates;
mod render;
mod totals;

pub(super) async fn list_flows(common: &CommonArgs, is_json: bool) -> Result<(), Failure> {
    let mut meter = FlowMeter::default();
    // The first sample is only the baseline of the counters.
    meter.sample(common, Vec::new()).await?;
    tokio::time::sleep(FLOW_SAMPLE_INTERVAL).await;
    let snapshot = meter.sample(common, fetch_view(common).await?.processes).await?;
    if is_json {
        return print_versioned(&snapshot);
    }
    render::print_tables(&snapshot, use_colour(common.color))
}

/// Samples the cluster's flows. Agents measure most rates; those of relayed connections take two samples here.
#[derive(Default)]
pub(super) struct FlowMeter {
    /// The byte counters of connections, keyed by the home of their `to` end and the inodes of both ends.
    connection_bytes: RateMeter<(String, [u64; 2])>,
}

/// The replies of the agent and the relay for one sample.
#[derive(Default)]
struct Replies {
    processes: Vec<Process>,
    connections: Vec<Connection>,
    ports: Vec<PortRow>,
    /// For each home, the inodes of its direct channels.
    offloaded: Vec<(String, Vec<u64>)>,
    rates: ClusterRates,
}

impl FlowMeter {
    /// Returns the current flows. Conversations are sorted by rate, highest first, and then by whether they cross nodes.
    /// `processes` must include all that are away.
    pub(super) async fn sample(
        &mut self,
        common: &CommonArgs,
        processes: Vec<Process>,
    ) -> Result<FlowSnapshot, Failure> {
        let mut agent = connect(common).await?;
        let connections = agent.request(&Request::Connections, |_, _| {}).await?.content()?;
        // An agent that lacks these requests has offloaded no ends of direct channels, and measures no rates.
        let offloaded = match agent.request(&Request::OffloadedEnds, |_, _| {}).await {
            Ok(Response::OffloadedEnds(offloaded)) => offloaded,
            _ => Vec::new(),
        };
        let rates = match agent.request(&Request::Rates, |_, _| {}).await {
            Ok(Response::Rates(rates)) => rates,
            _ => ClusterRates::default(),
        };
        let ports_requested_at = Instant::now();
        // An error means that the relay has just exited, so there are no port connections.
        let ports = control::list(&common.dirs().ports_root()).await.unwrap_or_default();
        Ok(self.combine(&Replies { processes, connections, ports, offloaded, rates }, ports_requested_at))
    }

    fn combine(&mut self, replies: &Replies, now: Instant) -> FlowSnapshot {
        self.connection_bytes.start_sample(now);
        let index = RateIndex::new(&replies.rates);
        let conversations = conversations::list(replies, &index, &mut self.connection_bytes);
        FlowSnapshot {
            ports: totals::ports(replies, &conversations),
            traffic: totals::between_nodes(replies, &index, &conversations),
            conversations,
        }
    }
}

const FLOW_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
