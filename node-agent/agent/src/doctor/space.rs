//! Checks that the file systems which migrations and jobs write to are not full.

use std::path::Path;

use machine::config::NodeDirs;
use rustix::fs::statvfs;

use super::Check;

pub(super) fn check_space(dirs: &NodeDirs) -> Check {
    check_dirs(&[dirs.run_dir.as_path(), dirs.state_dir.as_path(), Path::new("/dev/shm")], FREE_BYTES_MIN)
}

fn check_dirs(dirs: &[&Path], free_bytes_min: u64) -> Check {
    // A file system without a size limit has no blocks.
    let is_full = |dir: &Path| {
        statvfs(dir)
            .is_ok_and(|it| it.f_blocks > 0 && it.f_bavail.saturating_mul(it.f_frsize) < free_bytes_min)
    };
    let full: Vec<String> =
        dirs.iter().filter(|dir| is_full(dir)).map(|dir| dir.display().to_string()).collect();
    if full.is_empty() {
        return Check::ok("space", "no file system that homing writes to is full");
    }
    Check::note(
        "space",
        format!("full, so migrations and jobs can fail: {}", full.join(", ")),
        "free space there",
    )
}

const FREE_BYTES_MIN: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_directories_with_too_little_space_are_named() {
        let dirs = ["/proc", "/dev/shm", "/missing"].map(Path::new);
        assert_eq!(check_dirs(&dirs, 0).fix, None);
        assert!(check_dirs(&dirs, u64::MAX).detail.ends_with(": /dev/shm"));
    }
}
