//! The parent of a tree that a command has restored. It reports the program's exit status to that command.

use std::ffi::CStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::wait::poll_any;
use machine::sys::{confine, signal};
use machine::user_files::Credentials;
use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::{Shutdown, shutdown};
use rustix::process::{WaitOptions, getpid, set_child_subreaper, wait};
use serde::{Deserialize, Serialize};

use crate::caller::{Caller, Mounts, check_in_child};
use crate::link::Link;
use crate::skeleton;

/// The process name of a keeper.
pub const KEEPER_NAME: &CStr = c"homing-keeper";

/// The process name of the command while it passes signals on to the program.
pub const COMMAND_NAME: &CStr = c"homing-restore";

/// The value of a SIGCONT that is only to continue the command, because the program gets its own.
pub const CONTINUE_ONLY_COMMAND: i32 = i32::from_be_bytes(*b"cont");

/// The command's reply to the status: processes that outlive the program may continue.
#[derive(Debug, Serialize, Deserialize)]
struct Released;

/// Builds a skeleton for the caller, and waits for its program. Kills the tree if the caller closes the link first.
///
/// # Errors
/// Fails if the restore does, or if the caller has gone.
pub fn keep(caller: &Caller, mounts: &Mounts) -> io::Result<()> {
    // The tree shares this process's group.
    SigSet::all().thread_block()?;
    if !may_fork(&caller.user)? {
        return skeleton::refuse(
            &caller.link,
            &io::Error::other("you have reached your limit of processes (ulimit -u)"),
        );
    }
    let status = build_in_child(caller, mounts).and_then(|program| {
        confine::become_user(caller.user.uid, caller.user.gid, &caller.user.groups)?;
        confine::set_not_dumpable()?;
        rustix::thread::set_name(KEEPER_NAME)?;
        wait_for_program(program, &caller.link)
    });
    let sent = status.and_then(|status| caller.link.send(&status, None));
    // A program that dies with its restorer may leave the rest of an unfinished skeleton behind.
    sent.and_then(|()| caller.link.receive::<Released>())
        .map(drop)
        .inspect_err(|_| skeleton::kill_descendants())
}

/// Returns whether the user's limit allows a keeper and a program. The kernel checks neither, because root creates both.
fn may_fork(user: &Credentials) -> io::Result<bool> {
    check_in_child(|| {
        confine::become_user(user.uid, user.gid, &user.groups).is_ok() && check_in_child(|| true).is_ok()
    })
}

fn build_in_child(caller: &Caller, mounts: &Mounts) -> io::Result<LocalPid> {
    set_child_subreaper(Some(getpid()))?;
    let (from_builder, to_keeper) = Link::pair()?;
    let builder = fork_child(|| {
        let built = skeleton::build(&caller.link, &caller.user, mounts);
        i32::from(!built.is_ok_and(|program| to_keeper.send(&program.get(), None).is_ok()))
    });
    drop(to_keeper);
    wait_child(builder.map_err(io::Error::other)?).map_err(io::Error::other)?;
    from_builder.receive().map(LocalPid::new)
}

fn wait_for_program(program: LocalPid, link: &Link) -> io::Result<i32> {
    let sigchld = signal::sigchld_fd()?;
    loop {
        signal::drain_signalfd(sigchld.as_fd());
        while let Some((child, status)) = wait(WaitOptions::NOHANG)? {
            if child == program.to_rustix() {
                return Ok(status.as_raw());
            }
        }
        let mut fds = [PollFd::new(link, PollFlags::IN), PollFd::new(&sigchld, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
        if !fds[0].revents().is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}

/// Waits until the keeper at the other end of `link` reports the end of the program.
///
/// # Errors
/// Fails if the keeper has been killed.
pub fn receive_status(link: &Link) -> io::Result<ExitStatus> {
    let status = link.receive().map(ExitStatus::from_raw)?;
    // A keeper that has died since then kills nothing either.
    let _ = link.send(&Released, None);
    Ok(status)
}

/// Asks the keeper at the other end of `link` to kill its tree, and waits for that, so that the PIDs are free again.
pub fn abandon(link: &Link) {
    if shutdown(link, Shutdown::Write).is_err() {
        return;
    }
    // The keeper can reap a process only after its tracer has.
    while !link.is_readable_within(ABANDON_POLL_INTERVAL) || link.receive::<i32>().is_ok() {
        while let Ok(Some(_)) = poll_any() {}
    }
}

const ABANDON_POLL_INTERVAL: Duration = Duration::from_millis(2);
