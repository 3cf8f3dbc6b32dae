//! The cluster's metrics as this node sees them, in Prometheus's text format.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;

use cluster::queue::Totals;
use machine::accounts::fetch_user_names;
use machine::exit::Failure;
use protocol::api::usage::UsageQuery;
use protocol::view::NodeState;

use crate::event::MetricsInput;
use crate::jobs::Jobs;
use crate::peers::Peers;
use crate::report::NodeStatusReporter;
use usage_report::usage_rows;

pub(super) mod http;
pub(super) mod usage_report;

impl NodeStatusReporter {
    pub(crate) fn metrics_input(&self, jobs: &Jobs, peers: &Peers) -> MetricsInput {
        let own = (peers.own_name.clone(), Some(&self.report));
        let others = peers.members.iter().map(|member| {
            (
                member.name.clone(),
                peers.report(member.id).filter(|_| peers.state_of(member.id) == NodeState::Ok),
            )
        });
        let reports: Vec<_> = std::iter::once(own).chain(others).collect();
        let nodes =
            reports.iter().map(|(name, report)| (name.clone(), report.map(|report| report.sample))).collect();
        let guests =
            reports.into_iter().filter_map(|(name, report)| Some((name, report?.bodies.len()))).collect();
        let is_state_current = jobs.is_cluster_state_current();
        MetricsInput { state: jobs.cluster_state(), is_state_current, nodes, guests }
    }
}

impl MetricsInput {
    /// Returns the lines of the text format.
    pub(super) async fn render(self) -> Result<Vec<String>, Failure> {
        let mut page = Page::default();
        self.add_nodes(&mut page);
        // In an older state the counters are lower, which Prometheus would take for a reset.
        if self.is_state_current {
            self.add_reservations(&mut page);
            self.add_queue(&mut page).await;
            self.add_usage(&mut page).await?;
        }
        Ok(page.lines)
    }

    fn add_nodes(&self, page: &mut Page) {
        let up = self.nodes.iter().map(|(name, load)| (name, u8::from(load.is_some())));
        page.add("node_up", "Whether the node reports to this agent.", "node", up);
        let loads = || self.nodes.iter().filter_map(|(name, load)| Some((name, load.as_ref()?)));
        page.add("node_cpus", "Number of CPUs.", "node", loads().map(|(name, load)| (name, load.cpus)));
        let busy = loads().map(|(name, load)| (name, load.cpu_percent / 100.0));
        page.add("node_cpu_busy_ratio", "CPU usage across all cores, from 0 to 1.", "node", busy);
        let used = loads().map(|(name, load)| (name, load.mem_used_bytes));
        page.add("node_memory_used_bytes", "Memory in use.", "node", used);
        let total = loads().map(|(name, load)| (name, load.mem_total_bytes));
        page.add("node_memory_bytes", "Total memory.", "node", total);
        let closed = loads().map(|(name, load)| (name, u8::from(load.closed.is_some())));
        page.add("node_closed", "Whether the node is drained, reclaimed or blocked.", "node", closed);
        let recoveries = loads().map(|(name, load)| (name, load.recoveries));
        page.add(
            "node_recoveries_total",
            "Families of this home that have outlived their guest.",
            "node",
            recoveries,
        );
        let guests = self.guests.iter().map(|(name, count)| (name, count));
        page.add("node_guests", "Processes of other homes that run on the node.", "node", guests);
        let is_up = |name: &str| self.nodes.iter().any(|(known, load)| known == name && load.is_some());
        let servers =
            self.state.membership.servers().map(|(_, node)| (&node.name, u8::from(is_up(&node.name))));
        page.add("raft_server_up", "Whether the Raft server reports to this agent.", "node", servers);
    }

    fn add_reservations(&self, page: &mut Page) {
        let (queue, nodes) = (&self.state.queue, self.state.membership.nodes());
        let mut cores: BTreeMap<_, u64> = BTreeMap::new();
        for (_, job, task) in queue.running_tasks() {
            *cores.entry(task.state.node()).or_default() += u64::from(job.spec.cpus);
        }
        let cores = nodes.iter().map(|(id, node)| (&node.name, cores.get(&Some(*id)).copied().unwrap_or(0)));
        page.add("node_reserved_cpus", "Cores that the running tasks of this home reserve.", "node", cores);
        let gpus = || nodes.iter().map(|(id, node)| (&node.name, queue.gpu_counts(*id)));
        page.add("node_gpus", "Number of GPUs.", "node", gpus().map(|(name, (total, _))| (name, total)));
        page.add(
            "node_gpus_in_use",
            "GPUs that tasks hold.",
            "node",
            gpus().map(|(name, (_, held))| (name, held)),
        );
    }

    async fn add_queue(&self, page: &mut Page) {
        // Root always has a sample, so that the sum over an empty queue is 0.
        let mut tasks_by_uid: BTreeMap<u32, (u64, u64)> = BTreeMap::from([(0, (0, 0))]);
        for job in self.state.queue.unfinished_jobs() {
            let (waiting, running) = tasks_by_uid.entry(job.owner.uid).or_default();
            *waiting += u64::from(job.waiting_count());
            *running += u64::from(job.running_count());
        }
        let uids: Vec<u32> = tasks_by_uid.keys().copied().collect();
        let names = fetch_user_names(&uids).await;
        let name = |uid: &u32| names.get(uid).cloned().unwrap_or_else(|| uid.to_string());
        let waiting = tasks_by_uid.iter().map(|(uid, (waiting, _))| (name(uid), waiting));
        page.add("tasks_waiting", "Number of waiting tasks.", "user", waiting);
        let running = tasks_by_uid.iter().map(|(uid, (_, running))| (name(uid), running));
        page.add("tasks_running", "Number of running tasks.", "user", running);
    }

    async fn add_usage(&self, page: &mut Page) -> Result<(), Failure> {
        for (label, by_user) in [("user", true), ("node", false)] {
            let (since_unix_ms, until_unix_ms) = (0, u64::MAX);
            let query = UsageQuery {
                since_unix_ms,
                until_unix_ms,
                uid: None,
                node: None,
                by_user,
                by_node: !by_user,
            };
            let rows = usage_rows(Arc::clone(&self.state), query).await?;
            for (name, help, value) in COUNTERS {
                let samples = rows.iter().filter_map(|row| {
                    let subject = row.user.as_ref().map(|(_, name)| name).or(row.node.as_ref())?;
                    Some((subject, value(&row.totals)))
                });
                page.add(&format!("{label}_{name}_total"), help, label, samples);
            }
        }
        Ok(())
    }
}

/// A counter's name, its help text, and the function that formats its value.
type Counter = (&'static str, &'static str, fn(&Totals) -> String);

const COUNTERS: [Counter; 8] = [
    ("attempts", "Attempts that have ended.", |totals| totals.attempts.to_string()),
    ("failed_attempts", "Attempts that have ended without status 0.", |totals| totals.failed.to_string()),
    ("wait_seconds", "Time that ended attempts waited in the queue.", |totals| seconds(totals.wait_ms)),
    ("run_seconds", "Time from start to end of ended attempts.", |totals| seconds(totals.run_ms)),
    ("cpu_seconds", "CPU time of ended attempts.", |totals| seconds(totals.cpu_ms)),
    ("migrations", "Migrations of ended attempts.", |totals| totals.migrations.to_string()),
    ("reserved_cpu_seconds", "Reserved cores times run time of ended attempts.", |totals| {
        seconds(totals.reserved.core_ms)
    }),
    ("gpu_seconds", "GPUs times run time of ended attempts.", |totals| seconds(totals.reserved.gpu_ms)),
];

fn seconds(ms: u64) -> String {
    format!("{}.{:03}", ms / 1000, ms % 1000)
}

/// Metrics in the text format.
#[derive(Debug, Default)]
struct Page {
    lines: Vec<String>,
}

impl Page {
    /// Adds a metric with one label. It is a counter if its name ends in `_total`, and otherwise a gauge.
    fn add(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl Iterator<Item = (impl AsRef<str>, impl Display)>,
    ) {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        self.lines.extend([format!("# HELP homing_{name} {help}"), format!("# TYPE homing_{name} {kind}")]);
        for (subject, value) in samples.take(SAMPLES_PER_METRIC_MAX) {
            let subject = transport::escape::line(subject.as_ref()).replace('\\', r"\\").replace('"', "\\\"");
            self.lines.push(format!("homing_{name}{{{label}=\"{subject}\"}} {value}"));
        }
    }
}

/// Maximum number of users or nodes in one metric, so that all metrics fit in one message.
const SAMPLES_PER_METRIC_MAX: usize = 800;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_cannot_break_out_of_its_quotes() {
        let mut page = Page::default();
        page.add("x_total", "Help.", "user", [("a\"} 1\nb\\", seconds(1005))].into_iter());
        let sample = r#"homing_x_total{user="a\"} 1?b\\"} 1.005"#;
        assert_eq!(page.lines, ["# HELP homing_x_total Help.", "# TYPE homing_x_total counter", sample]);
    }
}
