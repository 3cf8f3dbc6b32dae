//! Process hardening for agents and wardens, which handle keys and the memory of programs.

use std::sync::OnceLock;

use machine::sys::{Errno, confine, spawn};
use rustix::process::Resource;

/// Closes all descriptors above standard error, so that nothing that this process starts inherits them. It must be
/// called before the process opens any descriptor. Further calls only repeat the result.
///
/// # Errors
/// The `errno` of the failed system call.
pub fn close_inherited_fds() -> Result<(), Errno> {
    static RESULT: OnceLock<Result<(), Errno>> = OnceLock::new();
    *RESULT.get_or_init(|| spawn::close_fds_except(&[0, 1, 2]))
}

/// Makes the agent non-dumpable, so that only root can read its memory and no core file is written. Nothing else is
/// restricted, because the programs that it starts for users would inherit the restrictions.
///
/// # Errors
/// The `errno` of the failed system call.
pub fn harden_agent() -> Result<(), Errno> {
    confine::set_not_dumpable()
}

/// Makes a warden non-dumpable. A warden starts only processes of its family, so it also sets `no_new_privs` and
/// disables core files for its children.
///
/// # Errors
/// The `errno` of the failed system call.
pub fn harden_warden() -> Result<(), Errno> {
    confine::set_not_dumpable()?;
    confine::set_no_new_privs()?;
    confine::set_limit((Resource::Core, 0))
}
