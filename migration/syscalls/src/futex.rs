//! The futex operations that home executes if their words are in shared memory that stays at home. On any other memory
//! they run at the guest, as their rows in the table say.

use std::ops::Range;

use crate::abi::low_i32;

/// The pointer arguments of a futex operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FutexOperation {
    /// The indices of the arguments that point to futex words.
    pub word_args: &'static [usize],
    /// The index of the argument that points to a `struct timespec` or is null, if the operation can wait.
    pub timeout_arg: Option<usize>,
    /// The clock of an absolute timeout. It is `None` for a relative one.
    pub clock: Option<libc::clockid_t>,
}

impl FutexOperation {
    /// Decodes a call of `futex`, `futex_wake` or `futex_wait`. Returns `None` for other calls, and for commands and
    /// flags that are not listed here.
    #[must_use]
    pub fn decode(nr: u32, args: &[u64; 6]) -> Option<FutexOperation> {
        let int = |arg: usize| low_i32(args[arg]);
        let has_plain_word = || int(3) & !libc::FUTEX_PRIVATE_FLAG == FUTEX2_SIZE_U32;
        match nr {
            FUTEX_NR => decode_command(int(1)),
            FUTEX_WAKE_NR if has_plain_word() => Some(without_timeout(ONE_WORD)),
            FUTEX_WAIT_NR if has_plain_word() => {
                // The kernel rejects a timeout on any other clock.
                let clock =
                    [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC].into_iter().find(|id| *id == int(5));
                Some(FutexOperation { word_args: ONE_WORD, timeout_arg: Some(4), clock })
            }
            _ => None,
        }
    }

    /// Returns the addresses of the operation's futex words.
    pub fn words(self, args: &[u64; 6]) -> impl Iterator<Item = Range<u64>> {
        self.word_args.iter().map(|arg| args[*arg]..args[*arg].saturating_add(WORD_BYTES))
    }

    /// Returns the addresses of the operation's timeout, if it has one.
    #[must_use]
    pub fn timeout(self, args: &[u64; 6]) -> Option<Range<u64>> {
        let address = self.timeout_arg.map(|arg| args[arg]).filter(|address| *address != 0)?;
        Some(address..address.saturating_add(TIMESPEC_BYTES.into()))
    }
}

fn decode_command(operation: i32) -> Option<FutexOperation> {
    let is_realtime = operation & libc::FUTEX_CLOCK_REALTIME != 0;
    let chosen_clock = Some(if is_realtime { libc::CLOCK_REALTIME } else { libc::CLOCK_MONOTONIC });
    let with_timeout = |word_args, clock| FutexOperation { word_args, timeout_arg: Some(3), clock };
    Some(match operation & !(libc::FUTEX_PRIVATE_FLAG | libc::FUTEX_CLOCK_REALTIME) {
        libc::FUTEX_WAIT => with_timeout(ONE_WORD, None),
        libc::FUTEX_WAIT_BITSET | libc::FUTEX_LOCK_PI2 => with_timeout(ONE_WORD, chosen_clock),
        libc::FUTEX_LOCK_PI => with_timeout(ONE_WORD, Some(libc::CLOCK_REALTIME)),
        libc::FUTEX_WAIT_REQUEUE_PI => with_timeout(TWO_WORDS, chosen_clock),
        libc::FUTEX_WAKE | libc::FUTEX_WAKE_BITSET | libc::FUTEX_TRYLOCK_PI | libc::FUTEX_UNLOCK_PI => {
            without_timeout(ONE_WORD)
        }
        libc::FUTEX_REQUEUE | libc::FUTEX_CMP_REQUEUE | libc::FUTEX_WAKE_OP | libc::FUTEX_CMP_REQUEUE_PI => {
            without_timeout(TWO_WORDS)
        }
        _ => return None,
    })
}

fn without_timeout(word_args: &'static [usize]) -> FutexOperation {
    FutexOperation { word_args, timeout_arg: None, clock: None }
}

/// The number of `futex`.
pub const FUTEX_NR: u32 = 202;
/// The number of `futex_wake`.
pub const FUTEX_WAKE_NR: u32 = 454;
/// The number of `futex_wait`.
pub const FUTEX_WAIT_NR: u32 = 455;

/// Size of a `struct timespec`.
pub const TIMESPEC_BYTES: u32 = 16;

const WORD_BYTES: u64 = 4;
const FUTEX2_SIZE_U32: i32 = 2;
const ONE_WORD: &[usize] = &[0];
const TWO_WORDS: &[usize] = &[0, 4];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name;

    #[test]
    fn the_numbers_match_the_table() {
        assert_eq!([FUTEX_NR, FUTEX_WAKE_NR, FUTEX_WAIT_NR].map(name), ["futex", "futex_wake", "futex_wait"]);
    }

    #[test]
    fn a_timeout_has_the_clock_of_its_command() {
        let clock = |operation| decode_command(operation).unwrap().clock;
        assert_eq!(clock(libc::FUTEX_WAIT), None);
        assert_eq!(clock(libc::FUTEX_LOCK_PI), Some(libc::CLOCK_REALTIME));
        for command in [libc::FUTEX_WAIT_BITSET, libc::FUTEX_LOCK_PI2, libc::FUTEX_WAIT_REQUEUE_PI] {
            assert_eq!(clock(command | libc::FUTEX_PRIVATE_FLAG), Some(libc::CLOCK_MONOTONIC));
            assert_eq!(clock(command | libc::FUTEX_CLOCK_REALTIME), Some(libc::CLOCK_REALTIME));
        }
    }

    #[test]
    fn unknown_commands_and_flags_are_not_decoded() {
        assert_eq!([libc::FUTEX_FD, 14, libc::FUTEX_WAKE | 512].map(decode_command), [None; 3]);
        let is_known = |flags| FutexOperation::decode(FUTEX_WAKE_NR, &[0, 0, 0, flags, 0, 0]).is_some();
        assert_eq!([2, 0x82, 3, 6].map(is_known), [true, true, false, false]);
    }
}
