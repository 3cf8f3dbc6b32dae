//! Records for which program each `homing restore` stands. A process can give itself any name and any descriptors, so only
//! this record decides what `homing checkpoint` saves and kills in a command's place.

use std::path::PathBuf;

use machine::config::{self, ConfigError};
use machine::procfs;
use protocol::api::runs::Restore;

use super::CHECKPOINT_HELPERS_PER_USER_MAX;

/// The restores of this boot. They are saved in the run directory, so that they survive a restart of the agent.
#[derive(Debug)]
pub(crate) struct Restores {
    file: PathBuf,
    entries: Vec<Restore>,
}

impl Restores {
    pub(super) fn load(file: PathBuf) -> Result<Restores, ConfigError> {
        Ok(Restores { entries: config::read_json(&file)?.unwrap_or_default(), file })
    }

    /// Adds a restore. Each real one has a helper, so no more are recorded than a user can have of those.
    pub(super) fn insert(&mut self, restore: Restore) {
        self.entries.retain(|other| other.command != restore.command && is_running(other));
        if (self.entries.iter().filter(|other| other.uid == restore.uid).count() as u64)
            < CHECKPOINT_HELPERS_PER_USER_MAX
        {
            self.entries.push(restore);
        }
        if let Err(error) = config::write_json(&self.file, &self.entries) {
            tracing::warn!("cannot record a restore, so an agent restart will forget it: {error}");
        }
    }

    /// Returns the running restores that a user may know of.
    pub(crate) fn visible_to(&self, uid: u32) -> Vec<Restore> {
        self.entries
            .iter()
            .filter(|restore| [0, restore.uid].contains(&uid) && is_running(restore))
            .copied()
            .collect()
    }
}

fn is_running(restore: &Restore) -> bool {
    let (pid, start_ticks) = restore.command;
    procfs::is_alive(pid, start_ticks)
}
