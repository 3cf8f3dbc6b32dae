//! Collects the files of a tree: by path if the user can open them again, and with their content if they are deleted.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirEntryExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs::{self, FdInfo, MapLine, MountLine};
use machine::user_files::PathFd;
use migration::process::memory::open_memory;
use migration::travel::layout::is_jvm_perf_data;
use migration::travel::name_caches::NssCache;
use migration::travel::shared;
use rustix::fs::{Access, AtFlags, CWD, accessat, fstatfs, major, minor};

use super::outsiders::{MappedInode, Outsiders};
use super::{Order, SaveError, code};
use crate::code_store;
use crate::content::{Store, Stores};
use crate::description::{
    Area, AreaOwner, CopyPlace, Description, FileKind, Fingerprint, Ownership, SavedFile, SavedPath,
    UnlinkedAttributes, Writes,
};
use crate::ownership::is_own;
use crate::unlinked::directories_for;

/// The files that have been found so far. Their indices are those of [`Description::files`].
#[derive(Debug)]
pub(super) struct FileTable<'a> {
    /// The tree's root directory.
    pub(super) root: &'a PathFd,
    owners: BTreeMap<SavedPath, Ownership>,
    entries: Vec<Entry>,
    index_by_inode: HashMap<(u64, u64), usize>,
}

#[derive(Debug)]
struct Entry {
    /// Opened with `O_PATH`.
    handle: File,
    metadata: Metadata,
    /// The target of the link in `/proc`.
    link_text: PathBuf,
    /// The path by which the user can open it, unless it is deleted.
    path: Option<PathBuf>,
    writes: Writes,
    /// Set if the tree maps the file as shared memory.
    shared: Option<MappedInode>,
    is_mapped_writable: bool,
    /// Set if the tree maps the file in any way.
    mapped: Option<MappedInode>,
    is_code: bool,
    is_script: bool,
    /// A process that maps the file from its start, and the addresses.
    mapped_start: Option<(LocalPid, Range<u64>)>,
}

/// The files that a helper needs after the inspection, open for reading.
#[derive(Debug, Default)]
pub(super) struct OpenedFiles {
    /// Those that the tree writes.
    pub(super) outputs: Vec<File>,
    /// Those for the store, with their indices.
    pub(super) code: Vec<(usize, File)>,
}

/// A file that the tree maps.
#[derive(Debug)]
pub(super) struct MappedFile<'a> {
    pub(super) index: usize,
    pub(super) path: &'a Path,
    /// Opened with `O_PATH`.
    pub(super) handle: &'a File,
    /// Whether it is root's, and the programs of all users may map it.
    pub(super) is_system_file: bool,
    pub(super) is_own: bool,
    /// Whether the user may be able to open it for writing.
    pub(super) may_be_written: bool,
}

impl<'a> FileTable<'a> {
    pub(super) fn new(root: &'a PathFd) -> FileTable<'a> {
        FileTable { root, owners: BTreeMap::new(), entries: Vec::new(), index_by_inode: HashMap::new() }
    }

    /// Records the owner and mode of a file that a restore looks up by this path.
    pub(super) fn add_owner(&mut self, path: &Path, metadata: &Metadata) {
        self.owners.insert(path.to_owned().into(), Ownership::of(metadata));
    }

    /// Returns the path and the inode number of a process's working directory.
    pub(super) fn add_working_directory(&mut self, pid: LocalPid) -> Result<(SavedPath, u64), SaveError> {
        let link = format!("/proc/{pid}/cwd");
        let (path, metadata) = (fs::read_link(&link)?, fs::metadata(&link)?);
        if !leads_to(self.root, &path, &metadata) {
            let path = path.display();
            return Err(SaveError::obstacle(format!(
                "its working directory {path} is gone or cannot be entered"
            )));
        }
        self.add_owner(&path, &metadata);
        Ok((path.into(), metadata.ino()))
    }

    /// Adds the file behind a link in `/proc`, which the user must be able to open with `access`.
    pub(super) fn add(&mut self, link: &Path, access: Access, writes: Writes) -> Result<usize, SaveError> {
        let handle = File::options().read(true).custom_flags(libc::O_PATH).open(link)?;
        let metadata = handle.metadata()?;
        let inode = (metadata.dev(), metadata.ino());
        let known = self.index_by_inode.get(&inode).copied();
        let link_text = fs::read_link(link)?;
        let is_cache = is_name_cache(&link_text, writes);
        let path = match known {
            Some(index) => self.entries[index].path.clone(),
            None if is_cache => None,
            None => find_path(self.root, &link_text, &metadata)?,
        };
        // The content of a deleted file is read instead.
        let named = path.as_deref().map(|path| self.root.open_in_root(path)).transpose()?;
        let (checked, access) =
            named.as_ref().map_or((link.to_owned(), Access::READ_OK), |named| (named.proc_fd_path(), access));
        if !is_cache && let Err(errno) = accessat(CWD, checked, access, AtFlags::EACCESS) {
            let why = io::Error::from(errno);
            return Err(SaveError::obstacle(format!(
                "{}, which its user cannot open: {why}",
                link_text.display()
            )));
        }
        path.iter().for_each(|path| self.add_owner(path, &metadata));
        let index = known.unwrap_or_else(|| {
            self.index_by_inode.insert(inode, self.entries.len());
            self.entries.push(Entry {
                handle,
                metadata,
                link_text,
                path,
                writes,
                shared: None,
                is_mapped_writable: false,
                mapped: None,
                is_code: false,
                is_script: false,
                mapped_start: None,
            });
            self.entries.len() - 1
        });
        self.entries[index].writes = self.entries[index].writes.max(writes);
        Ok(index)
    }

    pub(super) fn add_mapped(
        &mut self,
        pid: LocalPid,
        link: &Path,
        map: &MapLine,
        writes: Writes,
    ) -> Result<usize, SaveError> {
        if !fs::metadata(link)?.is_file() {
            return Err(SaveError::obstacle(format!(
                "{}, which is no regular file",
                fs::read_link(link)?.display()
            )));
        }
        let access =
            if writes == Writes::Never { Access::READ_OK } else { Access::READ_OK | Access::WRITE_OK };
        let index = self.add(link, access, writes)?;
        let entry = &mut self.entries[index];
        entry.is_mapped_writable |= map.shared && map.is_writable();
        entry.shared = entry.shared.or(map.shared.then_some((map.device, map.inode)));
        entry.mapped = Some((map.device, map.inode));
        entry.is_code |= map.is_executable();
        if map.offset == 0 && map.shared {
            entry.mapped_start = Some((pid, map.start..map.end));
        }
        Ok(index)
    }

    /// Records that an interpreter reads its commands from the file with this index.
    pub(super) fn mark_script(&mut self, index: usize) {
        self.entries[index].is_script = true;
    }

    /// Iterates over the mapped files that have a path.
    pub(super) fn mapped(&self) -> impl Iterator<Item = (MappedInode, MappedFile<'_>)> {
        self.entries.iter().enumerate().filter_map(|(index, entry)| {
            let Entry { handle, metadata, is_code, .. } = entry;
            let is_own = is_own(metadata);
            let is_system_file = metadata.uid() == 0 && (*is_code || !is_own);
            let may_be_written = is_own || metadata.mode() & 0o022 != 0;
            let path = entry.path.as_deref()?;
            Some((entry.mapped?, MappedFile { index, path, handle, is_system_file, is_own, may_be_written }))
        })
    }

    /// Returns the path of the file with this index, unless it is deleted.
    pub(super) fn path(&self, index: usize) -> Option<&Path> {
        self.entries[index].path.as_deref()
    }

    /// Returns the name of the file with this index.
    pub(super) fn name(&self, index: usize) -> SavedPath {
        let entry = &self.entries[index];
        entry.path.as_ref().unwrap_or(&entry.link_text).clone().into()
    }

    /// Iterates over the indices of the anonymous shared memory that the tree can write. Unlike a memfd or a deleted file,
    /// it has no descriptor that another process could hold.
    pub(super) fn anonymous_memory(&self) -> impl Iterator<Item = usize> {
        self.entries
            .iter()
            .positions(|entry| entry.link_text == Path::new(ANONYMOUS_NAME) && entry.is_mutable())
    }

    pub(super) fn add_executable(&mut self, pid: LocalPid) -> Result<usize, SaveError> {
        let added = self.add(
            Path::new(&format!("/proc/{pid}/exe")),
            Access::READ_OK | Access::EXEC_OK,
            Writes::Never,
        );
        added.map_err(|error| error.about("it runs"))
    }

    /// Adds the files to a description, and the content of deleted and copied ones to its areas.
    pub(super) fn save(
        self,
        description: &mut Description,
        stores: &mut Stores,
        outsiders: &Outsiders,
        order: &Order,
    ) -> Result<OpenedFiles, SaveError> {
        let mut opened = OpenedFiles::default();
        description.owners = self.owners;
        for (index, entry) in self.entries.into_iter().enumerate() {
            let path = entry.path.clone().unwrap_or_else(|| without_deleted_suffix(&entry.link_text));
            let mut saved = SavedFile {
                path: path.into(),
                kind: FileKind::Special,
                attributes: None,
                copy: None,
                copy_id: None,
                has_other_writer: false,
            };
            let content = if is_name_cache(&entry.link_text, entry.writes) {
                Some(entry.save_name_cache(&mut saved)?)
            } else {
                entry.check_shared(outsiders)?;
                if entry.path.is_none() {
                    Some(entry.save_unlinked(&mut saved, self.root, outsiders)?)
                } else if entry.metadata.is_dir() {
                    saved.kind = FileKind::Directory;
                    None
                } else if !entry.metadata.is_file()
                    || KERNEL_FILE_SYSTEMS.contains(&fstatfs(&entry.handle)?.f_type)
                {
                    None
                } else {
                    entry.save_regular(&mut saved, (index, &mut opened), outsiders, order)?
                }
            };
            if let Some((store, ranges)) = content {
                description.areas.push(Area { owner: AreaOwner::File(index), ranges });
                stores.insert(AreaOwner::File(index), store);
            }
            description.inodes.push(entry.metadata.ino());
            description.files.push(saved);
        }
        Ok(opened)
    }
}

/// Where the content of a file is read, and the offset and length of each range that has data.
type Content = (Store, Vec<(u64, u64)>);

fn content_of(file: File) -> Result<Content, SaveError> {
    let data = shared::data_ranges(&file, 0..u64::MAX)?;
    Ok((Store::File(file), data.iter().map(|part| (part.start, part.end - part.start)).collect()))
}

/// Its daemon changes such a file all the time, so the tree gets a copy that is marked as unusable.
fn is_name_cache(link_text: &Path, writes: Writes) -> bool {
    writes == Writes::Never && link_text.to_str().and_then(NssCache::from_path).is_some()
}

impl Entry {
    fn open(&self) -> io::Result<File> {
        // Its owner may hold a lease, which must not make this wait.
        File::options().read(true).custom_flags(libc::O_NONBLOCK).open(procfs::fd_path(&self.handle))
    }

    /// A lookup may be in progress, so the content counts. Only root may open nscd's file.
    fn save_name_cache(&self, saved: &mut SavedFile) -> Result<Content, SaveError> {
        let size = self.metadata.len();
        saved.kind = FileKind::Unlinked { size, mode: 0o400, is_memory: true };
        let Some((pid, range)) = &self.mapped_start else { return Ok((Store::Ignored, Vec::new())) };
        Ok((Store::Mapping(open_memory(*pid)?, range.start), vec![(0, size.min(range.end - range.start))]))
    }

    fn save_unlinked(
        &self,
        saved: &mut SavedFile,
        root: &PathFd,
        outsiders: &Outsiders,
    ) -> Result<Content, SaveError> {
        let (file, path) = (self.open()?, saved.path.as_path());
        // A program that runs on must find its access time unchanged. Only the file's owner may ask for that.
        let _ = rustix::fs::fcntl_setfl(&file, rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::NOATIME);
        self.check_unlinked(&file, outsiders)?;
        let attributes = UnlinkedAttributes::of(&file, path, &self.metadata)?;
        if attributes.may_be_linked && !can_create_near(root, path) {
            let name = self.link_text.display();
            return Err(SaveError::obstacle(format!(
                "it uses {name}, where its user can create no file any more"
            )));
        }
        let is_memory = fstatfs(&file)?.f_type == libc::TMPFS_MAGIC || self.is_jvm_perf_data();
        saved.kind =
            FileKind::Unlinked { size: self.metadata.len(), mode: self.metadata.mode() & 0o777, is_memory };
        saved.attributes = Some(Box::new(attributes));
        content_of(file)
    }

    fn save_regular(
        &self,
        saved: &mut SavedFile,
        (index, opened): (usize, &mut OpenedFiles),
        outsiders: &Outsiders,
        order: &Order,
    ) -> Result<Option<Content>, SaveError> {
        let (file, writes, copies) = (self.open().ok(), self.writes, order.copies);
        if let Some(file) = file.as_ref().filter(|file| writes != Writes::Never && is_on_network(file)) {
            // The server sets the modification time when it gets the data.
            file.sync_all().map_err(SaveError::Write)?;
        }
        // Only the checkpoint of a suspended job is certain to be restored before the tree runs, and only once.
        let may_run_on = !order.stops || order.job.is_none();
        let fingerprint = Fingerprint::take(&self.handle.metadata()?, file.as_ref(), (writes, may_run_on))?;
        saved.kind = FileKind::Regular { fingerprint, writes };
        let may_be_rolled_back = copies.has_outputs && writes != Writes::Never;
        match may_be_rolled_back.then(|| outsiders.writer_of(&self.link_text, &self.metadata)).flatten() {
            Some(other) if writes != Writes::Appended => {
                return Err(SaveError::obstacle(format!("it writes {}, and so does {other}", saved.path)));
            }
            other => saved.has_other_writer = other.is_some(),
        }
        let Some(file) = file else { return Ok(None) };
        let place = match writes {
            Writes::Never => copies.code.filter(|_| {
                self.is_code || self.is_script || code::is_packaged(saved.path.as_path(), &self.metadata)
            }),
            Writes::Appended => None,
            Writes::AtEnd if fingerprint.size > SEQUENTIAL_COPY_BYTES_MAX => None,
            Writes::AtEnd | Writes::Anywhere | Writes::Mapped => {
                copies.has_outputs.then_some(CopyPlace::Content)
            }
        };
        if writes != Writes::Never {
            opened.outputs.push(file.try_clone()?);
        }
        match place {
            None => {}
            Some(CopyPlace::CodeStore) => {
                saved.copy_id = (!fingerprint.is_whole).then(|| code_store::version_id(&self.metadata));
                opened.code.push((index, file));
            }
            Some(CopyPlace::Content) => {
                saved.copy = place;
                return content_of(file).map(Some);
            }
        }
        Ok(None)
    }

    fn is_jvm_perf_data(&self) -> bool {
        is_jvm_perf_data(&self.link_text.to_string_lossy())
    }

    fn is_mutable(&self) -> bool {
        self.writes != Writes::Never && !self.is_jvm_perf_data()
    }

    /// Checks that no process outside the tree works on its shared memory. A restore would find that changed.
    fn check_shared(&self, outsiders: &Outsiders) -> Result<(), SaveError> {
        let Some(inode) = self.shared.filter(|_| !self.is_jvm_perf_data()) else { return Ok(()) };
        let is_written = self.is_mapped_writable;
        // Nearly every program maps some of the system's data in this way.
        let is_system_data =
            !is_written && self.metadata.uid() == 0 && fstatfs(&self.handle)?.f_type != libc::TMPFS_MAGIC;
        match (!is_system_data).then(|| outsiders.partner_in(inode, &self.metadata, is_written)).flatten() {
            Some(other) => {
                Err(SaveError::obstacle(format!("it shares {} with {other}", self.link_text.display())))
            }
            None => Ok(()),
        }
    }

    /// Checks that a copy can replace a deleted file.
    fn check_unlinked(&self, file: &File, outsiders: &Outsiders) -> Result<(), SaveError> {
        let name = self.link_text.display();
        if fstatfs(file)?.f_type == libc::HUGETLBFS_MAGIC {
            return Err(SaveError::obstacle(format!("it uses {name}, which consists of huge pages")));
        }
        let user = || {
            let inode = (
                listed_device(file).unwrap_or([major(self.metadata.dev()), minor(self.metadata.dev())]),
                self.metadata.ino(),
            );
            let partner = || outsiders.partner_in(inode, &self.metadata, true);
            outsiders.holder_of(&self.link_text, &self.metadata).or_else(partner)
        };
        let is_followed = self.writes == Writes::Never && self.mapped.is_none();
        let writer = || is_followed.then(|| outsiders.writer_of(&self.link_text, &self.metadata)).flatten();
        match self.is_mutable().then(user).flatten().or_else(writer) {
            Some(other) => Err(SaveError::obstacle(format!("it shares {name} with {other}"))),
            None => Ok(()),
        }
    }
}

/// Returns the device of a file's mount, under which `/proc/PID/maps` lists it. On btrfs, stat(2) gives another.
pub(super) fn listed_device(file: &impl AsRawFd) -> Option<[u32; 2]> {
    let id: u64 = FdInfo::read("self", file.as_raw_fd()).ok()?.value("mnt_id")?.parse().ok()?;
    let table = procfs::mount_table("self").ok()?;
    let (major, minor) =
        str::from_utf8(MountLine::all(&table).find(|mount| mount.id == id)?.device).ok()?.split_once(':')?;
    Some([major.parse().ok()?, minor.parse().ok()?])
}

fn can_create_near(root: &PathFd, path: &Path) -> bool {
    let access = Access::WRITE_OK | Access::EXEC_OK;
    directories_for(path, |directory| root.open_in_root(directory))
        .any(|directory| accessat(CWD, directory.proc_fd_path(), access, AtFlags::EACCESS).is_ok())
}

pub(super) fn is_on_network(file: &File) -> bool {
    machine::file_system::FileSystem::of_file(file).is_network()
}

fn leads_to(root: &PathFd, path: &Path, file: &Metadata) -> bool {
    let identity = |file: &Metadata| (file.dev(), file.ino());
    root.open_in_root(path).is_ok_and(|found| identity(found.metadata()) == identity(file))
}

/// Returns the path of a file, or `None` if it has none that will outlast the tree.
fn find_path(root: &PathFd, link_text: &Path, metadata: &Metadata) -> Result<Option<PathBuf>, SaveError> {
    let is_same = |path: &PathBuf| leads_to(root, path, metadata);
    let name = link_text.file_name().unwrap_or_default().as_bytes();
    let is_deleted = metadata.nlink() == 0 || name.starts_with(NFS_DELETED_PREFIX);
    // The memory of a shared anonymous mapping has a link count, but no directory.
    let is_anonymous = link_text == Path::new(ANONYMOUS_NAME);
    if metadata.is_file() && (is_deleted || is_anonymous || is_jvm_perf_data(&link_text.to_string_lossy())) {
        return Ok(None);
    }
    let mut after_proc = link_text.strip_prefix("/proc").into_iter().flatten();
    if after_proc.next().is_some_and(|first| first.as_bytes().iter().all(u8::is_ascii_digit)) {
        return Err(SaveError::obstacle(format!(
            "{}, which describes a running process",
            link_text.display()
        )));
    }
    // sem_open(3) maps a file under a temporary name, links it to the real one, and removes the first.
    let sibling = || {
        let mut siblings = root.open_in_root(link_text.parent()?).ok()?.entries().ok()?.flatten();
        siblings
            .find(|entry| entry.ino() == metadata.ino())
            .map(|entry| link_text.with_file_name(entry.file_name()))
    };
    match Some(link_text.to_owned()).filter(is_same).or_else(|| sibling().filter(is_same)) {
        Some(path) => Ok(Some(path)),
        None => Err(SaveError::obstacle(format!(
            "{}, which its user cannot reach by that path",
            link_text.display()
        ))),
    }
}

fn without_deleted_suffix(link_text: &Path) -> PathBuf {
    let text = link_text.as_os_str().as_bytes();
    std::ffi::OsString::from_vec(text.strip_suffix(b" (deleted)").unwrap_or(text).to_vec()).into()
}

const ANONYMOUS_NAME: &str = "/dev/zero (deleted)";

/// How the names start under which NFS keeps a deleted file until it is closed.
const NFS_DELETED_PREFIX: &[u8] = b".nfs";

const KERNEL_FILE_SYSTEMS: [i64; 4] =
    [libc::PROC_SUPER_MAGIC, libc::SYSFS_MAGIC, libc::CGROUP_SUPER_MAGIC, libc::CGROUP2_SUPER_MAGIC];

/// The size up to which an output is copied although the tree has only extended it so far. It may yet seek, or replace it.
const SEQUENTIAL_COPY_BYTES_MAX: u64 = 16 << 20;
