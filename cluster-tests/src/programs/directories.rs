//! Test programs that are built from a directory of sources below `programs`.

use std::fs;
use std::path::{Path, PathBuf};

use super::{ProgramError, compile_once, gcc};

/// Compiles into `directory` the program that runs system call sequences generated from seeds. Its `main.c` has the
/// usage.
///
/// # Errors
/// Returns a [`ProgramError`] if compilation fails.
pub fn generated(directory: &Path) -> Result<PathBuf, ProgramError> {
    build("generated", "-O2", directory)
}

/// Compiles into `directory` the program that makes seeded random changes to its address space. Its `main.c` has the
/// usage.
///
/// # Errors
/// Returns a [`ProgramError`] if compilation fails.
pub fn address_space(directory: &Path) -> Result<PathBuf, ProgramError> {
    build("address_space", "-O1", directory)
}

/// Compiles into `directory` the program that runs the transparency test case named by its argument.
///
/// # Errors
/// Returns a [`ProgramError`] if compilation fails.
pub fn transparency(directory: &Path) -> Result<PathBuf, ProgramError> {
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
    let mut compiler = gcc("-pie");
    compiler.arg(optimisation);
    compile_once(compiler, &files, &program).map(|()| program)
}
