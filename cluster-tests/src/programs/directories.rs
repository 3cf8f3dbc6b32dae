//! Programs whose sources are a directory below `programs`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{ProgramError, gcc, succeed};

/// The one that plays programs from seeds, compiled into `directory`; its `main.c` has the usage.
///
/// # Errors
/// [`ProgramError`].
pub fn generated(directory: &Path) -> Result<PathBuf, ProgramError> {
    build("generated", "-O2", directory)
}

/// The one that changes its address space as seeds dictate, compiled into `directory`; its `main.c` has the usage.
///
/// # Errors
/// [`ProgramError`].
pub fn address_space(directory: &Path) -> Result<PathBuf, ProgramError> {
    build("address_space", "-O1", directory)
}

/// The one that plays the case that its argument names, compiled into `directory`.
///
/// # Errors
/// [`ProgramError`].
pub fn transparency(directory: &Path) -> Result<PathBuf, ProgramError> {
    // Each test compiles it anew.
    build("transparency", "-O0", directory)
}

fn build(name: &'static str, optimisation: &str, directory: &Path) -> Result<PathBuf, ProgramError> {
    let program = directory.join(name);
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs").join(name);
    let listed =
        fs::read_dir(&sources).map_err(|error| ProgramError::Run { name, reason: error.to_string() })?;
    let files = listed
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|ext| ext == "c"));
    let mut files: Vec<_> = files.collect();
    files.sort();
    let (first, rest) = files.split_first().ok_or(ProgramError::Run { name, reason: "no source".into() })?;
    succeed("gcc", name, gcc("-pie", &program, first).arg(optimisation).args(rest)).map(|()| program)
}
