//! Everything besides the working directory that decides how the kernel resolves a thread's paths.

use std::path::PathBuf;
use std::{fs, io};

use machine::pid::LocalPid;
use machine::procfs;
use machine::security_label;
use machine::sys::kcmp;
use machine::user_files::Credentials;
use rustix::fs::CWD;
use rustix::thread::CapabilitySet;

use super::inspect::Inode;

/// The IDs, root and mounts of a thread that has no privileges, or root's access to all files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Identity {
    pub(super) credentials: Credentials,
    pub(super) root: Inode,
    mount_namespace: PathBuf,
}

impl Identity {
    pub(super) fn is_root(&self) -> bool {
        self.credentials.uid == 0
    }

    /// Reads the identity of a thread.
    ///
    /// # Errors
    /// Fails if the thread has exited, or if a thread of the warden with the same IDs could get other results.
    pub(super) fn of_thread(tid: LocalPid) -> io::Result<Identity> {
        let status = procfs::read_text(format!("/proc/{tid}/status"))?;
        let value = |key| procfs::parse_status(&status, key).unwrap_or_default();
        let numbers = |key| -> Vec<u32> { value(key).split_whitespace().flat_map(str::parse).collect() };
        let only_id = |key| numbers(key).first().copied().filter(|id| numbers(key) == [*id; 4]);
        let capabilities = |key| u64::from_str_radix(value(key), 16).map(CapabilitySet::from_bits_retain);
        let has_usual_capabilities = |uid: &u32| match uid {
            0 => capabilities("CapEff").is_ok_and(|set| set.contains(CapabilitySet::DAC_OVERRIDE)),
            _ => capabilities("CapPrm").is_ok_and(|set| set.is_empty()),
        };
        let (Some(uid), Some(gid)) = (only_id("Uid").filter(has_usual_capabilities), only_id("Gid")) else {
            return Err(io::Error::other(
                "the program has mixed IDs, capabilities as a user, or no CAP_DAC_OVERRIDE as root",
            ));
        };
        let user_namespace = |task| procfs::namespace(task, "user");
        let label = |task| fs::read(format!("/proc/{task}/attr/current")).ok();
        let own = LocalPid::own();
        if user_namespace(tid) != user_namespace(own)
            || !security_label::are_equivalent(label(tid).as_deref(), label(own).as_deref())
        {
            return Err(io::Error::other("the program has its own user namespace or security label"));
        }
        // A Landlock domain is invisible, but an ordinary user must set this flag to enter one. For root, see
        // `LookupThread::may_promise`.
        if value("NoNewPrivs") != "0" {
            return Err(io::Error::other("the program has no_new_privs, so it may have restricted itself"));
        }
        let parents = numbers("PPid").into_iter().map(LocalPid::new);
        if parents.chain(procfs::children(tid)).any(|relative| kcmp::share_files_or_cwd(tid, relative)) {
            return Err(io::Error::other(
                "another process can change the program's descriptors or directory",
            ));
        }
        Ok(Identity {
            credentials: Credentials { uid, gid, groups: numbers("Groups") },
            root: Inode::at(CWD, &format!("/proc/{tid}/root"))?,
            mount_namespace: fs::read_link(format!("/proc/{tid}/ns/mnt"))?,
        })
    }
}
