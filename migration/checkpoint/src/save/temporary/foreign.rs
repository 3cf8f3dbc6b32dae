//! Finds the temporary entries of other users on which a tree depends. A checkpoint can only name them.
//!
//! A restore without them is refused, so no user must be able to make a tree depend on a file that it would never touch. An entry
//! counts if the tree is recorded to have used it. Where the record leaves that open, it counts if its path is a string of its own in
//! memory. A path within a text proves nothing: it may be in a comment, a message or documentation, or follow a variable.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use machine::runs::{EntryUse, FileId, TemporaryUse};
use machine::user_files::PathFd;
use memchr::memmem;
use parking_lot::Mutex;
use rustix::fs::{Access, AtFlags, CWD, accessat};

use super::files::{foreign_names, roots_directories};
use super::mentions::NAME_BYTES_MAX;
use crate::description::{ForeignEntry, SavedPath};
use crate::{PAM_TMPDIR_NAME, TEMPORARY_DIRECTORIES};

/// The paths in the temporary directories that are strings in a tree's memory. The number of other users' files does not affect them.
#[derive(Debug, Default)]
pub(super) struct NamedPaths {
    /// The hashes of the paths, each with a [`Naming`].
    hashes: Mutex<HashSet<u64>>,
    hasher: RandomState,
}

#[derive(Clone, Copy, Debug, Hash)]
enum Naming {
    Itself,
    ItselfOrBelow,
    /// A path continues with a number that is not this user's ID.
    OtherUsersPart,
}

impl NamedPaths {
    pub(super) fn search(&self, bytes: &[u8]) {
        let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
        for directory in TEMPORARY_DIRECTORIES {
            for found in
                memmem::find_iter(bytes, directory).filter(|at| !bytes[..*at].last().is_some_and(is_text))
            {
                self.add(directory, &bytes[found + directory.len()..]);
            }
        }
    }

    /// Adds the path that follows a directory and those above it, up to the first name that is a pattern.
    fn add(&self, directory: &str, mut rest: &[u8]) {
        let mut path = directory.as_bytes().to_vec();
        let ends_name = |rest: &[u8]| is_end(rest) || rest[0] == b'/' || PATTERN_STARTS.contains(&rest[0]);
        for _ in 0..ENTRY_DEPTH_MAX {
            let Some(text) = rest.strip_prefix(b"//").or_else(|| rest.strip_prefix(b"/")) else { return };
            let Some(length) = (0..=NAME_BYTES_MAX).find(|at| ends_name(&text[*at..])) else { return };
            let name = &text[..length];
            rest = &text[length..];
            let is_itself = match rest {
                _ if name.is_empty() || memmem::find(name, b"XXX").is_some() => return,
                [b'/', below @ ..] => is_end(below) || below.starts_with(b"*"),
                _ if is_end(rest) => true,
                _ => return,
            };
            path.extend(b"/".iter().chain(name));
            let namings = is_itself.then_some(Naming::Itself).into_iter().chain([Naming::ItselfOrBelow]);
            let namings = namings.chain(starts_with_other_user(rest).then_some(Naming::OtherUsersPart));
            let mut hashes = self.hashes.lock();
            if hashes.len() < HASHES_MAX {
                hashes.extend(namings.map(|naming| self.hasher.hash_one((&path[..], naming))));
            }
        }
    }

    /// A full set counts as containing every path.
    fn contains(&self, path: &Path, naming: Naming) -> bool {
        let hashes = self.hashes.lock();
        hashes.len() >= HASHES_MAX
            || hashes.contains(&self.hasher.hash_one((path.as_os_str().as_bytes(), naming)))
    }

    fn is_empty(&self) -> bool {
        self.hashes.lock().is_empty()
    }
}

/// Returns whether a string ends before these bytes.
fn is_end(rest: &[u8]) -> bool {
    matches!(rest, [] | [b'\0' | b'\n', ..])
}

/// Every user of libpam-tmpdir has a part of this directory, whose files are entries. Only the other parts count for it.
fn is_pam_tmpdir(path: &Path) -> bool {
    path.strip_prefix("/tmp").is_ok_and(|name| name == PAM_TMPDIR_NAME)
}

fn starts_with_other_user(rest: &[u8]) -> bool {
    let digits: String =
        rest.iter().skip(1).map(|byte| char::from(*byte)).take_while(char::is_ascii_digit).collect();
    digits.parse().is_ok_and(|uid: u32| uid != rustix::process::geteuid().as_raw())
}

/// Returns the entries of other users below `root` on which the tree depends. `earlier` includes those of its
/// last checkpoint.
pub(super) fn find(
    root: &PathFd,
    recorded: &TemporaryUse,
    named: &NamedPaths,
    earlier: &BTreeSet<SavedPath>,
) -> BTreeMap<SavedPath, ForeignEntry> {
    let visits: HashMap<FileId, EntryUse> =
        recorded.iter().copied().filter(|(_, it)| it.is_foreign).collect();
    let visit = |file: &PathFd| FileId::of_link(file.proc_fd_path()).and_then(|id| visits.get(&id));
    let mut found = BTreeMap::new();
    // Any user can make the search long.
    let has_clues = visits.values().any(|it| it.is_used) || !earlier.is_empty() || !named.is_empty();
    for top_path in TEMPORARY_DIRECTORIES.map(Path::new) {
        let Ok(top) = root.open_in_root(top_path) else { continue };
        let has_gap = visit(&top).is_none_or(|it| it.gap.is_some());
        let search = |path: &Path, directory: &PathFd, found: &mut BTreeMap<_, _>| {
            for name in has_clues.then(|| foreign_names(directory)).into_iter().flatten() {
                let Ok(file) = directory.open_beneath(name.as_ref()) else { continue };
                // The files in root's directories are entries themselves.
                let is_roots = path == top_path && file.metadata().uid() == 0 && file.metadata().is_dir();
                let (path, visit) = (SavedPath::from(path.join(name)), visit(&file));
                let (has_entries, naming) = match is_roots {
                    true if is_pam_tmpdir(path.as_path()) => (false, Naming::OtherUsersPart),
                    true => (true, Naming::Itself),
                    false => (false, Naming::ItselfOrBelow),
                };
                let is_named = (has_gap || visit.is_some()) && named.contains(path.as_path(), naming);
                let is_used = !has_entries && visit.is_some_and(|it| it.is_used);
                if is_used || earlier.contains(&path) || is_named && is_accessible(&file) {
                    let has_files = file.metadata().is_dir() && !has_entries;
                    found.insert(path, ForeignEntry::Owned { owner: file.metadata().uid(), has_files });
                }
            }
        };
        search(top_path, &top, &mut found);
        for (path, below) in roots_directories(&top).map(|(name, below)| (top_path.join(name), below)) {
            search(&path, &below, &mut found);
            if !is_pam_tmpdir(&path) && is_drop_box(&below) {
                found.insert(path.into(), ForeignEntry::Owned { owner: 0, has_files: true });
            }
        }
    }
    found
}

/// Returns whether the user can have files in a directory, but cannot list them.
fn is_drop_box(directory: &PathFd) -> bool {
    is_allowed(directory, Access::EXEC_OK) && !is_allowed(directory, Access::READ_OK)
}

fn is_accessible(file: &PathFd) -> bool {
    [Access::READ_OK, Access::WRITE_OK, Access::EXEC_OK].into_iter().any(|access| is_allowed(file, access))
}

pub(super) fn is_allowed(file: &PathFd, access: Access) -> bool {
    accessat(CWD, file.proc_fd_path(), access, AtFlags::EACCESS).is_ok()
}

/// The bytes that start a variable, a wildcard or a field of a format.
const PATTERN_STARTS: &[u8] = b"$*?[{%\\";

/// The number of names below a temporary directory in the deepest entry, `/tmp/user/UID/NAME`.
const ENTRY_DEPTH_MAX: usize = 3;

/// The size at which a set is full. A path takes up to three hashes.
const HASHES_MAX: usize = 3_000_000;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_string_names_a_path_by_itself_or_by_one_below_it() {
        for (string, path, expected) in [
            ("/tmp/data", "/tmp/data", [true, true]),
            ("/dev/shm/data/*", "/dev/shm/data", [true, true]),
            ("/tmp/data/part$i", "/tmp/data", [false, true]),
            ("/tmp//site/my data", "/tmp/site/my data", [true, true]),
            ("/tmp/my data", "/tmp/my", [false, false]),
            ("~/tmp/data\0/tmp/data.1\0/tmp/data$i\0/tmpdata", "/tmp/data", [false, false]),
            ("/tmp/log-12:00", "/tmp/log-12:00", [true, true]),
            ("/tmp/log-12:00", "/tmp/log-12", [false, false]),
            ("/tmp/user/data", "/tmp/user", [false, true]),
            ("/tmp/job.XXXXXX", "/tmp/job.XXXXXX", [false, false]),
            ("/tmp/out.$$", "/tmp/out.$$", [false, false]),
        ] {
            let named = NamedPaths::default();
            named.search(format!("\0{string}\0").as_bytes());
            let found = [Naming::Itself, Naming::ItselfOrBelow].map(|it| named.contains(path.as_ref(), it));
            assert_eq!(found, expected, "{string}");
        }
    }

    #[test]
    fn only_another_users_id_names_another_part_of_the_private_directories() {
        let own = rustix::process::geteuid().as_raw();
        let found = [(own + 1).to_string(), own.to_string(), "$UID".to_owned()].map(|part| {
            let named = NamedPaths::default();
            named.search(format!("\0/tmp/user\0/tmp/user/{part}/file\0").as_bytes());
            named.contains("/tmp/user".as_ref(), Naming::OtherUsersPart)
        });
        assert_eq!(found, [true, false, false]);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_string_in_memory_counts_only_if_the_record_leaves_its_use_open() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("tmp")).unwrap();
        let top = FileId::of_link(directory.path().join("tmp")).unwrap();
        let [string, example] = ["tmp/string", "tmp/example"].map(|name| {
            let path = directory.path().join(name);
            fs::write(&path, "").unwrap();
            std::os::unix::fs::chown(&path, Some(65534), None).unwrap();
            FileId::of_link(path).unwrap()
        });
        let (root, named) = (PathFd::open_trusted(directory.path()).unwrap(), NamedPaths::default());
        named.search(b"\0/tmp/string\0such as '/tmp/example'");
        let visit = |is_used, gap| EntryUse { is_used, gap, is_foreign: true, ..EntryUse::UNKNOWN };
        let (complete, listed) = ((top, visit(false, None)), visit(false, None));
        for (recorded, expected) in [
            (vec![complete], &[][..]),
            (vec![complete, (example, visit(true, None))], &["/tmp/example"]),
            (vec![complete, (string, listed), (example, listed)], &["/tmp/string"]),
            (vec![(top, visit(false, Some((0, 1))))], &["/tmp/string"]),
            (vec![], &["/tmp/string"]),
        ] {
            let found = find(&root, &recorded, &named, &BTreeSet::new());
            assert_eq!(found.keys().map(ToString::to_string).collect::<Vec<_>>(), expected, "{recorded:?}");
        }
    }
}
