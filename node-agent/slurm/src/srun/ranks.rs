//! Starts the ranks of a step, with their streams and variables.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};

use cluster::queue::OsBytes;
use itertools::Itertools;
use jobs::file_pattern::PatternValues;
use jobs::slurm::TASK_PID_VARIABLE;
use machine::exit::{Failure, OrFail};
use machine::user_files::{PathFd, open_input, open_output};
use rustix::fs::{FileType, Mode, OFlags, fstat};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::options::Step;
use super::relay::{Relay, SinkId};
use super::{fail_job, input, number, variable};
use crate::batch::variables;
use crate::print_message;

/// The ranks that have been started.
#[derive(Debug, Default)]
pub(super) struct Ranks {
    /// The PIDs, by rank.
    pub(super) pids: Vec<u32>,
    /// The connections to the PMI server, by rank, if the step has one.
    pub(super) connections: Vec<UnixStream>,
    pub(super) relay: Relay,
    /// The pipes of those that each get a copy of standard input.
    inputs: Vec<ChildStdin>,
    /// The destinations so far, by their paths.
    files: HashMap<PathBuf, SinkId>,
}

/// The source or destination of a rank's stream.
enum Stream {
    /// The same stream of `srun` itself.
    Own,
    Nothing,
    File(PathBuf),
}

impl Ranks {
    /// Starts all ranks of the step with this number. After a failure, the caller must kill those that have started.
    pub(super) fn start(step: &Step, number: u32) -> Result<Ranks, Failure> {
        let locate = |dir: &Path| PathFd::locate(dir).or_fail(format!("cannot enter {}", dir.display()));
        let workdir = Some(step.job.workdir()).filter(|dir| *dir != Path::new("")).map(locate).transpose()?;
        allow_descriptors(u64::from(step.ranks) * DESCRIPTORS_PER_RANK);
        let (mut ranks, mut commands) = (Ranks::default(), Vec::new());
        let mut add_own = |fd: io::Result<_>| {
            fd.map(|fd| ranks.relay.add_sink(File::from(fd)))
                .or_fail("cannot use the output")
                .map_err(fail_job)
        };
        let own = [
            add_own(io::stdout().as_fd().try_clone_to_owned())?,
            add_own(io::stderr().as_fd().try_clone_to_owned())?,
        ];
        // No rank starts unless all their files can be opened.
        for rank in 0..step.ranks {
            let mut command = command_for(step, number, rank)?;
            workdir.iter().for_each(|dir| _ = command.current_dir(dir.proc_fd_path()));
            ranks.connect_streams(&mut command, step, (number, rank), own)?;
            commands.push(command);
        }
        for (rank, command) in commands.into_iter().enumerate() {
            ranks
                .spawn(command, step, rank)
                .or_fail(format!("cannot start {}", step.program.display()))
                .map_err(fail_job)?;
        }
        let inputs = std::mem::take(&mut ranks.inputs);
        if !inputs.is_empty() {
            std::thread::spawn(move || input::copy(io::stdin(), inputs));
        }
        Ok(ranks)
    }

    fn spawn(&mut self, mut command: Command, step: &Step, rank: usize) -> io::Result<()> {
        // A single rank needs no server, and may be a script that runs several programs at once.
        let connection = step.serves_pmi.unwrap_or(step.ranks > 1).then(UnixStream::pair).transpose()?;
        for name in ["PMI_FD", "PMI_RANK", "PMI_SIZE"] {
            command.env_remove(name);
        }
        if let Some((own, theirs)) = &connection {
            own.set_nonblocking(true)?;
            // This is closed here before the next rank starts.
            fcntl_setfd(theirs, FdFlags::empty())?;
            command.env("PMI_FD", theirs.as_raw_fd().to_string()).env("PMI_RANK", rank.to_string());
            command.env("PMI_SIZE", step.ranks.to_string());
        }
        let mut child = command.spawn()?;
        self.pids.push(child.id());
        self.inputs.extend(child.stdin.take());
        self.connections.extend(connection.map(|(own, _)| own));
        Ok(())
    }

    fn connect_streams(
        &mut self,
        command: &mut Command,
        step: &Step,
        (number, rank): (u32, u32),
        own: [SinkId; 2],
    ) -> Result<(), Failure> {
        let files = &step.job.spec.setting;
        let stream = |pattern: Option<&OsBytes>| Stream::of(step, pattern, number, rank);
        let is_device = || {
            fstat(io::stdin())
                .is_ok_and(|file| FileType::from_raw_mode(file.st_mode) == FileType::CharacterDevice)
        };
        let is_for_all = files.stdin.as_ref().is_none_or(|pattern| pattern == b"all");
        command.stdin(match stream(files.stdin.as_ref()) {
            Stream::File(path) => {
                open_input(&path, OFlags::RDONLY).or_fail(format!("cannot read {}", path.display()))?.into()
            }
            Stream::Own if step.ranks > 1 && is_for_all && !is_device() => Stdio::piped(),
            Stream::Own if !step.has_terminal || rank == 0 => Stdio::inherit(),
            Stream::Own | Stream::Nothing => Stdio::null(),
        });
        let label = step.has_labels.then(|| format!("{rank:0$}: ", (step.ranks - 1).to_string().len()));
        let mut output = |pattern: Option<&OsBytes>, own: SinkId| {
            let sink = match stream(pattern) {
                Stream::Own if step.has_terminal => return Ok(Stdio::inherit()),
                Stream::Own => own,
                Stream::Nothing => return Ok(Stdio::null()),
                Stream::File(path) => self.open(path, step.job.spec.options.appends_output)?,
            };
            let is_buffered = !step.is_unbuffered && (step.ranks > 1 || !self.relay.is_terminal(sink));
            self.relay
                .add_source(sink, label.clone(), is_buffered)
                .map(Stdio::from)
                .or_fail("cannot create a pipe")
                .map_err(fail_job)
        };
        command.stdout(output(files.stdout.as_ref(), own[0])?);
        command.stderr(output(files.stderr.as_ref().or(files.stdout.as_ref()), own[1])?);
        Ok(())
    }

    /// Opens an output file, which is truncated only once.
    fn open(&mut self, path: PathBuf, appends: bool) -> Result<SinkId, Failure> {
        if let Some(sink) = self.files.get(&path) {
            return Ok(*sink);
        }
        let what = format!("cannot write {}", path.display());
        let file =
            open_output(&path, OFlags::WRONLY | OFlags::APPEND, Mode::from_raw_mode(0o666)).or_fail(&what)?;
        if !appends && file.metadata().or_fail(&what)?.is_file() {
            file.set_len(0).or_fail(what)?;
        }
        Ok(*self.files.entry(path).or_insert(self.relay.add_sink(file)))
    }
}

impl Stream {
    /// Interprets the value of `--input`, `--output` or `--error`, which can also name one rank.
    fn of(step: &Step, pattern: Option<&OsBytes>, step_number: u32, rank: u32) -> Stream {
        let pattern = pattern.map_or(&b"all"[..], Vec::as_slice);
        let only_rank = str::from_utf8(pattern).ok().and_then(|text| text.parse::<u32>().ok());
        match (pattern, only_rank.filter(|only| *only < step.ranks)) {
            (b"all", _) => return Stream::Own,
            (_, Some(only)) if only == rank => return Stream::Own,
            (b"none", _) | (_, Some(_)) => return Stream::Nothing,
            _ => {}
        }
        let [name, user, node] = ["SLURM_JOB_NAME", "SLURM_JOB_USER", "SLURMD_NODENAME"].map(variable);
        let job = number("SLURM_JOB_ID").unwrap_or(0);
        let values = PatternValues {
            job: number("SLURM_ARRAY_JOB_ID").unwrap_or(job),
            index: number("SLURM_ARRAY_TASK_ID"),
            number: job,
            name: &name,
            user: &user,
            node: &node,
            step: Some(step_number),
            rank,
        };
        Stream::File(step.job.workdir().join(OsString::from_vec(values.expand(pattern))))
    }
}

/// Raises the limit on descriptors if a large step needs that.
fn allow_descriptors(count: u64) {
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_some_and(|current| current < count + SPARE_DESCRIPTORS) {
        // If this fails, so does the step.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    }
}

fn command_for(step: &Step, number: u32, rank: u32) -> Result<Command, Failure> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("srun").arg(RANK_ARGUMENT).args(step.command_of(rank)).args(&step.arguments);
    if !step.job.inherits_all {
        let is_of_job = |name: &OsString| {
            ["SLURM", "HOMING_", "CUDA_", "ROCR_", "HIP_", "TMPDIR"]
                .iter()
                .any(|start| name.to_string_lossy().starts_with(start))
        };
        let of_job = std::env::vars_os().filter(|(name, _)| is_of_job(name));
        command.env_clear().envs(variables::inherited(false, false)).envs(of_job);
    }
    command.envs(step.job.defined_variables()?).envs(step_variables(step, number, rank));
    Ok(command)
}

fn step_variables(step: &Step, number: u32, rank: u32) -> Vec<(&'static str, String)> {
    let counts = [
        "SLURM_STEP_NUM_TASKS",
        "SLURM_STEP_TASKS_PER_NODE",
        "SLURM_NTASKS",
        "SLURM_NPROCS",
        "SLURM_TASKS_PER_NODE",
    ];
    let mut numbers = counts.map(|name| (name, step.ranks)).to_vec();
    numbers.truncate(if step.keeps_task_count { 2 } else { counts.len() });
    numbers.extend([("SLURM_PROCID", rank), ("SLURM_LOCALID", rank), ("SLURM_STEP_NUM_NODES", 1)]);
    numbers.extend([("SLURM_STEP_ID", number), ("SLURM_STEPID", number)]);
    numbers.extend(step.job.slurm.cpus_per_task.map(|cpus| ("SLURM_CPUS_PER_TASK", cpus)));
    let mut variables: Vec<_> =
        numbers.into_iter().map(|(name, number)| (name, number.to_string())).collect();
    variables.push(("SLURM_GTIDS", (0..step.ranks).join(",")));
    variables.push(("SLURM_STEP_NODELIST", variable("SLURM_JOB_NODELIST")));
    if let Some(count) = step.gpus_per_rank.filter(|_| !step.shares_gpus).map(|count| count as usize) {
        // HIP numbers the devices that ROCr has left.
        for (name, skipped) in
            [("CUDA_VISIBLE_DEVICES", rank), ("ROCR_VISIBLE_DEVICES", rank), ("HIP_VISIBLE_DEVICES", 0)]
        {
            let own = |list: String| list.split(',').skip(skipped as usize * count).take(count).join(",");
            variables.extend(std::env::var(name).ok().map(|list| (name, own(list))));
        }
    }
    variables
}

/// Executes the program of a rank, whose environment names its own PID. Returns the error number if that fails.
pub(super) fn become_rank(program: &OsStr, arguments: &[OsString]) -> u8 {
    // This fails only for an invalid argument.
    let _ = super::supervise::handled_signals().thread_unblock();
    let exec = |path: &Path| {
        Command::new(path)
            .arg0(program)
            .args(arguments)
            .env(TASK_PID_VARIABLE, std::process::id().to_string())
            .exec()
    };
    let mut error = exec(program.as_ref());
    if error.kind() == io::ErrorKind::NotFound && !program.as_bytes().contains(&b'/') {
        error = exec(&Path::new(".").join(program));
    }
    print_message("srun", &format!("error: execve(): {}: {error}", program.display()));
    error.raw_os_error().and_then(|errno| u8::try_from(errno).ok()).unwrap_or(1)
}

/// Returns whether a step's program is linked with Open MPI, whose ranks need PMIx to find each other.
pub(super) fn needs_pmix(step: &Step) -> bool {
    (0..step.ranks).map(|rank| &step.command_of(rank)[0]).unique().any(|program| has_open_mpi(step, program))
}

fn has_open_mpi(step: &Step, program: &OsStr) -> bool {
    let search = std::env::var_os("PATH").filter(|_| !program.as_bytes().contains(&b'/'));
    let directories = search.iter().flat_map(std::env::split_paths).chain([step.job.workdir().to_owned()]);
    let mut paths = directories.map(|directory| directory.join(program));
    // The names of the libraries are among the dynamic symbols, near the start.
    let mut start = Vec::new();
    let file = paths.find(|path| path.is_file()).and_then(|path| File::open(path).ok());
    file.is_some_and(|file| file.take(SEARCHED_BYTES).read_to_end(&mut start).is_ok())
        && start.starts_with(b"\x7fELF")
        && memchr::memmem::find(&start, b"\0libmpi.so.40\0").is_some()
}

/// The first argument with which `srun` starts itself as a rank.
pub(super) const RANK_ARGUMENT: &str = "--become-copy";

/// Both ends of two pipes, an input, two files and a connection.
const DESCRIPTORS_PER_RANK: u64 = 8;
const SPARE_DESCRIPTORS: u64 = 64;

const SEARCHED_BYTES: u64 = 1 << 20;
