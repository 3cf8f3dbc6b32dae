//! Executes the calls of a confined family with [pinned](crate::confinement::pinning) paths.

use std::fs::File;
use std::time::{Duration, Instant};

use file_cache::DescriptorChange;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::procvm;
use migration::process::descriptors::retry_with_hard_limit;
use migration::process::reserved_region::SLOT_BYTES;
use migration::process::tracee::TraceError;
use syscalls::abi::low_i32;

use super::Shadow;
use crate::confinement::pinning::{OpenHow, Pinning, closed_descriptors, depends_on_open_descriptors};
use crate::deputy::calls::work::{CLONE_NR, Call, Substitute};
use crate::deputy::effects::{Effect, Effects};
use crate::deputy::process::Process;
use crate::deputy::{Threads, TraceResult};
use crate::syscall::marshal::{BoundsCheckedCall, RelocatedCall};

/// The outcome of preparing a call. The error is the result with which the call must end instead.
type Prepared = Result<Option<Substitute>, i64>;

impl Threads {
    /// Pins the paths of an authorized call. [`Process::release_pins`] must follow, whatever the outcome.
    pub(in crate::deputy) fn pin_paths(
        &self,
        effects: &mut Effects,
        (process, shadow): (&Process, &mut Shadow),
        is_job_stopped: bool,
        (nr, placed): (u32, &mut RelocatedCall),
    ) -> TraceResult<Prepared> {
        let pid = process.pid;
        if self.must_await_pins((pid, shadow), nr, &placed.args) {
            return Ok(Err(RESTART));
        }
        let slot = shadow.slot_address();
        let Some(mut call) = BoundsCheckedCall::check(nr, placed, slot..slot + SLOT_BYTES) else {
            return Ok(Err(-i64::from(libc::EFAULT)));
        };
        let too_long = Err(-i64::from(libc::ENAMETOOLONG));
        match Pinning::of(nr, &call) {
            Pinning::Unneeded => Ok(Ok(None)),
            Pinning::Open { path_arg, how } => {
                let path = call.args()[path_arg];
                Ok(call.append(&how.encode()).map_or(too_long, |how| {
                    let args = [AT_FDCWD, path, how.get(), OpenHow::BYTES, 0, 0];
                    Ok(Some(Substitute { nr: libc::SYS_openat2, args }))
                }))
            }
            Pinning::Paths(_) if self.may_disturb_pins(pid) => Ok(Err(RESTART)),
            Pinning::Paths(paths) => {
                for path in paths {
                    match shadow.open_pin(&process.memory.proc_mem, is_job_stopped, &path.pinned)? {
                        Ok(pin) if call.set_string_arg(path.arg, &path.through(pin)) => {}
                        Ok(_) => return Ok(too_long),
                        // The program would take this error for a missing file.
                        Err(libc::EMFILE) => {
                            effects.push_back(Effect::OutOfDescriptors);
                            return Ok(Err(RESTART));
                        }
                        Err(errno) => return Ok(Err(-i64::from(errno))),
                    }
                }
                Ok(Ok(None))
            }
        }
    }

    /// Returns whether a call must be restarted because it would close another thread's pin, copy it to a child, or skip its number.
    pub(in crate::deputy) fn must_await_pins(
        &self,
        (pid, shadow): (LocalPid, &mut Shadow),
        nr: u32,
        args: &[u64; 6],
    ) -> bool {
        let closed = closed_descriptors(nr, args);
        let must_wait = self.iter().any(|other| {
            other.shadow.pins.iter().any(|pin| {
                other.pid == pid && depends_on_open_descriptors(nr)
                    || closed.as_ref().is_some_and(|closed| closed.contains(&pin.cast_unsigned()))
            })
        });
        shadow.awaits_pins_since = must_wait.then(Instant::now);
        must_wait
    }

    /// Returns whether a call that has started, or one that has precedence, is one that must await pins.
    fn may_disturb_pins(&self, pid: LocalPid) -> bool {
        // Processes can share their descriptors.
        self.iter().any(|other| other.shadow.is_closing_descriptors())
            || self.of_process(pid).any(|other| other.shadow.needs_descriptors_unchanged())
    }
}

impl Process {
    /// Closes the pins of a parked thread.
    pub(in crate::deputy) fn release_pins(
        &mut self,
        shadow: &mut Shadow,
        is_job_stopped: bool,
    ) -> TraceResult {
        while let Some(pin) = shadow.pins.pop() {
            // Only a duplication can fail.
            let _ = self.apply_descriptor_change(shadow, is_job_stopped, DescriptorChange::Close(pin))?;
        }
        Ok(())
    }
}

impl Shadow {
    fn is_closing_descriptors(&self) -> bool {
        let current = self.current_call().and_then(|call| Some((call.nr, call.placed.as_ref()?)));
        // close(2) frees the number before it waits, as for `SO_LINGER`.
        let is_asleep = || procfs::state_letter(&self.tid.to_string()).is_ok_and(|state| state == 'S');
        current.is_some_and(|(nr, placed)| {
            closed_descriptors(nr, &placed.args).is_some()
                && !(i64::from(nr) == libc::SYS_close && is_asleep())
        })
    }

    fn needs_descriptors_unchanged(&self) -> bool {
        // A call that sleeps, such as the open of a FIFO, has its number already. It may wait for the call with the pin.
        let is_runnable = || procfs::stat(self.tid).is_some_and(|stat| procfs::shows_runnable(&stat));
        let is_due =
            |call: &Call| call.nr == CLONE_NR || depends_on_open_descriptors(call.nr) && is_runnable();
        self.current_call().is_some_and(is_due)
            || self.awaits_pins_since.is_some_and(|since| since.elapsed() < PRECEDENCE_TIME)
    }

    /// Makes a parked thread open a pin. The arguments are in its slot, which no other thread's call can write.
    fn open_pin(
        &mut self,
        memory: &File,
        is_job_stopped: bool,
        path: &[u8],
    ) -> TraceResult<Result<i32, i32>> {
        let (slot, input) = (self.slot_address(), [&OpenHow::PIN.encode(), path, b"\0"].concat());
        procvm::write(self.tid, slot, &input).map_err(|_| TraceError::Died(self.tid))?;
        let args = [AT_FDCWD, slot.get() + OpenHow::BYTES, slot.get(), OpenHow::BYTES];
        let scratch = (memory, self.scratch_address());
        // Natively the call would need no free descriptor.
        let opened = self.inject_keeping_stop(is_job_stopped, |remote| {
            retry_with_hard_limit(remote, scratch, |remote| remote.call(libc::SYS_openat2, args))
        })?;
        self.pins.extend(opened.map(low_i32));
        Ok(opened.map(low_i32).map_err(|errno| if errno.0 == libc::ELOOP { libc::EACCES } else { errno.0 }))
    }
}

/// How long no new pins are opened for a restarted call to arrive again, so that it cannot starve.
const PRECEDENCE_TIME: Duration = Duration::from_millis(50);

const RESTART: i64 = machine::sys::ptrace::ERESTARTNOINTR;
const AT_FDCWD: u64 = libc::AT_FDCWD.cast_unsigned() as u64;
