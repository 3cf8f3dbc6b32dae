//! Keeps a migrated process connected to its home: traps its system calls at the guest, executes them in the deputy,
//! and offloads pipes and sockets to direct channels.
#![forbid(unsafe_code)]

pub mod channels;
pub mod confinement;
pub mod deputy;
pub mod guest;
pub mod proc_files;
pub mod protocol;
mod register_layout;
pub mod store;
pub mod syscall;
pub mod traffic;
