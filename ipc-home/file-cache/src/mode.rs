//! The switch of the file cache.

use std::env;
use std::os::unix::ffi::OsStrExt;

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
        Mode::parse(env::var_os(MODE_VARIABLE).unwrap_or_default().as_bytes())
    }

    /// Parses [`MODE_VARIABLE`]. Any unknown value, such as `0` or `no`, turns the cache off, which is always safe.
    #[must_use]
    pub fn parse(value: &[u8]) -> Mode {
        match value {
            b"" | b"on" => Mode::On,
            b"check" => Mode::Check,
            _ => Mode::Off,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_variable_selects_the_mode() {
        let modes = ["", "on", "check", "off", "0"].map(|value| Mode::parse(value.as_bytes()));
        assert_eq!(modes, [Mode::On, Mode::On, Mode::Check, Mode::Off, Mode::Off]);
    }
}
