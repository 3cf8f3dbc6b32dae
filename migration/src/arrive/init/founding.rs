//! Making a family's namespaces.
//!
//! A lender makes the user namespace and, inside of it, all others, which so belong to it; the founder, who stays in the
//! node's own user namespace, joins those others, and is the spawner from then on.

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

/// Runs in a child of the warden until the warden is gone. Of what is open it leaves these descriptors alone.
pub(super) fn found_family(
    offsets: ClockOffsets,
    (user, nice): (u32, i32),
    (warden, of_init): (BorrowedFd<'_>, BorrowedFd<'_>),
    shared: &SharedMemory,
    left_open: impl Iterator<Item = RawFd>,
) -> Result<(), InitError> {
    rename().map_err(step("giving the family's helper its name"))?;
    // The warden may go before others; its family does not.
    let _ = setpriority_process(None, nice);
    // Before it is in the family's namespaces, where no file system can be made.
    let stub = spawn::stub_executable().map_err(step("making the program of an empty process"))?;
    let (ours, theirs) = pair()?;
    let lender = namespaces::fork_child(|| {
        let lent = lend(offsets, user, theirs.as_fd(), of_init);
        say_why(theirs.as_fd(), lent)
    })?;
    drop(theirs);
    hear(ours.as_fd(), lender, "making a user namespace")?;
    let line = format!("{user} {user} 1");
    for map in ["gid_map", "uid_map"] {
        fs::write(format!("/proc/{}/{map}", lender.get()), &line)
            .map_err(step("giving the family's user namespace its user"))?;
    }
    say_done(ours.as_fd())?;
    hear(ours.as_fd(), lender, "making the family's other namespaces")?;
    // Where memory runs out, what came from elsewhere goes first.
    let _ = fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    let of_family = join(lender)?;
    say_done(ours.as_fd())?;
    namespaces::wait_child(lender)?;
    // What is closed below must have no owner that closes it again.
    drop(ours);
    let own = [warden.as_raw_fd(), of_family.as_raw_fd(), stub.as_raw_fd()];
    let shared = shared.descriptors();
    spawn::close_others(&left_open.chain(own).chain(shared).collect::<Vec<RawFd>>())
        .map_err(step("closing descriptors"))?;
    spawn::bequeath(of_family.as_raw_fd(), FAMILY_NAMESPACE)
        .map_err(step("keeping the user namespace open"))?;
    for (descriptor, number) in shared.into_iter().zip([WRITABLE, READABLE]) {
        spawn::bequeath(descriptor, number).map_err(step("keeping the shared memory open"))?;
    }
    // Children that end are reaped by the kernel: nobody here asks how they ended.
    signal::ignore_children().map_err(step("ignoring children"))?;
    confine::no_new_privileges().map_err(step("forbidding new privileges"))?;
    confine::not_dumpable().map_err(step("forbidding dumps"))?;
    LIMITS.into_iter().try_for_each(confine::limit).map_err(step("lowering the limits of processes"))?;
    SOFT_LIMITS.into_iter().try_for_each(confine::limit_softly).map_err(step("lowering soft limits"))?;
    say_done(warden)?;
    serve_spawns(warden, stub.as_fd());
    Ok(())
}

/// Who looks for wardens by their command lines must not find their helpers.
fn rename() -> io::Result<()> {
    let own = std::process::id();
    let at = |field| procfs::stat_field(own, field);
    let (start, end) = (at(ARG_START)?, at(ARG_END)?);
    let mut line = NAME.to_vec();
    line.resize(usize::try_from(end.saturating_sub(start)).unwrap_or(0), 0);
    File::options().write(true).open("/proc/self/mem")?.write_all_at(&line, start)
}

/// Makes the namespaces and the init in them, and lives until they were joined.
fn lend(
    offsets: ClockOffsets,
    user: u32,
    founder: BorrowedFd<'_>,
    of_init: BorrowedFd<'_>,
) -> Result<(), InitError> {
    // Who holds the other end of its own socket as well never hears of the end of the founder.
    keep_only([founder, of_init])?;
    namespaces::unshare(Flags::USER)?;
    say_done(founder)?;
    await_founder(founder)?;
    let all = Flags::PID | Flags::TIME | Flags::NET | Flags::MOUNT | Flags::IPC | Flags::UTS | Flags::CGROUP;
    namespaces::unshare(all)?;
    write_offsets(offsets).map_err(step("setting the family's clocks"))?;
    namespaces::sethostname("homing-family")?;
    // Not before: files under /proc belong to root.
    confine::become_user(user, user, &[]).map_err(step("becoming the family's user"))?;
    let (ours, theirs) = pair()?;
    let init = namespaces::fork_child(|| {
        let sealed = keep_only([theirs.as_fd(), of_init]).and_then(|()| seal());
        let sealed = sealed.and_then(|()| say_done(theirs.as_fd()));
        if sealed.is_ok() { serve(of_init) } else { say_why(theirs.as_fd(), sealed) }
    })?;
    drop(theirs);
    hear(ours.as_fd(), init, "making the family's init")?;
    say_done(founder)?;
    // Its namespaces are gone with this process until they were joined.
    await_founder(founder)
}

fn keep_only(sockets: [BorrowedFd<'_>; 2]) -> Result<(), InitError> {
    spawn::close_others(&sockets.map(|socket| socket.as_raw_fd())).map_err(step("closing descriptors"))
}

/// Enters all namespaces of the family but the user namespace, which is returned.
fn join(lender: ChildPid) -> Result<File, InitError> {
    let open = |name: &str| {
        File::open(format!("/proc/{}/ns/{name}", lender.get()))
            .map_err(step("opening the family's namespaces"))
    };
    let user = open("user")?;
    // The mounts last: with them /proc goes out of sight.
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

/// The init leaves nothing of the node in sight, an empty file system of 4 KiB, and makes no more namespaces possible.
fn seal() -> Result<(), InitError> {
    confine::not_dumpable().map_err(step("forbidding dumps"))?;
    confine::no_new_privileges().map_err(step("forbidding new privileges"))?;
    for kind in ["user", "pid", "mnt", "net", "ipc", "uts", "cgroup", "time"] {
        // In a container /proc/sys may be read-only; the filter keeps bodies from all of them anyway.
        let _ = fs::write(format!("/proc/sys/user/max_{kind}_namespaces"), "0");
    }
    namespaces::make_mounts_private()?;
    namespaces::mount("tmpfs", Path::new("/proc"), "size=4k,mode=555")?;
    fs::create_dir("/proc/old").map_err(step("making a directory for the former root"))?;
    let pivoted = namespaces::pivot_root(Path::new("/proc"), Path::new("/proc/old"));
    let former = if pivoted.is_ok() { "/old" } else { "/proc/old" };
    if pivoted.is_ok() {
        namespaces::umount(Path::new(former))?;
    }
    fs::remove_dir(former).map_err(step("removing the directory of the former root"))?;
    if let Err(refused) = pivoted {
        // The kernel's first file system, on which a machine runs that was started from an initramfs alone, stays the root
        // for ever; it can be covered.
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

/// Waits for the founder; its end is an error.
fn await_founder(founder: BorrowedFd<'_>) -> Result<(), InitError> {
    let step = || step("waiting for the process that started this one");
    match fds::receive(founder, &mut [0]).map_err(step())? {
        (1, _) => Ok(()),
        _ => Err(step()(Errno(libc::EPIPE))),
    }
}

fn pair() -> Result<(OwnedFd, OwnedFd), InitError> {
    fds::socket_pair().map_err(step("making a socket pair"))
}

fn step<E: Into<io::Error>>(what: &'static str) -> impl FnOnce(E) -> InitError {
    InitError::step(what)
}

/// What every process of a family may have at most, at any node, also where there are no control groups. Its memory is
/// limited by the node that it comes to ([`crate::arrive::groups`]); these are for a body that does what no body does.
const LIMITS: [confine::Limit; 7] = [
    (confine::CORE_BYTES, 0),
    (confine::FILE_BYTES, 0),
    (confine::QUEUE_BYTES, 0),
    (confine::REALTIME, 0),
    (confine::NICE, 0),
    (confine::TASKS, TASKS_MAX),
    // For the moments in which a userfaultfd or a listener is made: a body has none.
    (confine::DESCRIPTORS, 16),
];
/// For bodies whose home does not tell theirs ([`crate::process::limits`]). Without any limit on the stack, the kernel would place
/// mappings in another order.
const SOFT_LIMITS: [confine::Limit; 2] = [(confine::LOCKED_BYTES, 8 << 20), (confine::STACK_BYTES, 1 << 30)];
/// Half of what there is: before every program that the node has itself.
const OOM_SCORE: &str = "500";
/// What `ps` shows.
const NAME: &[u8] = b"homing-family";
/// Fields of `/proc/PID/stat`, proc_pid_stat(5).
const ARG_START: usize = 48;
const ARG_END: usize = 49;
const NS_PER_S: i64 = 1_000_000_000;
