//! Finds the directory in which the calling user can create ports.

use std::io;
use std::path::{Path, PathBuf};

use machine::exit::{ExitCode, Failure};

use super::Request;
use super::client::Client;

/// Returns the port directory of user `uid`, who is the caller, relative to `root`: `HOME/USER`, or `HOME` for root.
///
/// # Errors
/// Fails if the agent at `socket` does not answer, or keeps its ports elsewhere.
pub async fn find(socket: &Path, root: &Path, uid: u32) -> Result<PathBuf, Failure> {
    let link = root.join(homing_port::user_link(uid));
    if !link.exists() {
        // The agent creates a user's directory on their first request of any kind.
        Client::connect(socket).await?.request(&Request::Events { after: u64::MAX }, |_, _| {}).await?;
    }
    let relative_to_root = || {
        let (directory, root) = (link.canonicalize()?, root.canonicalize()?);
        Ok(directory.strip_prefix(root).map_err(io::Error::other)?.to_owned())
    };
    relative_to_root().map_err(|error: io::Error| {
        let what = format!("cannot find your port directory in {}", root.display());
        Failure::new(ExitCode::Failed, what, error).with_advice(
            "use the same --run-dir as the agent, or restart the agent if it is older than this command",
        )
    })
}
