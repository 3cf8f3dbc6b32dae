//! Limits the memory of all file caches of a node, and divides it among users as [`machine::shares`] does.
//!
//! Wardens are separate processes that work without an agent, so each claim is a sparse file `UID-PID-START-NUMBER`, whose
//! length is its size in MiB. A warden enlarges its file before it adds up all of them, which needs no lock. The claim of a
//! dead warden is removed by the next thread of root that reads it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use rustix::fs::{AtFlags, Dir, statat, unlinkat};

/// The memory for the file caches of a node.
#[derive(Clone, Debug)]
pub struct Budget {
    dir: PathBuf,
    limit_mib: u64,
}

/// A user's part of the [`Budget`]. Dropping it releases that.
#[derive(Debug)]
pub struct Claim {
    dir: File,
    name: String,
    file: File,
    uid: u32,
    mib: u64,
    limit_mib: u64,
    refused_at: Option<Instant>,
}

impl Budget {
    /// Returns the budget of the wardens that share this directory: a sixteenth of the machine's memory.
    #[must_use]
    pub fn of_node(wardens_dir: &Path) -> Budget {
        Budget { dir: wardens_dir.join("file-claims"), limit_mib: procfs::memory_bytes() / 16 / MIB }
    }

    /// Creates an empty claim, which a thread with the user's IDs can enlarge too.
    ///
    /// # Errors
    /// Fails if the directory cannot be written.
    pub fn claim(&self, uid: u32) -> io::Result<Claim> {
        static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
        fs::create_dir_all(&self.dir)?;
        let dir = File::open(&self.dir)?;
        // Only root can enter its parent.
        dir.set_permissions(Permissions::from_mode(0o755))?;
        let (pid, number) = (LocalPid::own(), NEXT_NUMBER.fetch_add(1, Ordering::Relaxed));
        let name = format!("{uid}-{pid}-{}-{number}", procfs::start_ticks(pid)?);
        let file = File::create(self.dir.join(&name))?;
        Ok(Claim { dir, name, file, uid, mib: 0, limit_mib: self.limit_mib, refused_at: None })
    }
}

impl Claim {
    /// Enlarges the claim to at least `bytes`, and returns whether the user's share allows that.
    pub fn grow_to(&mut self, bytes: usize) -> bool {
        let needed = (bytes as u64).div_ceil(MIB);
        if needed <= self.mib {
            return true;
        }
        if self.refused_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL) {
            return false;
        }
        // Each step reads all claims, so the steps grow.
        let wanted = needed + needed / 2;
        let fits = self.file.set_len(wanted).and_then(|()| self.is_within_share()).unwrap_or(false);
        self.refused_at = (!fits).then(Instant::now);
        self.resize(if fits { wanted } else { self.mib });
        fits
    }

    /// Gives all of the claim back.
    pub(crate) fn release(&mut self) {
        if self.mib > 0 {
            self.resize(0);
        }
    }

    fn resize(&mut self, mib: u64) {
        self.mib = mib;
        // A file that cannot shrink merely counts for too much.
        let _ = self.file.set_len(mib);
    }

    fn is_within_share(&self) -> io::Result<bool> {
        let (mut own, mut others) = (0, 0);
        for entry in Dir::read_from(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let Some((uid, pid, start_ticks)) = parse_name(&name.to_string_lossy()) else { continue };
            if !procfs::is_alive(pid, start_ticks) {
                // This fails in a thread with a user's IDs, from which `hidepid` hides living wardens too.
                let _ = unlinkat(&self.dir, name, AtFlags::empty());
            }
            if let Ok(file) = statat(&self.dir, name, AtFlags::empty()) {
                *(if uid == self.uid { &mut own } else { &mut others }) += file.st_size.unsigned_abs();
            }
        }
        Ok(own <= self.limit_mib.saturating_sub(others) * 2 / 3)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release();
        let _ = unlinkat(&self.dir, &self.name, AtFlags::empty());
    }
}

fn parse_name(name: &str) -> Option<(u32, u32, u64)> {
    let mut parts = name.split('-');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

const MIB: u64 = 1 << 20;

/// Time after a refusal for which the claims are not read again.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims one MiB for each of as many families as the user's share allows.
    fn fill(budget: &Budget, uid: u32) -> Vec<Claim> {
        let claims = (0..333).map(|_| budget.claim(uid).unwrap());
        claims.map_while(|mut claim| claim.grow_to(1).then_some(claim)).collect()
    }

    #[test]
    fn the_families_of_a_user_share_two_thirds_of_what_others_leave() {
        let dir = tempfile::tempdir().unwrap();
        let budget = Budget { dir: dir.path().into(), limit_mib: 27 };
        let [mut first, second] = [7, 8].map(|uid| fill(&budget, uid));
        assert_eq!([first.len(), second.len()], [18, 6]);
        assert!(!first[0].grow_to(2 << 20) && first[0].grow_to(1 << 20));
        assert_eq!(fill(&budget, 9).len(), 2);
        first.iter_mut().for_each(Claim::release);
        drop(second);
        assert_eq!(fill(&budget, 9).len(), 18);
    }

    #[test]
    fn the_claim_of_a_dead_warden_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(format!("7-1-{}-0", u64::MAX)), [0; 18]).unwrap();
        assert_eq!(fill(&Budget { dir: dir.path().into(), limit_mib: 27 }, 7).len(), 18);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
