//! `homing checkpoint --show FILE`.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint::description::{Description, Process, SavedFile};
use checkpoint::file::{CheckpointFile, FormatError};
use checkpoint::restore::FileState;
use itertools::Itertools;
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure};
use machine::sys::confine;
use machine::user_files::Credentials;
use rustix::thread::CapabilitySet;
use serde::Serialize;
use time::UtcOffset;
use transport::escape;

use super::labelled;
use crate::args::CommonArgs;
use crate::new_file::open_regular;
use crate::output::{print, print_versioned, use_colour};
use crate::progress::ProgressBar;
use crate::table::{Table, cell, format_bytes, format_date_and_time};

/// Printed by `homing checkpoint`.
#[derive(Serialize)]
struct CheckpointJson<'a> {
    /// The version of the file's format.
    format: u64,
    /// The size of the file.
    bytes: u64,
    /// The command line of the first process.
    command: &'a str,
    /// The user who can restore it.
    uid: u32,
    /// The machine on which it was saved.
    host: &'a str,
    /// The release of that machine's kernel.
    kernel: &'a str,
    /// When it was saved, in milliseconds since 1970.
    saved_unix_ms: u64,
    /// The memory that a restore needs.
    memory_bytes: u64,
    /// The CPU features that a restore needs.
    cpu_flags: &'a [String],
    /// The processes, parents first.
    processes: Vec<SavedProcessJson<'a>>,
    /// The files that a restore needs.
    files: Vec<NeededFileJson>,
    /// Whether a restore needs the rest of the standard input, and `--stdin`.
    needs_stdin: bool,
}

/// A process in a checkpoint.
#[derive(Serialize)]
struct SavedProcessJson<'a> {
    /// Its PID, which a restore keeps.
    pid: u32,
    /// The PID of its parent, if that is in the checkpoint.
    parent: Option<u32>,
    /// The command name.
    name: &'a str,
    /// The number of threads; 0 for a zombie.
    threads: usize,
    /// The size of its saved private memory.
    bytes: u64,
}

/// A file that a restore needs.
#[derive(Serialize)]
struct NeededFileJson {
    /// The absolute path.
    path: String,
    /// Whether the program can write to it.
    is_output: bool,
    /// `unchanged`, `grown`, `changed`, `missing` or `unreadable`; `present` for a temporary file that the checkpoint lacks.
    state: &'static str,
}

pub(super) fn show_checkpoint(common: &CommonArgs, path: &Path, is_json: bool) -> Result<(), Failure> {
    let offset = UtcOffset::current_local_offset().unwrap_or(UtcOffset::UTC);
    let checkpoint = open_regular(path)
        .map_err(FormatError::Read)
        .and_then(open_as_its_user)
        .map_err(|error| unusable(path, &error))?;
    let mut bar = ProgressBar::new(common);
    let verified = checkpoint.verify(|progress| bar.show(Some(&labelled("verifying", progress))));
    drop(bar);
    verified.map_err(|error| unusable(path, &error))?;
    let json = describe(&checkpoint);
    if is_json {
        return print_versioned(&json);
    }
    let when = format_date_and_time(json.saved_unix_ms, offset);
    let mut lines = vec![
        format!("command  {}", json.command),
        format!("user     {}", user_name(json.uid)),
        format!("saved    {when} on {}, Linux {}", json.host, json.kernel),
        format!("file     {}, format {}, intact", format_bytes(json.bytes), json.format),
        format!("memory   {}", format_bytes(json.memory_bytes)),
    ];
    lines.extend(json.needs_stdin.then(|| "input    not saved; a restore needs --stdin".to_owned()));
    print(&(lines.iter().map(|line| escape::line(line)).join("\n") + "\n\n"))?;
    let is_bold = use_colour(common.color);
    let processes = Table::new(&json.processes, is_bold)
        .right("PID", |process| process.pid)
        .right("PARENT", |process| cell(process.parent))
        .right("THREADS", |process| process.threads)
        .right("MEMORY", |process| format_bytes(process.bytes))
        .left("COMMAND", |process| process.name);
    print(&processes)?;
    let files = Table::new(&json.files, is_bold)
        .left("STATE", |file| file.state)
        .left("USE", |file| if file.is_output { "output" } else { "input" })
        .left("FILE", |file| &file.path);
    print(&files.with_heading(""))
}

/// Prints the JSON of a checkpoint that has just been written.
pub(super) fn print_saved(path: &Path, file: File) -> Result<(), Failure> {
    print_versioned(&describe(&open_as_its_user(file).map_err(|error| unusable(path, &error))?))
}

/// Opens a checkpoint. Root gives up its privileges for good if the file, or the paths in it, are another user's choice.
fn open_as_its_user(file: File) -> Result<CheckpointFile, FormatError> {
    let act_as = |uid| -> io::Result<()> {
        if uid != 0 && rustix::process::geteuid().is_root() {
            let Credentials { uid, gid, groups } = Credentials::look_up(uid);
            confine::act_as_user(uid, gid, &groups, CapabilitySet::empty())?;
        }
        Ok(())
    };
    act_as(file.metadata()?.uid())?;
    let checkpoint = CheckpointFile::open(file)?;
    act_as(checkpoint.description.origin.uid)?;
    Ok(checkpoint)
}

fn unusable(path: &Path, error: &FormatError) -> Failure {
    let is_missing = matches!(error, FormatError::Read(error) if error.kind() == io::ErrorKind::NotFound);
    let code = if is_missing { ExitCode::NotFound } else { ExitCode::Failed };
    Failure::from_error(code, format!("cannot use {}", path.display()), error)
}

fn describe(checkpoint: &CheckpointFile) -> CheckpointJson<'_> {
    let tree = &checkpoint.description;
    CheckpointJson {
        format: checkpoint.version,
        bytes: checkpoint.bytes,
        command: &tree.origin.command,
        uid: tree.origin.uid,
        host: &tree.origin.host,
        kernel: &tree.origin.kernel,
        saved_unix_ms: tree.origin.unix_ms,
        memory_bytes: tree.memory_bytes(),
        cpu_flags: &tree.cpu.flags,
        needs_stdin: tree.needs_input,
        processes: tree
            .processes
            .iter()
            .enumerate()
            .map(|(index, one)| describe_process(tree, index, one))
            .collect(),
        files: tree
            .files
            .iter()
            .filter(|file| file.is_needed() && !file.has_copy_of_code())
            .map(|file| describe_file(tree, file))
            .chain(tree.unsaved_temporary_files().map(|(path, _)| NeededFileJson {
                path: path.to_string(),
                is_output: true,
                state: if path.as_path().exists() { "present" } else { "missing" },
            }))
            .collect(),
    }
}

fn describe_process<'a>(tree: &Description, index: usize, process: &'a Process) -> SavedProcessJson<'a> {
    SavedProcessJson {
        pid: process.pid(),
        parent: tree.parent_pid(process),
        name: &process.name,
        threads: process.thread_count(),
        bytes: tree.process_bytes(index),
    }
}

fn describe_file(tree: &Description, file: &SavedFile) -> NeededFileJson {
    let state = match tree.state_of(file) {
        FileState::Unchanged => "unchanged",
        FileState::Grown(_) => "grown",
        FileState::Changed | FileState::Replaced(_) => "changed",
        FileState::Unreadable(error) if error.kind() == io::ErrorKind::NotFound => "missing",
        FileState::Unreadable(_) => "unreadable",
    };
    NeededFileJson { path: file.path.to_string(), is_output: file.is_output(), state }
}
