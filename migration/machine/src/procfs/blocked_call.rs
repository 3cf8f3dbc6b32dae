//! Parses `/proc/PID/task/TID/syscall`.

use std::fs;

use itertools::Itertools;

use crate::pid::LocalPid;

/// A system call in which a thread is blocked.
#[derive(Debug, PartialEq, Eq)]
pub struct BlockedCall {
    /// The system call number.
    pub nr: u64,
    /// The arguments.
    pub args: [u64; 6],
    /// The address after the `syscall` instruction.
    pub rip: u64,
}

impl BlockedCall {
    /// Returns `None` for a thread that runs, is blocked outside a system call, or has exited.
    #[must_use]
    pub fn read(pid: LocalPid, tid: LocalPid) -> Option<BlockedCall> {
        BlockedCall::parse(&fs::read_to_string(format!("/proc/{pid}/task/{tid}/syscall")).ok()?)
    }

    fn parse(line: &str) -> Option<BlockedCall> {
        let mut words = line.split_whitespace();
        let nr = words.next()?.parse().ok()?;
        let mut numbers = words.map_while(|word| u64::from_str_radix(word.trim_start_matches("0x"), 16).ok());
        let [args @ .., _rsp, rip] = numbers.next_array::<8>()?;
        Some(BlockedCall { nr, args, rip })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proc_syscall_line_is_parsed() {
        let line = "232 0x3 0x5652b7f4a040 0x3ff 0x7530 0x0 0x0 0x7fff7634e2f8 0x7f249e526ef3\n";
        let call = BlockedCall::parse(line).expect("cannot parse the line");
        assert_eq!((call.nr, call.args[3], call.rip), (232, 0x7530, 0x7f24_9e52_6ef3));
        assert_eq!(BlockedCall::parse("running\n"), None);
    }
}
