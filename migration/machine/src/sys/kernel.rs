//! Detects features of this machine's kernel.

use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{Errno, check, uffd};

/// Returns whether the kernel has `MADV_DONTNEED_LOCKED` (Linux 5.18).
#[must_use]
pub fn can_discard_locked_pages() -> bool {
    // SAFETY: the range is empty, so the kernel only validates the advice.
    check(unsafe { libc::madvise(std::ptr::null_mut(), 0, libc::MADV_DONTNEED_LOCKED) }).is_ok()
}

/// Returns whether programs can register restartable sequences (`CONFIG_RSEQ`).
#[must_use]
pub fn has_rseq() -> bool {
    // SAFETY: no memory is passed, and the kernel rejects an area of size 0.
    check(unsafe { libc::syscall(libc::SYS_rseq, 0, 0, 0, 0) }) != Err(Errno(libc::ENOSYS))
}

/// Returns whether the kernel tracks writes asynchronously (`PAGEMAP_SCAN` and `UFFD_FEATURE_WP_ASYNC`, Linux 6.7). An
/// older kernel reports the first write to each protected page as a fault, and the program blocks until it is resolved.
#[must_use]
pub fn has_async_write_tracking() -> bool {
    static HAS_ASYNC_TRACKING: OnceLock<bool> = OnceLock::new();
    !SIMULATES_OLD_KERNEL.load(Ordering::Relaxed) && *HAS_ASYNC_TRACKING.get_or_init(probe_async_tracking)
}

/// Makes this process behave as on an older kernel from now on, so that tests can cover the fallback on a newer one.
pub fn simulate_old_kernel() {
    SIMULATES_OLD_KERNEL.store(true, Ordering::Relaxed);
}

fn probe_async_tracking() -> bool {
    uffd::open(uffd::USER_MODE_ONLY)
        .is_ok_and(|fd| uffd::request_features(fd.as_fd(), uffd::FEATURE_WP_ASYNC).is_ok())
}

static SIMULATES_OLD_KERNEL: AtomicBool = AtomicBool::new(false);
