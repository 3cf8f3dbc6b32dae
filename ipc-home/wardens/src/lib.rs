//! The warden: the process that manages one family at one node.
//!
//! A warden handles system calls, control messages and ptrace on one thread, so that a forwarded call needs no
//! cross-thread wake-up. A second thread transfers pages, with temporary helper threads for large transfers. A warden
//! outlives the agent that started it.
//!
//! # Cost of a forwarded system call
//!
//! A forwarded call passes through the body, the guest warden, the home warden and the shadow thread, and back through
//! both wardens. Most of its cost is system calls and context switches in the wardens; user mode has no hot spot. On
//! idle CPUs, waking one CPU after another would dominate, so the wardens spin between calls.
#![forbid(unsafe_code)]

pub mod confined;
use ipc_messages::control;
use machine::pid::LocalPid;

mod backlog;
mod bulk;
mod control_socket;
pub mod cooldown;
mod endpoints;
mod failpoints;
mod files;
mod freezing;
#[cfg(test)]
mod fuzz;
mod guest;
mod home;
mod link;
mod loss_notice;
mod loss_record;
mod memory;
mod messages;
mod parts;
mod point_store;
mod privileges;
mod readiness;
mod settings;
pub mod sharer_loss;
mod size_claim;
mod streams;
mod timer;

pub use files::EPOCH_FILE_EXTENSION;
pub use guest::usable_family_bytes;
pub use loss_record::LossRecord;
pub use settings::{WardenKind, WardenSettings};

/// Why a warden exited abnormally.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The environment specifies a fault to inject, and the specification is invalid.
    #[error(
        "invalid {variable}={0}: expected `SIDE.STEP:kill [N]`, `SIDE.STEP:stop [N]`, \
         `pages:damage N`, `clocks:ahead N`, `restore:fail` or `kernel:old`",
        variable = failpoints::FAULT_ENV_VAR
    )]
    InvalidFault(String),
    /// The asynchronous runtime could not be created.
    #[error("cannot start the warden's event loop")]
    StartRuntime(#[source] std::io::Error),
    /// The warden's main task panicked.
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
    /// The home or guest warden failed. Their error types are private to this crate.
    #[error(transparent)]
    Warden(Box<dyn std::error::Error>),
}

/// Runs a warden until its family has exited or runs natively at home again.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub fn run(side: WardenKind, settings: WardenSettings) -> Result<(), RunError> {
    failpoints::enable_from_env()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(RunError::StartRuntime)?;
    // Run the warden as a task beside its connections' tasks, so that they can wake it without a system call.
    let warden = async {
        let run = tokio::task::spawn_local(async move {
            match side {
                WardenKind::Home { pid } => {
                    home::run(LocalPid::new(pid), &settings).await.map_err(Into::into)
                }
                WardenKind::Guest => guest::run(&settings).await.map_err(Into::into),
            }
        });
        run.await?.map_err(RunError::Warden)
    };
    let result = tokio::task::LocalSet::new().block_on(&runtime, warden);
    // Do not wait for blocking tasks: a process inspection may hang on an unresponsive file server.
    runtime.shutdown_background();
    result
}

/// Formats an error with its chain of causes.
pub(crate) fn describe(error: impl std::error::Error) -> String {
    machine::exit::error_chain(&error)
}
