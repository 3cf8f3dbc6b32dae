//! Executes the calls of a confined family with [pinned](crate::confinement::pinning) paths.

use file_cache::DescriptorChange;
use machine::sys::procvm;
use migration::process::reserved_region::SLOT_BYTES;
use migration::process::tracee::TraceError;
use syscalls::abi::low_i32;

use super::Shadow;
use crate::confinement::pinning::{OpenHow, Pinning, closed_descriptors};
use crate::deputy::calls::work::Substitute;
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::syscall::marshal::{BoundsCheckedCall, RelocatedCall};

/// The outcome of preparing a call. The error is the result with which the call must end instead.
type Prepared = Result<Option<Substitute>, i64>;

impl Deputy {
    /// Pins the paths of an authorized call. [`Deputy::release_pins`] must follow, whatever the outcome.
    pub(in crate::deputy) fn pin_paths(
        &self,
        shadow: &mut Shadow,
        is_job_stopped: bool,
        (nr, placed): (u32, &mut RelocatedCall),
    ) -> TraceResult<Prepared> {
        let others = || self.threads.iter().map(|other| &other.shadow);
        let mut pins = others().flat_map(|other| &other.pins);
        if closed_descriptors(nr, &placed.args)
            .is_some_and(|closed| pins.any(|pin| closed.contains(&pin.cast_unsigned())))
        {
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
            // A call that has started may yet close the number that a pin would get.
            Pinning::Paths(_) if others().any(Shadow::is_closing_descriptors) => Ok(Err(RESTART)),
            Pinning::Paths(paths) => {
                for path in paths {
                    match shadow.open_pin(is_job_stopped, &path.pinned)? {
                        Ok(pin) if call.set_string_arg(path.arg, &path.through(pin)) => {}
                        Ok(_) => return Ok(too_long),
                        Err(errno) => return Ok(Err(-i64::from(errno))),
                    }
                }
                Ok(Ok(None))
            }
        }
    }

    /// Closes the pins of a parked thread.
    pub(in crate::deputy) fn release_pins(
        &mut self,
        thread: &mut Thread,
        is_job_stopped: bool,
    ) -> TraceResult {
        let process = self.processes.get_mut(&thread.pid).ok_or(TraceError::Died(thread.shadow.tid))?;
        while let Some(pin) = thread.shadow.pins.pop() {
            let close = DescriptorChange::Close(pin);
            // Only a duplication can fail.
            let _ = process.apply_descriptor_change(&mut thread.shadow, is_job_stopped, close)?;
        }
        Ok(())
    }
}

impl Shadow {
    fn is_closing_descriptors(&self) -> bool {
        let current = self.current_call().and_then(|call| Some((call.nr, call.placed.as_ref()?)));
        current.is_some_and(|(nr, placed)| closed_descriptors(nr, &placed.args).is_some())
    }

    /// Makes a parked thread open a pin. The arguments are in its slot, which no other thread's call can write.
    fn open_pin(&mut self, is_job_stopped: bool, path: &[u8]) -> TraceResult<Result<i32, i32>> {
        let (slot, input) = (self.slot_address(), [&OpenHow::PIN.encode(), path, b"\0"].concat());
        procvm::write(self.tid, slot, &input).map_err(|_| TraceError::Died(self.tid))?;
        let args = [AT_FDCWD, slot.get() + OpenHow::BYTES, slot.get(), OpenHow::BYTES];
        let opened =
            self.inject_keeping_stop(is_job_stopped, |remote| remote.call(libc::SYS_openat2, args))?;
        self.pins.extend(opened.map(low_i32));
        Ok(opened.map(low_i32).map_err(|errno| if errno.0 == libc::ELOOP { libc::EACCES } else { errno.0 }))
    }
}

const RESTART: i64 = machine::sys::ptrace::ERESTARTNOINTR;
const AT_FDCWD: u64 = libc::AT_FDCWD.cast_unsigned() as u64;
