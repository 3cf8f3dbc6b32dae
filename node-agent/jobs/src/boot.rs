//! Lets tasks wait for their files during the first minutes after a reboot, when directories may yet be mounted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use checkpoint::description::Boot;
use machine::clock::unix_ms;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The time after a reboot in which a missing file is no failure yet.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct BootPatience {
    /// When the first agent of this boot has started.
    pub(crate) began_unix_ms: u64,
    /// The end, on a clock that no time server steps.
    until_uptime: Duration,
}

impl BootPatience {
    /// Starts that time if this is the first agent since a reboot.
    ///
    /// # Errors
    /// Fails if the run directory or the directory of records cannot be written.
    pub fn begin(records_dir: &Path, wardens_dir: &Path, duration: Duration) -> io::Result<()> {
        let (last_boot, boot) = (records_dir.join(LAST_BOOT_FILE), Boot::current());
        let has_rebooted = match fs::read(&last_boot) {
            Ok(last) if serde_json::from_slice(&last).is_ok_and(|last| boot.is_same(&last)) => return Ok(()),
            Ok(_) => true,
            // Releases up to 0.3.0 do not write that file.
            Err(_) => records_dir.metadata()?.created().is_ok_and(|at| at + uptime() < SystemTime::now()),
        };
        if has_rebooted {
            let patience = BootPatience { began_unix_ms: unix_ms(), until_uptime: uptime() + duration };
            fs::write(path_beside(wardens_dir), serde_json::to_vec(&patience)?)?;
        }
        fs::write(last_boot, serde_json::to_vec(&boot)?)
    }

    /// Returns that time while it lasts.
    pub(crate) fn current(wardens_dir: &Path) -> Option<BootPatience> {
        let patience: BootPatience =
            serde_json::from_slice(&fs::read(path_beside(wardens_dir)).ok()?).ok()?;
        (uptime() < patience.until_uptime).then_some(patience)
    }
}

fn path_beside(wardens_dir: &Path) -> PathBuf {
    wardens_dir.with_file_name("boot-patience")
}

fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

const LAST_BOOT_FILE: &str = "last-boot";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reboot_starts_the_wait() {
        let dir = tempfile::tempdir().unwrap();
        let wardens = dir.path().join("wardens");
        let is_patient_after = |seconds| {
            BootPatience::begin(dir.path(), &wardens, Duration::from_secs(seconds)).unwrap();
            BootPatience::current(&wardens).is_some()
        };
        assert_eq!([3600, 3600].map(is_patient_after), [false; 2]);
        for (seconds, is_patient) in [(3600, true), (0, false)] {
            fs::write(dir.path().join(LAST_BOOT_FILE), "another").unwrap();
            assert_eq!([seconds, 3600].map(is_patient_after), [is_patient; 2]);
        }
    }
}
