//! Keeps other programs from writing to an output between the last look at it and its truncation.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use machine::file_system::FileSystem;
use machine::sys::lease;
use machine::user_files::PathFd;
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

/// Lets `change` work on the file `found`, which must be as it was when it was found. Returns it, open for writing.
///
/// A write lease makes openers wait, but there is none for a file that has a reader, like `tail -f`. Such a file has the name
/// `parked` instead of `path` meanwhile. Neither reaches the other clients of a file server, whose writes would be just as
/// unsafe beside the program's own.
pub(super) fn change_alone(
    found: &PathFd,
    (path, parked): (&Path, &Path),
    change: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    let open = |access| found.reopen(access | OFlags::NONBLOCK);
    let change_if_same = |file: File| {
        let version = |file: &std::fs::Metadata| (file.len(), file.modified().ok());
        if version(&file.metadata()?) != version(found.metadata()) {
            return Err(io::Error::other("another program is writing to it"));
        }
        change(&file).map(|()| file)
    };
    let file = open(OFlags::WRONLY)?;
    if FileSystem::of_file(found).is_network() {
        return change_if_same(file);
    }
    if lease::take_write_lease(file.as_fd()).is_ok() {
        return change_if_same(file).inspect(|file| lease::release(file.as_fd()));
    }
    drop(file);
    let refuse_writers = || match lease::has_writers(open(OFlags::RDONLY)?.as_fd()) {
        Ok(true) => Err(io::Error::other("another program has it open for writing")),
        // Only a file's owner can find that out.
        Ok(false) | Err(_) => Ok(()),
    };
    refuse_writers()?;
    match rename_to_free_name(path, parked) {
        // The file system cannot promise that the way back replaces nothing.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            return change_if_same(open(OFlags::WRONLY)?);
        }
        renamed => renamed?,
    }
    let changed = refuse_writers().and_then(|()| change_if_same(open(OFlags::WRONLY)?));
    put_back(path, parked).and(changed)
}

/// Gives a parked file its name again, if there is one.
pub(super) fn put_back(path: &Path, parked: &Path) -> io::Result<()> {
    if parked.symlink_metadata().is_err() {
        return Ok(());
    }
    rename_to_free_name(parked, path).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => io::Error::other(format!(
            "another program has just created it again; move that file away, and {} takes its place",
            parked.display()
        )),
        _ => error,
    })
}

fn rename_to_free_name(from: &Path, to: &Path) -> io::Result<()> {
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;

    use super::*;

    /// Truncates a file while a second program tries to append to it. Returns the error, and the content of both names.
    fn cut(other: impl FnOnce(&Path) -> Option<File>) -> (String, [String; 2]) {
        let dir = tempfile::tempdir().unwrap();
        let (path, parked) = (dir.path().join("out"), dir.path().join("parked"));
        fs::write(&path, "kept later").unwrap();
        let (found, _other) = (PathFd::locate(&path).unwrap(), other(&path));
        let changed = change_alone(&found, (&path, &parked), |file| {
            let opened = File::options().create(true).append(true).custom_flags(libc::O_NONBLOCK).open(&path);
            opened.into_iter().try_for_each(|mut file| file.write_all(b"other"))?;
            file.set_len(4)
        });
        let error = changed.err().map(|error| error.to_string()).unwrap_or_default();
        (error, [path, parked].map(|path| fs::read_to_string(path).unwrap_or_default()))
    }

    #[test]
    fn no_write_of_another_program_is_cut_off() {
        assert_eq!(cut(|_| None), (String::new(), ["kept".into(), String::new()]));

        let (error, contents) = cut(|path| File::open(path).ok());
        assert!(error.contains("created it again") && contents == ["other", "kept"], "{error}: {contents:?}");

        let (error, contents) = cut(|path| File::options().append(true).open(path).ok());
        assert!(
            error.contains("open for writing") && contents == ["kept later", ""],
            "{error}: {contents:?}"
        );

        let (error, contents) = cut(|path| fs::write(path, "rewritten").err().and(None));
        assert!(error.contains("is writing") && contents == ["rewritten", ""], "{error}: {contents:?}");
    }
}
