//! Finds the groups and capabilities that a restore could not give a process again.
//!
//! A user cannot choose groups, so all their processes get those of whatever restores them. Root's get their own.

use std::io;

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs;
use machine::user_files::Credentials;

use super::{Order, SaveError};
use crate::description::Groups;

pub(super) fn groups(pid: LocalPid) -> io::Result<Groups> {
    Credentials::of_process(pid).map(|its| Groups { gid: its.gid, supplementary: its.groups })
}

/// Checks a frozen process of the tree that `order` names.
pub(super) fn check(pid: LocalPid, order: &Order, user: &Credentials) -> Result<(), SaveError> {
    let read_status = |tid: LocalPid| procfs::read_text(format!("/proc/{tid}/status"));
    let (first, helper) = (read_status(pid)?, read_status(LocalPid::own())?);
    let offered = capabilities(&helper, ["CapPrm", "CapBnd"]);
    for tid in procfs::threads(pid)? {
        let status = read_status(tid)?;
        let ids = |key: &str| procfs::parse_status(&status, key);
        let is_uniform = |key: &str| ids(key).is_some_and(|ids| ids.split_whitespace().all_equal());
        let is_as_first = |key: &str| ids(key) == procfs::parse_status(&first, key);
        if !["Uid", "Gid"].into_iter().all(is_uniform)
            || !["Uid", "Gid", "Groups"].into_iter().all(is_as_first)
        {
            return Err(SaveError::obstacle("its threads have several user or group IDs"));
        }
        if user.uid == 0 && offered & !capabilities(&status, ["CapEff", "CapBnd"]) != 0 {
            return Err(SaveError::obstacle("it has given up some of root's capabilities"));
        }
    }
    let its = groups(pid)?;
    let reason = if user.uid == 0 {
        let is_settable = its.supplementary.len() <= Groups::SETTABLE_MAX || its == Groups::own()?;
        (!is_settable).then(|| format!("it has more than {} groups", Groups::SETTABLE_MAX))
    } else if order.job.is_some() {
        let of_job = Groups { gid: user.gid, supplementary: user.groups.clone() };
        its.missing_in(&of_job).map(|group| format!("it has {group}, unlike its job"))
    } else {
        its.missing_in(&groups(order.program)?)
            .map(|group| format!("it has {group}, unlike the first process"))
    };
    reason.map_or(Ok(()), |reason| Err(SaveError::obstacle(reason)))
}

/// Returns the capabilities that are in both of these sets of a `status` file.
fn capabilities(status: &str, sets: [&str; 2]) -> u64 {
    let read =
        |set: &str| procfs::parse_status(status, set).and_then(|bits| u64::from_str_radix(bits, 16).ok());
    read(sets[0]).unwrap_or(0) & read(sets[1]).unwrap_or(0)
}
