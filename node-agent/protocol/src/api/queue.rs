//! The report about the queue's settings, users and devices.

use std::collections::BTreeMap;

use cluster::queue::{QueueOrder, QueueSettings, UserShare};
use serde::{Deserialize, Serialize};

/// The report for `homing queue show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueReport {
    /// The settings, including all caps.
    pub settings: QueueSettings,
    /// The order in force, which differs from the setting until the storage format is raised.
    pub order: QueueOrder,
    /// The users that have jobs, recent usage or caps of their own, by user ID.
    pub users: BTreeMap<u32, UserRow>,
    /// The resources of all nodes, by node name.
    pub devices: Vec<DeviceRow>,
}

/// One user's part of the queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRow {
    /// The user's current load and recent usage.
    pub share: UserShare,
    /// Number of running tasks.
    pub running: u64,
    /// Number of waiting tasks.
    pub waiting: u64,
}

/// One resource of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceRow {
    /// Name of the node.
    pub node: String,
    /// Name of the resource, such as `gpu`.
    pub resource: String,
    /// Number of declared devices.
    pub total: u32,
    /// Number of devices that tasks hold.
    pub in_use: u32,
}
