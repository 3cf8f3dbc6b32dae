//! The features that a user can turn off in a program's environment, and an agent in that of its wardens.

use std::env;
use std::os::unix::ffi::OsStrExt;

use file_cache::{MODE_VARIABLE, Mode};
use machine::config::RECOVERY_VARIABLE;
use machine::pid::LocalPid;
use machine::procfs::Environment;

/// The features that all environments in question allow. The default allows none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Switches {
    pub(super) file_cache: Mode,
    pub(super) has_recovery: bool,
}

impl Switches {
    /// Reads the switches of processes at home, and applies the warden's own.
    pub(super) fn read(pids: impl IntoIterator<Item = LocalPid>) -> Switches {
        let own = Switches::parse(|name| env::var_os(name).unwrap_or_default().as_bytes().to_vec());
        let environments = pids.into_iter().flat_map(Environment::of_lineage);
        environments
            .map(|environment| Switches::parse(|name| environment.get(name).unwrap_or_default().to_vec()))
            .fold(own, Switches::intersect)
    }

    /// Returns whether every feature that `other` allows is allowed here too.
    pub(super) fn includes(self, other: Switches) -> bool {
        self.intersect(other) == other
    }

    fn parse(value_of: impl Fn(&str) -> Vec<u8>) -> Switches {
        Switches {
            file_cache: Mode::parse(&value_of(MODE_VARIABLE)),
            has_recovery: matches!(&value_of(RECOVERY_VARIABLE)[..], b"" | b"on"),
        }
    }

    fn intersect(self, other: Switches) -> Switches {
        Switches {
            file_cache: self.file_cache.min(other.file_cache),
            has_recovery: self.has_recovery && other.has_recovery,
        }
    }
}
