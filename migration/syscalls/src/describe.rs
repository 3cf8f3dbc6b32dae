//! Describes a system call that brings a program home, including the argument that causes it.

use super::{commands, home_only, name, row};

/// Returns a description such as `ioctl with SIOCETHTOOL`, or only the call's name if no argument determines where it
/// runs.
#[must_use]
pub fn describe(nr: u32, args: &[u64; 6]) -> String {
    let call = name(nr);
    describe_argument(nr, args).map_or_else(|| call.to_owned(), |argument| format!("{call} with {argument}"))
}

fn describe_argument(nr: u32, args: &[u64; 6]) -> Option<String> {
    if let Some(commands) = row(nr).and_then(commands::command_table_of) {
        return Some(commands.command_name(args));
    }
    let int = |i: usize| args[i] & u64::from(u32::MAX);
    match i64::from(nr) {
        libc::SYS_setsockopt => Some(format!("level {}, option {}", int(1), int(2))),
        libc::SYS_recvmsg => Some(format!("descriptor {}, flags {:#x}", int(0), int(2))),
        libc::SYS_recvfrom => Some(format!("descriptor {}, a buffer of {} bytes", int(0), args[2])),
        libc::SYS_arch_prctl => Some(format!("option {:#x}", int(0))),
        libc::SYS_mbind => Some(format!("mode {}, flags {:#x}", int(2), int(5))),
        libc::SYS_process_vm_readv | libc::SYS_process_vm_writev => Some(format!("pid {}", int(0))),
        _ => home_only::find_home_only_argument(nr, args).map(|(name, _)| name.to_owned()),
    }
}
