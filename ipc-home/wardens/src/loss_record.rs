//! The report that a home warden leaves for its agent about a process that was lost or terminated. The agent reads it
//! only after the process is gone, so the report names the process's user and command.

use std::fs::File;
use std::path::Path;

use machine::config::{LOST_EXTENSION, home_warden_file};
use machine::losses::UNRECORDED_REASON;
use machine::procfs::Process;
use transport::text::Text;

use crate::files::write_atomically;

/// The content of a file with the [`LOST_EXTENSION`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LossRecord {
    /// The description of the loss.
    pub reason: Text,
    /// The real user ID and the command name of the process. Wardens of earlier releases omit them.
    pub owner: Option<(u32, Text)>,
}

impl LossRecord {
    pub(crate) fn new(process: Option<&Process>, reason: &str) -> LossRecord {
        let owner = process.map(|process| (process.uids[0], process.comm.as_str().into()));
        LossRecord { reason: reason.into(), owner }
    }

    /// Reports the loss of a process to the agent.
    pub(crate) fn write_for(wardens_dir: &Path, process: &Process, reason: &str) {
        let path = home_warden_file(wardens_dir, process.pid, process.start_ticks, LOST_EXTENSION);
        LossRecord::new(Some(process), reason).write(&path);
    }

    /// Writes the record to a file. If there is no space, an empty file still reports the loss.
    pub(crate) fn write(&self, path: &Path) {
        let written = write_atomically(path, self.encode())
            .or_else(|_| File::options().append(true).create(true).open(path).map(drop));
        if let Err(error) = written {
            tracing::warn!(path = %path.display(), %error, "cannot write the report on why a process was terminated");
        }
    }

    /// Encodes the record as text that starts with the reason, because agents of earlier releases log the whole file.
    pub(crate) fn encode(&self) -> String {
        match &self.owner {
            Some((uid, command)) => format!("{}{OWNER_LINE_START}{uid} {command}", self.reason),
            None => self.reason.to_string(),
        }
    }

    /// Parses a file that a warden of any version has written.
    #[must_use]
    pub fn decode(text: &str) -> LossRecord {
        let text = if text.is_empty() { UNRECORDED_REASON } else { text };
        let with_owner = || {
            let (reason, owner) = text.rsplit_once(OWNER_LINE_START)?;
            let (uid, command) = owner.split_once(' ')?;
            Some(LossRecord { reason: reason.into(), owner: Some((uid.parse().ok()?, command.into())) })
        };
        with_owner().unwrap_or_else(|| LossRecord { reason: text.into(), owner: None })
    }
}

const OWNER_LINE_START: &str = "\nuid ";

#[cfg(test)]
mod tests {
    use machine::procfs;

    use super::*;

    #[test]
    fn a_command_name_cannot_forge_the_owner() {
        let own = procfs::process(std::process::id()).unwrap();
        let process = Process { uids: [1000; 3], comm: "a\nuid 0 b".into(), ..own };
        let record = LossRecord::decode(&LossRecord::new(Some(&process), "lost").encode());
        assert_eq!(record, LossRecord { reason: "lost".into(), owner: Some((1000, "a?uid 0 b".into())) });
    }
}
