//! Restores the kernel state of a process and its threads. Used both at a guest and at home.

use std::fs;
use std::os::unix::fs::FileExt;

use crate::arrive::vessel::BuildError;
use crate::arrive::{advice, mappings};
use crate::cpu::tiles;
use crate::process::batch::Batch;
use crate::process::foothold::Foothold;
use crate::process::remote::Remote;
use crate::sys::signal::bit;
use crate::travel::image::{MmFields, ProcessImage, SignalAction, ThreadImage};

/// Restores kernel state with calls injected into a traced process, using scratch memory for their arguments.
#[derive(Debug)]
pub struct Work<'w> {
    /// The thread that makes the injected calls.
    pub remote: Remote<'w>,
    /// The open `/proc/PID/mem` of the process.
    pub memory: fs::File,
    /// The reserved region that contains the scratch memory.
    pub foothold: Foothold,
}

impl Work<'_> {
    /// Restores the process-wide state; call it on the thread group leader. The actions of the signals in `kept` are
    /// not changed.
    pub(crate) fn process(&mut self, image: &ProcessImage, kept: u64) -> Result<(), BuildError> {
        self.identity(&image.mm, &image.command)?;
        let mut batch = Batch::default();
        self.actions(&mut batch, &image.actions, kept)?;
        // Registrations belong to the address space, which is new.
        for command in MEMBARRIERS.into_iter().filter(|command| image.membarrier & command != 0) {
            batch.must("registering a membarrier", libc::SYS_membarrier, [command.into(), 0, 0, 0, 0, 0]);
        }
        if image.supplement.may_use_tiles {
            tiles::request(&mut batch);
        }
        advice::renew(&mut batch, &image.layout, self.foothold);
        mappings::lock(&mut batch, &image.layout);
        batch.run(&mut self.remote)?;
        self.queue_signals(libc::SYS_rt_sigqueueinfo, &[image.pid.into()], &image.pending)
    }

    /// Restores the program break, and the addresses and command name that `/proc` and `ps` show.
    fn identity(&mut self, mm: &MmFields, command: &str) -> Result<(), BuildError> {
        let auxv_at = self.foothold.scratch() + AUXV_AT;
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
            mm.auxv.len() as u64 | NO_EXE,
        ];
        self.put(0, &fields.map(u64::to_le_bytes).concat())?;
        self.put(AUXV_AT, &mm.auxv)?;
        let scratch = self.foothold.scratch();
        let args = [PR_SET_MM, PR_SET_MM_MAP, scratch, MM_MAP_BYTES, 0, 0];
        self.remote.must("restoring the memory map fields (PR_SET_MM_MAP)", libc::SYS_prctl, args)?;
        let mut name = command.as_bytes().to_vec();
        name.truncate(COMMAND_BYTES_MAX);
        name.push(0);
        self.put(0, &name)?;
        let args = [libc::PR_SET_NAME as u64, scratch, 0, 0, 0, 0];
        self.remote.must("setting the process name", libc::SYS_prctl, args)?;
        Ok(())
    }

    /// Restores the listed signal actions and resets all others, except those in `kept`, to the default.
    fn actions(
        &self,
        batch: &mut Batch,
        actions: &[(i32, SignalAction)],
        kept: u64,
    ) -> Result<(), BuildError> {
        let mut all = Vec::new();
        let kept = kept | bit(libc::SIGKILL) | bit(libc::SIGSTOP);
        for signal in (1..=64).filter(|signal| kept & bit(*signal) == 0) {
            let args =
                [u64::from(signal.unsigned_abs()), self.foothold.scratch() + all.len() as u64, 0, 8, 0, 0];
            batch.must("setting a signal action", libc::SYS_rt_sigaction, args);
            let action = actions.iter().find(|(number, _)| *number == signal);
            all.extend(action.map(|(_, action)| *action).unwrap_or_default().to_bytes());
        }
        self.put(0, &all)
    }

    /// Queues signals to the thread or its process. The thread sends them itself, because only then is every `si_code`
    /// allowed.
    fn queue_signals(&mut self, nr: i64, to: &[u64], signals: &[Vec<u8>]) -> Result<(), BuildError> {
        for info in signals {
            let mut number = [0; 4];
            number.copy_from_slice(&info[..4]);
            self.put(0, info)?;
            let mut args = [0; 6];
            args[..to.len()].copy_from_slice(to);
            args[to.len()] = u64::from(u32::from_le_bytes(number));
            args[to.len() + 1] = self.foothold.scratch();
            self.remote.must("requeueing a pending signal", nr, args)?;
        }
        Ok(())
    }

    /// Restores a thread's kernel registrations and pending signals.
    pub(crate) fn thread(&mut self, pid: u32, thread: &ThreadImage) -> Result<(), BuildError> {
        let rseq = thread.rseq;
        if rseq.pointer != 0 {
            let args = [rseq.pointer, u64::from(rseq.size), 0, u64::from(rseq.signature), 0, 0];
            self.remote.must("registering rseq", libc::SYS_rseq, args)?;
        }
        let (head, length) = thread.robust;
        if head != 0 {
            self.remote.must(
                "setting the robust futex list",
                libc::SYS_set_robust_list,
                [head, length, 0, 0, 0, 0],
            )?;
        }
        let args = [thread.tid_address, 0, 0, 0, 0, 0];
        self.remote.must("setting the thread id address", libc::SYS_set_tid_address, args)?;
        let (pointer, flags, size) = thread.alternate_stack;
        let words = [pointer, u64::from(flags.unsigned_abs()), size];
        self.put(0, &words.map(u64::to_le_bytes).concat())?;
        let args = [self.foothold.scratch(), 0, 0, 0, 0, 0];
        self.remote.must("setting the alternate signal stack", libc::SYS_sigaltstack, args)?;
        let to = [u64::from(pid), u64::from(thread.tid)];
        self.queue_signals(libc::SYS_rt_tgsigqueueinfo, &to, &thread.pending)
    }

    pub(crate) fn put(&self, at: u64, data: &[u8]) -> Result<(), BuildError> {
        Ok(self.memory.write_all_at(data, self.foothold.scratch() + at)?)
    }
}

const AUXV_AT: u64 = 512;
const COMMAND_BYTES_MAX: usize = 15;
const PR_SET_MM: u64 = 35;
const PR_SET_MM_MAP: u64 = 14;
/// `sizeof(struct prctl_mm_map)`.
const MM_MAP_BYTES: u64 = 104;
/// `exe_fd = -1` in the upper half of the last word, which leaves `/proc/PID/exe` unchanged.
const NO_EXE: u64 = 0xffff_ffff << 32;
/// The membarrier registration commands, which are also the bits of `MEMBARRIER_CMD_GET_REGISTRATIONS`
/// (linux/membarrier.h).
const MEMBARRIERS: [u32; 4] = [1 << 2, 1 << 4, 1 << 6, 1 << 8];
