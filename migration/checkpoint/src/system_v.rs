//! The System V semaphore sets and message queues that a tree has used.
//!
//! They belong to no process and are not saved. After a reboot, the number that a program remembers can be that of another
//! program's object. The kernel records only the last user of each.

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::semaphore;
use serde::{Deserialize, Serialize};

use crate::description::{Description, SavedPath};

/// A semaphore set or a message queue, with its ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum IpcObject {
    Semaphores(i32),
    Queue(i32),
}

/// A line of a table in `/proc/sysvipc`.
struct Listed {
    object: IpcObject,
    creator: u32,
    changed_unix_s: u64,
    /// The size of a set, or the last sender and receiver of a queue.
    details: [u32; 2],
}

impl Listed {
    fn all() -> Vec<Listed> {
        // A kernel without System V IPC has neither file.
        let [sets, queues] = [SETS, QUEUES].map(|path| procfs::read_text(path).unwrap_or_default());
        sets.lines().filter_map(Listed::set).chain(queues.lines().filter_map(Listed::queue)).collect()
    }

    fn set(line: &str) -> Option<Listed> {
        let [_, id, _, size, _, _, creator, _, _, changed] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(Listed {
            object: IpcObject::Semaphores(id.parse().ok()?),
            creator: creator.parse().ok()?,
            changed_unix_s: changed.parse().ok()?,
            details: [size.parse().ok()?, 0],
        })
    }

    fn queue(line: &str) -> Option<Listed> {
        let [_, id, _, _, _, sender, receiver, _, _, creator, _, _, _, changed] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        Some(Listed {
            object: IpcObject::Queue(id.parse().ok()?),
            creator: creator.parse().ok()?,
            changed_unix_s: changed.parse().ok()?,
            details: [sender.parse().ok()?, receiver.parse().ok()?],
        })
    }

    fn last_users(&self, semaphores_max: u16) -> Vec<LocalPid> {
        match self.object {
            IpcObject::Semaphores(id) => (0..semaphores_max)
                .take_while(|number| u32::from(*number) < self.details[0])
                .filter_map(|number| semaphore::last_user(id, number).ok().flatten())
                .collect(),
            IpcObject::Queue(_) => {
                self.details.into_iter().filter(|pid| *pid != 0).map(LocalPid::new).collect()
            }
        }
    }
}

/// Returns the objects that one of `members` has used last, and the user's that have been created since the tree's start
/// and have no other living user.
pub(crate) fn find_used(tree: &Description, members: &[LocalPid]) -> Vec<IpcObject> {
    let is_used = |listed: &Listed| {
        let is_own = listed.creator == tree.origin.uid;
        let users = listed.last_users(if is_own { u16::MAX } else { FOREIGN_SEMAPHORES_MAX });
        let is_new = is_own && listed.changed_unix_s >= tree.origin.started_unix_ms / 1000;
        users.iter().any(|user| members.contains(user))
            || is_new && users.iter().all(|user| procfs::has_exited(*user))
    };
    Listed::all().iter().filter(|listed| is_used(listed)).map(|listed| listed.object).collect()
}

/// Returns the kernel's tables that lack an object which the tree has used.
pub(crate) fn tables_with_losses(tree: &Description) -> Vec<SavedPath> {
    let remaining =
        if tree.ipc_objects.is_empty() || !tree.origin.is_this_boot() { Vec::new() } else { Listed::all() };
    let lost =
        tree.ipc_objects.iter().filter(|object| !remaining.iter().any(|listed| listed.object == **object));
    let mut tables: Vec<&str> =
        lost.map(|object| if matches!(object, IpcObject::Queue(_)) { QUEUES } else { SETS }).collect();
    tables.dedup();
    tables.into_iter().map(|table| std::path::PathBuf::from(table).into()).collect()
}

const SETS: &str = "/proc/sysvipc/sem";
const QUEUES: &str = "/proc/sysvipc/msg";

/// Each semaphore takes a call, and another user must not be able to delay a checkpoint by much.
const FOREIGN_SEMAPHORES_MAX: u16 = 4;
