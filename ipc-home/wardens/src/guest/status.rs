//! Serves the requests of the guest's agent.

use std::collections::BTreeMap;
use std::time::Instant;

use ipc_home::guest::Guest;
use machine::config::CPU_TIME_FILE;
use transport::wire;

use super::{GuestWarden, Stage};
use crate::common::{AgentRequest, write_atomically};
use crate::control::{CpuTime, FromWarden, ProcessStatus, ToWarden, WardenRole, WardenStatus};

impl GuestWarden {
    pub(super) fn serve_request(&mut self, agent_request: &AgentRequest) {
        let reply = match &agent_request.request {
            ToWarden::NodeAt { node, ip } => {
                if *node == self.home_name {
                    self.endpoint.add_candidate_address(&self.connection, *ip);
                }
                FromWarden::Status(self.status())
            }
            ToWarden::Status => {
                self.publish_cpu_time();
                FromWarden::Status(self.status())
            }
            ToWarden::PeerGone { .. } | ToWarden::NodeGone { .. } => FromWarden::Status(self.status()),
            ToWarden::Partners => FromWarden::Partners(self.round_trips_per_s()),
            _ => FromWarden::Failed {
                reason: "only a home warden can migrate a family".into(),
                still_runs: true,
            },
        };
        // Ignore the error if the agent has disconnected.
        let _ = agent_request.replies.send(reply);
    }

    /// Writes the family's CPU time to a file, where the agent finds the final figure after this warden has exited.
    pub(super) fn publish_cpu_time(&mut self) {
        let Some(time) = self.guest().map(Guest::cpu_time) else { return };
        let cpu_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let mut bytes = Vec::new();
        if wire::encode(&CpuTime { family: self.process, warden: std::process::id(), cpu_ms }, &mut bytes)
            .is_ok()
            && let Err(error) = write_atomically(&self.settings.control.with_extension(CPU_TIME_FILE), &bytes)
        {
            tracing::debug!(%error, "cannot publish the CPU time");
        }
    }

    /// Returns why the family must be killed, if the agent's notification implies that.
    pub(super) fn fatal_reason(&self, notification: &ToWarden) -> Option<&'static str> {
        match notification {
            ToWarden::PeerGone { key } if *key == self.home_key => Some("the home warden was killed"),
            ToWarden::NodeGone { node } if *node == self.home_name => {
                Some("the home node has restarted and no longer knows this family")
            }
            _ => None,
        }
    }

    fn round_trips_per_s(&mut self) -> Vec<(String, f64)> {
        let elapsed_s = self
            .partners
            .last_query
            .replace(Instant::now())
            .map_or(1.0, |at| at.elapsed().as_secs_f64().max(0.1));
        let mut by_node = BTreeMap::new();
        for (node, round_trips) in
            self.guest().into_iter().flat_map(|guest| guest.channels().take_round_trips())
        {
            *by_node.entry(node).or_default() += round_trips / elapsed_s;
        }
        by_node.into_iter().collect()
    }

    fn status(&self) -> WardenStatus {
        let mut status = WardenStatus {
            pid: std::process::id(),
            key: self.key.hash(),
            role: WardenRole::Guest,
            process: self.process,
            home_name: self.home_name.clone(),
            at: self.name.clone(),
            epoch: self.epoch(),
            moving: self.decisions.is_moving(),
            processes: Vec::new(),
            calls: 0,
            call_bytes: 0,
            effects: 0,
            refused_calls: Vec::new(),
        };
        if let Stage::Active(family) = &self.stage {
            let guest = &family.guest;
            (status.calls, status.call_bytes) = guest.traffic();
            status.refused_calls =
                guest.refused().iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
            status.processes = guest
                .processes()
                .iter()
                .map(|(pid, process)| ProcessStatus {
                    pid: *pid,
                    local_pid: process.outer_pid,
                    command: machine::procfs::command(process.outer_pid).unwrap_or_default(),
                    threads: u32::try_from(guest.thread_count(*pid)).unwrap_or(u32::MAX),
                })
                .collect();
        }
        status
    }
}
