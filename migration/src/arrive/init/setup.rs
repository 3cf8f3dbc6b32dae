//! Creates a family's namespaces.
//!
//! A short-lived creator process makes the user namespace and, inside it, all the others, so that it owns them. Its
//! parent stays in the node's user namespace, joins the other namespaces, and then becomes the spawner.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::confine;
use machine::sys::namespaces::{self, Flags};
use machine::sys::{Errno, fds, signal, spawn};
use rustix::process::Resource;
use rustix::process::setpriority_process;

use super::status::{report_result, send_success, wait_for_success};
use super::{ClockOffsets, InitError, run_init, run_stub_spawner, setup_error};
use crate::arrive::cgroups::FAMILY_PIDS_MAX;
use crate::arrive::confinement::FAMILY_USERNS_FD;
use crate::arrive::sharing::{SHM_READ_ONLY_FD, SHM_WRITABLE_FD, SharedMemory};

/// Runs in a child of the warden: sets up the family's namespaces and then starts stub processes on request, until the
/// warden exits. Inherited descriptors are closed, except those in `left_open`.
pub(super) fn set_up_family(
    offsets: ClockOffsets,
    (user, nice): (u32, i32),
    (warden, init_socket): (BorrowedFd<'_>, BorrowedFd<'_>),
    shared: &SharedMemory,
    left_open: impl Iterator<Item = RawFd>,
) -> Result<(), InitError> {
    set_process_title().map_err(setup_error("setting the process title of the family's helper"))?;
    // The warden may run at a raised priority, which its family must not inherit.
    let _ = setpriority_process(None, nice);
    // Do this before entering the family's namespaces, where no file system can be created.
    let stub = spawn::stub_executable().map_err(setup_error("creating the executable for stub processes"))?;
    let (parent_end, child_end) = socket_pair()?;
    let creator = namespaces::fork_child(|| {
        let created = create_namespaces(offsets, user, child_end.as_fd(), init_socket);
        report_result(child_end.as_fd(), created)
    })?;
    drop(child_end);
    wait_for_success(parent_end.as_fd(), creator, "creating a user namespace")?;
    let line = format!("{user} {user} 1");
    for map in ["gid_map", "uid_map"] {
        fs::write(format!("/proc/{}/{map}", creator.get()), &line)
            .map_err(setup_error("writing the ID maps of the family's user namespace"))?;
    }
    send_success(parent_end.as_fd())?;
    wait_for_success(parent_end.as_fd(), creator, "creating the family's other namespaces")?;
    // When memory runs out, the OOM killer should pick guest processes first.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE_ADJ);
    let user_namespace = join_namespaces(creator)?;
    send_success(parent_end.as_fd())?;
    namespaces::wait_child(creator)?;
    // Drop this now, so that it is not closed a second time after `close_fds_except` below.
    drop(parent_end);
    let own_fds = [warden.as_raw_fd(), user_namespace.as_raw_fd(), stub.as_raw_fd()];
    let shared = shared.descriptors();
    spawn::close_fds_except(&left_open.chain(own_fds).chain(shared).collect::<Vec<RawFd>>())
        .map_err(setup_error("closing inherited descriptors"))?;
    spawn::dup_inheritable(user_namespace.as_raw_fd(), FAMILY_USERNS_FD)
        .map_err(setup_error("passing the user namespace descriptor to stub processes"))?;
    for (descriptor, number) in shared.into_iter().zip([SHM_WRITABLE_FD, SHM_READ_ONLY_FD]) {
        spawn::dup_inheritable(descriptor, number).map_err(setup_error("passing shared memory to stubs"))?;
    }
    // Let the kernel reap the children; their exit statuses are not needed.
    signal::ignore_sigchld().map_err(setup_error("ignoring SIGCHLD"))?;
    confine::set_no_new_privs().map_err(setup_error("setting no_new_privs"))?;
    confine::set_not_dumpable().map_err(setup_error("clearing the dumpable flag"))?;
    for limit in HARD_LIMITS {
        confine::set_limit(limit).map_err(setup_error("lowering the resource limits"))?;
    }
    for limit in SOFT_LIMITS {
        confine::set_soft_limit(limit).map_err(setup_error("lowering the soft resource limits"))?;
    }
    send_success(warden)?;
    run_stub_spawner(warden, stub.as_fd());
    Ok(())
}

/// Overwrites this process's command line, so that tools that search for wardens by command line do not match their
/// helpers.
fn set_process_title() -> io::Result<()> {
    let own_pid = std::process::id();
    let stat_field = |field| procfs::stat_field(own_pid, field);
    let (start, end) = (stat_field(STAT_ARG_START_FIELD)?, stat_field(STAT_ARG_END_FIELD)?);
    let mut line = PROCESS_TITLE.to_vec();
    line.resize(usize::try_from(end.saturating_sub(start)).unwrap_or(0), 0);
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&line, start)
}

/// Runs in a short-lived helper process: creates the family's namespaces and their init, and stays alive until its
/// parent, which will spawn the stub processes, has joined them.
fn create_namespaces(
    offsets: ClockOffsets,
    user: u32,
    spawner: BorrowedFd<'_>,
    init_socket: BorrowedFd<'_>,
) -> Result<(), InitError> {
    // Close the inherited other end of the socket, or this process would never see EOF when the spawner exits.
    close_all_except([spawner, init_socket])?;
    namespaces::unshare(Flags::USER)?;
    send_success(spawner)?;
    wait_for_spawner(spawner)?;
    let all = Flags::PID | Flags::TIME | Flags::NET | Flags::MOUNT | Flags::IPC | Flags::UTS | Flags::CGROUP;
    namespaces::unshare(all)?;
    offsets.set_for_children().map_err(setup_error("setting the family's clock offsets"))?;
    namespaces::sethostname("homing-family")?;
    // Switch users only now, because the files under /proc that are written above belong to root.
    confine::become_user(user, user, &[]).map_err(setup_error("switching to the family's user ID"))?;
    let (parent_end, child_end) = socket_pair()?;
    let init = namespaces::fork_child(|| {
        let isolated = close_all_except([child_end.as_fd(), init_socket]).and_then(|()| isolate_from_node());
        let isolated = isolated.and_then(|()| send_success(child_end.as_fd()));
        if isolated.is_ok() { run_init(init_socket) } else { report_result(child_end.as_fd(), isolated) }
    })?;
    drop(child_end);
    wait_for_success(parent_end.as_fd(), init, "starting the family's init")?;
    send_success(spawner)?;
    // Stay alive until the spawner has joined the namespaces, which it opens through this process.
    wait_for_spawner(spawner)
}

fn close_all_except(sockets: [BorrowedFd<'_>; 2]) -> Result<(), InitError> {
    spawn::close_fds_except(&sockets.map(|socket| socket.as_raw_fd()))
        .map_err(setup_error("closing inherited descriptors"))
}

/// Enters all of the family's namespaces except the user namespace, and returns a descriptor for that one.
fn join_namespaces(creator: LocalPid) -> Result<File, InitError> {
    let open = |name: &str| {
        File::open(format!("/proc/{}/ns/{name}", creator.get()))
            .map_err(setup_error("opening the family's namespaces"))
    };
    let user = open("user")?;
    // Enter the mount namespace last, because /proc is not visible in it.
    let kinds = [
        ("pid_for_children", Flags::PID),
        ("time_for_children", Flags::TIME),
        ("net", Flags::NET),
        ("ipc", Flags::IPC),
        ("uts", Flags::UTS),
        ("cgroup", Flags::CGROUP),
        ("mnt", Flags::MOUNT),
    ];
    for (name, kind) in kinds {
        namespaces::setns(open(name)?.as_fd(), kind)?;
    }
    Ok(user)
}

/// Runs in the init: replaces the root with an empty 4 KiB file system, which hides the node, and forbids further
/// namespaces.
fn isolate_from_node() -> Result<(), InitError> {
    confine::set_not_dumpable().map_err(setup_error("clearing the dumpable flag"))?;
    confine::set_no_new_privs().map_err(setup_error("setting no_new_privs"))?;
    for kind in ["user", "pid", "mnt", "net", "ipc", "uts", "cgroup", "time"] {
        // In a container /proc/sys may be read-only. The seccomp filter stops bodies from creating namespaces anyway.
        let _ = fs::write(format!("/proc/sys/user/max_{kind}_namespaces"), "0");
    }
    namespaces::make_mounts_private()?;
    namespaces::mount("tmpfs", Path::new("/proc"), "size=4k,mode=555")?;
    fs::create_dir("/proc/old").map_err(setup_error("creating the mount point for the old root"))?;
    let pivoted = namespaces::pivot_root(Path::new("/proc"), Path::new("/proc/old"));
    let old_root = if pivoted.is_ok() { "/old" } else { "/proc/old" };
    if pivoted.is_ok() {
        namespaces::umount(Path::new(old_root))?;
    }
    fs::remove_dir(old_root).map_err(setup_error("removing the mount point of the old root"))?;
    if let Err(pivot_error) = pivoted {
        // `pivot_root` fails on a machine that runs directly from its initramfs, because that root cannot be moved.
        // Mount over it instead.
        namespaces::mount_over_root(Path::new("/proc")).map_err(|_| pivot_error)?;
    }
    namespaces::remount_restricted(Path::new("/"))?;
    Ok(())
}

/// Waits for the parent process, which will spawn the stub processes, to send the byte that lets namespace setup
/// continue. Fails if it has exited.
fn wait_for_spawner(spawner: BorrowedFd<'_>) -> Result<(), InitError> {
    let step = || setup_error("waiting for the parent process");
    match fds::receive(spawner, &mut [0]).map_err(step())? {
        (1, _) => Ok(()),
        _ => Err(step()(Errno(libc::EPIPE))),
    }
}

pub(super) fn socket_pair() -> Result<(OwnedFd, OwnedFd), InitError> {
    fds::socket_pair().map_err(setup_error("creating a socket pair"))
}

/// Hard resource limits for every process of a family, on every node, even without cgroups. They guard against a
/// misbehaving body; memory is limited separately by the guest ([`crate::arrive::cgroups`]).
const HARD_LIMITS: [confine::RlimitSetting; 7] = [
    (Resource::Core, 0),
    (Resource::Fsize, 0),
    (Resource::Msgqueue, 0),
    (Resource::Rtprio, 0),
    (Resource::Nice, 0),
    (Resource::Nproc, FAMILY_PIDS_MAX),
    // Needed only briefly, to create a userfaultfd or a seccomp listener; a body holds no descriptors of its own.
    (Resource::Nofile, 16),
];
/// Default soft limits for bodies whose home does not send their own ([`crate::process::limits`]). With an unlimited
/// stack, the kernel would place mappings in a different order.
const SOFT_LIMITS: [confine::RlimitSetting; 2] = [(Resource::Memlock, 8 << 20), (Resource::Stack, 1 << 30)];
/// Half of the maximum `oom_score_adj`, so that guest processes are killed before the node's own programs.
const OOM_SCORE_ADJ: &str = "500";
/// The process title that `ps` shows.
const PROCESS_TITLE: &[u8] = b"homing-family";
/// Numbers of the `arg_start` and `arg_end` fields in `/proc/PID/stat`; see proc_pid_stat(5).
const STAT_ARG_START_FIELD: usize = 48;
const STAT_ARG_END_FIELD: usize = 49;
