//! The directory of this node's own ports: root's for services, with one below it for each user.

use std::fs::{self, DirEntry, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use machine::{proc, sockets};
use rustix::fs::inotify::{self, WatchFlags};

use crate::names::{HOME, Name, OF_THE_NODE, PORTS_MAX, Port};
use crate::unix;
use crate::users::is_person;

/// Where a user has his ports, below the directory of their home.
fn of_user(uid: u32) -> PathBuf {
    match proc::user_name(uid) {
        _ if uid == 0 => PathBuf::new(),
        // A number there is a process.
        name if name.parse::<u32>().is_ok() || name == OF_THE_NODE => format!("uid{uid}").into(),
        name => name.into(),
    }
}

pub(super) fn prepare(root: &Path, node: &str) -> io::Result<()> {
    make(&root.join(node))?;
    if root.join(HOME).read_link().ok().is_none_or(|former| former != Path::new(node)) {
        // It leads elsewhere if this machine had another name.
        let _ = fs::remove_file(root.join(HOME));
        symlink(node, root.join(HOME))?;
    }
    proc::user_names()
        .into_keys()
        .filter(|uid| is_person(*uid) || *uid == 0)
        .try_for_each(|uid| admit(root, uid))
}

/// Gives a user his directory, unless something has its name, and the link by which clients find it.
pub(super) fn admit(root: &Path, uid: u32) -> io::Result<()> {
    let (link, target) = (root.join(homing_port::user_link(uid)), Path::new(HOME).join(of_user(uid)));
    if link.exists() {
        return Ok(());
    }
    let path = root.join(&target);
    if path.symlink_metadata().is_err() {
        make(&path).and_then(|()| chown(&path, Some(uid), None))?;
    }
    // One that leads nowhere is of a directory that root has removed.
    let _ = fs::remove_file(&link);
    symlink(target, link)
}

/// Makes what is missing of a directory, for everybody to look into whatever the umask.
pub(crate) fn make(path: &Path) -> io::Result<()> {
    if path.symlink_metadata().is_ok_and(|file| file.is_dir()) {
        return Ok(());
    }
    path.parent().filter(|parent| !parent.exists()).map(make).transpose()?;
    fs::create_dir(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o755))
}

/// All ports below `top`; its directories are added to `watcher`.
pub(super) fn scan(top: &Path, watcher: Option<&OwnedFd>) -> Vec<Port> {
    let mut scan = Scan { top, watcher, backlogs: None, ports: Vec::new() };
    for entry in scan.entries(top) {
        scan.visit(&entry, &mut { FILES_PER_USER_MAX });
        if is_pid(&entry.path()).is_some() && entry.path().is_symlink() && !entry.path().exists() {
            // The mailbox is closed. If this fails, the next scan tries again.
            let _ = fs::remove_file(entry.path());
        }
    }
    let mut ports = scan.ports;
    ports.truncate(PORTS_MAX);
    ports.sort_by(|one, other| one.name.cmp(&other.name));
    ports.iter().for_each(|port| link_mailbox(top, port));
    ports
}

struct Scan<'a> {
    top: &'a Path,
    watcher: Option<&'a OwnedFd>,
    /// The files at which connections wait; asked for when the first port is found.
    backlogs: Option<Vec<sockets::File>>,
    ports: Vec<Port>,
}

impl Scan<'_> {
    fn entries(&self, directory: &Path) -> impl Iterator<Item = DirEntry> + use<> {
        if let Some(watcher) = self.watcher {
            let changes = WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE | WatchFlags::ATTRIB;
            // Without it a change is seen by the next scan that the clock asks for.
            let _ = inotify::add_watch(watcher, directory, changes | WatchFlags::DONT_FOLLOW);
        }
        fs::read_dir(directory).into_iter().flatten().flatten()
    }

    fn visit(&mut self, entry: &DirEntry, budget: &mut usize) -> Option<()> {
        let path = entry.path();
        let name = Name::try_from(path.strip_prefix(self.top).ok()?.to_str()?.to_owned()).ok()?;
        let itself = entry.metadata().ok()?;
        if itself.is_dir() {
            for entry in self.entries(&path) {
                *budget = budget.checked_sub(1)?;
                self.visit(&entry, budget);
            }
            return Some(());
        }
        // Nobody offers another user's socket to the cluster.
        let file = path.metadata().ok().filter(|file| {
            (file.file_type().is_socket() || itself.file_type().is_fifo())
                && [0, file.uid()].contains(&itself.uid())
        })?;
        let backlogs = self.backlogs.get_or_insert_with(|| {
            sockets::all()
                .into_iter()
                .filter(|socket| socket.backlog > Some(0))
                .filter_map(|socket| socket.file)
                .collect()
        });
        self.ports.push(Port {
            name,
            kind: unix::probe(&path),
            inode: file.ino(),
            uid: file.uid(),
            gid: file.gid(),
            mode: file.mode() & (0o777 | libc::S_IFIFO),
            is_busy: backlogs.contains(&sockets::File::new(file.dev(), file.ino())),
        });
        Some(())
    }
}

/// `USER/PID` is also `PID`, if that process is the user's.
fn link_mailbox(top: &Path, port: &Port) {
    let Some(pid) = is_pid(port.name.path()).filter(|_| port.uid != 0 && port.kind.is_some()) else { return };
    let (link, mailbox) = (top.join(pid.to_string()), of_user(port.uid).join(pid.to_string()));
    let former = link.read_link().ok();
    if port.name.path() == mailbox
        && former.as_ref() != Some(&mailbox)
        && proc::process(pid).is_some_and(|process| process.belongs_to(port.uid))
    {
        // A former process of that number was somebody else's; a service of that name stays.
        let _ = former.map(|_| fs::remove_file(&link));
        let _ = symlink(mailbox, &link).and_then(|()| std::os::unix::fs::lchown(&link, Some(port.uid), None));
    }
}

fn is_pid(path: &Path) -> Option<u32> {
    path.file_name()?.to_str()?.parse().ok()
}

/// That are looked at below one directory of the home.
const FILES_PER_USER_MAX: usize = 512;
