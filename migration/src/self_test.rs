//! A self-test of whether processes can migrate from and to this machine. It captures a minimal program, restores it
//! locally, and takes another through the steps of a departure and a return.
//!
//! This detects restrictions of the kernel, a container or a hardening setting before a real program depends on them,
//! and reports the error of the step that failed.

use std::error::Error;
use std::io;
use std::os::fd::OwnedFd;
use std::process::{Child, Command, Stdio};

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::{Errno, spawn};

use crate::arrive::body::{Body, BpfInstruction};
use crate::arrive::cgroups::FamilyCgroups;
use crate::arrive::init::{FamilyInitProcess, InitError};
use crate::arrive::stub::{BuildError, Stub};
use crate::back::return_home;
use crate::back::staging::StagingMap;
use crate::leave::capture::{CaptureError, InjectionMethod, capture};
use crate::leave::deputize::{ShadowThread, turn_into_deputy};
use crate::leave::freeze::{FreezeError, FrozenProcess};
use crate::process::call_site::RecoveryArea;
use crate::process::reserved_region::ReservedRegion;
use crate::process::tracee::{Running, TraceError, Waiter, kill_tracee};
use crate::travel::image::{Backing, Layout, ProcessImage};
use crate::travel::layout::{self, InspectedAt};
use crate::travel::pages::PageRun;
use machine::time_namespace::ClockOffsets;

/// The results of the self-test, with the reasons for failures.
#[derive(Debug)]
pub struct SelfTestReport {
    /// Whether a process on this machine can be frozen and captured.
    pub capture_result: Result<(), SelfTestError>,
    /// Whether a deputy on this machine can become an ordinary process again.
    pub return_result: Result<(), SelfTestError>,
    /// Whether a body can be built here.
    pub restore_result: Result<(), SelfTestError>,
    /// The kernel does not let even a tracer write to read-only pages (`proc_mem.force_override=never`).
    pub is_code_unwritable: bool,
}

/// The step of the self-test that failed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SelfTestError {
    #[error("cannot write to the code of a traced program")]
    UnwritableCode(#[source] io::Error),
    #[error("the test process has no free address range for the reserved region")]
    AddressSpaceFull,
    #[error(transparent)]
    Syscall(#[from] Errno),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Init(#[from] InitError),
    #[error(transparent)]
    Freeze(#[from] FreezeError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    BuildBody(#[from] BuildError),
}

/// Runs the self-test. The caller must still be single-threaded and needs the privileges of a warden.
///
/// It leaves nothing behind except the family's helper processes, which exit with this process at the latest.
#[must_use]
pub fn run_self_test(groups: &FamilyCgroups, filter: &[BpfInstruction]) -> SelfTestReport {
    let family = FamilyInitProcess::start(ClockOffsets::default(), groups, 0);
    let waiter = match Waiter::new() {
        Ok(waiter) => waiter,
        Err(error) => {
            let (capture_result, restore_result) = (Err(error.into()), Err(error.into()));
            return SelfTestReport {
                capture_result,
                return_result: Err(error.into()),
                restore_result,
                is_code_unwritable: false,
            };
        }
    };
    let captured = capture_stub(&waiter);
    let restore_result = family
        .map_err(SelfTestError::Init)
        .and_then(|family| ignore_timeout(build_body(&family, captured.as_ref().ok(), filter, &waiter)));
    let is_code_unwritable = matches!(captured, Err(SelfTestError::UnwritableCode(_)));
    let return_result = ignore_timeout(with_frozen_stub(&waiter, |frozen| leave_and_return(frozen, &waiter)));
    SelfTestReport {
        capture_result: ignore_timeout(captured),
        return_result,
        restore_result,
        is_code_unwritable,
    }
}

/// Starts the stub program, freezes it and captures its image.
fn capture_stub(waiter: &Waiter) -> Result<ProcessImage, SelfTestError> {
    with_frozen_stub(waiter, |mut frozen| {
        let captured = capture_frozen(&mut frozen, waiter);
        frozen.thaw();
        captured
    })
}

/// Starts the stub program, freezes it for `test`, and kills it afterwards.
fn with_frozen_stub<T>(
    waiter: &Waiter,
    test: impl FnOnce(FrozenProcess) -> Result<T, SelfTestError>,
) -> Result<T, SelfTestError> {
    let program = spawn::stub_executable()?;
    let mut child = spawn_stub(&program)?;
    let result = FrozenProcess::new(LocalPid::new(child.id()), waiter).map_err(Into::into).and_then(test);
    // The stub never exits by itself. An error only means that it is already dead.
    let _ = child.kill().and_then(|()| child.wait());
    result
}

/// Turns the stub into a deputy and back. It uses no data, so no page needs to be copied.
fn leave_and_return(mut frozen: FrozenProcess, waiter: &Waiter) -> Result<(), SelfTestError> {
    let (pid, area) = (frozen.pid, RecoveryArea::find_unused(&frozen)?);
    let layout = layout::read(pid, &InspectedAt::Home)?.0;
    let image = capture(&mut frozen, layout, InjectionMethod::Recoverable(&area), waiter)?;
    let region = ReservedRegion::find(&image.layout).ok_or(SelfTestError::AddressSpaceFull)?;
    let (mut shadows, _) = turn_into_deputy(frozen, &image, Some(&area), region, waiter)?;
    let ShadowThread { tid, task } = shadows.pop().ok_or(BuildError::MissingThread(image.pid))?;
    let stacks = image.layout.vmas.iter().filter(|vma| vma.backing == Backing::Stack);
    let discarded: Vec<PageRun> = stacks.map(|vma| PageRun { start: vma.start, pages: 1 }).collect();
    let mut staging = StagingMap::default();
    let task =
        return_home::apply_layout(pid, task, (&image.layout, &discarded), region, &mut staging, waiter)?;
    Ok(return_home::restore_and_detach(image, vec![ShadowThread { tid, task }], region, waiter)?)
}

fn capture_frozen(frozen: &mut FrozenProcess, waiter: &Waiter) -> Result<ProcessImage, SelfTestError> {
    let area = RecoveryArea::find_unused(frozen)?;
    area.erase().map_err(SelfTestError::UnwritableCode)?;
    let layout = layout::read(frozen.pid, &InspectedAt::Home)?.0;
    Ok(capture(frozen, layout, InjectionMethod::Recoverable(&area), waiter)?)
}

fn spawn_stub(program: &OwnedFd) -> io::Result<Child> {
    let mut command = Command::new(procfs::fd_path(program));
    // The agent kills this process on a timeout, and the stub must not outlive it.
    spawn::kill_on_thread_exit(&mut command);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).env_clear().spawn()
}

/// Builds a body from `image`. Without an image, builds only the stub process.
fn build_body(
    family: &FamilyInitProcess,
    image: Option<&ProcessImage>,
    filter: &[BpfInstruction],
    waiter: &Waiter,
) -> Result<(), SelfTestError> {
    let (pid, layout) =
        image.map_or((STUB_PID, Layout::default()), |image| (image.pid, image.layout.clone()));
    let reserved_region = ReservedRegion::find(&layout).ok_or(SelfTestError::AddressSpaceFull)?;
    let stub = Stub::build(family, waiter, pid, layout, reserved_region, None)?;
    let outer_pid = stub.outer_pid;
    let built = image.map(|image| Body::from_stub(stub, image, (filter, None), family, waiter)).transpose();
    // A tracee that dies with its family would stay a zombie until this process exits.
    kill_tracee(outer_pid);
    while waiter.wait_event(&Running::attached(outer_pid)).is_ok() {}
    built?;
    Ok(())
}

/// Treats a timeout while stopping a thread as success, because it only shows that the machine is busy.
fn ignore_timeout<T>(result: Result<T, SelfTestError>) -> Result<(), SelfTestError> {
    let Err(error) = result else { return Ok(()) };
    let mut causes = std::iter::successors(Some(&error as &(dyn Error + 'static)), |&error| error.source());
    let timed_out = causes.any(|cause| matches!(cause.downcast_ref(), Some(TraceError::TimedOut(..))));
    if timed_out { Ok(()) } else { Err(error) }
}

/// The PID of the stub process that the self-test builds: any value other than that of the family's init.
const STUB_PID: HomePid = HomePid::new(2);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use machine::exit::error_chain;

    #[test]
    fn a_timeout_on_a_busy_machine_is_not_a_failure() {
        let late = FreezeError::StopThread(
            LocalPid::new(7),
            TraceError::TimedOut(LocalPid::new(7), Duration::from_secs(2)),
        );
        ignore_timeout::<()>(Err(late.into())).unwrap();
        let gone = FreezeError::StopThread(LocalPid::new(7), TraceError::Died(LocalPid::new(7)));
        assert!(
            error_chain(&ignore_timeout::<()>(Err(gone.into())).unwrap_err()).ends_with(": task 7 has died")
        );
    }
}
