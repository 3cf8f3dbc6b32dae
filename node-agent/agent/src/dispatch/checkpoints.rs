//! Starts the helpers of `homing checkpoint` and `homing restore`, and brings a tree home for them.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use checkpoint::caller::{HELPER_SUBCOMMAND, check_isolation};
use checkpoint::{PROCESSES_MAX, START_UNCERTAINTY_MS};
use machine::exit::{ExitCode, Failure, OrFail};
use machine::losses::restore_socket_path;
use machine::procfs::start_unix_ms;
use machine::procfs::{self, Process};
use machine::reason::ReasonCode;
use machine::units::format_mib;
use machine::user_process::PinnedProcess;
use protocol::api::{MoveRequest, Response, Target};
use protocol::control::Sharing;
use tokio::process::{Child, Command};

use super::Agent;
use crate::access::{Caller, may_be_helper};
use crate::event::{ReplySender, reply_later, send_response};
use crate::programs::temporary_files::TreeQuery;

enum Helper {
    Own(Child),
    /// The helper is to be started by the job's parent that listens on this socket.
    OfJob(PathBuf),
}

impl Agent {
    pub(super) fn start_checkpoint_helper(
        &self,
        caller: Caller,
        token: u64,
        restores: bool,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let what = if restores { "cannot restore" } else { "cannot take a checkpoint" };
        let unseen =
            || Failure::new(ExitCode::Refused, what, "the agent cannot see this command's PID namespace");
        let pid = caller.pid.ok_or_else(unseen)?;
        let claim = self.programs.checkpoint_helpers.claim(caller.uid, 1).map_err(|exceeded| {
            let why =
                format!("you have {} checkpoints and restored programs here already", exceeded.held_units);
            Failure::new(ExitCode::Refused, what, why).with_advice("try again when one has ended")
        })?;
        let mut command = Command::new(&self.programs.supervisor.homing_exe);
        command.arg("--socket").arg(self.jobs.agent_socket()).arg(HELPER_SUBCOMMAND);
        command.arg(if restores { "restore" } else { "save" });
        let (arguments, wardens) =
            ([token, pid.into(), caller.uid.into()], self.programs.supervisor.sockets_dir.clone());
        command.args(arguments.map(|number| number.to_string()));
        command.env_clear().current_dir("/").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        reply_later(reply, async move {
            let failed = move |error| Failure::new(ExitCode::Failed, what, error);
            let start = move || {
                let process = PinnedProcess::open(pid).map_err(failed)?;
                // The helper checks this again, but could not send its refusal to such a command.
                check_isolation(&process)
                    .map_err(|error| Failure::from_error(ExitCode::Refused, what, &error))?;
                let process = process.snapshot().map_err(failed)?;
                match restores.then(|| jobs::restores::find_socket(&wardens, &process)).flatten() {
                    Some(socket) => Ok(Helper::OfJob(socket)),
                    None => command.spawn().map(Helper::Own).map_err(failed),
                }
            };
            match tokio::task::spawn_blocking(start)
                .await
                .map_err(std::io::Error::other)
                .map_err(failed)??
            {
                Helper::Own(mut helper) => tokio::spawn(async move { drop((helper.wait().await, claim)) }),
                Helper::OfJob(socket) => {
                    let exit = jobs::restores::request_helper(&socket, arguments).await.map_err(failed)?;
                    tokio::spawn(async move { drop((exit.await, claim)) })
                }
            };
            Ok(Response::Ack)
        })
    }

    /// Keeps processes at home for a helper, and starts to bring home the first that is away.
    pub(super) fn hold_at_home(
        &mut self,
        caller: Caller,
        pids: &[u32],
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let helper = find_helper(caller).filter(|_| pids.len() <= PROCESSES_MAX).ok_or_else(only_helpers)?;
        self.record_homecomings();
        let mut processes = Vec::new();
        for pid in pids {
            match self.programs.find_process(*pid, caller, &self.peers) {
                Ok(process) => processes.push(process),
                // The helper finds out for itself what has become of it.
                Err(failure) if matches!(failure.code, ExitCode::NotFound | ExitCode::NotAllowed) => {}
                Err(failure) => return Err(failure),
            }
        }
        processes.iter().try_for_each(|process| self.check_may_be_saved(process))?;
        if self.programs.hold(&helper, &processes) {
            let may_send = self.balancer.gate().can_rebalance(&self.jobs);
            self.programs.send_may_migrate_apart_to_all(may_send);
        }
        let (home, mut response) = (self.node.me.name.clone(), Response::Ack);
        for process in &processes {
            let (family, from) =
                (self.programs.families.by_home_pid(process.pid), self.programs.current_node(process.pid));
            if family.is_some_and(|family| family.status.moving)
                || self.moves.is_moving(self.programs.first_process_of(process))
            {
                response = Response::Started { from, to: home.clone() };
            } else if from != home {
                self.check_fits_at_home(process)?;
                let request = MoveRequest { pid: process.pid, to: Target::Home, dry_run: false, wait: true };
                if let Some((process, order)) = self.check_move(caller, &request, Sharing::Together)? {
                    let reason = ReasonCode::Checkpoint.because("for a checkpoint");
                    self.start_move(&process, order, true, Some(reply), Some(reason));
                    return Ok(());
                }
            }
        }
        send_response(&reply, response);
        Ok(())
    }

    pub(super) fn report_temporary_use(
        &mut self,
        caller: Caller,
        pid: u32,
        started_unix_ms: u64,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        let helper = find_helper(caller).ok_or_else(only_helpers)?;
        let key = |process: &Process| (process.pid, process.start_ticks);
        let program = self.programs.find_process(pid, caller, &self.peers)?;
        // A restore opens the entries of its checkpoint again, as the command or below the job's parent.
        let restores = self.programs.restores.visible_to(caller.uid).into_iter();
        let command =
            restores.filter(|restore| restore.program == key(&program)).map(|restore| restore.command);
        let wardens = &self.programs.supervisor.sockets_dir;
        let job =
            procfs::process(program.parent).filter(|parent| restore_socket_path(wardens, parent).exists());
        let roots: Vec<_> = command.chain(job.iter().chain([&program]).map(key)).collect();
        let oldest = roots.iter().map(|(_, start_ticks)| *start_ticks).fold(program.start_ticks, u64::min);
        let tree = TreeQuery {
            helper: key(&helper),
            uid: caller.uid,
            roots,
            since_unix_ms: started_unix_ms.saturating_sub(START_UNCERTAINTY_MS),
            restore_unix_ms: (start_unix_ms(oldest), start_unix_ms(program.start_ticks)),
        };
        let files = Arc::clone(&self.programs.temporary_files);
        reply_later(reply, async move {
            let found = tokio::task::spawn_blocking(move || files.used_by(&tree)).await;
            found.map(Response::TemporaryUse).or_fail("cannot read the record of temporary files")
        })
    }

    fn check_may_be_saved(&self, process: &Process) -> Result<(), Failure> {
        let why = if self.programs.confinement_of(process.pid).is_some() {
            "it is confined, and a restored program would not be"
        } else if self.programs.is_reserved_away(&self.programs.first_process_of(process)) {
            "its memory is reserved at another node, so it cannot come home"
        } else {
            return Ok(());
        };
        Err(Failure::new(ExitCode::Refused, WHAT, why))
    }

    fn check_fits_at_home(&self, process: &Process) -> Result<(), Failure> {
        let needed = self.programs.family_rss_bytes(process.pid, &self.peers);
        let Some(available) = procfs::available_memory_bytes().ok().filter(|available| *available < needed)
        else {
            return Ok(());
        };
        let (pid, needed, available) = (process.pid, format_mib(needed), format_mib(available));
        let why =
            format!("process {pid} must come home with {needed} of memory, and {available} are available");
        Err(Failure::new(ExitCode::Refused, WHAT, why))
    }
}

fn find_helper(caller: Caller) -> Option<Process> {
    caller.pid.filter(|pid| may_be_helper(*pid)).and_then(procfs::process)
}

fn only_helpers() -> Failure {
    Failure::new(ExitCode::NotAllowed, "the request is refused", "only homing's helper may ask for that")
}

const WHAT: &str = "cannot bring the program home";
