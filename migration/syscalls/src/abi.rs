//! How the x86_64 kernel interprets the arguments of system calls.

/// Returns the C `unsigned int` in the low 32 bits of a register or system call argument.
#[expect(clippy::cast_possible_truncation, reason = "the kernel uses only the low 32 bits")]
#[must_use]
pub fn low_u32(word: u64) -> u32 {
    word as u32
}

/// Returns the C `int` in the low 32 bits of a register or system call argument.
#[must_use]
pub fn low_i32(word: u64) -> i32 {
    low_u32(word).cast_signed()
}

/// End of the address space that a program can map with four-level page tables (the kernel's `TASK_SIZE_MAX`).
pub const USER_SPACE_END: u64 = 0x7fff_ffff_f000;

/// Maximum number of iovecs or messages in one call (the kernel's `UIO_MAXIOV`).
pub const IOVECS_MAX: u64 = 1024;

/// The option of arch_prctl(2) that returns 0 if `cpuid` faults.
pub const ARCH_GET_CPUID: u64 = 0x1011;
