//! Whether two processes have the same thing (kcmp(2)).

/// Whether their address space is one and the same. A kernel that cannot tell says no.
#[must_use]
pub fn have_same_memory(one: u32, other: u32) -> bool {
    const KCMP_VM: i32 = 1;
    // SAFETY: no memory is passed.
    unsafe { libc::syscall(libc::SYS_kcmp, one.cast_signed(), other.cast_signed(), KCMP_VM, 0, 0) == 0 }
}

/// Whether two descriptors, each by process and number, may be of one open file. A kernel that cannot tell says yes.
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
