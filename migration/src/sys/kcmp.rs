//! Checks whether two processes share a kernel resource (kcmp(2)).

/// Returns whether two processes share one address space, or false if the kernel cannot compare them.
#[must_use]
pub fn have_same_memory(one: u32, other: u32) -> bool {
    const KCMP_VM: i32 = 1;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.cast_signed(), other.cast_signed(), KCMP_VM, 0, 0) == 0 }
}

/// Returns whether two descriptors, each given as (PID, fd), may refer to the same open file. Returns true if the
/// kernel cannot compare them.
#[must_use]
pub fn may_be_same_file((one, its): (u32, i32), (other, others): (u32, i32)) -> bool {
    const KCMP_FILE: i32 = 0;
    let (its, others) = (i64::from(its), i64::from(others));
    // SAFETY: no memory is passed.
    let order = unsafe {
        libc::syscall(libc::SYS_kcmp, one.cast_signed(), other.cast_signed(), KCMP_FILE, its, others)
    };
    !matches!(super::check(order), Ok(1..) | Err(super::Errno(libc::ESRCH | libc::EBADF)))
}
