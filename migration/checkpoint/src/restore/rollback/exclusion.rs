//! Keeps other programs from writing to an output between the last look at it and its truncation.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine::file_system::FileSystem;
use machine::sys::lease;
use machine::user_files::PathFd;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use super::FileId;
use crate::description::Lock;
use crate::ownership::is_own;

/// Lets `change` work on the file `found` at `path`, which must be as it was when it was found. Returns it, open for writing.
///
/// A write lease makes openers wait, but there is none for a file that has a reader, like `tail -f`, that is on a server, or
/// that is another user's. Such a file is parked under another name meanwhile, and a file that is created in its place is
/// renamed to `newcomer`. Only a lock reaches the other clients of a file server. Without locks, their writes and the
/// program's own can overwrite each other anyway.
pub(super) fn change_alone(
    found: &PathFd,
    (path, newcomer): (&Path, &Path),
    has_writer: &dyn Fn(FileId) -> bool,
    change: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<File> {
    let open = || found.reopen(OFlags::WRONLY | OFlags::NONBLOCK);
    let change_if_same = |file: File| {
        let version = |file: &fs::Metadata| (file.len(), file.modified().ok());
        if version(&file.metadata()?) != version(found.metadata()) {
            return Err(io::Error::other("another program is writing to it"));
        }
        change(&file).map(|()| file)
    };
    let file = open()?;
    if !FileSystem::of_file(found).is_network() && lease::take_write_lease(file.as_fd()).is_ok() {
        return change_if_same(file).inspect(|file| lease::release(file.as_fd()));
    }
    drop(file);
    // Another user of the directory must not be able to take the name first.
    let parked = path.with_added_extension(format!("{PARKED}{:012x}", RandomState::new().hash_one(()) >> 16));
    park(path, &parked).map_err(|error| {
        io::Error::other(format!("cannot rename it, which keeps other programs from writing to it: {error}"))
    })?;
    let changed = refuse_writers(found, has_writer).and_then(|()| change_if_same(lock(open()?)?));
    match rename_to_free_name(&parked, path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            renameat_with(CWD, &parked, CWD, path, RenameFlags::EXCHANGE)
                .map_err(|_| name_is_taken(&parked))?;
            // It can keep the parked name.
            let _ = rename_to_free_name(&parked, newcomer);
        }
        renamed => renamed?,
    }
    changed
}

/// Fails if a program on this machine has the file open for writing. A lease shows that only to the owner of a local file.
pub(super) fn refuse_writers(found: &PathFd, has_writer: &dyn Fn(FileId) -> bool) -> io::Result<()> {
    let by_lease = || {
        (!FileSystem::of_file(found).is_network()).then_some(())?;
        lease::has_writers(found.reopen(OFlags::RDONLY | OFlags::NONBLOCK).ok()?.as_fd()).ok()
    };
    if found.metadata().is_file() && by_lease().unwrap_or_else(|| has_writer(FileId::of(found.metadata()))) {
        return Err(io::Error::other("another program has it open for writing"));
    }
    Ok(())
}

/// Locks the whole file until it is closed, if its file system has locks.
fn lock(file: File) -> io::Result<File> {
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&Lock::WHOLE_FILE.range())) {
        Err(Errno::EAGAIN | Errno::EACCES) => Err(io::Error::other("another program has locked it")),
        _ => Ok(file),
    }
}

/// Renames a file, unless [`rename_to_free_name`] could not undo that.
fn park(path: &Path, parked: &Path) -> io::Result<()> {
    match renameat_with(CWD, path, CWD, parked, RenameFlags::NOREPLACE) {
        Err(rustix::io::Errno::INVAL) => {
            // Removing the first name instead would remove a file that has just been renamed to it.
            fs::hard_link(path, parked).and_then(|()| fs::remove_file(parked))?;
            fs::rename(path, parked)
        }
        renamed => Ok(renamed?),
    }
}

/// Gives an output its name again, if a power cut has left it parked.
pub(super) fn recover_parked(path: &Path, inode: Option<u64>, owner: Option<u32>) -> io::Result<()> {
    let has_owner = |found: &fs::Metadata| owner.map_or_else(|| is_own(found), |uid| found.uid() == uid);
    let is_output = |found: fs::Metadata| has_owner(&found) && inode.is_none_or(|inode| found.ino() == inode);
    if path.symlink_metadata().is_ok_and(is_output) {
        return Ok(());
    }
    let is_parked = |other: &fs::DirEntry| {
        let name = other.path();
        name.file_stem() == path.file_name()
            && name
                .extension()
                .is_some_and(|extension| extension.as_encoded_bytes().starts_with(PARKED.as_bytes()))
            // An output that a restore has created again has another inode.
            && other.metadata().is_ok_and(|found| has_owner(&found) && !path.exists() || is_output(found))
    };
    let others = path.parent().into_iter().flat_map(fs::read_dir).flatten().flatten();
    let parked = others.filter(is_parked).max_by_key(|other| other.metadata().is_ok_and(is_output));
    let Some(parked) = parked.map(|other| other.path()) else { return Ok(()) };
    rename_to_free_name(&parked, path).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => name_is_taken(&parked),
        _ => error,
    })
}

fn name_is_taken(parked: &Path) -> io::Error {
    io::Error::other(format!(
        "another program has created it again; move that file away, and {} takes its place",
        parked.display()
    ))
}

fn rename_to_free_name(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS lacks the flag.
        Err(rustix::io::Errno::INVAL) => fs::hard_link(from, to).and_then(|()| fs::remove_file(from)),
        renamed => Ok(renamed?),
    }
}

/// The start of a parked file's extension.
const PARKED: &str = "held-";

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::unix::fs::OpenOptionsExt;

    use super::*;

    /// Truncates a file while a second program tries to append to it. Returns the error, and the content of both names.
    fn cut(other: impl FnOnce(&Path) -> Option<File>) -> (String, [String; 2]) {
        let dir = tempfile::tempdir().unwrap();
        let (path, newcomer) = (dir.path().join("out"), dir.path().join("new"));
        fs::write(&path, "kept later").unwrap();
        let (found, _other) = (PathFd::locate(&path).unwrap(), other(&path));
        let changed = change_alone(&found, (&path, &newcomer), &|_| false, |file| {
            let opened = File::options().create(true).append(true).custom_flags(libc::O_NONBLOCK).open(&path);
            opened.into_iter().try_for_each(|mut file| file.write_all(b"other"))?;
            file.set_len(4)
        });
        let error = changed.err().map(|error| error.to_string()).unwrap_or_default();
        (error, [path, newcomer].map(|path| fs::read_to_string(path).unwrap_or_default()))
    }

    #[test]
    fn no_write_of_another_program_is_cut_off() {
        assert_eq!(cut(|_| None), (String::new(), ["kept".into(), String::new()]));

        assert_eq!(cut(|path| File::open(path).ok()), (String::new(), ["kept".into(), "other".into()]));

        let (error, contents) = cut(|path| File::options().append(true).open(path).ok());
        assert!(
            error.contains("open for writing") && contents == ["kept later", ""],
            "{error}: {contents:?}"
        );

        let (error, contents) = cut(|path| {
            let range = Lock { is_exclusive: false, ..Lock::WHOLE_FILE }.range();
            File::open(path).ok().filter(|file| fcntl(file, FcntlArg::F_OFD_SETLK(&range)).is_ok())
        });
        assert!(error.contains("has locked") && contents == ["kept later", ""], "{error}: {contents:?}");

        let (error, contents) = cut(|path| fs::write(path, "rewritten").err().and(None));
        assert!(error.contains("is writing") && contents == ["rewritten", ""], "{error}: {contents:?}");
    }

    #[test]
    fn only_the_parked_output_gets_its_name_back() {
        let dir = tempfile::tempdir().unwrap();
        let [path, parked, other] = ["out", "out.held-1", "out.held-2"].map(|name| dir.path().join(name));
        [&path, &parked, &other].iter().for_each(|name| fs::write(name, "").unwrap());
        let inode = parked.metadata().unwrap().ino();
        assert!(
            recover_parked(&path, Some(inode), None)
                .unwrap_err()
                .to_string()
                .contains("out.held-1 takes its place")
        );
        fs::remove_file(&path).unwrap();
        recover_parked(&path, Some(inode), None).unwrap();
        assert!(path.metadata().unwrap().ino() == inode && other.exists());
    }
}
