//! Answers a guest that asks whether home's kernel would permit a call. The guest executes these calls itself, but its
//! kernel knows nothing of the program's credentials, security domain or mounts.

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::procvm;
use migration::process::tracee::TraceError;
use syscalls::abi::low_u32;

use super::calls::work::Call;
use super::effects::Effects;
use super::threads::Thread;
use super::{Processes, TraceResult};
use crate::syscall::marshal::Request;

/// Returns whether a request only asks for permission.
pub(super) fn is_permission_query(request: &Request) -> bool {
    matches!(request.nr.into(), libc::SYS_mprotect | libc::SYS_process_vm_readv)
}

impl Thread {
    /// Answers a query without changing anything, so that it is safe for a confined program too.
    pub(super) fn check_permission(
        &mut self,
        effects: &mut Effects,
        processes: &Processes,
        seq: u64,
        request: &Request,
    ) -> TraceResult {
        let [first, second, ..] = request.args;
        if i64::from(request.nr) == libc::SYS_mprotect {
            let result = if may_execute(self.pid, first, second) { 0 } else { -i64::from(libc::EACCES) };
            self.calls.reply_result(effects, seq, result);
            return Ok(());
        }
        let target = HomePid::new(low_u32(first)).to_local_at_home();
        if !processes.contains(target) {
            self.calls.reply_error(effects, seq, libc::ESRCH);
            return Ok(());
        }
        // One byte at address 0, in both processes: the kernel checks the permission, and then fails with EFAULT.
        let (vector, tid) = (self.shadow.prepare_buffer()?, self.calls.tid);
        procvm::write(tid, vector, &[0_u64, 1].map(u64::to_le_bytes).concat())
            .map_err(|_| TraceError::Died(tid))?;
        let args = [target.get().into(), vector.get(), 1, vector.get(), 1, 0];
        self.shadow.run_syscall(request.nr.into(), args, Call::without_buffers(seq, request.nr, 0))
    }
}

/// Returns whether `mprotect` may make all mappings of a deputy in this range executable. It may not on a `noexec` mount.
fn may_execute(pid: LocalPid, start: u64, length: u64) -> bool {
    procfs::maps_with_flags(pid).is_ok_and(|maps| {
        let mut within =
            maps.iter().filter(|(map, _)| map.start < start.saturating_add(length) && start < map.end);
        within.all(|(_, flags)| flags.iter().any(|flag| flag == "me"))
    })
}
