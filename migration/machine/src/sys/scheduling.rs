//! The CPU and I/O scheduling of a thread (sched_setattr(2), ioprio_set(2)).

use serde::{Deserialize, Serialize};

use super::{Errno, check};
use crate::pid::LocalPid;

/// The kernel's `struct sched_attr`. Checkpoints store it by the names of its fields.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "sched_setattr(2) documents the fields")]
pub struct Attributes {
    #[serde(skip)]
    pub size: u32,
    pub policy: u32,
    pub flags: u64,
    #[serde(skip)]
    pub nice: i32,
    pub priority: u32,
    pub runtime: u64,
    pub deadline: u64,
    pub period: u64,
    pub util_min: u32,
    pub util_max: u32,
}

/// Returns the attributes of a thread.
///
/// # Errors
/// The errno of sched_getattr(2).
pub fn attributes(tid: LocalPid) -> Result<Attributes, Errno> {
    let mut found = Attributes::default();
    // SAFETY: the kernel writes at most the size of the local, whose fields are all integers.
    check(unsafe { libc::syscall(libc::SYS_sched_getattr, tid.raw(), &raw mut found, ATTRIBUTES_BYTES, 0) })?;
    Ok(found)
}

/// Sets the attributes of a thread.
///
/// # Errors
/// The errno of sched_setattr(2).
pub fn set_attributes(tid: LocalPid, attributes: Attributes) -> Result<(), Errno> {
    let mut sized = Attributes { size: ATTRIBUTES_BYTES, ..attributes };
    // SAFETY: the kernel reads the local, and may write its field `size`.
    check(unsafe { libc::syscall(libc::SYS_sched_setattr, tid.raw(), &raw mut sized, 0) }).map(drop)
}

/// Returns the I/O class and priority of a thread.
///
/// # Errors
/// The errno of ioprio_get(2).
pub fn io_priority(tid: LocalPid) -> Result<u64, Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::syscall(libc::SYS_ioprio_get, IOPRIO_WHO_PROCESS, tid.raw()) })
}

/// Sets the I/O class and priority of a thread.
///
/// # Errors
/// The errno of ioprio_set(2).
pub fn set_io_priority(tid: LocalPid, priority: u64) -> Result<(), Errno> {
    // SAFETY: no memory is passed.
    check(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, tid.raw(), priority) }).map(drop)
}

/// `SCHED_ATTR_SIZE_VER1`.
const ATTRIBUTES_BYTES: u32 = 56;
const _: () = assert!(size_of::<Attributes>() == ATTRIBUTES_BYTES as usize);

pub(super) const IOPRIO_WHO_PROCESS: i32 = 1;
