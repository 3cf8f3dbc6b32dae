//! Reports for the administrator of a node.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use transport::text::Text;

/// The flags that an agent runs with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentSettings {
    /// The configuration file that was read, if there was one.
    pub file: Option<PathBuf>,
    /// One entry for each flag of `homing agent`.
    pub settings: Vec<Setting>,
}

/// The value of one flag of `homing agent`, and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// Name of the flag, without the leading dashes.
    pub name: String,
    /// The values as they were written. Empty if the agent determines the value itself.
    pub values: Vec<String>,
    /// Where the values come from.
    pub source: SettingSource,
    /// The line of the configuration file, if that is the source.
    pub line: Option<usize>,
}

/// Where a setting comes from. An earlier variant overrides a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SettingSource {
    /// The agent's command line.
    Flag,
    /// An environment variable of the agent.
    Variable,
    /// The configuration file.
    File,
    /// The built-in default.
    Default,
}

/// A user ID that has different names on this node and another one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserMismatch {
    /// The user ID.
    pub uid: u32,
    /// Its name on this node.
    pub name: Text,
    /// Name of the other node.
    pub node: String,
    /// Its name on the other node.
    pub name_there: Text,
}

/// The drain state and the tasks of a node, according to the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeWork {
    /// Whether the node is drained.
    pub is_drained: bool,
    /// Number of starting or running tasks whose home it is.
    pub task_count: usize,
    /// The first of those tasks, such as `71_3`.
    pub tasks: Vec<String>,
    /// Number of processes in the last status report of another node. The view of a busy cluster may omit all of them.
    pub reported_processes: usize,
}
