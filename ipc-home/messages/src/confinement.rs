//! The profiles with which a user can confine a program.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A confinement profile, which determines the calls that a migrated program may execute at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Profile {
    /// The program may use only the descriptors that it already has open.
    Compute,
    /// The program may also use the files below its starting directory and read system files.
    Files,
}

impl Profile {
    /// All confinement profiles.
    pub const ALL: [Profile; 2] = [Profile::Compute, Profile::Files];

    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Profile::Compute => "compute",
            Profile::Files => "files",
        }
    }
}

/// The error for a name that no [`Profile`] has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown confinement profile; the profiles are {}", Profile::ALL.map(Profile::name).join(" and "))]
pub struct UnknownProfile;

impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(text: &str) -> Result<Profile, UnknownProfile> {
        Profile::ALL.into_iter().find(|profile| profile.name() == text).ok_or(UnknownProfile)
    }
}
