//! `homing checkpoint PID FILE`.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, fchown};
use std::path::Path;
use std::time::Instant;

use checkpoint::description::CopyPlace;
use checkpoint::save::{Copies, Destination, ExpectedProcess, Order, Summary, save};
use itertools::Itertools;
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure};
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::user_process::PinnedProcess;
use nix::sys::signal::{SigSet, Signal};
use protocol::api::runs::Restore;

use super::{labelled, running_restores, show, start_helper};
use crate::args::{CheckpointArgs, CommonArgs};
use crate::new_file::{FileKind, NewFile};
use crate::output::{print_status, warn};
use crate::progress::{DeferredSignals, ProgressBar};
use crate::table::{format_bytes, format_count};

pub(super) fn save_program(
    common: &CommonArgs,
    pid: u32,
    path: &Path,
    args: &CheckpointArgs,
) -> Result<(), Failure> {
    // Without an agent, a wrong PID is still the first error.
    let restores = running_restores(common);
    let program = find_program(pid, restores.as_deref().unwrap_or_default())?;
    let restored =
        restores?.into_iter().find(|restore| restore.program == (program.pid, program.start_ticks));
    let what = format!("cannot save {pid} ({}) to {}", program.comm, path.display());
    let failed = |error| Failure::new(ExitCode::Failed, &what, error);
    SigSet::from(Signal::SIGXFSZ).thread_block().map_err(|errno| failed(errno.into()))?;
    // An interrupted command first removes its temporary file.
    let signals = DeferredSignals::block([Signal::SIGHUP, Signal::SIGINT, Signal::SIGQUIT, Signal::SIGTERM]);
    let file = NewFile::create(path, CHECKPOINT).map_err(failed)?;
    let link = start_helper(common, false)?;
    if rustix::process::geteuid().is_root() {
        fchown(&file.file, Some(program.uids[0]), Some(program.gids[0])).map_err(failed)?;
    }
    let order = Order {
        program: LocalPid::new(program.pid),
        expected: Some(ExpectedProcess { start_ticks: program.start_ticks, uid: program.uids[0] }),
        stops: args.stop,
        started_unix_ms: restored.and_then(|restore| restore.origin).map(|origin| origin.started_unix_ms),
        job: None,
        copies: Copies { code: args.with_code.then_some(CopyPlace::Content), has_outputs: false },
    };
    let written = file.file.try_clone().map_err(failed)?;
    let streams = [0, 1, 2].map(|fd| std::fs::metadata(format!("/proc/{}/fd/{fd}", program.pid)).ok());
    let deadline = common.timeout.and_then(|limit| Instant::now().checked_add(limit));
    let mut destination = UsersFile { file, bar: ProgressBar::new(common), deadline, signals: &signals };
    let saved = save(&link, &order, &mut destination, &what);
    drop(destination);
    let Summary { processes, bytes, replaced_streams, needs_input, lacks_temporary_files, has_code } = saved
        .map_err(|failure| match failure.code {
            ExitCode::Refused => failure.with_advice(
                "the program continues; the manual's page on checkpoints lists what can be saved",
            ),
            _ => failure,
        })?;
    // The input has a warning of its own.
    let first = usize::from(needs_input);
    let replaced = |is_kind: fn(&Metadata) -> bool| {
        let fds = (first..3).filter(|fd| replaced_streams[*fd] && streams[*fd].as_ref().is_some_and(is_kind));
        fds.map(|fd| STREAM_NAMES[fd]).join(" and ")
    };
    let (cut, files) = (replaced(|file| file.file_type().is_fifo()), replaced(Metadata::is_file));
    let caution = |what: &str, why: &str, advice: &str| {
        warn(common, &Failure::new(ExitCode::Done, what, why).with_advice(advice))
    };
    if !files.is_empty() {
        let what = format!("the program's {files} will not continue in the same file");
        caution(&what, "its user cannot open that file again", "redirect `homing restore` instead");
    }
    if needs_input {
        let why =
            "it comes from a pipe or another stream outside the program, which a restore cannot continue";
        let advice =
            "give `homing restore --stdin` the unread input, or save the shell that runs a whole pipeline";
        caution("the checkpoint lacks the rest of the program's standard input", why, advice);
    }
    if args.stop && !cut.is_empty() {
        let advice = "connect `homing restore` instead, or save the shell that runs a whole pipeline";
        caution(&format!("the program's pipe for {cut} is cut"), "its other end was not saved", advice);
    }
    if lacks_temporary_files {
        let why = "they are too large, unreadable or another user's, and a reboot may delete them";
        let advice = format!("keep a copy of those that `homing checkpoint --show {}` lists", path.display());
        caution("the checkpoint lacks temporary files that the program may need", why, &advice);
    }
    if args.with_code && !has_code {
        let why = "the agent is older than this command, or the program's user cannot read its code";
        caution("the checkpoint has no copies of the program's code", why, "restore it before an upgrade");
    }
    if args.json {
        return show::print_saved(path, written);
    }
    let done = if args.stop { "saved and stopped" } else { "saved" };
    let processes = format_count(processes as u64, "process", "es");
    print_status(common, &format!("{done} {processes}: {} in {}", format_bytes(bytes), path.display()));
    Ok(())
}

/// Checks what needs no helper, so that each of these errors has its own exit code.
fn find_program(pid: u32, restores: &[Restore]) -> Result<Process, Failure> {
    let failure = |code, why: &str| Failure::new(code, format!("cannot save process {pid}"), why);
    let named = PinnedProcess::open(pid).and_then(|named| named.snapshot()).ok();
    let restore =
        named.as_ref().and_then(|named| restores.iter().find(|it| it.command == (pid, named.start_ticks)));
    let program = restore.map_or(named, |&Restore { uid, program: (pid, start_ticks), .. }| {
        let program = PinnedProcess::open_recorded(pid, start_ticks).and_then(|program| program.snapshot());
        program.ok().filter(|program| program.uids[0] == uid)
    });
    let Some(program) = program.filter(Process::has_live_thread) else {
        let failure = failure(ExitCode::NotFound, "this node has no such process");
        return Err(failure.with_advice("run this command at the program's home; see homing ps"));
    };
    let user = rustix::process::geteuid();
    if !user.is_root() && program.uids[0] != user.as_raw() {
        return Err(failure(ExitCode::NotAllowed, &format!("it belongs to {}", user_name(program.uids[0]))));
    }
    let parent =
        |pid: &u32| procfs::parent_and_start(*pid).map(|(parent, _)| parent).filter(|parent| *parent > 0);
    if std::iter::successors(Some(std::process::id()), parent).any(|ancestor| ancestor == program.pid) {
        let failure = failure(ExitCode::Refused, "this command is one of its descendants");
        return Err(failure.with_advice("run the command from another shell"));
    }
    Ok(program)
}

struct UsersFile<'a> {
    file: NewFile,
    bar: ProgressBar,
    deadline: Option<Instant>,
    signals: &'a DeferredSignals,
}

impl Destination for UsersFile<'_> {
    fn file(&self) -> &File {
        &self.file.file
    }

    fn poll(&mut self, progress: Option<checkpoint::Progress>) -> io::Result<()> {
        if self.signals.is_pending() {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
            return Err(io::Error::other("--timeout has expired, and the program continues"));
        }
        self.bar.show(progress.map(|progress| labelled("saving", progress)).as_ref());
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        self.file.commit()
    }
}

const CHECKPOINT: FileKind = FileKind { name: "checkpoint", has_magic: checkpoint::file::has_magic };

const STREAM_NAMES: [&str; 3] = ["standard input", "standard output", "standard error"];
