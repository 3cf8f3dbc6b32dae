//! Finds the reasons, other than its mappings, why a process cannot be migrated. The process is not stopped for this.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use machine::pid::{KernelPid, LocalPid};
use machine::procfs::{self, ResourceLimits, StoppedProcess};
use machine::reason::{Reason, ReasonCode};
use rustix::process::Resource;
use syscalls::vocabulary::{CloneFlags, Route, Special};

use super::clone_vm;
use crate::process::memory::read_words;
use crate::process::reserved_region::{SLOT_BYTES, SLOTS_MAX};

/// Returns all obstacles to migrating a process, as messages that say what to do about them.
///
/// # Errors
/// Fails if `/proc/PID` cannot be read because the process has exited.
pub fn find(pid: LocalPid) -> io::Result<Vec<Reason>> {
    let task = pid.to_string();
    let mut reasons = Vec::new();
    if let Some(tracer) = procfs::tracer(pid) {
        let name = procfs::command(tracer).unwrap_or_default();
        reasons.push(
            ReasonCode::Traced
                .because(format!("it is traced by process {tracer} ({name}); detach that tracer first")),
        );
    }
    if procfs::state_letter(&task)? == 'T' {
        reasons
            .push(ReasonCode::Stopped.because(format!("it is stopped; continue it first: kill -CONT {pid}")));
    }
    let status = read_status(pid)?;
    reasons.extend(self_imposed_obstacles(pid, &status)?);
    reasons.extend(namespace_obstacles(pid, &status)?);
    for tid in procfs::threads(pid)? {
        if waits_for_vfork(pid, tid) {
            reasons.push(ReasonCode::Vfork.because(format!(
                "its thread {tid} waits until a child of vfork(2) has started its program; try again then"
            )));
        }
    }
    if reasons.is_empty()
        && let Some(sibling) = clone_vm::find_vm_sharer(pid, super::sharers::all_pids()?)
    {
        reasons.push(clone_vm_reason(sibling));
    }
    Ok(reasons)
}

/// Returns an obstacle because of which the process must not even be stopped, since a transfer that the stop interrupts
/// could not be continued. It may have arisen during the pre-copy.
#[must_use]
pub fn find_before_freeze(pid: LocalPid) -> Option<Reason> {
    let status = read_status(pid).ok()?;
    let has_no_room = is_near_memory_limit(&ResourceLimits::read(pid).ok()?, &status);
    thread_obstacles(&status)
        .into_iter()
        .next()
        .or(has_no_room.then(|| ReasonCode::ResourceLimit.because(MEMORY_LIMIT_REASON)))
}

/// Returns the obstacles to check again once the process is frozen, since they may have arisen during the pre-copy.
///
/// # Errors
/// See [`find`].
pub fn find_while_frozen(pid: impl KernelPid) -> io::Result<Vec<Reason>> {
    let pid = pid.local();
    let status = read_status(pid)?;
    let mut reasons = frozen_obstacles(pid, &status)?;
    reasons.extend(namespace_obstacles(pid, &status)?);
    Ok(reasons)
}

/// Like [`find_while_frozen`], without the obstacles that namespaces are.
///
/// # Errors
/// See [`find`].
pub fn find_for_checkpoint(pid: LocalPid) -> io::Result<Vec<Reason>> {
    frozen_obstacles(pid, &read_status(pid)?)
}

fn frozen_obstacles(pid: LocalPid, status: &str) -> io::Result<Vec<Reason>> {
    let mut reasons = self_imposed_obstacles(pid, status)?;
    // Searching only the children is fast enough to do while the process is frozen.
    reasons.extend(clone_vm::find_vm_sharer(pid, procfs::children(pid)).map(clone_vm_reason));
    Ok(reasons)
}

/// Returns the obstacles of a deputy that has called `execve` and has at most [loaded its libraries](super::loading)
/// since.
///
/// The other checks of [`find_while_frozen`] do not apply. `execve` leaves one thread, no POSIX timers, and a new
/// address space that no process shares, that has no I/O rings, and to which no open `/proc/PID/mem` refers. The
/// remaining descriptors were already open while the previous program was away.
///
/// # Errors
/// See [`find`].
pub fn find_after_exec(pid: LocalPid, state: &StoppedProcess) -> io::Result<Vec<Reason>> {
    let StoppedProcess { status, limits, .. } = state;
    let mut reasons = thread_obstacles(status);
    let of_process =
        process_obstacles(pid, status, limits).into_iter().chain(namespace_obstacles(pid, status)?);
    reasons.extend(of_process);
    Ok(reasons)
}

fn read_status(pid: LocalPid) -> io::Result<String> {
    procfs::read_text(format!("/proc/{pid}/status"))
}

fn clone_vm_reason(sibling: LocalPid) -> Reason {
    ReasonCode::ProcessState
        .because(format!("process {sibling} shares its address space (clone with CLONE_VM)"))
}

/// Returns the obstacles that a program can create by itself at any time.
fn self_imposed_obstacles(pid: LocalPid, status: &str) -> io::Result<Vec<Reason>> {
    let mut reasons = Vec::new();
    let threads = procfs::threads(pid)?;
    // Skip threads that have exited.
    let statuses =
        threads.iter().filter_map(|tid| procfs::read_text(format!("/proc/{pid}/task/{tid}/status")).ok());
    let thread_reasons: BTreeSet<Reason> = statuses.flat_map(|status| thread_obstacles(&status)).collect();
    reasons.extend(thread_reasons);
    reasons.extend(process_obstacles(pid, status, &ResourceLimits::read(pid)?));
    let mut add = |text: &str| reasons.push(ReasonCode::ProcessState.because(text));
    if has_cpu_time_timer(pid) {
        add("it has a timer that counts its CPU time (timer_create)");
    }
    if procfs::state_letter(&format!("{pid}/task/{pid}"))? == 'Z' {
        add("its main thread has ended while other threads still run");
    }
    if threads.len() > SLOTS_MAX as usize {
        add(&format!("it has {} threads; no more than {SLOTS_MAX} can be moved", threads.len()));
    }
    let opened = open_files(pid);
    if let Some(what) = asynchronous_io_in_use(pid, &opened) {
        add(&format!(
            "it uses {what}, whose requests are kernel state that cannot be moved; start it without"
        ));
    }
    if opened.iter().any(|path| path.as_os_str() == format!("/proc/{pid}/mem").as_str()) {
        add("it has its own memory open as a file (/proc/self/mem), and writes to that would not \
             reach the moved process");
    }
    Ok(reasons)
}

/// Returns the process-wide obstacles that `execve` keeps or creates, given the process's `status` file.
fn process_obstacles(pid: LocalPid, status: &str, limits: &ResourceLimits) -> Vec<Reason> {
    let mut reasons = Vec::new();
    if is_32_bit(pid) {
        reasons
            .push(ReasonCode::ProcessState.because("it is a 32-bit program; only 64-bit ones can be moved"));
    }
    // RLIMIT_CPU cannot be enforced, because each node counts only the time spent there.
    if limits.soft(Resource::Cpu).is_some() {
        reasons.push(
            ReasonCode::ResourceLimit
                .because("its CPU time is limited (ulimit -t); start it without the limit"),
        );
    }
    if is_near_memory_limit(limits, status) {
        reasons.push(ReasonCode::ResourceLimit.because(MEMORY_LIMIT_REASON));
    }
    reasons
}

/// Returns the namespaces that keep a process at home, given its `status` file.
fn namespace_obstacles(pid: LocalPid, status: &str) -> io::Result<Vec<Reason>> {
    let mut reasons = Vec::new();
    let pids = procfs::parse_status(status, "NSpid").ok_or(io::ErrorKind::InvalidData)?;
    if pids.split_whitespace().count() > 1 {
        reasons.push(
            ReasonCode::Sandbox.because(
                "it has its own PID namespace, as in a container or after a restore; start it outside",
            ),
        );
    } else if has_new_pid_namespace_for_children(pid) {
        reasons.push(ReasonCode::Sandbox.because(
            "its next child will be the first process of a container (a new PID namespace); start it outside",
        ));
    }
    if has_new_time_namespace_for_children(pid) {
        reasons.push(
            ReasonCode::Sandbox
                .because("it has created a time namespace for its children; move those instead"),
        );
    }
    Ok(reasons)
}

/// Returns the obstacles that each thread has by itself, from its `status` file.
fn thread_obstacles(status: &str) -> Vec<Reason> {
    let value = |key| procfs::parse_status(status, key).unwrap_or_default();
    let mut reasons = Vec::new();
    if !matches!(value("Seccomp"), "" | "0") {
        reasons.push(
            ReasonCode::Sandbox.because("it has a seccomp filter of its own; start it without its sandbox"),
        );
    }
    if value("x86_Thread_features").split_whitespace().any(|feature| feature == "shstk") {
        reasons.push(
            ReasonCode::Sandbox
                .because("it uses a shadow stack; start it with GLIBC_TUNABLES=glibc.cpu.hwcaps=-SHSTK"),
        );
    }
    if !matches!(value("untag_mask"), "" | "0xffffffffffffffff") {
        reasons
            .push(ReasonCode::ProcessState.because("it has tags in its pointers (ARCH_ENABLE_TAGGED_ADDR)"));
    }
    reasons
}

/// Returns whether a process has a userfaultfd open.
pub(crate) fn has_userfaultfd(pid: LocalPid) -> bool {
    open_files(pid).iter().any(|path| path.as_os_str() == "anon_inode:[userfaultfd]")
}

/// Returns whether the process's children will be in a different PID namespace.
fn has_new_pid_namespace_for_children(pid: LocalPid) -> bool {
    let namespace = |name| procfs::namespace(pid, name);
    // The link cannot be read until that namespace has its first process. An exiting process has no namespaces at all.
    namespace("pid_for_children") != namespace("pid") && namespace("mnt").is_some()
}

/// Returns whether the process's future children may have other clocks than it has. A family has one set of clocks.
fn has_new_time_namespace_for_children(pid: LocalPid) -> bool {
    let namespace = |name| procfs::namespace(pid, name);
    // An exiting process has no namespaces.
    namespace("time").zip(namespace("time_for_children")).is_some_and(|(own, children)| own != children)
}

fn has_cpu_time_timer(pid: LocalPid) -> bool {
    // If the kernel lacks this file, such timers cannot be detected.
    let timers = procfs::read_text(format!("/proc/{pid}/timers")).unwrap_or_default();
    let mut clocks =
        timers.lines().filter_map(|line| line.strip_prefix("ClockID: ")?.trim().parse::<i32>().ok());
    clocks.any(|clock| {
        clock < 0 || [libc::CLOCK_PROCESS_CPUTIME_ID, libc::CLOCK_THREAD_CPUTIME_ID].contains(&clock)
    })
}

/// Returns whether the limits leave no room for the deputy's buffers, which it maps before it releases the program's
/// memory. At that point the migration can no longer be undone.
fn is_near_memory_limit(limits: &ResourceLimits, status: &str) -> bool {
    let threads = procfs::parse_status(status, "Threads").and_then(|count| count.parse::<u64>().ok());
    let needed = threads.unwrap_or(1) * SLOT_BYTES + MEMORY_MARGIN_BYTES;
    [(Resource::As, "VmSize"), (Resource::Data, "VmData")].into_iter().any(|(resource, key)| {
        let used = procfs::status_bytes(status, key).unwrap_or(0);
        limits.soft(resource).is_some_and(|limit| limit < used.saturating_add(needed))
    })
}

/// Room for the reserved region's code and scratch memory, and for the recovery area.
const MEMORY_MARGIN_BYTES: u64 = 1 << 20;

/// Returns the link targets of the process's open descriptors.
fn open_files(pid: LocalPid) -> Vec<PathBuf> {
    procfs::descriptors(pid).filter_map(|(_, link)| fs::read_link(link).ok()).collect()
}

const MEMORY_LIMIT_REASON: &str = "it is too close to its memory limit (ulimit -v or -d); raise the limit";

/// Returns whether the ELF header of the process's executable declares it 32-bit.
pub(crate) fn is_32_bit(pid: LocalPid) -> bool {
    let mut class = [0];
    let read = File::open(format!("/proc/{pid}/exe"))
        .and_then(|file| file.read_exact_at(&mut class, ELF_CLASS_OFFSET));
    read.is_ok() && class == [ELF_CLASS_32]
}

fn waits_for_vfork(pid: LocalPid, tid: LocalPid) -> bool {
    let Some(call) = procfs::BlockedCall::read(pid, tid) else { return false };
    let row = u32::try_from(call.nr).ok().and_then(syscalls::row);
    let Some(Route::Special(Special::Clone(flags))) = row.map(|row| row.runs_at) else { return false };
    let flags = match flags {
        CloneFlags::Fixed(flags) => flags.unsigned_abs().into(),
        CloneFlags::InFirstArg => call.args[0],
        CloneFlags::InCloneArgs => {
            let memory = File::open(format!("/proc/{pid}/mem"));
            memory.and_then(|memory| read_words(&memory, call.args[0])).map_or(0, |[flags]| flags)
        }
    };
    flags & libc::CLONE_VFORK as u64 != 0
}

fn asynchronous_io_in_use(pid: LocalPid, opened: &[PathBuf]) -> Option<&'static str> {
    if opened.iter().any(|path| path.as_os_str() == "anon_inode:[io_uring]") {
        return Some("io_uring");
    }
    let maps = procfs::maps(pid).unwrap_or_default();
    maps.iter().find_map(|map| match map.name.as_str() {
        "anon_inode:[io_uring]" => Some("io_uring"),
        "/[aio] (deleted)" | "/[aio]" => Some("asynchronous I/O (io_setup)"),
        _ => None,
    })
}

/// Offset of `EI_CLASS` in an ELF header, and its value for 32-bit files.
const ELF_CLASS_OFFSET: u64 = 4;
const ELF_CLASS_32: u8 = 1;

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};
    use std::time::{Duration, Instant};

    use super::*;

    /// Waits until an obstacle contains `wanted`, which may take a moment, and then kills the child.
    fn expect_obstacle(child: &mut Child, wanted: &str) {
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            let reasons = find(LocalPid::new(child.id())).expect("cannot inspect the child process");
            if reasons.iter().any(|reason| reason.to_string().contains(wanted)) {
                break;
            }
            assert!(Instant::now() < deadline, "{wanted} is not in {reasons:?}");
            std::thread::yield_now();
        }
        child.kill().expect("cannot kill the child");
        child.wait().expect("cannot reap the child");
    }

    fn perl(script: &str) -> Child {
        Command::new("perl").args(["-e", script]).stdin(Stdio::null()).spawn().expect("perl")
    }

    #[test]
    fn an_ordinary_process_has_no_obstacles() {
        let mut sleeper = Command::new("sleep").arg("60").spawn().expect("sleep");
        let reasons = find(LocalPid::new(sleeper.id())).expect("cannot inspect the child process");
        sleeper.kill().expect("cannot kill the child");
        sleeper.wait().expect("cannot reap the child");
        assert_eq!(reasons, []);
    }

    #[test]
    fn a_shadow_stack_is_an_obstacle_only_if_enabled() {
        let status = |enabled| {
            format!(
                "Seccomp:\t0\nx86_Thread_features:\t{enabled}\nx86_Thread_features_locked:\tshstk wrss \n"
            )
        };
        assert_eq!(thread_obstacles(&status("")), []);
        assert!(thread_obstacles(&status("shstk "))[0].to_string().contains("shadow stack"));
    }

    #[test]
    fn tagged_addresses_are_an_obstacle() {
        assert_eq!(thread_obstacles("untag_mask:\t0xffffffffffffffff\n"), []);
        assert_eq!(thread_obstacles("untag_mask:\t0x81ffffffffffffff\n").len(), 1);
    }

    #[test]
    fn memory_limits_must_leave_room_for_each_thread() {
        let is_near = |address_space: &str, data: &str, threads: u32| {
            let limits =
                format!("Max data size  {data}  unlimited\nMax address space  {address_space}  unlimited\n");
            is_near_memory_limit(
                &ResourceLimits::from(limits),
                &format!("VmSize:\t8000 kB\nVmData:\t2000 kB\nThreads:\t{threads}\n"),
            )
        };
        assert!(!is_near("unlimited", "unlimited", 4000));
        assert!(!is_near("10000000", "4000000", 1));
        assert!(is_near("10000000", "unlimited", 3));
        assert!(is_near("unlimited", "2500000", 1));
    }

    #[test]
    fn a_stopped_process_cannot_move() {
        expect_obstacle(&mut perl("kill 'STOP', $$; sleep 60"), "kill -CONT");
    }

    #[test]
    fn a_process_under_seccomp_cannot_move() {
        // prctl(PR_SET_SECCOMP, SECCOMP_MODE_STRICT), which still allows `read`.
        expect_obstacle(&mut perl("syscall(157, 22, 1, 0, 0, 0); sysread(STDIN, $_, 1) while 1"), "seccomp");
    }

    #[test]
    fn a_process_without_room_for_a_page_is_not_frozen() {
        let mut sleeper = Command::new("sleep").arg("60").spawn().expect("sleep");
        let pid = LocalPid::new(sleeper.id());
        while procfs::BlockedCall::read(pid, pid)
            .is_none_or(|call| call.nr.cast_signed() != libc::SYS_clock_nanosleep)
        {
            std::thread::yield_now();
        }
        let before = find_before_freeze(pid);
        let limited = Command::new("prlimit").args(["--as=4096", "--pid", &pid.to_string()]).status();
        let after = find_before_freeze(pid);
        sleeper.kill().expect("cannot kill the child");
        sleeper.wait().expect("cannot reap the child");
        assert_eq!(
            (before, after),
            (None, Some(ReasonCode::ResourceLimit.because(MEMORY_LIMIT_REASON))),
            "{limited:?}"
        );
    }

    #[test]
    #[ignore = "needs io_uring"]
    fn an_io_uring_is_detected() {
        let script = "my $p = \"\\0\" x 120; syscall(425, 4, $p) >= 0 or exec 'sleep', '0'; sleep 60";
        let mut child = perl(script);
        let deadline = Instant::now() + Duration::from_secs(20);
        loop {
            if find(LocalPid::new(child.id()))
                .is_ok_and(|reasons| reasons.iter().any(|reason| reason.to_string().contains("io_uring")))
            {
                break;
            }
            assert!(
                child.try_wait().expect("cannot poll the child's status").is_none(),
                "io_uring_setup failed"
            );
            assert!(Instant::now() < deadline, "the io_uring was not detected");
            std::thread::yield_now();
        }
        child.kill().expect("cannot kill the child");
        child.wait().expect("cannot reap the child");
    }

    #[test]
    fn a_parent_waiting_in_vfork_cannot_move() {
        // vfork(2) in perl would corrupt the parent's stack; clone(CLONE_VFORK) without CLONE_VM does not. The child
        // exits with its parent (PR_SET_PDEATHSIG), even if the parent has already died.
        let mut parent = perl(
            "my $parent = $$; my $child = syscall(56, 0x4000 | 17, 0, 0, 0, 0);
             if ($child == 0) { syscall(157, 1, 9, 0, 0, 0); exit if getppid() != $parent } sleep 60",
        );
        expect_obstacle(&mut parent, "vfork");
    }
}
