//! Repairs the transfers that a freeze has [cut short](crate::process::short_count).

use std::io;

use machine::procfs;

use super::{FrozenProcess, FrozenThread};
use crate::leave::home_settings::check_no_dispatch;
use crate::process::call_site::RecoveryArea;
use crate::process::continuation::ContinuationCode;
use crate::process::short_count::{ShortCount, repeat_call};
use crate::process::tracee::Waiter;
use crate::travel::image::TransferProgress;

impl FrozenProcess {
    /// Makes the threads finish the transfers that their stop has cut short, wherever they resume. This is done at once,
    /// because they also resume if the warden dies.
    pub(super) fn undo_short_counts(&mut self, waiter: &Waiter) -> io::Result<()> {
        let (pid, mut unfinished) = (self.pid, Vec::new());
        for (index, FrozenThread { task, .. }) in self.threads.iter().enumerate() {
            let Ok(registers) = task.registers() else { continue };
            match ShortCount::detect(pid, &registers) {
                Some(ShortCount::Repeat) => {
                    task.set_registers(&repeat_call(registers)).map_err(io::Error::other)?
                }
                Some(ShortCount::Continue) => unfinished.push((index, registers)),
                None => {}
            }
        }
        if unfinished.is_empty() {
            return Ok(());
        }
        let code = self.install_continuation(waiter)?;
        for (index, registers) in unfinished {
            let entered = code
                .enter(registers, TransferProgress { bytes: registers.rax, ..TransferProgress::default() })?;
            self.threads[index].task.set_registers(&entered).map_err(io::Error::other)?;
        }
        Ok(())
    }

    fn install_continuation(&mut self, waiter: &Waiter) -> io::Result<ContinuationCode> {
        let pid = self.pid;
        let has_filter = |thread: &FrozenThread| {
            procfs::status_value(&thread.task.tid().to_string(), "Seccomp").is_ok_and(|mode| mode != "0")
        };
        if self.threads.iter().any(has_filter) {
            return ContinuationCode::install_in_text(self);
        }
        check_no_dispatch(self, waiter).map_err(io::Error::other)?;
        let area = RecoveryArea::find_unused(self)?;
        let code = self.inject_in_leader(&area, waiter, |remote| Ok(ContinuationCode::install(pid, remote)));
        let code = code.map_err(io::Error::other)?;
        area.erase()?;
        // The process may be at its limit of memory.
        code.or_else(|_| ContinuationCode::install_in_text(self))
    }
}
