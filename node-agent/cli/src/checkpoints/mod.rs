//! `homing checkpoint` and `homing restore`. A helper that the agent starts does what needs privileges.

use checkpoint::caller::Rendezvous;
use checkpoint::link::Link;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::Request;
use protocol::api::runs::Restore;
use rustix::rand::{GetRandomFlags, getrandom};

use crate::args::{CheckpointArgs, CommonArgs};
use crate::progress::Progress;
use crate::{request_ack, request_agent, run_verb};

pub(super) mod helper;
pub(super) mod restore;
mod save;
mod show;
pub(super) mod temporary_files;

pub(super) fn run_checkpoint_verb(common: &CommonArgs, args: &CheckpointArgs) -> Result<(), Failure> {
    match (&args.show, args.pid, &args.file) {
        (Some(file), ..) => show::show_checkpoint(common, file, args.json),
        (None, Some(pid), Some(file)) => save::save_program(common, pid, file, args),
        _ => unreachable!("clap requires --show or both operands"),
    }
}

/// Asks the agent to start a helper, and returns the connection to it.
fn start_helper(common: &CommonArgs, restores: bool) -> Result<Link, Failure> {
    let (what, mut token) = ("cannot start homing's helper", [0; 8]);
    getrandom(&mut token, GetRandomFlags::empty()).or_fail(what)?;
    let token = u64::from_ne_bytes(token);
    let rendezvous = Rendezvous::listen(token).or_fail(what)?;
    run_verb(common, request_ack(common, &Request::StartCheckpointHelper { token, restores }))?;
    rendezvous.accept().or_fail(what)
}

/// Returns the `homing restore` commands of this user, or for root those of all users.
fn running_restores(common: &CommonArgs) -> Result<Vec<Restore>, Failure> {
    match run_verb(common, request_agent(common, &Request::Restores)) {
        Ok(response) => response.content(),
        // An agent of release 0.3.0 records none.
        Err(failure) if failure.code == ExitCode::Version => Ok(Vec::new()),
        Err(failure) => Err(failure),
    }
}

fn labelled(label: &str, progress: checkpoint::Progress) -> Progress {
    Progress { label: label.into(), bytes_sent: progress.done_bytes, bytes_total: Some(progress.total_bytes) }
}
