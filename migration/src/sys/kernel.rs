//! Detects how this machine's kernel can track written pages.

use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::uffd;

/// Returns whether the kernel tracks writes asynchronously (`PAGEMAP_SCAN` and `UFFD_FEATURE_WP_ASYNC`, Linux 6.7). An
/// older kernel reports the first write to each protected page as a fault, and the program blocks until it is resolved.
#[must_use]
pub fn tracks_writes() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    !PLAYS_OLD.load(Ordering::Relaxed) && *KNOWN.get_or_init(find_out)
}

/// Makes this process behave as on an older kernel from now on, so that tests can cover the fallback on a newer one.
pub fn play_old() {
    PLAYS_OLD.store(true, Ordering::Relaxed);
}

fn find_out() -> bool {
    uffd::open(uffd::USER_MODE_ONLY).is_ok_and(|fd| uffd::request(fd.as_fd(), uffd::ASYNCHRONOUS).is_ok())
}

static PLAYS_OLD: AtomicBool = AtomicBool::new(false);
