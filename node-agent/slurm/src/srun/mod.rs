//! `srun`: runs a *step* inside a job, which is one or more copies of a program. Each copy is a *rank*.
//!
//! The ranks are descendants of this process, so they belong to the job and migrate like its other processes. Outside a job,
//! `srun` submits an interactive one that runs the step.

mod allocate;
mod input;
mod ledger;
mod multi_prog;
pub(crate) mod options;
mod pmi;
mod ranks;
mod relay;
mod supervise;
mod tree;

use std::ffi::{CString, OsString};
use std::io::{self, PipeWriter, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use cluster::queue::GPU_RESOURCE;
use jobs::signal::{STEP_LAUNCHER_NAME, STEP_SUPERVISOR_NAME};
use jobs::steps::StepRecord;
use machine::exit::{Failure, OrFail};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::fork_child;
use machine::sys::wait::Event;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::unistd::getpgrp;
use protocol::api::details::{DetailsPages, DetailsQuery};

use self::ledger::{Entry, Ledger};
use self::options::{Step, StepError};
use crate::{print_message, refusal, report};

pub(crate) async fn run(args: Vec<OsString>, socket: &Path, ports_root: &Path) -> Result<u8, Failure> {
    if let [first, program, arguments @ ..] = &args[..]
        && first == ranks::RANK_ARGUMENT
    {
        return Ok(ranks::become_rank(program, arguments));
    }
    let Some(cpus) = number("SLURM_CPUS_ON_NODE") else {
        let Some(variables) = variables_of_own_job(socket).await? else {
            return allocate::run(args, socket, ports_root).await;
        };
        let program = std::env::current_exe().or_fail("cannot find homing")?;
        let error = Command::new(program).arg0("srun").args(args).envs(variables).exec();
        return Err(error).or_fail("cannot run homing");
    };
    let step = Step::parse(args, cpus).map_err(fail_job_if_unsupported)?;
    // Each rank would be a program of its own, or fail. One rank works unless it initialises MPI.
    let lacks_pmix = || fail_job(refusal(NO_PMIX));
    if step.ranks > 1 && ranks::needs_pmix(&step) {
        return Err(lacks_pmix());
    }
    let status = launch(&step, cpus).map_err(fail_job)?;
    if status != 0 && ranks::needs_pmix(&step) {
        report("srun", &lacks_pmix());
    }
    Ok(status)
}

fn fail_job_if_unsupported(StepError { failure, is_unsupported }: StepError) -> Failure {
    if is_unsupported { fail_job(failure) } else { failure }
}

/// A script without `set -e` would go on, and its job would count as completed without a step that Slurm would have run.
fn fail_job(mut failure: Failure) -> Failure {
    if Ledger::of_own_job().is_some_and(|ledger| ledger.record_refusal().is_ok()) {
        failure.next = Some("the job will count as failed".to_owned());
    }
    failure
}

/// Waits for the step's cores, and then for its [supervisor](supervise). Returns the step's status.
fn launch(step: &Step, cpus: u32) -> Result<u8, Failure> {
    set_name(STEP_LAUNCHER_NAME)?;
    // While it is ignored, no child can be waited for.
    machine::sys::signal::set_default_action(libc::SIGCHLD);
    let program = Path::new(&step.program).file_name().unwrap_or_default().to_string_lossy();
    let name = step.job.spec.any_name().unwrap_or(&program).to_owned();
    let record = StepRecord {
        ranks: step.ranks.into(),
        cores: if step.is_exact { step.cores.min(cpus) } else { cpus }.into(),
        name,
        ..StepRecord::default()
    };
    let mut entry = Entry::start(record, if step.overlaps { 0 } else { step.cores }, cpus);
    let (mask, cannot_start) = (supervise::handled_signals(), "cannot start the step");
    mask.thread_block().or_fail(cannot_start)?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid())).or_fail(cannot_start)?;
    let (receiver, sender) = io::pipe().or_fail(cannot_start)?;
    let mut sender = Some(sender);
    let supervisor = fork_child(|| {
        sender = None;
        // The parent of a job that release 0.3.0 has started finds the ranks only below a process of the launcher's name.
        let named = if Ledger::of_own_job().is_some() { set_name(STEP_SUPERVISOR_NAME) } else { Ok(()) };
        let status =
            named.and_then(|()| supervise::run(step, &mut entry, &receiver)).unwrap_or_else(|failure| {
                report("srun", &failure);
                1
            });
        if (entry.record.code, entry.record.signal) == (0, 0) {
            entry.record.code = status.into();
        }
        entry.finish();
        status.into()
    });
    let signals = SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC).or_fail("cannot receive signals")?;
    wait_for(supervisor.or_fail(cannot_start)?, &signals, sender).or_fail("cannot wait for the step")
}

/// Passes signals on until the supervisor has exited.
fn wait_for(supervisor: LocalPid, signals: &SignalFd, mut sender: Option<PipeWriter>) -> io::Result<u8> {
    loop {
        let mut end = None;
        let has_children = tree::reap(|child| end = end.or((child.pid == supervisor).then_some(child.event)));
        match end {
            Some(Event::Exited(code)) => return Ok(u8::try_from(code).unwrap_or(u8::MAX)),
            None if has_children => {}
            _ => {
                print_message("srun", "error: the step's supervisor was killed");
                tree::kill_all(drop);
                return Ok(KILLED_STATUS);
            }
        }
        if let Some(received) = signals.read_signal()?
            && received.ssi_signo.cast_signed() != libc::SIGCHLD
            && !is_for_whole_job(received.ssi_pid)
        {
            // The supervisor may have just exited.
            sender.take_if(|sender| sender.write_all(&received.ssi_signo.to_le_bytes()[..1]).is_err());
        }
    }
}

/// Returns whether the sender is a terminal or homing itself, which signal the ranks too.
fn is_for_whole_job(sender: u32) -> bool {
    let own_group = getpgrp().as_raw().cast_unsigned();
    sender == 0
        || procfs::process(sender).is_some_and(|process| process.uids[0] == 0 && process.pgid != own_group)
}

fn set_name(name: &str) -> Result<(), Failure> {
    let what = "cannot name this process";
    rustix::thread::set_name(&CString::new(name).or_fail(what)?).or_fail(what)
}

/// Requests the variables that describe the job of this process, if it has one. Snakemake removes them.
async fn variables_of_own_job(socket: &Path) -> Result<Option<Vec<(&'static str, String)>>, Failure> {
    let Some(job) = number("HOMING_JOB") else { return Ok(None) };
    let query = DetailsQuery { jobs: vec![(job, number("HOMING_TASK"))], ..DetailsQuery::default() };
    let tasks = DetailsPages::new(query).fetch(&mut crate::connect(socket).await?).await?;
    let task = tasks.and_then(|mut tasks| tasks.pop());
    Ok(task.map(|task| {
        vec![
            ("SLURM_CPUS_ON_NODE", task.cpus.max(1).to_string()),
            ("SLURM_GPUS_ON_NODE", task.resources.get(GPU_RESOURCE).copied().unwrap_or(0).to_string()),
            ("SLURM_JOB_ID", task.number.to_string()),
            ("SLURM_JOB_NAME", task.name),
            ("SLURM_JOB_USER", task.user),
            ("SLURM_JOB_NODELIST", jobs::slurm::host_name()),
            ("SLURM_NODEID", "0".to_owned()),
            ("SLURMD_NODENAME", task.home.unwrap_or_default()),
        ]
    }))
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn number<T: std::str::FromStr>(name: &str) -> Option<T> {
    variable(name).parse().ok()
}

const NO_PMIX: &str = "the program uses Open MPI, which needs PMIx, and srun has none; start it with mpirun";

const KILLED_STATUS: u8 = 137;
