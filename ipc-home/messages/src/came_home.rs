//! The file in which a home warden tells its agent that a family has come home by itself.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use transport::text::Text;
use transport::wire::extensible;

/// The reason why a family must come home. It is displayed as a noun phrase that completes "came home by itself,
/// for ...".
#[derive(Clone, Debug, Display, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecallCause {
    /// The family needs this operation or resource, which is only available at home.
    Need(Text),
    /// The process with this PID is about to fork a pool of workers, which must start at home to migrate separately.
    #[display("the forked workers of process {_0}")]
    Fork(u32),
}

/// The content of a home warden's `CAME_HOME_EXTENSION`: a program has come
/// home by itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CameHomeRecord {
    /// Command name, without arguments.
    pub command: String,
    /// Why the program had to come home.
    pub cause: RecallCause,
    /// The program's real user ID, which the agent cannot look up once the program has exited.
    #[serde(default)]
    pub uid: Option<u32>,
    /// Whether the program has continued from its recovery point, because its guest was lost.
    #[serde(default)]
    pub is_recovery: bool,
}

impl CameHomeRecord {
    /// Encodes this record as the content of a `CAME_HOME_EXTENSION`.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        extensible::encode(self).expect("a command name and a `Text` are far below the size limit")
    }

    /// Parses a `CAME_HOME_EXTENSION` that a warden of any version has written.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<CameHomeRecord> {
        extensible::decode(bytes).ok().or_else(|| parse_legacy_came_home_file(bytes))
    }
}

/// Parses the file that a legacy warden writes after an automatic migration home: the command, then the reason.
fn parse_legacy_came_home_file(bytes: &[u8]) -> Option<CameHomeRecord> {
    let (command, reason) = str::from_utf8(bytes).ok()?.split_once('\n')?;
    Some(CameHomeRecord {
        command: command.into(),
        cause: RecallCause::Need(reason.into()),
        uid: None,
        is_recovery: false,
    })
}
