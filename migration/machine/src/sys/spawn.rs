//! Spawns stub processes: children with a chosen PID that contain only a `pause` loop, in which bodies are later built.

use std::arch::asm;
use std::fs::File;
use std::io::Write;
use std::mem;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};

use super::{Errno, check};
use crate::pid::HomePid;

/// Address of a stub process's only page, chosen so that no ordinary program is linked there.
pub const STUB_ADDRESS: u64 = 0x1_5a00_0000;

/// Size of the only mapping of the stub executable.
pub const STUB_BYTES: u64 = 4096;

/// Creates the one-page stub executable, whose code loops in pause(2) forever.
///
/// # Errors
/// Returns the errno of the system call that failed.
pub fn stub_executable() -> Result<OwnedFd, Errno> {
    let flags = MemfdFlags::CLOEXEC;
    // With `vm.memfd_noexec` = 1, an executable memfd needs MFD_EXEC. Kernels before 6.3 reject that flag.
    let memfd = memfd_create(c"homing-body", flags | MemfdFlags::EXEC).or_else(|error| match error {
        rustix::io::Errno::INVAL => memfd_create(c"homing-body", flags),
        error => Err(error),
    });
    let mut file = match memfd {
        // With `vm.memfd_noexec` = 2, executable memfds are forbidden, but files on a tmpfs can still be executed.
        Err(rustix::io::Errno::ACCESS) => return create_stub_on_tmpfs(),
        memfd => File::from(memfd?),
    };
    file.write_all(&stub_elf_bytes())?;
    Ok(file.into())
}

/// Creates the stub executable on a new, detached tmpfs, which disappears when the descriptor is closed.
fn create_stub_on_tmpfs() -> Result<OwnedFd, Errno> {
    let context = fsopen(c"tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    let root = fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
    let writable = openat(&root, c"body", OFlags::CREATE | OFlags::WRONLY | OFlags::CLOEXEC, Mode::RWXU)?;
    File::from(writable).write_all(&stub_elf_bytes())?;
    // Reopen it read-only: a file that is open for writing cannot be executed (ETXTBSY).
    Ok(openat(&root, c"body", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Duplicates `fd` to descriptor `number` without close-on-exec, so that stubs spawned later inherit it.
///
/// # Errors
/// Returns the errno of `dup2`.
pub fn dup_inheritable(fd: RawFd, number: RawFd) -> Result<(), Errno> {
    // SAFETY: no memory is passed, and the caller has closed any descriptor with that number.
    check(unsafe { libc::dup2(fd, number) }).map(drop)
}

/// Makes the kernel kill the command's process when the calling thread exits for any reason (PR_SET_PDEATHSIG).
pub fn kill_on_thread_exit(command: &mut Command) {
    let parent = std::process::id().cast_signed();
    let set_death_signal = move || {
        // SAFETY: no memory is passed.
        check(unsafe { libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL) })?;
        // SAFETY: no memory is passed. The check catches a parent that exited before the `prctl`.
        if unsafe { libc::getppid() } == parent { Ok(()) } else { Err(Errno(libc::ESRCH).into()) }
    };
    // SAFETY: the forked child makes only these two calls, and both are async-signal-safe.
    unsafe { command.pre_exec(set_death_signal) };
}

/// Spawns the stub with PID `pid` (in the caller's PID namespace) and returns its pidfd once it has called exec.
///
/// The caller needs CAP_SYS_ADMIN or CAP_CHECKPOINT_RESTORE over its pid namespace.
///
/// # Errors
/// Returns the errno of `clone3`: EEXIST if the PID is in use.
pub fn stub_with_pid(executable: BorrowedFd<'_>, pid: HomePid) -> Result<OwnedFd, Errno> {
    let mut pidfd: RawFd = -1;
    let set_tid = [pid.get().cast_signed()];
    let args = libc::clone_args {
        // Sharing the memory saves copying the caller's page tables and freeing them again.
        flags: (libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_PIDFD) as u64 | CLONE_CLEAR_SIGHAND,
        pidfd: (&raw mut pidfd) as u64,
        exit_signal: libc::SIGCHLD as u64,
        set_tid: set_tid.as_ptr() as u64,
        set_tid_size: 1,
        // SAFETY: the structure consists of integers, and zero leaves each feature unused.
        ..unsafe { mem::zeroed() }
    };
    let empty_list = [std::ptr::null::<libc::c_char>()];
    let result: i64;
    // SAFETY: all pointers are to live data, and the caller sleeps until the child has called exec or exited. The child
    // shares this memory and stack but writes to neither: it never leaves this block and has no signal handlers.
    unsafe {
        asm!(
            "syscall",
            "test rax, rax",
            "jnz 2f",
            "mov eax, {execveat}",
            "mov rdi, r12",
            "mov rsi, r13",
            "syscall",
            "mov eax, {exit}",
            "mov edi, 127",
            "syscall",
            "2:",
            execveat = const libc::SYS_execveat,
            exit = const libc::SYS_exit,
            inlateout("rax") libc::SYS_clone3 => result,
            in("rdi") &raw const args,
            in("rsi") mem::size_of::<libc::clone_args>(),
            // The arguments of execveat: descriptor, path, argv, envp and flags.
            in("r12") i64::from(executable.as_raw_fd()),
            in("r13") c"".as_ptr(),
            in("rdx") empty_list.as_ptr(),
            in("r10") empty_list.as_ptr(),
            in("r8") i64::from(libc::AT_EMPTY_PATH),
            out("rcx") _,
            out("r11") _,
            options(nostack),
        );
    }
    if result < 0 {
        return Err(Errno(i32::try_from(-result).unwrap_or(libc::EIO)));
    }
    // SAFETY: clone3 has stored a new descriptor in `pidfd`.
    Ok(unsafe { OwnedFd::from_raw_fd(pidfd) })
}

/// Closes every descriptor except `keep`.
///
/// # Errors
/// Returns the errno of `close_range`.
pub fn close_fds_except(keep: &[RawFd]) -> Result<(), Errno> {
    let mut kept: Vec<u32> = keep.iter().map(|fd| fd.unsigned_abs()).collect();
    kept.sort_unstable();
    let mut from = 0;
    for fd in kept {
        if fd > from {
            close_range(from, fd - 1)?;
        }
        from = fd + 1;
    }
    close_range(from, u32::MAX)
}

pub(super) fn close_range(first: u32, last: u32) -> Result<(), Errno> {
    // SAFETY: used only in a forked child, or at the start of a program, where no Rust value owns these descriptors.
    check(unsafe { libc::syscall(libc::SYS_close_range, first, last, 0) }).map(drop)
}

/// Builds the stub's ELF64 file: the header, one PT_LOAD (r-x) at `STUB_ADDRESS`, and the code `mov eax, 34; syscall;
/// jmp back`.
fn stub_elf_bytes() -> Vec<u8> {
    let mut image = Vec::with_capacity(256);
    let code: [u8; 9] = [0xb8, 34, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7];
    image.extend_from_slice(&[0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    image.extend_from_slice(&2u16.to_le_bytes()); // ET_EXEC
    image.extend_from_slice(&62u16.to_le_bytes()); // EM_X86_64
    image.extend_from_slice(&1u32.to_le_bytes());
    image.extend_from_slice(&(STUB_ADDRESS + ELF_HEADERS_BYTES).to_le_bytes()); // entry
    image.extend_from_slice(&64u64.to_le_bytes()); // program headers follow
    image.extend_from_slice(&0u64.to_le_bytes());
    image.extend_from_slice(&0u32.to_le_bytes());
    for half in [64u16, 56, 1, 64, 0, 0] {
        image.extend_from_slice(&half.to_le_bytes());
    }
    image.extend_from_slice(&1u32.to_le_bytes()); // PT_LOAD
    image.extend_from_slice(&5u32.to_le_bytes()); // r-x
    let size = ELF_HEADERS_BYTES + code.len() as u64;
    for word in [0, STUB_ADDRESS, STUB_ADDRESS, size, size, STUB_BYTES] {
        image.extend_from_slice(&word.to_le_bytes());
    }
    image.extend_from_slice(&code);
    image
}

const ELF_HEADERS_BYTES: u64 = 64 + 56;
/// From linux/sched.h. The libc crate's constant is an `int`, which cannot hold it.
const CLONE_CLEAR_SIGHAND: u64 = 1 << 32;
