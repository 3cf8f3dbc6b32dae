//! Restores the kernel state of a process and its threads. Used both at a guest and at home.

use std::fs;
use std::os::unix::fs::FileExt;

use machine::pid::HomePid;
use machine::sys::signal::bit;

use crate::arrive::stub::BuildError;
use crate::arrive::{advice, mappings};
use crate::cpu::tiles;
use crate::process::batch::SyscallBatch;
use crate::process::memory::write_words;
use crate::process::remote::Injector;
use crate::process::reserved_region::ReservedRegion;
use crate::travel::image::{MmFields, NO_ALTERNATE_STACK, ProcessImage, SignalAction, ThreadImage};

/// Restores kernel state with calls injected into a traced process, using scratch memory for their arguments.
#[derive(Debug)]
pub struct ProcessRestorer<'w> {
    /// The thread that makes the injected calls.
    pub remote: Injector<'w>,
    /// The open `/proc/PID/mem` of the process.
    pub memory: fs::File,
    /// The reserved region that contains the scratch memory.
    pub reserved_region: ReservedRegion,
}

impl ProcessRestorer<'_> {
    /// Restores the process-wide state; call it on the thread group leader. The actions of the signals in `kept` are
    /// not changed. A body is given its `name`, and hides its arguments from the users of its guest.
    pub fn restore_process(
        &mut self,
        image: &ProcessImage,
        name: Option<&str>,
        kept: u64,
    ) -> Result<(), BuildError> {
        image.mapping_keys.restore(&mut self.remote, &image.layout)?;
        let mut batch = SyscallBatch::default();
        if let Some(name) = name {
            self.restore_mm_fields(&mut batch, &image.mm_fields.with_hidden_arguments())?;
            self.restore_name(&mut batch, name)?;
        } else {
            self.restore_mm_fields(&mut batch, &image.mm_fields)?;
        }
        self.restore_signal_actions(&mut batch, &image.actions, kept)?;
        // Registrations belong to the address space, which is new.
        for command in MEMBARRIER_REGISTRATIONS {
            if image.membarrier_registrations & command != 0 {
                batch.push_required("registering a membarrier", libc::SYS_membarrier, [command.into()]);
            }
        }
        if image.may_use_amx {
            tiles::request_amx_permission(&mut batch);
        }
        advice::restore_madvise(&mut batch, &image.layout, self.reserved_region);
        mappings::restore_mlocks(&mut batch, &image.layout);
        if image.mdwe_flags != 0 {
            let args = [libc::PR_SET_MDWE as u64, image.mdwe_flags.into(), 0, 0, 0];
            batch.push_required("restoring PR_SET_MDWE, which needs Linux 6.3", libc::SYS_prctl, args);
        }
        batch.run(&mut self.remote)?;
        self.queue_signals(libc::SYS_rt_sigqueueinfo, &[image.pid.get().into()], &image.pending_signals)
    }

    /// Restores the program break, and the addresses that `/proc` and `ps` show.
    fn restore_mm_fields(&self, batch: &mut SyscallBatch, mm: &MmFields) -> Result<(), BuildError> {
        let scratch = self.reserved_region.scratch_address();
        let auxv_at = scratch + AUXV_SCRATCH_OFFSET;
        let fields = [
            mm.start_code,
            mm.end_code,
            mm.start_data,
            mm.end_data,
            mm.start_brk,
            mm.brk,
            mm.start_stack,
            mm.arg_start,
            mm.arg_end,
            mm.env_start,
            mm.env_end,
            auxv_at,
            mm.auxv.len() as u64 | NO_EXE_FD,
        ];
        write_words(&self.memory, scratch + MM_MAP_SCRATCH_OFFSET, &fields)?;
        self.write_scratch(AUXV_SCRATCH_OFFSET, &mm.auxv)?;
        let args = [PR_SET_MM, PR_SET_MM_MAP, scratch + MM_MAP_SCRATCH_OFFSET, MM_MAP_BYTES];
        batch.push_required("restoring the memory map fields (PR_SET_MM_MAP)", libc::SYS_prctl, args);
        Ok(())
    }

    fn restore_name(&self, batch: &mut SyscallBatch, command: &str) -> Result<(), BuildError> {
        let scratch = self.reserved_region.scratch_address();
        let mut name = command.as_bytes().to_vec();
        name.truncate(COMM_BYTES_MAX);
        name.push(0);
        self.write_scratch(NAME_SCRATCH_OFFSET, &name)?;
        let args = [libc::PR_SET_NAME as u64, scratch + NAME_SCRATCH_OFFSET];
        batch.push_required("setting the process name", libc::SYS_prctl, args);
        Ok(())
    }

    /// Restores the listed signal actions and resets all others, except those in `kept`, to the default.
    fn restore_signal_actions(
        &self,
        batch: &mut SyscallBatch,
        actions: &[(i32, SignalAction)],
        kept: u64,
    ) -> Result<(), BuildError> {
        let kept = kept | bit(libc::SIGKILL) | bit(libc::SIGSTOP);
        let with_action = |signal| {
            let listed = actions.iter().find(|(number, _)| *number == signal);
            (signal, listed.map(|(_, action)| *action).unwrap_or_default())
        };
        self.push_signal_actions(
            batch,
            0,
            (1..=64).filter(|signal| kept & bit(*signal) == 0).map(with_action),
        )
    }

    /// Adds the calls that set these signal actions to `batch`, and writes the actions at `offset` in the scratch area.
    pub(crate) fn push_signal_actions(
        &self,
        batch: &mut SyscallBatch,
        offset: u64,
        actions: impl Iterator<Item = (i32, SignalAction)>,
    ) -> Result<(), BuildError> {
        let mut encoded = Vec::new();
        for (signal, action) in actions {
            let action_at = self.reserved_region.scratch_address() + offset + encoded.len() as u64;
            let args = [signal.unsigned_abs().into(), action_at, 0, 8];
            batch.push_required("setting a signal action", libc::SYS_rt_sigaction, args);
            encoded.extend(action.to_bytes());
        }
        self.write_scratch(offset, &encoded)
    }

    /// Queues signals to the thread or its process. The thread sends them itself, because only then is every `si_code`
    /// allowed.
    fn queue_signals(&mut self, nr: i64, target_ids: &[u64], signals: &[Vec<u8>]) -> Result<(), BuildError> {
        for info in signals {
            let number = u32::from_le_bytes([info[0], info[1], info[2], info[3]]);
            self.write_scratch(0, info)?;
            let mut args = [0; 6];
            args[..target_ids.len()].copy_from_slice(target_ids);
            args[target_ids.len()] = number.into();
            args[target_ids.len() + 1] = self.reserved_region.scratch_address();
            self.remote.call_checked("requeueing a pending signal", nr, args)?;
        }
        Ok(())
    }

    /// Restores a thread's kernel registrations and pending signals. The thread must have no registrations, like a new
    /// thread or a shadow thread.
    pub fn restore_thread(&mut self, pid: HomePid, thread: &ThreadImage) -> Result<(), BuildError> {
        let mut batch = SyscallBatch::default();
        let (head, length) = thread.robust_list;
        if head != 0 {
            batch.push_required("setting the robust futex list", libc::SYS_set_robust_list, [head, length]);
        }
        // This call is always made, because it also consumes a trap that is still pending from an earlier one.
        batch.push_required("setting clear_child_tid", libc::SYS_set_tid_address, [thread.clear_child_tid]);
        if thread.alternate_stack != NO_ALTERNATE_STACK {
            let (pointer, flags, size) = thread.alternate_stack;
            self.write_scratch_words(&[pointer, u64::from(flags.unsigned_abs()), size])?;
            let args = [self.reserved_region.scratch_address(), 0];
            batch.push_required("setting the alternate signal stack", libc::SYS_sigaltstack, args);
        }
        // This comes last, because the kernel then writes to an address from the image, which could lie in the batch.
        let rseq = thread.rseq;
        if rseq.pointer != 0 {
            if self.remote.is_unrestricted() {
                // From the registration on, an rseq section in the program's memory can redirect the thread.
                std::mem::take(&mut batch).run(&mut self.remote)?;
                self.remote.check_further_calls();
            }
            let args = [rseq.pointer, u64::from(rseq.size), 0, u64::from(rseq.signature)];
            batch.push_required("registering rseq", libc::SYS_rseq, args);
        }
        batch.run(&mut self.remote)?;
        let target_ids = [pid, thread.tid].map(|id| id.get().into());
        self.queue_signals(libc::SYS_rt_tgsigqueueinfo, &target_ids, &thread.pending_signals)
    }

    /// Writes 64-bit words to the start of the scratch area, as the argument of an injected call.
    pub fn write_scratch_words(&self, words: &[u64]) -> Result<(), BuildError> {
        Ok(write_words(&self.memory, self.reserved_region.scratch_address(), words)?)
    }

    /// Writes bytes at `offset` in the scratch area, as the argument of an injected call.
    pub fn write_scratch(&self, offset: u64, data: &[u8]) -> Result<(), BuildError> {
        Ok(self.memory.write_all_at(data, self.reserved_region.scratch_address() + offset)?)
    }
}

/// Offsets of arguments in the first scratch page, which begins with up to 64 signal actions of 32 bytes.
const MM_MAP_SCRATCH_OFFSET: u64 = 2048;
const NAME_SCRATCH_OFFSET: u64 = 2304;
const AUXV_SCRATCH_OFFSET: u64 = 2560;
const COMM_BYTES_MAX: usize = 15;
const PR_SET_MM: u64 = 35;
const PR_SET_MM_MAP: u64 = 14;
/// `sizeof(struct prctl_mm_map)`.
const MM_MAP_BYTES: u64 = 104;
/// `exe_fd = -1` in the upper half of the last word, which leaves `/proc/PID/exe` unchanged.
const NO_EXE_FD: u64 = 0xffff_ffff << 32;
/// The membarrier registration commands, which are also the bits of `MEMBARRIER_CMD_GET_REGISTRATIONS`
/// (linux/membarrier.h).
const MEMBARRIER_REGISTRATIONS: [u32; 4] = [1 << 2, 1 << 4, 1 << 6, 1 << 8];
