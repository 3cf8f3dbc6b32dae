//! Handles the requests to start a run, to pin one, and to host a family.

use std::sync::LazyLock;

use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs::{self, Process};
use machine::reason::ReasonCode;
use machine::runs::LossPolicy;
use migration::arrive::cgroups;
use migration::cpu::{CpuFeatures, feature_bits};
use protocol::api::runs::{ProgramOrigin, Restore};
use protocol::api::{RefusalReason, Response};
use protocol::control::Offer;
use protocol::peer::{BodySample, NodeAbilities};

use super::ProcessRegistry;
use super::managed::ManagementLimit;
use crate::access::Caller;
use crate::mover::Refusal;
use crate::mover::place::{HostingCapacity, check_admission};
use crate::peers::Peers;

impl ProcessRegistry {
    /// Starts a run for the caller's own process. `on_found` is called if it may be migrated.
    pub(crate) fn register_run(
        &mut self,
        caller: Caller,
        is_alone: bool,
        on_loss: LossPolicy,
        on_found: impl FnOnce(),
        peers: &Peers,
    ) -> Result<Response, Failure> {
        let summary = format!("cannot register at {}", self.supervisor.node_name);
        let Some(pid) = caller.pid else {
            let reason = "your process is in a PID namespace that this agent cannot see, or is not the one that \
             opened the connection";
            let hint = "start an agent in your PID namespace";
            return Err(Failure::new(ExitCode::NotStarted, summary, reason).with_advice(hint));
        };
        let process = self.find_process(pid, caller, peers)?;
        on_found();
        let started = self.start_run(&process, is_alone, on_loss);
        let (mark, limit) = started.map_err(|error| Failure::new(ExitCode::NotStarted, summary, error))?;
        Ok(registered(mark, limit, on_loss))
    }

    /// Starts a run for a tree that the caller has restored.
    pub(crate) fn register_restored(
        &mut self,
        caller: Caller,
        pids: &[u32],
        origin: Option<ProgramOrigin>,
        on_loss: LossPolicy,
        peers: &Peers,
    ) -> Result<Response, Failure> {
        let failed =
            |why: String| Failure::new(ExitCode::NotStarted, "cannot register the restored program", why);
        // Being the start of a run lets a process migrate. The caller can do anything with one that it traces anyway.
        let find = |pid: &u32| {
            self.find_process(*pid, caller, peers)
                .ok()
                .filter(|one| Some(one.tracer) == caller.pid && one.belongs_to(caller.uid))
        };
        let processes: Vec<Process> = pids.iter().take(checkpoint::PROCESSES_MAX).filter_map(find).collect();
        let Some((program, others)) = processes.split_first().filter(|(first, _)| first.pid == pids[0])
        else {
            return Err(failed("it has been killed".into()));
        };
        let (mark, limit) =
            self.start_run(program, false, on_loss).map_err(|error| failed(error.to_string()))?;
        if let Ok(command_ticks) = procfs::start_ticks(program.tracer) {
            let (command, program) = ((program.tracer, command_ticks), (program.pid, program.start_ticks));
            self.restores.insert(Restore { uid: caller.uid, command, program, origin });
        }
        for process in others.iter().filter(|_| limit.is_none()) {
            self.manage_descendant(process, mark);
        }
        Ok(registered(mark, limit, on_loss))
    }

    /// Excludes the run that contains a process from load balancing, or includes it again.
    pub(crate) fn handle_pin_request(
        &mut self,
        process: &Process,
        pinned: bool,
        may_send: bool,
    ) -> Result<Response, Failure> {
        let pid = process.pid;
        let first = self.first_process_of(process);
        if self.managed.get(first.pid).is_none() {
            // Only managed processes migrate automatically, so start managing this one.
            self.manage_for_move(process);
        }
        if self.managed_members(&first).is_empty()
            && let Some(limit) = self.managed.reached_limit(process.uids[0])
        {
            let verb = if pinned { "pin" } else { "unpin" };
            let summary = format!("cannot {verb} {pid} at {}", self.supervisor.node_name);
            let hint = "it is not managed, so it does not migrate automatically; try again when other processes have exited";
            return Err(Failure::new(ExitCode::Refused, summary, limit).with_advice(hint));
        }
        self.pin_run(&first, pinned);
        self.send_may_migrate_apart_to_all(may_send);
        let has_others_in_run = self.has_others_in_run(&first, pid);
        Ok(Response::Pinned { at: self.current_node(pid), has_others_in_run })
    }

    /// Returns what the queue must know to count only the cores that a task can reach.
    pub(crate) fn abilities(&self, is_shutting_down: bool) -> NodeAbilities {
        static CPU: LazyLock<CpuFeatures> = LazyLock::new(CpuFeatures::detect);
        let (self_test, hidden) =
            (self.supervisor.self_test.get(), &self.supervisor.withheld_resources.hidden_cpu_flags);
        let listed = |flags: &[String]| feature_bits(|name| flags.iter().any(|flag| flag == name));
        #[expect(clippy::cast_possible_truncation, reason = "each half is taken separately")]
        let halves = |bits: u128| [bits as u64, (bits >> 64) as u64];
        let own = listed(&CPU.flags);
        NodeAbilities {
            cpu_features: halves(own),
            lacking_cpu_features: halves(!own | listed(hidden)),
            cannot_send: self_test.outgoing.is_some(),
            cannot_host: self_test.incoming.is_some(),
            guest_memory_bytes: wardens::usable_family_bytes(self.supervisor.family_memory_limit),
            is_shutting_down,
        }
    }

    /// Returns why this node lacks the means to host a family besides its current `bodies`.
    pub(crate) fn hosting_refusals(&self, offer: &Offer, bodies: &[BodySample]) -> Vec<Refusal> {
        if let Some(RefusalReason { text, code, .. }) = self.supervisor.self_test.get().incoming {
            return vec![Refusal::Warden { reason: text.into(), code }];
        }
        if let Err(error) = self.supervisor.udp_port_quota.claim(offer.needs.uid) {
            return vec![Refusal::Warden { reason: error.to_string().into(), code: ReasonCode::UdpPorts }];
        }
        let available_bytes = match procfs::available_memory_bytes() {
            Ok(bytes) => bytes,
            Err(error) => {
                let reason = format!("the agent cannot read /proc/meminfo: {error}");
                return vec![Refusal::Warden { reason: reason.into(), code: ReasonCode::Other }];
            }
        };
        let node_capacity = HostingCapacity {
            cpu_features: CpuFeatures::detect(),
            memory_free_bytes: available_bytes.min(cgroups::memory_left_bytes().unwrap_or(u64::MAX)),
            hosted_families: self.families.hosted().count(),
            allow_root: self.supervisor.allow_root,
        };
        let is_here =
            |body: &&BodySample| self.families.hosted().any(|family| family.status.process == body.family);
        let guests_bytes = bodies.iter().filter(is_here).map(|body| body.rss_bytes).sum();
        let capacity = self.supervisor.withheld_resources.capacity_for_guests(node_capacity, guests_bytes);
        check_admission(&offer.needs, &capacity)
    }
}

fn registered(mark: RunMark, limit: Option<ManagementLimit>, on_loss: LossPolicy) -> Response {
    Response::Registered {
        mark: Some(mark),
        unmanaged: limit.map(|limit| limit.to_string()),
        fails_fast: on_loss.fails_fast && limit.is_none(),
    }
}
