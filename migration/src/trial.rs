//! A self-test of whether processes can migrate from and to this machine. It captures and restores a minimal program
//! locally.
//!
//! This detects restrictions of the kernel, a container or a hardening setting before a real program depends on them,
//! and reports the error of the step that failed.

use std::error::Error;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Child, Command, Stdio};

use crate::arrive::body::{Body, FilterInstruction};
use crate::arrive::groups::Groups;
use crate::arrive::init::{ClockOffsets, FamilyInit};
use crate::arrive::vessel::Vessel;
use crate::causes::in_words;
use crate::leave::capture::{Access, capture};
use crate::leave::freeze::Frozen;
use crate::process::foothold::Foothold;
use crate::process::landing::HealingArea;
use crate::process::tracee::{TraceError, Waiter};
use crate::sys::spawn;
use crate::travel::image::{Layout, ProcessImage};
use crate::travel::layout::{self, Side};

/// The results of the self-test, with the reasons for failures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trial {
    /// Whether a process on this machine can be frozen and captured.
    pub leaves: Result<(), String>,
    /// Whether a body can be built here.
    pub comes: Result<(), String>,
    /// The kernel does not let even a tracer write to read-only pages (`proc_mem.force_override=never`).
    pub is_text_protected: bool,
}

/// Runs the self-test. The caller must still be single-threaded and needs the privileges of a warden.
///
/// It leaves nothing behind except the family's helper processes, which exit with this process at the latest.
#[must_use]
pub fn make(groups: &Groups, filter: &[FilterInstruction]) -> Trial {
    let family = FamilyInit::start(ClockOffsets::default(), groups, 0);
    let waiter = match Waiter::new() {
        Ok(waiter) => waiter,
        Err(error) => {
            let reason = in_words(&error);
            return Trial { leaves: Err(reason.clone()), comes: Err(reason), is_text_protected: false };
        }
    };
    let taken = take_out(&waiter);
    let comes = family.map_err(|error| in_words(&error)).and_then(|family| {
        let built = build(&family, taken.as_ref().ok(), filter, &waiter);
        verdict(built)
    });
    let is_text_protected = taken.as_ref().is_err_and(|error| error.is::<ProtectedText>());
    Trial { leaves: verdict(taken), comes, is_text_protected }
}

#[derive(Debug, thiserror::Error)]
#[error("cannot write to the code of a traced program")]
struct ProtectedText(#[source] io::Error);

/// Starts the stub program, freezes it and captures its image.
fn take_out(waiter: &Waiter) -> Result<ProcessImage, Box<dyn Error>> {
    let program = spawn::stub_executable()?;
    let mut child = start(&program)?;
    let taken = (|| {
        let pid = child.id();
        let mut frozen = Frozen::new(pid, waiter)?;
        let taken = HealingArea::find_unused(&frozen).map_err(Into::into).and_then(|area| {
            area.erase().map_err(ProtectedText)?;
            let layout = layout::read(pid, &Side::Home)?.0;
            Ok(capture(&mut frozen, layout, Access::Healing(&area), waiter)?)
        });
        frozen.thaw();
        taken
    })();
    // The stub never exits by itself. An error only means that it is already dead.
    let _ = child.kill().and_then(|()| child.wait());
    taken
}

fn start(program: &OwnedFd) -> io::Result<Child> {
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    // The agent kills this process on a timeout, and the stub must not outlive it.
    spawn::end_with_this_thread(&mut command);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).env_clear().spawn()
}

/// Builds a body from `image`. Without an image, builds only the stub process.
fn build(
    family: &FamilyInit,
    image: Option<&ProcessImage>,
    filter: &[FilterInstruction],
    waiter: &Waiter,
) -> Result<(), Box<dyn Error>> {
    let (pid, layout) = image.map_or((PID, Layout::default()), |image| (image.pid, image.layout.clone()));
    let foothold = Foothold::find(&layout).ok_or("the address space is full")?;
    let vessel = Vessel::build(family, waiter, pid, layout, foothold, None)?;
    if let Some(image) = image {
        // The body is killed together with its family.
        Body::complete(vessel, image, filter, family, waiter)?;
    }
    Ok(())
}

/// Converts a result into a verdict on the machine. A timeout while stopping a thread only shows that the machine is
/// busy, so it counts as success.
fn verdict<T>(result: Result<T, Box<dyn Error>>) -> Result<(), String> {
    let Err(error) = result else { return Ok(()) };
    let mut causes = std::iter::successors(Some(&*error as &(dyn Error + 'static)), |&error| error.source());
    let is_late = causes.any(|cause| matches!(cause.downcast_ref(), Some(TraceError::Late(..))));
    if is_late { Ok(()) } else { Err(in_words(&*error)) }
}

/// An arbitrary PID other than that of the family's init process.
const PID: u32 = 2;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::leave::freeze::FreezeError;

    #[test]
    fn a_busy_machine_is_no_obstacle() {
        let late = FreezeError::Thread(7, TraceError::Late(7, Duration::from_secs(2)));
        assert_eq!(verdict::<()>(Err(late.into())), Ok(()));
        let gone = FreezeError::Thread(7, TraceError::Died(7));
        assert!(verdict::<()>(Err(gone.into())).unwrap_err().ends_with(": task 7 has died"));
    }
}
