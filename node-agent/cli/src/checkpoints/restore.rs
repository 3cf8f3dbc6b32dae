//! `homing restore`. The command stands in for the restored program, whose parent is a [keeper].

use std::fs::{File, TryLockError};
use std::io::{self, IsTerminal};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use checkpoint::description::Description;
use checkpoint::file::{CheckpointFile, FormatError, has_magic};
use checkpoint::keeper;
use checkpoint::link::Link;
use checkpoint::restore::{DeletedFiles, GrownOutput, GuessedFiles, MissingCode, RestoreError, Restorer};
use jobs::start::end_like;
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure};
use machine::pid::LocalPid;
use machine::procfs;
use machine::runs::FileId;
use machine::sys::{pidfd, signal};
use nix::sys::signal::SigSet;
use nix::sys::signalfd::{SfdFlags, SignalFd};
use protocol::api::client::unexpected_reply;
use protocol::api::runs::ProgramOrigin;
use protocol::api::{Request, Response};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, Signal, getpgid, kill_process_group};

use super::{labelled, running_restores, start_helper};
use crate::args::{CommonArgs, RestoreArgs};
use crate::new_file::open_regular;
use crate::output::warn;
use crate::progress::ProgressBar;
use crate::table::format_count;
use crate::{request_agent, run_verb};

/// Restores the program and waits for it. Returns its exit code, or dies of its signal.
pub(crate) fn restore_program(common: &CommonArgs, args: &RestoreArgs) -> Result<u8, Failure> {
    let what = format!("cannot restore {}", args.file.display());
    let not_started = |failure| Failure { code: ExitCode::NotStarted, ..failure };
    let file = open_regular(&args.file).map_err(FormatError::Read).map_err(RestoreError::from);
    let file = file.map_err(|error| error.to_failure(&what))?;
    claim(&file).map_err(|why| Failure::new(ExitCode::NotStarted, &what, why))?;
    let mut checkpoint =
        CheckpointFile::open(file).map_err(|error| RestoreError::from(error).to_failure(&what))?;
    checkpoint.set_hidden_files_aside();
    checkpoint.use_copies_of_changed_code(None, MissingCode::Replace);
    let tree = &checkpoint.description;
    let origin = ProgramOrigin { pid: tree.processes[0].pid(), started_unix_ms: tree.origin.started_unix_ms };
    let mut others = running_restores(common).map_err(not_started)?.into_iter();
    if let Some(other) = others.find(|other| {
        other.uid == tree.origin.uid && other.origin.is_some_and(|its| its.is_same_program(origin))
    }) {
        let (command, _) = other.command;
        let why = format!("the same program runs from another checkpoint, under process {command}");
        return Err(Failure::new(ExitCode::NotStarted, what, why).with_advice("end that process first"));
    }
    // This comes first, because a command in a user namespace would find that all files have other owners.
    let link = start_helper(common, true).map_err(not_started)?;
    check_surroundings(tree, args, &what)?;
    let grown = if args.truncate { GrownOutput::Truncate } else { GrownOutput::Refuse };
    let guessed = if args.ignore_missing { GuessedFiles::Omit } else { GuessedFiles::Refuse };
    let restorer = Restorer::new(&checkpoint, grown, (DeletedFiles::Named, guessed))
        .map_err(|error| error.to_failure(&what))?;
    if args.stdin {
        warn_of_input(common, tree);
    }
    let program = start(common, restorer, origin, &link, &what)
        .inspect_err(|_| keeper::abandon(&link))
        .map_err(not_started)?;
    let lost = |error| Failure::new(ExitCode::Failed, "cannot wait for the restored program", error);
    program.wait(&link).map(end_like).map_err(lost)
}

/// Checks that this command can give the program its input and its groups.
fn check_surroundings(tree: &Description, args: &RestoreArgs, what: &str) -> Result<(), Failure> {
    let refuse =
        |why: String, advice: &str| Err(Failure::new(ExitCode::NotStarted, what, why).with_advice(advice));
    // A program that reads from a terminal waits for its user, and takes nothing for the end of its input.
    if !args.stdin && tree.was_input_piped().unwrap_or_else(|| !io::stdin().is_terminal()) {
        return refuse(
            format!(
                "the program's standard input was a pipe or another stream from outside, whose rest is not saved{}",
                describe_unread(tree).map(|unread| format!("; {unread}")).unwrap_or_default()
            ),
            "add --stdin, and give this command the input that the program has yet to read; </dev/null if it reads none",
        );
    }
    match tree.missing_groups() {
        Some(group) if !args.ignore_groups => refuse(
            format!("the program had {group}, unlike this command"),
            "run this command with that group, as with sg(1); --ignore-groups continues without it",
        ),
        _ => Ok(()),
    }
}

/// Warns if `--stdin` has no effect, or if its input must repeat bytes that the old writer had written.
fn warn_of_input(common: &CommonArgs, tree: &Description) {
    if tree.has_own_input() {
        let why = "the program's standard input was a file, or a pipe whose whole rest is in the checkpoint";
        warn(common, &Failure::new(ExitCode::Done, "--stdin is ignored", why));
    } else if let Some(why) = describe_unread(tree) {
        let what = "the input must start with the first byte that the program has not read";
        warn(common, &Failure::new(ExitCode::Done, what, why));
    }
}

fn describe_unread(tree: &Description) -> Option<String> {
    let bytes = tree.unread_input_bytes;
    (bytes > 0)
        .then(|| format!("the stream held {} at the checkpoint", format_count(bytes, "unread byte", "s")))
}

/// Checks that the user can trust a file, and keeps other commands from restoring it while this one runs.
fn claim(file: &File) -> Result<(), String> {
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    if ![0, rustix::process::geteuid().as_raw()].contains(&metadata.uid()) {
        return Err(format!(
            "it belongs to {}, and would run with your permissions",
            user_name(metadata.uid())
        ));
    }
    let is_group_foreign = metadata.uid() == 0 && metadata.gid() != 0;
    let foreign_bits = libc::S_IWOTH | if is_group_foreign { libc::S_IWGRP } else { 0 };
    if metadata.mode() & foreign_bits != 0 && has_magic(file) {
        return Err("other users can change it, and it would run with your permissions; see chmod(1)".into());
    }
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err("another `homing restore` is running its program".into()),
        // NFS has no exclusive lock for a reader.
        Ok(()) | Err(TryLockError::Error(_)) => Ok(()),
    }
}

fn start(
    common: &CommonArgs,
    restorer: Restorer<'_>,
    origin: ProgramOrigin,
    link: &Link,
    what: &str,
) -> Result<Program, Failure> {
    let (stdin, stdout, stderr, mut bar) =
        (io::stdin(), io::stdout(), io::stderr(), ProgressBar::new(common));
    let streams = [stdin.as_fd(), stdout.as_fd(), stderr.as_fd()];
    let restored =
        restorer.restore(link, streams, |progress| bar.show(Some(&labelled("restoring", progress))));
    drop(bar);
    let restored = restored.map_err(|error| error.to_failure(what))?;
    let request = Request::RegisterRestored {
        pids: restored.pids.clone(),
        stderr: FileId::of_link("/proc/self/fd/2"),
        origin: Some(origin),
    };
    let response = run_verb(common, request_agent(common, &request))?;
    let Response::Registered { mark, unmanaged, .. } = response else {
        return Err(unexpected_reply(&response));
    };
    let isolated =
        restored.taken_id.map(|id| format!("PID {id} is in use, so it has a PID namespace of its own"));
    if let Some(why) = isolated.or(unmanaged) {
        warn(common, &Failure::new(ExitCode::Done, "the program continues, but will not migrate", why));
    }
    if !restored.lost_settings.is_empty() {
        let why = format!(
            "you may not set these, or this machine lacks them: {}",
            restored.lost_settings.join(", ")
        );
        warn(
            common,
            &Failure::new(ExitCode::Done, "the program continues without some of its settings", why),
        );
    }
    let program =
        Program::open(restored.program).map_err(|error| RestoreError::from(error).to_failure(what))?;
    restored.resume(mark).map_err(|error| error.to_failure(what))?;
    Ok(program)
}

fn has_pending_continue() -> bool {
    let status = procfs::read_text("/proc/self/status").unwrap_or_default();
    let pending = procfs::parse_status(&status, "ShdPnd").and_then(|mask| u64::from_str_radix(mask, 16).ok());
    pending.is_some_and(|set| signal::in_set(set, libc::SIGCONT))
}

/// A restored program, and the signals that this command receives for it.
struct Program {
    pid: LocalPid,
    pidfd: OwnedFd,
    group: Pid,
    signals: SignalFd,
}

impl Program {
    fn open(pid: LocalPid) -> io::Result<Program> {
        rustix::thread::set_name(keeper::COMMAND_NAME)?;
        SigSet::all().thread_block()?;
        let signals = SignalFd::with_flags(&SigSet::all(), SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
        // A pipe must close when the program closes it.
        let null = File::open("/dev/null")?;
        rustix::stdio::dup2_stdin(&null)?;
        rustix::stdio::dup2_stdout(&null)?;
        Ok(Program { pid, pidfd: pidfd::open(pid)?, group: getpgid(Some(pid.to_rustix()))?, signals })
    }

    fn wait(mut self, keeper: &Link) -> io::Result<ExitStatus> {
        let mut is_terminated = false;
        loop {
            let mut fds = [PollFd::new(keeper, PollFlags::IN), PollFd::new(&self.signals, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut fds, None))?;
            if !fds[0].revents().is_empty() {
                let status = keeper::receive_status(keeper)?;
                // A signal to this command's group, as from timeout(1), is meant for the program's whole group.
                if is_terminated && status.signal() == Some(libc::SIGTERM) {
                    self.signal_group(Signal::TERM);
                }
                return Ok(status);
            }
            while let Some(info) = self.signals.read_signal()? {
                is_terminated |= info.ssi_signo.cast_signed() == libc::SIGTERM;
                if (info.ssi_code, info.ssi_int) != (libc::SI_QUEUE, keeper::CONTINUE_ONLY_COMMAND) {
                    self.pass_on(info.ssi_signo.cast_signed());
                }
            }
        }
    }

    /// Sends the signals of a terminal to the program's group, and all others to the program.
    fn pass_on(&mut self, number: i32) {
        self.group = getpgid(Some(self.pid.to_rustix())).unwrap_or(self.group);
        match Signal::from_named_raw(number) {
            Some(Signal::CHILD) => {}
            // The kernel ignores these in a group that no shell controls.
            Some(Signal::TSTP | Signal::TTIN | Signal::TTOU) => {
                self.signal_group(Signal::STOP);
                signal::raise_with_default_action(number);
                // The SIGCONT that has ended this command's stop is passed on in its turn.
                if !has_pending_continue() {
                    self.signal_group(Signal::CONT);
                }
            }
            Some(named @ (Signal::HUP | Signal::INT | Signal::QUIT | Signal::WINCH | Signal::CONT)) => {
                self.signal_group(named)
            }
            // The keeper is about to report a program that has exited.
            _ => drop(pidfd::send_signal(self.pidfd.as_fd(), number)),
        }
    }

    fn signal_group(&self, signal: Signal) {
        // The group may be empty by now.
        let _ = kill_process_group(self.group, signal);
    }
}
