//! Whether programs can leave this machine, and come to it: the smallest program there is does both here, once.
//!
//! What a kernel, a container or a hardened setting refuses is known by that before a program depends on it, and in the
//! words of the step that failed.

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

/// What was found out, with the reasons.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trial {
    /// Whether a program of this machine can be taken out of its process.
    pub leaves: Result<(), String>,
    /// Whether a body can be built here.
    pub comes: Result<(), String>,
    /// The kernel does not let even a tracer write to read-only pages (`proc_mem.force_override=never`).
    pub is_text_protected: bool,
}

/// Makes it. The caller must still have a single thread, and needs the rights of a warden.
///
/// Nothing of it is left when it returns, but the family's helpers, which end with this process at the latest.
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

/// Freezes a program and takes everything that it is.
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
    // It waits for ever. One that is gone already needs no end.
    let _ = child.kill().and_then(|()| child.wait());
    taken
}

fn start(program: &OwnedFd) -> io::Result<Child> {
    let mut command = Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
    // An agent that has waited for too long kills the process that tries this.
    spawn::end_with_this_thread(&mut command);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).env_clear().spawn()
}

/// Makes a body of it, or as much of one as can be made without.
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
        // It ends with its family.
        Body::complete(vessel, image, filter, family, waiter)?;
    }
    Ok(())
}

/// What a result says of the machine. Where a thread had no time to stop the machine is busy, and that is all.
fn verdict<T>(result: Result<T, Box<dyn Error>>) -> Result<(), String> {
    let Err(error) = result else { return Ok(()) };
    let mut causes = std::iter::successors(Some(&*error as &(dyn Error + 'static)), |&error| error.source());
    let is_late = causes.any(|cause| matches!(cause.downcast_ref(), Some(TraceError::Late(..))));
    if is_late { Ok(()) } else { Err(in_words(&*error)) }
}

/// Any that the family's init does not have.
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
