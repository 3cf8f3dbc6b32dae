//! Settings that an agent passes to the wardens that it starts.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use transport::NodeId;

/// The side of a family that a warden manages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WardenKind {
    /// The home side, which manages the deputies.
    Home {
        /// PID of the family's first process.
        pid: u32,
    },
    /// The guest side, which manages the bodies.
    Guest,
}

/// Settings common to home and guest wardens.
#[derive(Clone, Debug)]
pub struct WardenSettings {
    /// Path of the control socket that the agent connects to, in `wardens` below the run directory.
    pub control_socket: PathBuf,
    /// IP address to bind the warden's UDP socket to.
    pub ip: IpAddr,
    /// UDP ports that the warden may use.
    pub udp_ports: RangeInclusive<u16>,
    /// This node's name.
    pub node_name: String,
    /// This node's ID.
    pub node_id: NodeId,
    /// Whether processes of uid 0 may migrate.
    pub allow_root: bool,
    /// How long this node's families survive while their guest is unreachable.
    pub lease: Duration,
    /// Memory limit for a family from another home, in bytes.
    pub family_memory_limit: u64,
    /// Whether that limit also applies to all such families together.
    pub is_memory_limit_shared: bool,
    /// The directory for recovery points, if home keeps any.
    pub recovery_dir: Option<PathBuf>,
}
