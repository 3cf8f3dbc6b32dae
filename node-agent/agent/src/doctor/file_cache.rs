//! Checks what the file cache can do for programs whose home is this machine.

use machine::file_system::Capability;
use machine::kernel_version::parse_kernel_version;
use machine::procfs::{self, MountLine};

use super::{Check, read_trimmed};

pub(super) fn check_file_cache(is_off: bool) -> Check {
    if is_off {
        return Check::note(NAME, "turned off for this node", "start the agent without no-file-cache");
    }
    let mounts = procfs::mount_table("self").unwrap_or_default();
    check(parse_kernel_version(&read_trimmed("/proc/sys/kernel/osrelease")), &mounts)
}

fn check(kernel: (u32, u32), mounts: &[u8]) -> Check {
    // A later mount covers an earlier one.
    let limit = |path: &str| {
        let mount = MountLine::all(mounts).filter(|mount| mount.mount_point == path.as_bytes()).last()?;
        Some(match mount.why_uncached() {
            Some(reason) => format!("off for {path} ({reason})"),
            None => {
                format!("only names in {path} ({})", mount.file_system.why_not(Capability::WatchedFiles)?)
            }
        })
    };
    let limits: Vec<String> = ["/", "/usr", "/home"].into_iter().filter_map(limit).collect();
    if kernel < KERNEL_WITH_SNAPSHOTS {
        let detail = ["reads and writes of files are forwarded home".to_owned()].into_iter().chain(limits);
        return Check::note(NAME, Vec::from_iter(detail).join("; "), "install Linux 6.8 or newer");
    }
    if limits.is_empty() {
        return Check::ok(NAME, "guests can answer calls on this machine's files");
    }
    Check::note(
        NAME,
        limits.join("; "),
        "keep often-read files on a local ext4, XFS, btrfs or tmpfs with default options",
    )
}

const NAME: &str = "file cache";
const KERNEL_WITH_SNAPSHOTS: (u32, u32) = (6, 8);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::CheckStatus;

    #[test]
    fn each_limit_has_its_reason() {
        let local = b"1 1 254:0 / / rw,relatime - xfs /dev/vda rw\n";
        assert_eq!(check((6, 8), local).state, CheckStatus::Ok);
        assert_eq!(check((6, 1), local).detail, "reads and writes of files are forwarded home");
        let with_nfs = [&local[..], b"2 1 0:40 / /home rw - nfs4 server:/home rw\n"].concat();
        assert_eq!(check((6, 8), &with_nfs).detail, "off for /home (other machines can change the files)");
        let strict = b"1 1 254:0 / / rw - xfs /dev/vda rw\n";
        assert_eq!(check((6, 8), strict).detail, "off for / (the mount has strictatime)");
    }
}
