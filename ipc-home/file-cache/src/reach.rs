//! Tells which descriptors a call can affect, so that the threads of a process do not disturb each other's descriptors.

use derive_more::BitOr;

use crate::call::{Call, Kind, TableEffect};
use crate::protocol::TRACKED_DESCRIPTORS;

/// An upper bound for the descriptors that some calls can move, share or close.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BitOr)]
pub struct Reach {
    /// Bit n stands for all descriptors that equal n modulo 64.
    descriptors: u64,
    changes_table: bool,
}

impl Reach {
    /// The reach of a call that only creates a descriptor.
    pub const TABLE: Reach = Reach { descriptors: 0, changes_table: true };

    pub(crate) const ALL: Reach = Reach { descriptors: u64::MAX, changes_table: true };

    /// Returns the reach of a call that only uses this descriptor.
    #[must_use]
    pub fn descriptor(fd: i32) -> Reach {
        Reach { descriptors: 1 << (fd.cast_unsigned() % TRACKED_DESCRIPTORS), changes_table: false }
    }

    /// Returns the reach of a call of which only the first argument is known.
    #[must_use]
    pub fn of_system_call(nr: u32, first_arg: u64) -> Reach {
        match i64::from(nr) {
            libc::SYS_dup2 | libc::SYS_fcntl | libc::SYS_prlimit64 => Reach::ALL,
            _ => Reach::of(&Call::decode(nr, &[first_arg, 0, 0, 0, 0, 0], |_, _| None)),
        }
    }

    pub(crate) fn of(call: &Call) -> Reach {
        let used = match call.kind {
            Kind::Descriptor(fd, _) | Kind::Harmless(Some(fd)) => Reach::descriptor(fd),
            Kind::Duplicate { old, new } => Reach::descriptor(old) | Reach::descriptor(new),
            Kind::Other => Reach::ALL,
            Kind::Path(_) | Kind::GetCwd { .. } | Kind::GetUid | Kind::GetGid | Kind::Harmless(None) => {
                Reach::default()
            }
        };
        if call.table_effect == TableEffect::None { used } else { used | Reach::TABLE }
    }

    /// Returns whether both can affect the same descriptor, or both can change the table.
    #[must_use]
    pub fn overlaps(self, other: Reach) -> bool {
        self.descriptors & other.descriptors != 0 || self.changes_table && other.changes_table
    }
}
