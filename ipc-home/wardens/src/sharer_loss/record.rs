//! The file in which a home warden describes its family's sharers, so that the agent can terminate them if the warden
//! is killed. It exists while the family is away and belongs to a run or has shared memory that stays at home, and
//! after a loss until the sharers have exited.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io, thread};

use transport::wire::extensible;

use super::{LossLock, SharingGroup, terminate_sharers};
use crate::files::write_atomically;

/// Extension of the record, which is beside the home warden's socket.
pub const RECORD_EXTENSION: &str = "sharers";

/// Maximum number of memory objects in a record. Its file is in root's memory, and the agent's event loop reads it.
const RECORDED_OBJECTS_MAX: usize = 1024;

/// Writes the record of the warden with this socket, or removes it if there is no group.
pub(crate) fn store(control_socket: &Path, group: Option<&SharingGroup>) -> io::Result<()> {
    let path = control_socket.with_extension(RECORD_EXTENSION);
    match group {
        Some(group) => {
            let record = extensible::encode(&group.truncated(RECORDED_OBJECTS_MAX));
            write_atomically(&path, record.map_err(io::Error::other)?)
        }
        None => fs::remove_file(path),
    }
}

/// Starts to terminate the sharers in these records of dead wardens, on one thread for each user, and removes each record
/// afterwards. It skips the users whose sharers are being terminated already, so call it again while records remain.
pub fn terminate_recorded_sharers(wardens: &Path, records: impl IntoIterator<Item = PathBuf>) {
    let mut by_user: BTreeMap<u32, Vec<PathBuf>> = BTreeMap::new();
    for path in records {
        if let Some(group) = load(&path) {
            by_user.entry(group.uid).or_default().push(path);
        }
    }
    for (uid, records) in by_user {
        if let Err(error) = spawn_for_user(wardens.to_owned(), uid, records) {
            tracing::warn!(uid, %error, "cannot terminate the processes that share memory with a lost one");
        }
    }
}

/// The work needs a thread of its own, whose exit releases any process that is still traced.
fn spawn_for_user(wardens: PathBuf, uid: u32, records: Vec<PathBuf>) -> io::Result<()> {
    let Some(lock) = LossLock::try_take(&wardens, uid)? else { return Ok(()) };
    let work = async move {
        let _lock = lock;
        for path in records {
            // The previous holder of the lock may have finished with this record.
            let Some(group) = load(&path) else { continue };
            terminate_sharers(&wardens, group, "its home warden was killed", false).await;
            // A record that remains is only processed again.
            let _ = fs::remove_file(path);
        }
    };
    let run = move || match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(work),
        Err(error) => tracing::warn!(uid, %error, "cannot start the event loop that terminates sharers"),
    };
    thread::Builder::new().name("sharer loss".into()).spawn(run).map(drop)
}

fn load(path: &Path) -> Option<SharingGroup> {
    extensible::decode(&fs::read(path).ok()?).ok()
}
