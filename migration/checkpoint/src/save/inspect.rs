//! Describes a frozen tree, or finds out why it cannot be saved.

use std::fs::File;
use std::mem::take;

use machine::clock::unix_ms;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::kcmp;
use machine::time_namespace::{ClockOffsets, Clocks};
use machine::user_files::Credentials;
use machine::user_process::PinnedProcess;
use migration::cpu::{CpuFeatures, MicroarchLevel};
use migration::leave::obstacles;
use migration::process::memory::open_memory;
use migration::process::tracee::Waiter;
use migration::vdso;

use super::channels::check_fired_epoll_entries;
use super::descriptors::DescriptorTables;
use super::files::{FileTable, OpenedFiles};
use super::notifiers::check_disarmed_timers;
use super::outsiders::Outsiders;
use super::release::Content;
use super::semaphores::SemaphoreSets;
use super::temporary::History;
use super::tree::{FrozenTree, Member};
use super::{Order, SaveError, credentials, locks, memory, process, ptracers};
use crate::caller::Mounts;
use crate::content::{Store, Stores};
use crate::description::{Area, AreaOwner, Description, Life, Origin, Process, RunningProcess};
use crate::skeleton::is_in_restored_namespace;
use crate::{THREADS_MAX, system_v};

/// All that is needed to write a checkpoint of a frozen tree.
#[derive(Debug)]
pub(super) struct Inspection {
    /// The description, still without digests and temporary files.
    pub(super) description: Description,
    pub(super) stores: Stores,
    pub(super) history: History,
    /// The files that the tree has open for writing.
    pub(super) outputs: Vec<File>,
    /// The files of code that are yet to be copied into the store, with their indices.
    pub(super) code: Vec<(usize, File)>,
    /// The checkpoint's own directory in that store.
    pub(super) code_directory: Option<File>,
    anonymous_files: Vec<usize>,
}

impl Inspection {
    /// Splits off the content of the written checkpoint. The description keeps only what detects new input.
    pub(super) fn into_parts(self) -> (Content, Description) {
        let Inspection { description: mut tree, stores, anonymous_files, .. } = self;
        let layouts = tree.processes.iter_mut().enumerate().filter_map(|(index, process)| {
            let Life::Running(running) = &mut process.life else { return None };
            Some((index, take(&mut running.image).layout))
        });
        let layouts = layouts.collect();
        let (areas, digests) = (take(&mut tree.areas), take(&mut tree.digests));
        tree.temporary = Vec::new();
        (Content { areas, stores, digests, layouts, anonymous_files }, tree)
    }
}

pub(super) fn inspect(
    tree: &mut FrozenTree,
    order: &Order,
    user: &Credentials,
    mounts: &Mounts,
    waiter: &Waiter,
) -> Result<Inspection, SaveError> {
    let live: Vec<LocalPid> =
        tree.members.iter().map(|one| one.pid).filter(|pid| tree.frozen.contains_key(pid)).collect();
    for pid in &live {
        check_process(*pid, order.program, mounts).map_err(|error| error.in_process(*pid))?;
        credentials::check(*pid, order, user).map_err(|error| error.in_process(*pid))?;
    }
    if tree.frozen.values().map(|process| process.threads.len()).sum::<usize>() + tree.members.len()
        > THREADS_MAX
    {
        return Err(SaveError::Refused(format!("it has more than {THREADS_MAX} threads")));
    }
    let (positions, outsiders) = (tree.positions()?, Outsiders::of(&live));
    let (mut files, mut stores) = (FileTable::new(&mounts.root), Stores::default());
    let semaphores = SemaphoreSets::list(user);
    let mut description = describe_surroundings(order, &live, user.uid)?;
    let mut descriptors =
        DescriptorTables::read(&live, order, &outsiders)?.save(&mut files, &mut description)?;
    for (index, (&Member { pid, .. }, position)) in tree.members.iter().zip(positions).enumerate() {
        let life = match tree.frozen.get_mut(&pid) {
            None => Life::Zombie(zombie_status(pid).map_err(|error| error.in_process(pid))?),
            Some(frozen) => {
                let mut capture = || {
                    let (layout, mappings, droppable) = memory::read_layout(pid, &mut files)?;
                    let executable = files.add_executable(pid)?;
                    let (mut image, mut settings) = process::capture(
                        frozen,
                        layout,
                        files.add_working_directory(pid)?,
                        &semaphores,
                        waiter,
                    )?;
                    locks::check_robust_mutexes(pid, &image, &mappings, &files)?;
                    let ranges = memory::private_pages(pid, &mut image.layout, &mappings, &droppable)?;
                    settings.tuning.droppable = droppable;
                    description.areas.push(Area { owner: AreaOwner::Process(index), ranges });
                    let descriptors = descriptors.remove(&pid).unwrap_or_default();
                    Ok(RunningProcess { image, executable, mappings, descriptors, settings })
                };
                let running = capture().map_err(|error: SaveError| error.in_process(pid))?;
                stores.insert(AreaOwner::Process(index), Store::Process(pid, open_memory(pid)?));
                Life::Running(Box::new(running))
            }
        };
        description.processes.push(Process { position, name: procfs::command(pid)?, life });
    }
    ptracers::read(tree, &mut description.processes, waiter)?;
    let mut doubtful = locks::check_locks_of_mappings(&files, &description, &live)?;
    doubtful.extend(locks::join_mappings(tree, &mut description)?);
    description.doubtful_locks = doubtful.into_iter().map(|file| files.name(file)).collect();
    description.ipc_objects = system_v::find_used(&description, &live);
    let anonymous_files = files.anonymous_memory().collect();
    let OpenedFiles { outputs, code } = files.save(&mut description, &mut stores, &outsiders, order)?;
    check_fired_epoll_entries(&description)?;
    check_disarmed_timers(tree, &description)?;
    let history = History::of(&live, description.origin.started_unix_ms);
    Ok(Inspection { description, stores, history, outputs, code, code_directory: None, anonymous_files })
}

fn zombie_status(pid: LocalPid) -> Result<i32, SaveError> {
    let status = i32::try_from(procfs::stat_field(pid, EXIT_CODE_FIELD)?).unwrap_or(0);
    // Only another dump could set that flag again.
    if libc::WIFSIGNALED(status) && libc::WCOREDUMP(status) {
        return Err(SaveError::obstacle("it has dumped core, and its parent has not waited for it yet"));
    }
    Ok(status)
}

fn describe_surroundings(order: &Order, live: &[LocalPid], uid: u32) -> Result<Description, SaveError> {
    let program = order.program;
    let (system, first) = (rustix::system::uname(), procfs::process(program));
    let first = first.ok_or_else(|| SaveError::Refused("it has exited".into()))?;
    let origin = Origin {
        uid,
        command: procfs::command_line(&first),
        host: system.nodename().to_string_lossy().into_owned(),
        kernel: system.release().to_string_lossy().into_owned(),
        unix_ms: unix_ms(),
        started_unix_ms: order
            .started_unix_ms
            .unwrap_or_else(|| machine::procfs::start_unix_ms(first.start_ticks)),
        boot_id: procfs::boot_id(),
        init_start_ticks: Origin::own_init_start_ticks(),
        program: (first.pid, first.start_ticks),
    };
    let ahead = ClockOffsets::of(program) - ClockOffsets::of("self");
    let clocks = Clocks::now()?.shifted(ahead);
    let all = CpuFeatures::detect().only_listed_in_cpuinfo();
    let cpu = match MicroarchLevel::common_to(live).ok().flatten() {
        Some(level) => level.restrict(all),
        None => all,
    };
    Ok(Description { origin, clocks, cpu, vdso: vdso::Image::local().clone(), ..Description::default() })
}

/// Finds the state of a process that a restore could not give it again.
pub(super) fn check_process(pid: LocalPid, program: LocalPid, mounts: &Mounts) -> Result<(), SaveError> {
    let mut reasons: Vec<String> =
        obstacles::find_for_checkpoint(pid)?.into_iter().map(String::from).collect();
    let mut require = |is_met: bool, reason: &str| reasons.extend((!is_met).then(|| reason.to_owned()));
    let namespace = |kind| procfs::namespace(pid, kind);
    let is_as_here = |kind| namespace(kind) == procfs::namespace("self", kind);
    let its = Mounts::of(&PinnedProcess::open(pid)?)?;
    let has_own_pids =
        is_as_here("pid") && its.namespace.is_same(&mounts.namespace) || is_in_restored_namespace(pid);
    require(
        has_own_pids
            && ["user", "net", "ipc", "uts"].into_iter().all(is_as_here)
            && its.root.is_same_file(&mounts.root),
        "it has other namespaces or another root directory than this command, as in a container",
    );
    require(
        [namespace("pid_for_children"), procfs::namespace(program, "pid")]
            .iter()
            .all(|other| *other == namespace("pid"))
            && namespace("time") == namespace("time_for_children")
            && ClockOffsets::of(pid) == ClockOffsets::of(program),
        "it has created or entered a PID or time namespace",
    );
    let (parent, _) = procfs::parent_and_start(pid).unwrap_or((program, 0));
    let is_separate = !kcmp::have_same_memory(pid, parent) && !kcmp::share_files_or_cwd(pid, parent);
    require(is_separate, "it shares its memory, descriptors or working directory with its parent (clone)");
    require(
        procfs::threads(pid)?.into_iter().all(|tid| kcmp::share_files_and_cwd(pid, tid)),
        "one of its threads has descriptors or a working directory of its own (unshare)",
    );
    let exit_signal = procfs::stat_field(pid, EXIT_SIGNAL_FIELD)?;
    require(
        exit_signal == libc::SIGCHLD as u64,
        "its parent gets another signal than SIGCHLD when it exits (clone)",
    );
    if reasons.is_empty() { Ok(()) } else { Err(SaveError::Obstacles(reasons)) }
}

/// Fields of `/proc/PID/stat`; see proc_pid_stat(5).
const EXIT_SIGNAL_FIELD: usize = 38;
const EXIT_CODE_FIELD: usize = 52;
