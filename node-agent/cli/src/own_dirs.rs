//! Keeps other users out of the directories in which root's verbs work by name.
//!
//! The state directory decides which nodes are trusted, and the run directory which processes root controls.

use std::io;
use std::path::Path;

use machine::exit::{ExitCode, Failure};
use machine::user_files::{reserve_directory, reserve_parent};

use crate::args::{CommonArgs, Verb};

/// Fails if root runs `verb` with a directory that another user can change.
pub(super) fn reserve(common: &CommonArgs, verb: &Verb) -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }
    let check = |path: &Path, reserve: fn(&Path) -> io::Result<()>| {
        reserve(path).map_err(|error| {
            Failure::new(ExitCode::Failed, format!("cannot use {}", path.display()), error)
                .with_advice("choose a place that only root can change or replace: see chown and chmod go-w")
        })
    };
    if matches!(
        verb,
        Verb::Init(_)
            | Verb::Join(_)
            | Verb::Leave { .. }
            | Verb::Backup(_)
            | Verb::Agent(_)
            | Verb::RestoreTemporaryFiles
            | Verb::SaveTemporaryFiles
    ) {
        check(&common.state_dir, reserve_directory)?;
    }
    if matches!(verb, Verb::Agent(_) | Verb::Dev(_)) {
        check(&common.run_dir, reserve_directory)?;
        check(&common.agent_socket(), reserve_parent)?;
    }
    Ok(())
}
