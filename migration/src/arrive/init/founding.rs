//! Creates a family's namespaces.
//!
//! A short-lived creator process makes the user namespace and, inside it, all the others, so that it owns them. Its
//! parent stays in the node's user namespace, joins the other namespaces, and then becomes the spawner.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::process::setpriority_process;

use super::word::{hear, say_done, say_why};
use super::{ClockOffsets, InitError, serve, serve_spawns};
use crate::arrive::confinement::FAMILY_NAMESPACE;
use crate::arrive::groups::TASKS_MAX;
use crate::arrive::sharing::{READABLE, SharedMemory, WRITABLE};
use crate::procfs;
use crate::sys::confine;
use crate::sys::namespaces::{self, ChildPid, Flags};
use crate::sys::{Errno, fds, signal, spawn};

/// Sets up the namespaces and runs the spawner in a child of the warden, until the warden exits. Inherited descriptors
/// are closed, except those in `left_open`.
pub(super) fn found_family(
    offsets: ClockOffsets,
    (user, nice): (u32, i32),
    (warden, of_init): (BorrowedFd<'_>, BorrowedFd<'_>),
    shared: &SharedMemory,
    left_open: impl Iterator<Item = RawFd>,
) -> Result<(), InitError> {
    rename().map_err(step("setting the process title of the family's helper"))?;
    // The warden may run at a raised priority, which its family must not inherit.
    let _ = setpriority_process(None, nice);
    // Do this before entering the family's namespaces, where no file system can be created.
    let stub = spawn::stub_executable().map_err(step("creating the executable for stub processes"))?;
    let (ours, theirs) = pair()?;
    let lender = namespaces::fork_child(|| {
        let lent = lend(offsets, user, theirs.as_fd(), of_init);
        say_why(theirs.as_fd(), lent)
    })?;
    drop(theirs);
    hear(ours.as_fd(), lender, "creating a user namespace")?;
    let line = format!("{user} {user} 1");
    for map in ["gid_map", "uid_map"] {
        fs::write(format!("/proc/{}/{map}", lender.get()), &line)
            .map_err(step("writing the ID maps of the family's user namespace"))?;
    }
    say_done(ours.as_fd())?;
    hear(ours.as_fd(), lender, "creating the family's other namespaces")?;
    // When memory runs out, the OOM killer should pick guest processes first.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    let of_family = join(lender)?;
    say_done(ours.as_fd())?;
    namespaces::wait_child(lender)?;
    // Drop this now, so that it is not closed a second time after `close_others` below.
    drop(ours);
    let own = [warden.as_raw_fd(), of_family.as_raw_fd(), stub.as_raw_fd()];
    let shared = shared.descriptors();
    spawn::close_others(&left_open.chain(own).chain(shared).collect::<Vec<RawFd>>())
        .map_err(step("closing inherited descriptors"))?;
    spawn::bequeath(of_family.as_raw_fd(), FAMILY_NAMESPACE)
        .map_err(step("keeping the user namespace open"))?;
    for (descriptor, number) in shared.into_iter().zip([WRITABLE, READABLE]) {
        spawn::bequeath(descriptor, number).map_err(step("keeping the shared memory open"))?;
    }
    // Let the kernel reap the children; their exit statuses are not needed.
    signal::ignore_children().map_err(step("ignoring SIGCHLD"))?;
    confine::no_new_privileges().map_err(step("setting no_new_privs"))?;
    confine::not_dumpable().map_err(step("clearing the dumpable flag"))?;
    LIMITS.into_iter().try_for_each(confine::limit).map_err(step("lowering the resource limits"))?;
    SOFT_LIMITS.into_iter().try_for_each(confine::limit_softly).map_err(step("lowering the soft resource limits"))?;
    say_done(warden)?;
    serve_spawns(warden, stub.as_fd());
    Ok(())
}

/// Overwrites this process's command line, so that tools that search for wardens by command line do not match their
/// helpers.
fn rename() -> io::Result<()> {
    let own = std::process::id();
    let at = |field| procfs::stat_field(own, field);
    let (start, end) = (at(ARG_START)?, at(ARG_END)?);
    let mut line = NAME.to_vec();
    line.resize(usize::try_from(end.saturating_sub(start)).unwrap_or(0), 0);
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&line, start)
}

/// Runs the creator process: creates the namespaces and their init, and stays alive until the spawner has joined them.
fn lend(
    offsets: ClockOffsets,
    user: u32,
    founder: BorrowedFd<'_>,
    of_init: BorrowedFd<'_>,
) -> Result<(), InitError> {
    // Close the inherited other end of the socket, or this process would never see EOF when the spawner exits.
    keep_only([founder, of_init])?;
    namespaces::unshare(Flags::USER)?;
    say_done(founder)?;
    await_founder(founder)?;
    let all = Flags::PID | Flags::TIME | Flags::NET | Flags::MOUNT | Flags::IPC | Flags::UTS | Flags::CGROUP;
    namespaces::unshare(all)?;
    write_offsets(offsets).map_err(step("setting the family's clock offsets"))?;
    namespaces::sethostname("homing-family")?;
    // Switch users only now, because the files under /proc that are written above belong to root.
    confine::become_user(user, user, &[]).map_err(step("switching to the family's user ID"))?;
    let (ours, theirs) = pair()?;
    let init = namespaces::fork_child(|| {
        let sealed = keep_only([theirs.as_fd(), of_init]).and_then(|()| seal());
        let sealed = sealed.and_then(|()| say_done(theirs.as_fd()));
        if sealed.is_ok() { serve(of_init) } else { say_why(theirs.as_fd(), sealed) }
    })?;
    drop(theirs);
    hear(ours.as_fd(), init, "starting the family's init")?;
    say_done(founder)?;
    // Stay alive until the spawner has joined the namespaces, which it opens through this process.
    await_founder(founder)
}

fn keep_only(sockets: [BorrowedFd<'_>; 2]) -> Result<(), InitError> {
    spawn::close_others(&sockets.map(|socket| socket.as_raw_fd())).map_err(step("closing inherited descriptors"))
}

/// Enters all of the family's namespaces except the user namespace, and returns a descriptor for that one.
fn join(lender: ChildPid) -> Result<File, InitError> {
    let open = |name: &str| {
        File::open(format!("/proc/{}/ns/{name}", lender.get()))
            .map_err(step("opening the family's namespaces"))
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
fn seal() -> Result<(), InitError> {
    confine::not_dumpable().map_err(step("clearing the dumpable flag"))?;
    confine::no_new_privileges().map_err(step("setting no_new_privs"))?;
    for kind in ["user", "pid", "mnt", "net", "ipc", "uts", "cgroup", "time"] {
        // In a container /proc/sys may be read-only. The seccomp filter stops bodies from creating namespaces anyway.
        let _ = fs::write(format!("/proc/sys/user/max_{kind}_namespaces"), "0");
    }
    namespaces::make_mounts_private()?;
    namespaces::mount("tmpfs", Path::new("/proc"), "size=4k,mode=555")?;
    fs::create_dir("/proc/old").map_err(step("creating the mount point for the old root"))?;
    let pivoted = namespaces::pivot_root(Path::new("/proc"), Path::new("/proc/old"));
    let former = if pivoted.is_ok() { "/old" } else { "/proc/old" };
    if pivoted.is_ok() {
        namespaces::umount(Path::new(former))?;
    }
    fs::remove_dir(former).map_err(step("removing the mount point of the old root"))?;
    if let Err(refused) = pivoted {
        // `pivot_root` fails on a machine that runs directly from its initramfs, because that root cannot be moved.
        // Mount over it instead.
        namespaces::cover_root(Path::new("/proc")).map_err(|_| refused)?;
    }
    namespaces::make_inert(Path::new("/"))?;
    Ok(())
}

fn write_offsets(offsets: ClockOffsets) -> io::Result<()> {
    let line = |clock, ns: i64| format!("{clock} {} {}\n", ns.div_euclid(NS_PER_S), ns.rem_euclid(NS_PER_S));
    let text = line("monotonic", offsets.monotonic_ns) + &line("boottime", offsets.boottime_ns);
    fs::write("/proc/self/timens_offsets", text)
}

/// Waits for the spawner's go-ahead. Fails if the spawner has exited.
fn await_founder(founder: BorrowedFd<'_>) -> Result<(), InitError> {
    let step = || step("waiting for the parent process");
    match fds::receive(founder, &mut [0]).map_err(step())? {
        (1, _) => Ok(()),
        _ => Err(step()(Errno(libc::EPIPE))),
    }
}

fn pair() -> Result<(OwnedFd, OwnedFd), InitError> {
    fds::socket_pair().map_err(step("creating a socket pair"))
}

fn step<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> InitError {
    InitError::step(what)
}

/// Hard resource limits for every process of a family, on every node, even without cgroups. They guard against a
/// misbehaving body; memory is limited separately by the guest ([`crate::arrive::groups`]).
const LIMITS: [confine::Limit; 7] = [
    (confine::CORE_BYTES, 0),
    (confine::FILE_BYTES, 0),
    (confine::QUEUE_BYTES, 0),
    (confine::REALTIME, 0),
    (confine::NICE, 0),
    (confine::TASKS, TASKS_MAX),
    // Needed only briefly, to create a userfaultfd or a seccomp listener; a body holds no descriptors of its own.
    (confine::DESCRIPTORS, 16),
];
/// Default soft limits for bodies whose home does not send their own ([`crate::process::limits`]). With an unlimited
/// stack, the kernel would place mappings in a different order.
const SOFT_LIMITS: [confine::Limit; 2] = [(confine::LOCKED_BYTES, 8 << 20), (confine::STACK_BYTES, 1 << 30)];
/// Half of the maximum `oom_score_adj`, so that guest processes are killed before the node's own programs.
const OOM_SCORE: &str = "500";
/// The process title that `ps` shows.
const NAME: &[u8] = b"homing-family";
/// Fields of `/proc/PID/stat`, proc_pid_stat(5).
const ARG_START: usize = 48;
const ARG_END: usize = 49;
const NS_PER_S: i64 = 1_000_000_000;
