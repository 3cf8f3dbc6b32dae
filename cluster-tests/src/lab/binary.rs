//! Selects the `homing` binary that the lab runs.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use tempfile::NamedTempFile;

use super::{LabError, programs_dir};

/// Returns the `homing` binary under test: this build, or a copy of the file that `HOMING_BINARY` names.
///
/// # Errors
/// Fails like [`programs_dir`], or with [`LabError::Binary`].
pub fn homing() -> Result<PathBuf, LabError> {
    let programs = programs_dir()?;
    let Some(path) = env::var_os("HOMING_BINARY").map(PathBuf::from) else { return Ok(programs.join(NAME)) };
    // The nodes see no other directory of this machine.
    copy_once(&path, &programs.join("other-builds")).map_err(|source| LabError::Binary { path, source })
}

/// Copies `binary` below `directory`, unless this version of the file is already there. Concurrent tests share the
/// copy.
fn copy_once(binary: &Path, directory: &Path) -> io::Result<PathBuf> {
    let file = fs::metadata(binary)?;
    let version = format!("{}-{}-{}.{}", file.dev(), file.ino(), file.ctime(), file.ctime_nsec());
    let directory = directory.join(version);
    let copy = directory.join(NAME);
    if !copy.exists() {
        fs::create_dir_all(&directory)?;
        let partial = NamedTempFile::new_in(&directory)?.into_temp_path();
        fs::copy(binary, &partial)?;
        match partial.persist_noclobber(&copy) {
            Err(failure) if failure.error.kind() != io::ErrorKind::AlreadyExists => return Err(failure.error),
            _ => {}
        }
    }
    Ok(copy)
}

/// Tests recognize homing's processes by this name, so a copy has it too.
const NAME: &str = "lab-homing";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_is_copied_once_and_again_after_it_was_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let [binary, next, copies] = ["binary", "next", "copies"].map(|name| directory.path().join(name));
        fs::write(&binary, "old").unwrap();
        let first = copy_once(&binary, &copies).unwrap();
        assert_eq!(copy_once(&binary, &copies).unwrap(), first);
        fs::write(&next, "new").unwrap();
        fs::rename(&next, &binary).unwrap();
        let second = copy_once(&binary, &copies).unwrap();
        assert_eq!([first, second].map(|copy| fs::read_to_string(copy).unwrap()), ["old", "new"]);
    }
}
