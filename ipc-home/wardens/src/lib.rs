//! The warden: the process that manages one family at one node.
//!
//! A warden handles system calls, control messages and ptrace on one thread, so that a forwarded call needs no
//! cross-thread wake-up. A second thread transfers pages. A warden outlives the agent that started it.
//!
//! # Cost of a forwarded system call
//!
//! A forwarded `getppid` takes about 80 us at best on a busy machine where a TCP round trip on the loopback interface
//! takes 17.5 us. Body, shadow thread and both wardens share one CPU there, so this is the sum of all the work. The
//! breakdown comes from a trace of every system call and context switch, scaled to the untraced time:
//!
//! | component | work | us |
//! |---|---|---|
//! | body | system call entry and exit, two context switches | 4 |
//! | guest warden | notification 4, message and packet 5, `sendmsg` 5, sleep 3 | 17 |
//! | home warden | wake and `recvmmsg` 5, packet and message 7, registers and resume 5, sleep 2 | 19 |
//! | shadow thread | the system call, its trap, two context switches | 7 |
//! | home warden | wake, `wait4` and registers 6, message and packet 4, `sendmsg` 6 | 16 |
//! | guest warden | `recvmmsg` 3, packet and message 7, reply 2, sleep 3 | 15 |
//!
//! The two `sendmsg` calls include loopback delivery to the peer's socket. User mode accounts for 40 % and has no hot
//! spot. On idle CPUs a call takes 145 us if the wardens sleep, mostly to wake one CPU after another, and 57 us because
//! they spin between calls. A TCP round trip there takes 20 us if the scheduler puts both ends on one CPU, and 50 to 60
//! us otherwise.
#![forbid(unsafe_code)]

pub mod confined;
pub mod control;
pub mod decide;
pub mod lease;

mod backlog;
mod bulk;
mod capabilities;
mod clocks;
mod common;
mod failpoints;
#[cfg(test)]
mod fuzz;
mod guest;
mod handoff;
mod home;
mod link;
mod memory;
mod parts;
mod privileges;
mod settings;
mod streams;

pub use settings::{Settings, Side};

/// Runs a warden until its family has exited or runs natively at home again.
///
/// # Errors
/// Returns a description of the failure for the warden's log.
pub fn run(side: Side, settings: Settings) -> Result<(), String> {
    failpoints::arm()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("starting the event loop: {error}"))?;
    // Run the warden as a task beside its connections' tasks, so that they can wake it without a system call.
    let warden = async {
        let run = tokio::task::spawn_local(async move {
            match side {
                Side::Home { pid } => home::run(pid, &settings).await,
                Side::Guest => guest::run(&settings).await,
            }
        });
        run.await.unwrap_or_else(|error| Err(error.to_string()))
    };
    let result = tokio::task::LocalSet::new().block_on(&runtime, warden);
    // Do not wait for blocking tasks: a process inspection may hang on an unresponsive file server.
    runtime.shutdown_background();
    result
}
