//! The effect of a system call on the descriptor table of its process, and on file offsets.

use std::ops::RangeInclusive;

use super::table::row;
use crate::abi::low_i32;

/// The `fds` column of the system call table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DescriptorUse {
    /// The call may create, close, share or move any descriptor. A row without the column has this value.
    Any,
    /// The call does none of that.
    Unchanged,
    /// The call may move the offset of its first argument.
    UsesFirst,
    /// The result is a new descriptor.
    Opens,
    /// The result is a duplicate of the first argument.
    Duplicates,
    /// The second argument becomes a duplicate of the first.
    Replaces,
    /// The call closes its first argument.
    Closes,
    /// The call closes the descriptors from its first argument to its second.
    ClosesRange,
}

/// A [`DescriptorUse`] with the arguments of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DescriptorEffect {
    /// See [`DescriptorUse::Any`].
    Any,
    /// See [`DescriptorUse::Unchanged`].
    Unchanged,
    /// The call may move the offset of this descriptor.
    Uses(i32),
    /// The result is a new descriptor.
    Opens,
    /// The result is a duplicate of this descriptor.
    Duplicates(i32),
    /// The second descriptor becomes a duplicate of the first.
    Replaces(i32, i32),
    /// The call closes this descriptor, even if it fails.
    Closes(i32),
    /// The call closes the descriptors from the first to the second.
    ClosesRange(i32, i32),
}

impl DescriptorEffect {
    /// Decodes the effect of a call.
    #[must_use]
    pub fn of_call(nr: u32, args: &[u64; 6]) -> DescriptorEffect {
        let [first, second] = [args[0], args[1]].map(low_i32);
        if i64::from(nr) == libc::SYS_fcntl && matches!(second, libc::F_DUPFD | libc::F_DUPFD_CLOEXEC) {
            return DescriptorEffect::Duplicates(first);
        }
        match row(nr).map_or(DescriptorUse::Any, |row| row.descriptors) {
            DescriptorUse::Any => DescriptorEffect::Any,
            DescriptorUse::Unchanged => DescriptorEffect::Unchanged,
            DescriptorUse::UsesFirst => DescriptorEffect::Uses(first),
            DescriptorUse::Opens => DescriptorEffect::Opens,
            DescriptorUse::Duplicates => DescriptorEffect::Duplicates(first),
            DescriptorUse::Replaces => DescriptorEffect::Replaces(first, second),
            DescriptorUse::Closes => DescriptorEffect::Closes(first),
            // The end is unsigned.
            DescriptorUse::ClosesRange if second < 0 => DescriptorEffect::ClosesRange(first, i32::MAX),
            DescriptorUse::ClosesRange => DescriptorEffect::ClosesRange(first, second),
        }
    }

    /// Returns the descriptors that may no longer refer to the same files after the call has returned `result`.
    #[must_use]
    pub fn closed(self, result: i64) -> Option<RangeInclusive<i32>> {
        match self {
            DescriptorEffect::Closes(fd) => Some(fd..=fd),
            DescriptorEffect::Replaces(old, new) if result >= 0 && old != new => Some(new..=new),
            DescriptorEffect::ClosesRange(first, last) if result == 0 => Some(first..=last),
            _ => None,
        }
    }
}
