//! Saves a process tree to a file, and restores it.
//!
//! ```text
//!  save:     client ──▶ helper (the user's permissions, and ptrace) ──▶ freezes the tree, writes the file
//!  restore:  restorer (the user) ──plan──▶ builder (root) ──▶ skeleton: empty processes with the old IDs
//!               └──────────── traces the skeleton, and fills it from the file ──────────┘
//! ```
//! Root never reads a checkpoint. It sees only the [plan](skeleton::Plan), and the skeleton has no privilege left when
//! the restorer takes it over.
#![forbid(unsafe_code)]

pub mod caller;
pub mod code_store;
mod content;
mod controls;
pub mod description;
pub mod file;
mod fingerprint;
pub mod keeper;
pub mod link;
mod listing;
mod mounts;
mod ownership;
mod probe;
mod readiness;
mod replaced;
pub mod restore;
pub mod save;
pub mod skeleton;
mod socket_options;
mod system_v;
mod tcp;
mod terminal;
mod unlinked;

pub use content::Progress;

/// The directories whose files a checkpoint can hold, because a reboot may empty them.
pub const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/dev/shm"];

/// The directory in `/tmp` below which libpam-tmpdir gives each user a private one, named by the UID.
pub const PAM_TMPDIR_NAME: &str = "user";

/// How far the recorded start of a program can differ from that of its first process.
pub const START_UNCERTAINTY_MS: u64 = 1000;

/// Maximum number of processes in a checkpoint.
pub const PROCESSES_MAX: usize = 1024;

/// Maximum number of threads of all processes in a checkpoint.
pub const THREADS_MAX: usize = 16_384;
