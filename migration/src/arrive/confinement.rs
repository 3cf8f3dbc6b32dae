//! Drops the privileges of a stub process before a body is built in it.
//!
//! The stub starts as the node's root user, which is needed to create a userfaultfd that handles kernel-mode faults. It
//! then enters the family's user namespace, switches to the family's user, and keeps only `CAP_CHECKPOINT_RESTORE`
//! there, because the body's new threads must get the same IDs as at home.

use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::fs::FileExt;

use crate::arrive::stub::BuildError;
use crate::process::batch::SyscallBatch;
use crate::process::remote::Injector;
use crate::process::reserved_region::ReservedRegion;

/// The descriptor number under which a stub process inherits the family's user namespace.
pub(crate) const FAMILY_USERNS_FD: RawFd = 0;

/// Drops all privileges that a body must not have, after the calls that are already in `batch`.
///
/// # Errors
/// Fails if the kernel refuses a step or the process dies. The later steps are executed anyway, and the process may
/// keep any privilege, so nothing of a program may be placed in it.
pub(crate) fn drop_privileges(
    remote: &mut Injector<'_>,
    mut batch: SyscallBatch,
    (memory, reserved_region): (&File, ReservedRegion),
    user: u32,
) -> Result<(), BuildError> {
    let (userns_fd, id) = (u64::from(FAMILY_USERNS_FD.unsigned_abs()), u64::from(user));
    let enter = [userns_fd, libc::CLONE_NEWUSER.unsigned_abs().into()];
    batch.push_required("entering the family's user namespace", libc::SYS_setns, enter);
    batch.push_required("closing the user namespace descriptor", libc::SYS_close, [userns_fd]);
    batch.push_required("dropping supplementary groups", libc::SYS_setgroups, [0, 0]);
    batch.push_required("switching to the family's group ID", libc::SYS_setresgid, [id; 3]);
    batch.push_required("switching to the family's user ID", libc::SYS_setresuid, [id; 3]);
    let args = [libc::PR_SET_SECUREBITS as u64, SECURE_BITS];
    batch.push_required("locking the securebits", libc::SYS_prctl, args);
    for capability in (0..=CAPABILITY_MAX).filter(|capability| *capability != CAP_CHECKPOINT_RESTORE) {
        let args = [libc::PR_CAPBSET_DROP as u64, u64::from(capability)];
        // EINVAL means that this kernel has no such capability.
        batch.push_tolerating(libc::EINVAL, "reducing the capability bounding set", libc::SYS_prctl, args);
    }
    set_capabilities(&mut batch, (memory, reserved_region.scratch_address()), 1 << CAP_CHECKPOINT_RESTORE)?;
    // This must follow the change of user, which resets the dumpable flag.
    let args = [libc::PR_SET_DUMPABLE as u64, 0];
    batch.push_required("clearing the dumpable flag", libc::SYS_prctl, args);
    Ok(batch.run(remote)?)
}

/// Adds the call that leaves a thread only these capabilities, and writes its arguments at `scratch`.
///
/// # Errors
/// Fails if the process has died.
pub fn set_capabilities(
    batch: &mut SyscallBatch,
    (memory, scratch): (&File, u64),
    set: u64,
) -> io::Result<()> {
    // `struct __user_cap_header_struct`, followed by two data structs (effective, permitted, inheritable): one for
    // capabilities 0 to 31 and one for the rest.
    #[expect(clippy::cast_possible_truncation, reason = "each half is taken separately")]
    let (low, high) = (set as u32, (set >> 32) as u32);
    let words = [CAPABILITY_VERSION, 0, low, low, 0, high, high, 0];
    memory.write_all_at(&words.map(u32::to_le_bytes).concat(), scratch)?;
    batch.push_required(
        "dropping capabilities",
        libc::SYS_capset,
        [scratch, scratch + CAPABILITY_HEADER_BYTES],
    );
    Ok(())
}

/// `CAP_CHECKPOINT_RESTORE` from `linux/capability.h`.
const CAP_CHECKPOINT_RESTORE: u32 = 40;
/// Upper bound for capability numbers, above those of any current kernel.
const CAPABILITY_MAX: u32 = 63;
/// `_LINUX_CAPABILITY_VERSION_3`.
const CAPABILITY_VERSION: u32 = 0x2008_0522;
const CAPABILITY_HEADER_BYTES: u64 = 8;
/// NOROOT, NO_SETUID_FIXUP and NO_CAP_AMBIENT_RAISE, and the locks of these and of KEEP_CAPS (`linux/securebits.h`).
const SECURE_BITS: u64 = 0b1110_1111;
