//! Asks the home warden of a sharer that is away to hold its family, and then to terminate it.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ipc_messages::exchange;
use machine::procfs;
use tokio::net::UnixStream;
use tokio::time::timeout;
use transport::frame::{Reader, Writer};

use crate::control::{FromWarden, ToWarden};

/// Returns whether `tracer` is a home warden of this node and holds its family. If not, the request can be repeated.
pub(super) async fn ask_warden_to_hold(wardens: &Path, tracer: u32, reason: &str) -> bool {
    let Some(socket) = control_socket(tracer).filter(|socket| socket.parent() == Some(wardens)) else {
        return false;
    };
    let exchange = async {
        let stream = UnixStream::connect(socket).await.ok()?;
        if stream.peer_cred().ok()?.pid()?.unsigned_abs() != tracer {
            return None;
        }
        let (reader, writer) = stream.into_split();
        let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
        exchange::send_to_warden(&mut writer, &ToWarden::SharerLost { reason: reason.into() }).await.ok()?;
        exchange::recv_reply::<FromWarden>(&mut reader).await.ok()?
    };
    matches!(timeout(REPLY_TIMEOUT, exchange).await, Ok(Some(FromWarden::Held)))
}

/// Returns the socket that a process names in its arguments, if it may be a warden.
fn control_socket(pid: u32) -> Option<PathBuf> {
    // A user's debugger could make the read of its arguments block.
    procfs::process(pid).filter(|process| process.belongs_to(rustix::process::geteuid().as_raw()))?;
    let path = procfs::arguments(pid).into_iter().skip_while(|argument| argument != b"--control").nth(1)?;
    Some(OsStr::from_bytes(&path).into())
}

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
