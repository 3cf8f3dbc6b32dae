//! Brings home every process that is away.
//!
//! The requests go directly to the home wardens, not to their agent: the sockets in the first node's directory are
//! exactly the families that may be away, while the agent's list may be a second old and the agent may be dead.

use std::path::Path;
use std::time::Duration;

use agent::warden_client::WardenError;
use itertools::Itertools;
use machine::exit::error_chain;
use machine::procfs;
use protocol::control::{FromWarden, ToWarden, WardenRole, WardenStatus};
use tokio::time::{Instant, sleep};

use crate::cleanup;
use crate::wardens::{fetch_status, send_request};

/// Brings home the families whose home wardens have their sockets in `wardens`. Each success or failure is passed to
/// `report`.
pub(super) async fn recall_all_families(wardens: &Path, report: impl Fn(String)) {
    let deadline = Instant::now() + RECALL_TIMEOUT;
    for socket in cleanup::warden_sockets(wardens) {
        let status = match fetch_status(&socket, deadline).await {
            Ok(status) if status.role == WardenRole::Home => status,
            // A warden exits when its process has come home or exited.
            Ok(_) | Err(WardenError::Connect(_) | WardenError::ConnectionClosed) => continue,
            Err(error) => {
                report(format!("cannot bring a process home: {}: {}", socket.display(), error_chain(&error)));
                continue;
            }
        };
        let (pid, from) = (status.process.pid, status.at.clone());
        match bring_home(&socket, status, deadline).await {
            Ok(false) => {}
            Ok(true) => report(format!("{pid} is home again from {from} and keeps running")),
            Err(_) if procfs::process(pid).is_none_or(|process| process.zombie) => {}
            Err(error) => {
                let what = format!("cannot bring {pid} home from {from}");
                report(format!(
                    "{what}: {}; but this cluster is stopping, which kills it (status 137)",
                    error_chain(&error)
                ));
            }
        }
    }
}

/// Brings one family home. Returns false if it was already there.
async fn bring_home(socket: &Path, mut status: WardenStatus, deadline: Instant) -> Result<bool, WardenError> {
    loop {
        if status.at == status.home_name && !status.moving {
            return Ok(false);
        }
        match send_request(socket, ToWarden::Recall, deadline).await? {
            FromWarden::Moved(_) => return Ok(true),
            // The family may be migrating, and can come home once that has finished.
            FromWarden::Failed { .. } if Instant::now() + RETRY_DELAY < deadline => sleep(RETRY_DELAY).await,
            FromWarden::Failed { reason, .. } => return Err(WardenError::Refused(reason.into())),
            FromWarden::Refused(reasons) => {
                return Err(WardenError::Refused(reasons.into_iter().map(String::from).join("; ")));
            }
            _ => return Err(WardenError::UnexpectedReply),
        }
        status = fetch_status(socket, deadline).await?;
    }
}

/// Total time allowed for recalling all families.
const RECALL_TIMEOUT: Duration = Duration::from_secs(30);

const RETRY_DELAY: Duration = Duration::from_millis(50);
