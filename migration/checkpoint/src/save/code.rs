//! Decides which files are a tree's code, and copies those into its user's store.
//!
//! An upgrade replaces such files under running processes, which go on with the old ones. A copy lets a restored tree do the same.

use std::ffi::OsStr;
use std::fs::{self, File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine::pid::LocalPid;

use super::{Report, SaveError};
use crate::code_store::{self, CodeStore, CopyKey};
use crate::description::{CopyPlace, Description, SavedFile};
use crate::link::Link;

/// Returns whether a file that is only read belongs to a package, like a locale or a Java archive.
pub(super) fn is_packaged(path: &Path, metadata: &Metadata) -> bool {
    metadata.uid() == 0 && PACKAGE_DIRECTORIES.iter().any(|top| path.starts_with(top))
        || path.iter().any(|part| part == "locale" || part == "gconv")
}

pub(super) fn is_shell(pid: LocalPid) -> bool {
    runs_one_of(pid, &SHELLS)
}

/// Returns whether a process reads its commands from the file at `path` while it runs them.
pub(super) fn is_script_of(pid: LocalPid, path: &Path) -> bool {
    let is_r = runs_one_of(pid, &["R"]);
    let line = (is_r || is_shell(pid)).then(|| fs::read(format!("/proc/{pid}/cmdline")).ok()).flatten();
    let arguments: Vec<&[u8]> = line.iter().flat_map(|line| line.split(|byte| *byte == 0)).collect();
    let is_option = |argument: &[u8]| matches!(argument.first(), Some(b'-' | b'+'));
    let script = arguments.windows(2).find_map(|pair| match *pair {
        [_, argument] if is_r => argument.strip_prefix(b"--file="),
        [option, _] if is_option(option) && matches!(option.last(), Some(b'o' | b'O')) => None,
        [_, argument] => Some(argument).filter(|argument| !is_option(argument)),
        _ => None,
    });
    // The process may have changed its directory since.
    script.is_some_and(|script| Path::new(OsStr::from_bytes(script)).file_name() == path.file_name())
}

fn runs_one_of(pid: LocalPid, names: &[&str]) -> bool {
    let Ok(link) = fs::read_link(format!("/proc/{pid}/exe")) else { return false };
    let name = link.file_name().unwrap_or_default().to_string_lossy();
    // That is how a restore names the copy of a replaced executable.
    let name = name.trim_start_matches("memfd:").trim_end_matches(" (deleted)");
    names.contains(&name)
}

/// Asks the client for the user's store, and copies as many of `files` as fit. Returns the checkpoint's own directory.
pub(super) fn store(
    link: &Link,
    mut files: Vec<(usize, File)>,
    description: &mut Description,
) -> Result<Option<File>, SaveError> {
    link.send(&Report::OpenCodeStore, None)?;
    let (room_bytes, Some(shared)) = link.receive_with_fd()? else { return Ok(None) };
    let mut store = CodeStore { shared: shared.into(), own: link.receive_fd()?.into(), room_bytes };
    store.lock()?;
    files.sort_by_key(|(index, _)| description.files[*index].copy_key().map(CopyKey::size));
    for (index, file) in files {
        let saved = &mut description.files[index];
        if let Some(key) = saved.copy_key()
            && store.add(&file, key).map_err(SaveError::Write)?
        {
            saved.copy = Some(CopyPlace::CodeStore);
        }
    }
    store.sync().map_err(SaveError::Write)?;
    Ok(Some(store.own))
}

/// Frees the copies of the checkpoint that `description` has replaced.
pub(super) fn release_earlier_copies(own: &File, description: &Description) {
    let stored = description.files.iter().filter(|file| file.copy == Some(CopyPlace::CodeStore));
    // What stays is removed with the checkpoint.
    let _ = code_store::remove_others(own, stored.filter_map(SavedFile::copy_key));
}

const PACKAGE_DIRECTORIES: [&str; 5] = ["/usr/lib", "/usr/lib64", "/usr/share", "/lib", "/lib64"];

const SHELLS: [&str; 5] = ["bash", "dash", "zsh", "ksh93", "busybox"];
