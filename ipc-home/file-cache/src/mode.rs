//! The switch of the file cache.

use std::os::unix::ffi::OsStrExt;
use std::{env, iter};

use machine::pid::LocalPid;
use machine::procfs;
use serde::{Deserialize, Serialize};

/// The environment variable that selects the [`Mode`] of a program and its descendants, or of all programs of an agent.
pub const MODE_VARIABLE: &str = "HOMING_FILE_CACHE";

/// The value of [`MODE_VARIABLE`] that `--no-file-cache` sets.
pub const MODE_OFF: &str = "off";

/// Whether a family's calls may be answered at the guest. Of several modes that apply, the first one here wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Mode {
    /// Every call is forwarded.
    #[default]
    Off,
    /// A call that could be answered is forwarded, and the two results are compared.
    Check,
    /// Calls are answered from promises where possible.
    On,
}

impl Mode {
    /// Returns the mode that the calling process's environment selects.
    #[must_use]
    pub fn of_own_environment() -> Mode {
        env::var_os(MODE_VARIABLE).map_or(Mode::On, |value| Mode::parse(value.as_bytes()))
    }

    /// Returns the mode of a process at home. The environments of its user's ancestors count too, because a program can
    /// start another with an empty one.
    #[must_use]
    pub fn of_process(pid: LocalPid) -> Mode {
        let lineage = iter::successors(procfs::process(pid), |child| {
            procfs::process(child.parent).filter(|parent| parent.uids == child.uids)
        });
        let environments = lineage
            .take(ANCESTORS_MAX)
            .flat_map(|process| procfs::read_bytes(format!("/proc/{}/environ", process.pid)));
        environments.map(|environment| Mode::of_environment(&environment)).min().unwrap_or(Mode::On)
    }

    fn of_environment(environment: &[u8]) -> Mode {
        let mut variables = environment.split(|byte| *byte == 0);
        let value = variables
            .find_map(|variable| variable.strip_prefix(MODE_VARIABLE.as_bytes())?.strip_prefix(b"="));
        value.map_or(Mode::On, Mode::parse)
    }

    /// Any unknown value, such as `0` or `no`, turns the cache off, which is always safe.
    fn parse(value: &[u8]) -> Mode {
        match value {
            b"" | b"on" => Mode::On,
            b"check" => Mode::Check,
            _ => Mode::Off,
        }
    }
}

const ANCESTORS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_selects_the_mode() {
        for (environment, mode) in [
            (&b"A=1\0HOMING_FILE_CACHE_X=off\0"[..], Mode::On),
            (b"HOMING_FILE_CACHE=on\0", Mode::On),
            (b"A=1\0HOMING_FILE_CACHE=check\0", Mode::Check),
            (b"HOMING_FILE_CACHE=off\0", Mode::Off),
            (b"HOMING_FILE_CACHE=0", Mode::Off),
        ] {
            assert_eq!(Mode::of_environment(environment), mode);
        }
    }
}
