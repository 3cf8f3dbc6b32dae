//! Reasons that users read and that programs act on.
//!
//! A reason has a code, on which decisions depend, and a text, which may be reworded at any time.

use derive_more::Display;
use serde::{Deserialize, Serialize};
use transport::text::{self, Text};

pub mod released;

/// Why something is as it is.
#[derive(Clone, Debug, Display, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[display("{text}")]
pub struct Reason {
    /// The kind of reason.
    pub code: ReasonCode,
    /// The reason for users. Its wording can change.
    #[serde(serialize_with = "text::serialize_truncated")]
    text: String,
}

impl Reason {
    /// Returns the same kind of reason, with a text that `rewrite` makes of this one.
    #[must_use]
    pub fn map(self, rewrite: impl FnOnce(String) -> String) -> Reason {
        Reason { text: rewrite(self.text), ..self }
    }

    /// Returns the length of the text in bytes.
    #[must_use]
    pub fn text_bytes(&self) -> usize {
        self.text.len()
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> String {
        reason.text
    }
}

/// Encodes a list of reasons as their texts alone, for a message that was released without codes. For `#[serde(with)]`.
pub mod as_texts {
    use serde::{Deserializer, Serializer};

    use super::{Deserialize, Reason, Text, released, text};

    /// Serialises the texts, shortened and sanitised.
    ///
    /// # Errors
    /// Any error of the serializer.
    pub fn serialize<S: Serializer>(reasons: &[Reason], encoder: S) -> Result<S::Ok, S::Error> {
        encoder.collect_seq(text::truncate_reasons(reasons.iter().map(|reason| &*reason.text).collect()))
    }

    /// Deserialises the texts, and gives them the codes that they have in the releases.
    ///
    /// # Errors
    /// Any error of the deserializer.
    pub fn deserialize<'de, D: Deserializer<'de>>(decoder: D) -> Result<Vec<Reason>, D::Error> {
        let texts = text::truncate_reasons(Vec::<Text>::deserialize(decoder)?);
        Ok(texts.into_iter().map(|text| released::code_of(&text).because(text)).collect())
    }
}

/// The kind of a reason. A code never changes, and later releases may add others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReasonCode {
    /// Another process traces the process.
    Traced,
    /// The process is stopped.
    Stopped,
    /// A thread waits for a child of `vfork`.
    Vfork,
    /// A process has a seccomp filter, a shadow stack or a namespace of its own.
    Sandbox,
    /// A limit on the process's CPU time or memory is in the way.
    ResourceLimit,
    /// The process has other state that cannot migrate.
    ProcessState,
    /// The process has a writable shared mapping of a file.
    SharedFile,
    /// The process has memory that a userfaultfd watches.
    Userfaultfd,
    /// The process has another mapping that cannot migrate, or a mapped file that may change.
    Mapping,
    /// The process shares memory with others in a way that cannot migrate.
    SharedMemory,
    /// The process has more privileges than its user, or belongs to root.
    Privileges,
    /// The process is confined.
    Confined,
    /// The process is a part of homing.
    PartOfHoming,
    /// The process's job holds devices of its home.
    Devices,
    /// The process has recently come home by itself.
    Cooldown,
    /// The process has recently come home for shared memory that it had left there.
    HomeSharedCooldown,
    /// The family is migrating.
    Migrating,
    /// Another migration includes the process.
    Superseded,
    /// The node with the process does not answer.
    SilentGuest,
    /// A node lacks a feature of the CPU.
    Cpu,
    /// A node's kernel or its settings do not allow the migration.
    Kernel,
    /// A node lacks memory.
    Memory,
    /// A node hosts its maximum of families.
    Families,
    /// The user's families occupy as many of a node's UDP ports as they may.
    UdpPorts,
    /// A node, or the UDP ports of its wardens, cannot be reached.
    Unreachable,
    /// A node has an incompatible version.
    Version,
    /// A node is closed to guest processes.
    Closed,
    /// The job is held, and its owner can resume it.
    Held,
    /// Root has held the job.
    HeldByRoot,
    /// The job may have run since the backup that the queue was restored from.
    RestoredBackup,
    /// The job waits for another job, for its time to begin, or for its own running tasks.
    Dependency,
    /// The job waits for resources, or behind other jobs.
    Queued,
    /// The task is being cancelled or requeued.
    Stopping,
    /// Tasks are suspended, or could not be resumed.
    Suspended,
    /// The text counts the failed tasks of an array, of which none was cancelled.
    FailedTasks,
    /// The text says how the job or an attempt has ended.
    Ended,
    /// The job's memory is reserved at a guest, or exceeds its reservation.
    Reservation,
    /// Tasks have started from the stored script.
    StoredScript,
    /// The job's processes cannot migrate.
    Immobile,
    /// Processes have outlived their task.
    Leftovers,
    /// The process has migrated because it gains from the load or the speed of another node.
    Load,
    /// The process has left a node whose owner is using it.
    Reclaimed,
    /// The process has left a node that is being drained.
    Drained,
    /// The process's home has recalled it.
    Recalled,
    /// The process has come home because its forwarded calls overload its home.
    CallCost,
    /// The family has come home so that its processes can spread over several nodes.
    Spreading,
    /// The process has come home to be saved in a checkpoint.
    Checkpoint,
    /// A setting has turned the feature off.
    TurnedOff,
    /// The reason has no code of its own.
    Other,
    /// An older or newer release has given the reason.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ReasonCode {
    /// Returns a reason of this kind.
    #[must_use]
    pub fn because(self, text: impl Into<String>) -> Reason {
        Reason { code: self, text: text.into() }
    }

    /// Returns this code, or the one that `text` has in the releases if its sender has given none.
    #[must_use]
    pub fn or_released(self, text: &str) -> ReasonCode {
        if self == ReasonCode::Unknown { released::code_of(text) } else { self }
    }
}

#[cfg(test)]
mod tests {
    use transport::wire::extensible;

    use super::*;

    #[test]
    fn a_code_of_a_later_release_is_unknown() {
        let decode =
            |name: &str| extensible::decode::<ReasonCode>(&extensible::encode(name).unwrap()).unwrap();
        assert_eq!(["shared_file", "new_kind"].map(decode), [ReasonCode::SharedFile, ReasonCode::Unknown]);
    }

    #[test]
    fn only_a_missing_code_is_taken_from_the_text() {
        let codes = [ReasonCode::Unknown, ReasonCode::Other].map(|code| code.or_released("busy: moving"));
        assert_eq!(codes, [ReasonCode::Migrating, ReasonCode::Other]);
    }
}
