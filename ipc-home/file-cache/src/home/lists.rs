//! Remembers which files a user's executables have used in each directory, so that the next family gets them unasked.
//!
//! The lists are only hints: a file on them is looked up and watched like any other. All home wardens of a user append to
//! one file, with one `write` for each record. A record is `TIME DETAIL MOUNT INODE PATH` and ends with a null byte.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, DirEntry, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

use crate::protocol::{Detail, Name};

/// A program's use of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct ListKey {
    /// The mount ID and inode number. Two files on btrfs can share them, which only makes a list less useful.
    pub(super) executable: (u64, u64),
    pub(super) directory: Vec<u8>,
}

/// One session's view of a user's lists.
#[derive(Debug)]
pub(super) struct Lists {
    file: File,
    /// The lists that have not been taken yet, each in the order of first use.
    lists: HashMap<ListKey, Vec<(Name, Detail)>>,
    /// The records in the file, without their times.
    recorded: HashSet<Vec<u8>>,
}

impl Lists {
    /// Opens the lists of a user in a directory that only the caller can enter. They are empty until they are loaded.
    pub(super) fn open(dir: &Path, uid: u32) -> io::Result<Lists> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let path = dir.join(uid.to_string());
        if !path.exists() && remove_unused_files(dir)? >= USERS_MAX {
            return Err(io::Error::other("too many users have lists"));
        }
        let file = File::options().read(true).append(true).create(true).mode(0o600).open(path)?;
        Ok(Lists { file, lists: HashMap::new(), recorded: HashSet::new() })
    }

    /// Reads the lists, or empties them if they are full or old. `now` is the time since the Unix epoch.
    pub(super) fn load(&mut self, now: Duration) -> io::Result<()> {
        let mut bytes = Vec::new();
        (&self.file).take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        let records = bytes.split_inclusive(|byte| *byte == 0).filter_map(|record| record.strip_suffix(&[0]));
        let mut records = records.filter_map(split_number).peekable();
        let is_old = |(time, _): &(u64, &[u8])| now.abs_diff(Duration::from_secs(*time)) > AGE_MAX;
        if bytes.len() as u64 == FILE_BYTES_MAX || records.peek().is_some_and(is_old) {
            return self.file.set_len(0);
        }
        for (_, record) in records {
            if let Some((key, file)) = parse(record)
                && self.recorded.insert(record.to_vec())
            {
                self.lists.entry(key).or_default().push(file);
            }
        }
        Ok(())
    }

    /// Returns a list the first time that it is asked for.
    pub(super) fn take(&mut self, key: &ListKey) -> Vec<(Name, Detail)> {
        self.lists.remove(key).unwrap_or_default()
    }

    /// Adds a file to a list for later sessions, unless it is there already or the lists are full.
    pub(super) fn add(&mut self, key: &ListKey, file: (&[u8], Detail), now: Duration) -> io::Result<()> {
        let ((mount_id, number), (name, detail)) = (key.executable, file);
        let numbers = format!("{} {mount_id} {number} ", u8::from(detail == Detail::Content));
        let record = [numbers.as_bytes(), &key.directory, b"/", name].concat();
        if self.recorded.len() < RECORDS_MAX
            && !self.recorded.contains(&record)
            && self.file.metadata()?.len() < FILE_BYTES_MAX
        {
            self.file.write_all(&[format!("{} ", now.as_secs()).as_bytes(), &record, &[0]].concat())?;
            self.recorded.insert(record);
        }
        Ok(())
    }
}

/// Removes the lists that nothing has been added to for so long that they are old. Returns the number of the others.
fn remove_unused_files(dir: &Path) -> io::Result<usize> {
    let is_old = |entry: &DirEntry| {
        let age = entry.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
        age.is_some_and(|age| age > AGE_MAX)
    };
    let is_kept = |entry: &DirEntry| !is_old(entry) || fs::remove_file(entry.path()).is_err();
    Ok(fs::read_dir(dir)?.flatten().filter(is_kept).count())
}

fn parse(record: &[u8]) -> Option<(ListKey, (Name, Detail))> {
    let (has_content, rest) = split_number(record)?;
    let (mount_id, rest) = split_number(rest)?;
    let (number, path) = split_number(rest)?;
    let slash = path.iter().rposition(|byte| *byte == b'/')?;
    let key = ListKey { executable: (mount_id, number), directory: path[..slash].to_vec() };
    let detail = if has_content == 1 { Detail::Content } else { Detail::Attributes };
    Some((key, (path[slash + 1..].to_vec(), detail)))
}

/// Splits off a decimal number that ends with a space.
fn split_number(text: &[u8]) -> Option<(u64, &[u8])> {
    let space = text.iter().position(|byte| *byte == b' ')?;
    Some((str::from_utf8(&text[..space]).ok()?.parse().ok()?, &text[space + 1..]))
}

/// Size at which a user's lists are full, which is about 6,000 files.
const FILE_BYTES_MAX: u64 = 512 << 10;

/// Limits the space of all lists. One user may control many IDs.
const USERS_MAX: usize = 64;

/// Limits a session's memory while other sessions keep emptying the file.
const RECORDS_MAX: usize = 8192;

/// A guest does not report the use of a promised file, so only starting afresh drops the files that are no longer used.
const AGE_MAX: Duration = Duration::from_secs(3600);

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const START: Duration = Duration::from_secs(1_800_000_000);

    fn key(executable: u64, directory: &[u8]) -> ListKey {
        ListKey { executable: (7, executable), directory: directory.to_vec() }
    }

    fn session(dir: &Path, uid: u32, now: Duration) -> Lists {
        let mut lists = Lists::open(&dir.join("lists"), uid).unwrap();
        lists.load(now).unwrap();
        lists
    }

    #[test]
    fn a_list_belongs_to_one_user_executable_and_directory() {
        let dir = tempfile::tempdir().unwrap();
        let files = [(b"z 1\n\xff".to_vec(), Detail::Content), (b"a".to_vec(), Detail::Attributes)];
        for mut lists in [(); 2].map(|()| session(dir.path(), 1000, START)) {
            for directory in [&b"/"[..], b"/a b"] {
                for (name, detail) in &files {
                    lists.add(&key(1, directory), (name, *detail), START).unwrap();
                }
            }
        }
        let mut lists = session(dir.path(), 1000, START + AGE_MAX);
        assert_eq!([lists.take(&key(2, b"/")), lists.take(&key(1, b"/a"))], [[], []]);
        assert_eq!([lists.take(&key(1, b"/")), lists.take(&key(1, b"/a b"))], [files.clone(), files]);
        assert_eq!(lists.take(&key(1, b"/")), []);
        assert_eq!(session(dir.path(), 1001, START).take(&key(1, b"/")), []);
        assert_eq!(fs::metadata(dir.path().join("lists")).unwrap().mode() & 0o077, 0);
    }

    #[test]
    fn lists_start_afresh_when_they_are_old_or_full() {
        let dir = tempfile::tempdir().unwrap();
        let size = || fs::metadata(dir.path().join("lists/1000")).unwrap().len();
        for (names, now) in [(1, START + 2 * AGE_MAX), (1, START - 2 * AGE_MAX), (5000, START)] {
            let mut lists = session(dir.path(), 1000, START);
            for index in 0..names {
                let name = format!("{index:0200}");
                lists.add(&key(1, b"/"), (name.as_bytes(), Detail::Content), START).unwrap();
            }
            assert!((1..FILE_BYTES_MAX + 300).contains(&size()));
            assert_eq!(session(dir.path(), 1000, now).take(&key(1, b"/")), []);
            assert_eq!(size(), 0);
        }
    }

    #[test]
    fn a_user_beyond_the_limit_gets_the_place_of_unused_lists() {
        let dir = tempfile::tempdir().unwrap();
        let open = |uid: usize| Lists::open(dir.path(), uid.try_into().unwrap());
        let opened: Vec<Lists> = (0..USERS_MAX).map(|uid| open(uid).unwrap()).collect();
        assert!(open(USERS_MAX).is_err() && open(0).is_ok());
        opened[0].file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert!(open(USERS_MAX).is_ok() && open(0).is_err());
    }

    #[test]
    fn damaged_records_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let mut lists = session(dir.path(), 1000, START);
        lists.file.write_all(b"text\x00\x001800000000 1 7\x00").unwrap();
        lists.add(&key(1, b"/d"), (b"a", Detail::Content), START).unwrap();
        lists.file.write_all(b"1800000000 1 7 1 /d/cut").unwrap();
        assert_eq!(session(dir.path(), 1000, START).take(&key(1, b"/d")), [(b"a".to_vec(), Detail::Content)]);
    }
}
