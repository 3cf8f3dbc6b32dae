//! Checks whether a process may migrate to a given node.

use machine::exit::{ExitCode, Failure};
use machine::procfs::Process;
use machine::reason::ReasonCode;
use protocol::api::{MoveRequest, Target};
use protocol::control::Sharing;

use super::ActiveMoves;
use crate::access;
use crate::mover::MoveCommand;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;

impl ActiveMoves {
    /// Validates a move request and returns the mover's instructions, or `None` if the process is already on the
    /// target. `may_run_on` returns whether the process's job, if it has one, allows a node.
    ///
    /// # Errors
    /// Returns the reason if the process may not or cannot move there now.
    pub(crate) fn check_request(
        &self,
        process: &Process,
        request: &MoveRequest,
        sharing: Sharing,
        programs: &ProcessRegistry,
        peers: &Peers,
        may_run_on: impl Fn(&str) -> bool,
    ) -> Result<Option<MoveCommand>, Failure> {
        let (supervisor, pid) = (&programs.supervisor, request.pid);
        let home = supervisor.node_name.clone();
        let to = match &request.to {
            Target::Home => home.clone(),
            Target::Node(name) => name.clone(),
        };
        peers.id_of(&to)?;
        let summary = || format!("cannot move {pid} ({}) to {to}", process.comm);
        let first = programs.first_process_of(process);
        let family = programs.families.by_home_pid(pid);
        if self.is_moving(first) || family.is_some_and(|family| family.status.moving) {
            let failure = Failure::with_reasons(
                ExitCode::Refused,
                summary(),
                [ReasonCode::Migrating.because("busy: moving")],
            );
            return Err(failure.with_advice("wait until the current move has finished: homing ps -w"));
        }
        if to != home {
            access::check_not_homing(process, &supervisor.homing_exe, &home)?;
            access::check_unprivileged(
                process,
                programs.is_users_own(process),
                &home,
                supervisor.allow_root,
            )?;
            if !may_run_on(&to) {
                let reason =
                    "its job was submitted with options that exclude that node, or holds devices of its home";
                return Err(Failure::new(ExitCode::Refused, summary(), reason));
            }
        }
        let from = programs.current_node(pid);
        if from == to {
            return Ok(None);
        }
        if let Some(status) = family.map(|family| &family.status).filter(|_| from != home && to != home)
            && sharing == Sharing::Alone
            && status.processes.len() > 1
            && status.home_shared.is_empty()
        {
            let reason =
                format!("it is at {from} in a family of several processes, which can only split at home");
            let failure = Failure::new(ExitCode::Refused, summary(), reason);
            return Err(
                failure.with_advice(format!("bring the family home first: homing move {home}/{pid} home"))
            );
        }
        if let Some(obstacle) = supervisor.self_test.get().outgoing.filter(|_| from == home) {
            return Err(obstacle.into_failure(ExitCode::Refused, summary()));
        }
        // A warden that is still running after the family came home already has its UDP ports.
        if from == home
            && let Err(error) = supervisor.udp_port_quota.claim(process.uids[0])
            && !supervisor.home_socket(first.pid, first.start_ticks).exists()
        {
            return Err(Failure::new(ExitCode::Refused, summary(), error)
                .with_advice(protocol::peer::NO_UDP_PORTS_HINT));
        }
        if to == home {
            programs.check_may_return_home(process)?;
        }
        Ok(Some(MoveCommand { pid, home, from, to, sharing, dry_run: request.dry_run, is_automatic: false }))
    }
}
