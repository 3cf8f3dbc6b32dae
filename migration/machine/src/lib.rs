//! The Linux layer, shared by all of homing's processes: system calls, `/proc`, cgroups, users and addresses, the
//! node's files, and exit codes.

pub mod accounts;
pub mod address;
pub mod away_task;
pub mod cgroup;
pub mod client;
pub mod clock;
pub mod config;
pub mod exit;
pub mod file_system;
#[cfg(test)]
mod fuzz;
pub mod interface;
pub mod kernel_version;
pub mod losses;
pub mod mark;
pub mod pid;
pub mod priority;
pub mod procfs;
pub mod reason;
pub mod remote_addr;
pub mod runs;
pub mod security_label;
pub mod shares;
pub mod sockets;
pub mod spin;
pub mod sys;
pub mod time_namespace;
pub mod units;
pub mod user_files;
pub mod user_process;
