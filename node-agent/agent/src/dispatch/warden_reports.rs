//! Passes what the wardens report on to the balancer, the job manager and the event log.

use std::path::Path;

use protocol::control::{CameHomeRecord, WardenStatus};
use protocol::view::{EventKind, EventLevel, came_home_text};

use super::Agent;
use crate::programs::warden_events::poll_warden;

impl Agent {
    /// Requests the status of every warden whose family is not idle, including those that a previous agent started.
    pub(crate) fn poll_wardens(&mut self) {
        self.poll_new_wardens_and(|_| false);
        self.programs.poll_known_wardens(&self.events);
    }

    /// Requests the status of every warden that has not reported one yet, or whose last one `is_due` accepts.
    pub(super) fn poll_new_wardens_and(&mut self, is_due: impl Fn(&WardenStatus) -> bool) {
        self.log_events(self.programs.take_losses());

        self.programs.terminate_sharers_of_dead_wardens();
        self.record_homecomings();
        let sockets = self.programs.supervisor.files_with_extension("sock");
        for (socket, process) in self.programs.families.retain_sockets(&sockets) {
            self.programs.supervisor.remove_dead_warden_files(&socket);
            self.with_balancer(|balancer, context| balancer.on_warden_exited(context, process));
        }
        for socket in
            sockets.iter().filter(|socket| self.programs.families.status(socket).is_none_or(&is_due))
        {
            tokio::spawn(poll_warden(socket.clone(), self.events.clone()));
        }
    }

    /// Records the families that came home without a request from this agent, overriding the last status of their
    /// wardens.
    pub(crate) fn record_homecomings(&mut self) {
        for (first, CameHomeRecord { command, cause, uid, is_recovery }) in
            self.programs.supervisor.take_homecomings()
        {
            let (pid, members) = (first.pid, self.programs.families.member_pids(&first));
            // The first process may have ended, and its PID may be another user's by now.
            let member = self.programs.representative_pid(&first).unwrap_or(pid);
            let from = self.programs.current_node(member);
            if is_recovery {
                self.programs.count_recovery(&first, member);
            }
            self.programs.families.record_homecoming(&first);
            self.jobs.meter_migration(&self.programs, member, None);
            self.programs.discount_forked_memory(&members, &from, &self.peers, &self.events);
            let text = format!("{pid} {command}: {}", came_home_text(&cause));
            let (level, kind) = match is_recovery {
                true => (EventLevel::Warning, EventKind::Recovered),
                false => (EventLevel::Info, EventKind::CameHome { cause }),
            };
            self.log_events([(level, self.programs.event_subject(pid, kind).with_user(uid), text)]);
        }
    }

    pub(super) fn on_warden_exited(&mut self, socket: &Path, pid: u32) {
        let known = self.programs.families.status(socket);
        let Some(status) = known.filter(|status| status.pid == pid).cloned() else { return };
        self.programs.families.remove(socket);
        self.with_balancer(|balancer, context| balancer.on_warden_exited(context, status.process));
        self.log_events(self.programs.clean_up_after_warden(socket, status, &self.peers));
    }
}
