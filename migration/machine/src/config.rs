//! A node's configuration: its directories and files, its name, and the defaults that its programs share.

mod dirs;
mod files;
mod node;
mod ports;
mod warden_files;

pub use dirs::NodeDirs;
pub use files::{ConfigError, files_with_extension, read_json, write_file, write_json};
pub use node::{NodeFile, NodeNameError, default_node_name, node_name_from_host, parse_node_name};
pub use ports::{InvalidPortRange, UdpPortRange};
pub use warden_files::{
    CAME_HOME_EXTENSION, CPU_TIME_EXTENSION, HOME_UNREACHABLE_EXTENSION, LOSS_REPORTED_EXTENSION,
    LOST_EXTENSION, home_warden_file,
};

/// The agents' UDP port.
pub const AGENT_PORT: u16 = 7749;

/// Default state directory.
pub const STATE_DIR: &str = "/var/lib/homing";

/// Default run directory, which holds the sockets.
pub const RUN_DIR: &str = "/run/homing";

/// Default lease of a family that is away, in seconds.
pub const DEFAULT_LEASE_S: u32 = 120;

/// The variable that turns recovery off for a program and its descendants, with any value but `on`.
pub const RECOVERY_VARIABLE: &str = "HOMING_RECOVERY";

/// The variable in which an agent gives its wardens the directory for recovery points. The warden of an older release
/// would reject a flag.
pub const RECOVERY_DIR_VARIABLE: &str = "HOMING_RECOVERY_DIR";

/// Default UDP port range of the wardens.
pub const WARDEN_UDP_PORTS: &str = "7750-8749";

#[cfg(test)]
mod tests;
