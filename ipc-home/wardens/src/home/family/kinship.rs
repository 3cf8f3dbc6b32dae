//! The properties that a process must share with a family to join it.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use machine::mark::RunMark;
use machine::pid::LocalPid;
use machine::procfs;
use migration::cpu::MicroarchLevel;

/// Everything that a family's wardens, cgroups and file cache have taken from its first process.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Kinship {
    run: RunMark,
    credentials: [Option<String>; CREDENTIAL_KEYS.len()],
    security_label: Option<Vec<u8>>,
    namespaces: [Option<PathBuf>; NAMESPACES.len()],
    /// The device and inode numbers of the root directory.
    root: (u64, u64),
    nice: u8,
    cpu_level: Option<MicroarchLevel>,
}

impl Kinship {
    /// Reads the properties of a frozen process. It has none outside a run, or if it may have isolated itself from the
    /// other processes of its user: bodies in one family have no such protection from each other.
    pub(super) fn read(pid: LocalPid) -> Option<Kinship> {
        let status = procfs::read_text(format!("/proc/{pid}/status")).ok()?;
        let value = |key| procfs::parse_status(&status, key);
        if value("NoNewPrivs") != Some("0") || !procfs::process(pid)?.is_dumpable() {
            return None;
        }
        let root = fs::metadata(format!("/proc/{pid}/root")).ok()?;
        Some(Kinship {
            run: RunMark::read(pid.get())?,
            credentials: CREDENTIAL_KEYS.map(|key| value(key).map(str::to_owned)),
            security_label: fs::read(format!("/proc/{pid}/attr/current")).ok(),
            namespaces: NAMESPACES.map(|kind| procfs::namespace(pid, kind)),
            root: (root.dev(), root.ino()),
            nice: super::offer::guest_nice_value(pid),
            cpu_level: MicroarchLevel::for_process(pid).ok()?,
        })
    }
}

const CREDENTIAL_KEYS: [&str; 5] = ["Uid", "Gid", "Groups", "CapPrm", "CapEff"];

/// Another PID namespace is an obstacle to any migration.
const NAMESPACES: [&str; 7] = ["user", "mnt", "net", "ipc", "uts", "cgroup", "time"];
