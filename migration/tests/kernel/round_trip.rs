//! Migrates a real program into a body on this machine and back into its original process. It tests only the
//! kernel-level steps, without networking or system call forwarding.

use std::fs::{File, OpenOptions};
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::namespaces::{self, Flags};
use machine::sys::ptrace::ResumeMode;
use machine::time_namespace::ClockOffsets;
use migration::arrive::body::{Body, BpfInstruction};
use migration::arrive::cgroups::FamilyCgroups;
use migration::arrive::init::FamilyInitProcess;
use migration::arrive::stub::Stub;
use migration::back::return_home;
use migration::back::staging::StagingMap;
use migration::leave::capture::{InjectionMethod, capture};
use migration::leave::deputize::{ShadowThread, turn_into_deputy};
use migration::leave::freeze::{FrozenProcess, FrozenThread};
use migration::leave::waits::Waits;
use migration::process::call_site::RecoveryArea;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::self_test::SelfTestReport;
use migration::travel::image::ProcessImage;
use migration::travel::layout::{self, InspectedAt};
use migration::travel::pages::{self, DirtyCriterion};
use migration::travel::tracking::{DirtyTracker, ScanPhase, SharedWriteHistory};

/// A seccomp filter that fails every call with EPERM, to show that injected calls do not depend on what the filter
/// allows.
const REFUSE_ALL: [BpfInstruction; 1] = [BpfInstruction { code: 6, jt: 0, jf: 0, k: 0x5_0001 }];

fn cpu_ticks(pid: LocalPid) -> u64 {
    procfs::stat_field(pid, 14).unwrap_or(0)
}

fn open_memory(pid: LocalPid) -> File {
    OpenOptions::new()
        .read(true)
        .write(true)
        .open(format!("/proc/{pid}/mem"))
        .expect("cannot open the process's memory")
}

fn copy_pages(
    from: LocalPid,
    to: &File,
    uffd: Option<&std::os::fd::OwnedFd>,
    image: &ProcessImage,
    criterion: DirtyCriterion,
    skip: impl Iterator<Item = u64>,
) {
    let pagemap = File::open(format!("/proc/{from}/pagemap")).expect("cannot open the pagemap");
    let mut tracker =
        DirtyTracker::new(pagemap, criterion, None, SharedWriteHistory::default(), skip.collect());
    let changes = tracker.scan(&image.layout, ScanPhase::Frozen).expect("cannot scan the pagemap");
    for batch in pages::batches(&changes.send, 256) {
        let data = pages::read(from, &open_memory(from), &batch).expect("cannot read the pages");
        pages::write(to, uffd, &batch, &data).expect("cannot write the pages");
    }
}

fn text_dirty_kib(pid: LocalPid) -> u64 {
    let smaps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).expect("cannot read smaps");
    let mut executable = false;
    let mut dirty = 0;
    for line in smaps.lines() {
        if line.contains("r-xp") {
            executable = true;
        } else if line.split('-').next().is_some_and(|start| u64::from_str_radix(start, 16).is_ok()) {
            executable = false;
        }
        if executable && let Some(value) = line.strip_prefix("Private_Dirty:") {
            dirty += value
                .trim()
                .trim_end_matches(" kB")
                .parse::<u64>()
                .expect("Private_Dirty should be a number");
        }
    }
    dirty
}

/// Returns the parts of `/proc/PID` that must be unchanged after the process has come home.
fn proc_snapshot(pid: LocalPid) -> String {
    let task = pid.to_string();
    let keys = ["TracerPid", "Seccomp", "NoNewPrivs", "SigBlk", "SigCgt", "SigIgn"];
    let status: Vec<_> = keys
        .map(|key| {
            format!("{key} {}", procfs::status_value(&task, key).expect("cannot read the process status"))
        })
        .into();
    format!(
        "{}\n{}",
        std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("cannot read the mappings"),
        status.join("\n")
    )
}

/// Uses a custom harness, because only a single-threaded process can create a family's namespaces.
pub(crate) const TESTS: [(&str, fn()); 6] = [
    ("namespace_creation_failure_is_reported_immediately", namespace_failure),
    ("self_test_succeeds", self_test),
    ("goes_out_and_home_without_affecting_the_program", plain_round_trip),
    ("goes_out_and_home_without_free_space_in_the_text_segment", full_text_segment),
    ("goes_out_and_home_in_a_signal_handler_on_the_alternate_stack", on_alternate_stack),
    ("goes_out_and_home_after_aborted_moves_and_killed_wardens", after_failures),
];

/// With this flag the test binary acts as a warden that captures a process repeatedly until it is killed.
pub(crate) const CAPTURE_LOOP_FLAG: &str = "--look-again-and-again";

/// Starts a shell that moves units from one counter to another until it is stopped, and then prints their sum.
fn busy_shell() -> Child {
    let script = "moved=0 left=4000000 end=0; trap 'echo caught >&2' USR1; trap end=4000000 USR2
        while [ $left -gt $end ]; do moved=$((moved+1)) left=$((left-1)); done; echo $((moved+left)); exit 7";
    let shell = Command::new("/bin/dash")
        .args(["-c", script])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("cannot start dash");
    wait_until_running(LocalPid::new(shell.id()));
    shell
}

fn wait_until_running(pid: LocalPid) {
    let (deadline, ticks) = (Instant::now() + Duration::from_secs(20), cpu_ticks(pid));
    while cpu_ticks(pid) < ticks + 3 {
        assert!(Instant::now() < deadline, "the program uses no CPU time");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn plain_round_trip() {
    let shell = busy_shell();
    round_trip(&shell);
    stop_shell(shell);
}

/// A process in a chroot cannot create a user namespace, which makes `FamilyInitProcess::start` fail.
fn namespace_failure() {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let child =
        namespaces::fork_child(|| {
            namespaces::unshare(Flags::MOUNT).expect("cannot unshare the mount namespace (needs root)");
            namespaces::make_mounts_private().expect("cannot make the mounts private");
            namespaces::bind_mount(Path::new("/"), directory.path())
                .expect("cannot bind-mount the root directory");
            std::os::unix::fs::chroot(directory.path()).expect("cannot chroot");
            std::env::set_current_dir("/").expect("cannot change to the new root");
            let reason = FamilyInitProcess::start(ClockOffsets::default(), &FamilyCgroups::default(), 0)
                .expect_err("starting a family in a chroot should fail")
                .to_string();
            println!("{reason}");
            i32::from(!reason.starts_with(
                "cannot create new namespaces; this needs root (CAP_SYS_ADMIN) outside a chroot: ",
            ))
        });
    let status = namespaces::wait_child(child.expect("cannot fork")).expect("cannot wait for the child");
    assert!(status.success(), "{status}");
}

fn self_test() {
    let SelfTestReport {
        capture_result,
        return_result,
        restore_result,
        is_code_unwritable: is_text_protected,
    } = migration::self_test::run_self_test(&FamilyCgroups::default(), &REFUSE_ALL);
    capture_result.and(return_result).and(restore_result).expect("the self-test failed");
    assert!(!is_text_protected);
}

/// Migrates a static program whose only text page is full to the last byte.
fn full_text_segment() {
    let child = compile_and_start("full.S", FULL_PAGE, &["-nostdlib", "-static"]);
    let maps = procfs::maps(LocalPid::new(child.id())).expect("cannot read the mappings");
    let text = maps
        .iter()
        .find(|map| map.protection & libc::PROT_EXEC.unsigned_abs() != 0)
        .expect("the program should have a text mapping");
    let mut last = [0; 512];
    std::os::unix::fs::FileExt::read_exact_at(
        &open_memory(LocalPid::new(child.id())),
        &mut last,
        text.end - 512,
    )
    .expect("cannot read the program's text");
    assert!(last.iter().all(|byte| *byte != 0), "the text page should have no free space");
    round_trip(&child);
    assert_expected_exit(child);
}

/// Migrates a program while it runs in a signal handler on its alternate stack, as Go threads sometimes do.
fn on_alternate_stack() {
    let child = compile_and_start("handler.c", HANDLER, &["-O1"]);
    round_trip(&child);
    assert_expected_exit(child);
}

/// Compiles and starts a test program, and waits until it is running.
fn compile_and_start(name: &str, text: &str, flags: &[&str]) -> Child {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let (source, program) = (directory.path().join(name), directory.path().join("program"));
    std::fs::write(&source, text).expect("cannot write the source file");
    let status = Command::new("gcc")
        .args(flags)
        .arg("-o")
        .arg(&program)
        .arg(&source)
        .status()
        .expect("cannot run gcc");
    assert!(status.success());
    // Sync the file: a page that is not written back yet would be counted as a dirty private copy.
    File::open(&program).and_then(|file| file.sync_all()).expect("cannot sync the executable");
    let child = Command::new(&program).stdout(Stdio::piped()).spawn().expect("cannot start the test program");
    wait_until_running(LocalPid::new(child.id()));
    child
}

const HANDLER: &str = r#"
#include <signal.h>
#include <unistd.h>
static char area[65536];
static void handler(int signal)
{
    for (volatile unsigned long left = 1500000000; left; left--) {}
    if (write(1, "4000000\n", 8) == 8)
        _exit(7);
}
int main(void)
{
    stack_t stack = { .ss_sp = area, .ss_size = sizeof area };
    struct sigaction action = { .sa_handler = handler, .sa_flags = SA_ONSTACK };
    sigaltstack(&stack, NULL);
    sigaction(SIGUSR1, &action, NULL);
    raise(SIGUSR1);
    return 1;
}
"#;

/// A program that counts for a few seconds and then gives the same output and exit code as the shell script.
const FULL_PAGE: &str = r#"
.globl _start
_start:
    movabs $8000000000, %rbx
1:  dec %rbx
    jnz 1b
    mov $1, %eax
    mov $1, %edi
    lea said(%rip), %rsi
    mov $8, %edx
    syscall
    mov $231, %eax
    mov $7, %edi
    syscall
said: .ascii "4000000\n"
    .balign 4096, 0xcc
"#;

/// Performs the first half of a migration: freezes the process and captures its image.
fn freeze_and_capture(pid: LocalPid, waiter: &Waiter) -> (FrozenProcess, RecoveryArea, ProcessImage) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let (mut frozen, area) = loop {
        let frozen = FrozenProcess::new(pid, waiter).unwrap_or_else(|error| {
            let state = procfs::status_value(&pid.to_string(), "State");
            let status = procfs::stat_field(pid, 52);
            panic!("cannot freeze the program: {error}; state: {state:?}, wait status: {status:?}")
        });
        match RecoveryArea::find_unused(&frozen) {
            Ok(area) => break (frozen, area),
            // Several wardens in a row were killed before the thread ran again, so all recovery areas are still in use.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && Instant::now() < deadline => {
                frozen.thaw()
            }
            Err(error) => panic!("no space for the recovery area: {error}"),
        }
    };
    let (layout, blockers) = layout::read(pid, &InspectedAt::Home).expect("cannot read the layout");
    assert_eq!(blockers, []);
    let image = capture(&mut frozen, layout, InjectionMethod::Recoverable(&area), waiter)
        .expect("cannot capture the image");
    (frozen, area, image)
}

pub(crate) fn capture_in_a_loop(pid: LocalPid) {
    let waiter = Waiter::new().expect("cannot create the waiter");
    loop {
        let (frozen, area, _) = freeze_and_capture(pid, &waiter);
        frozen.thaw();
        area.erase().expect("cannot erase the recovery area");
        println!();
    }
}

/// Checks that recovery areas can be reused, even by a new warden while the thread is still executing one or is in a
/// signal handler that interrupted it.
fn after_failures() {
    let shell = busy_shell();
    let pid = LocalPid::new(shell.id());
    let waiter = Waiter::new().expect("cannot create the waiter");
    let mappings = mapping_summary(pid);
    for round in 0..ABORTED_MOVES {
        let (frozen, area, _) = freeze_and_capture(pid, &waiter);
        frozen.thaw();
        area.erase().unwrap_or_else(|error| panic!("round {round}: {error}"));
    }
    assert!(text_dirty_kib(pid) <= PAGE_KIB, "aborted moves should dirty at most one text page");
    let test_executable = std::env::current_exe().expect("cannot find the test executable");
    let mut used = 0;
    for round in 0.. {
        if round >= KILLED_WARDENS && used > 0 {
            break;
        }
        assert!(round < 20 * KILLED_WARDENS, "no killed warden has left a recovery area in use");
        let mut warden = Command::new(&test_executable)
            .args([CAPTURE_LOOP_FLAG, &pid.to_string()])
            .stdout(Stdio::piped())
            .spawn()
            .expect("cannot start the warden");
        // On a loaded machine, the others may be killed before their first capture.
        if round % 10 == 0 {
            let captures = warden.stdout.as_mut().expect("stdout is piped");
            captures.read_exact(&mut [0]).expect("the warden has captured nothing");
        }
        // Kill it at varying times between its start and its third capture, sometimes right after a signal.
        std::thread::sleep(Duration::from_micros(2_000 + round * 371 % 9_000));
        if round % 3 == 0 {
            machine::sys::signal::kill(pid, 10).expect("cannot send SIGUSR1");
        }
        warden.kill().expect("cannot kill the warden");
        warden.wait().expect("cannot wait for the warden");
        let before = text_dirty_kib(pid);
        let (frozen, area, _) = freeze_and_capture(pid, &waiter);
        frozen.thaw();
        area.erase().expect("cannot erase the recovery area");
        used += u64::from(text_dirty_kib(pid) > before);
    }
    println!("{used} killed wardens left a recovery area that was still in use");
    // A thread that has not run since its warden was killed still has an injected call pending, which may map a page.
    // Let it run, so that the next capture removes that page.
    wait_until_running(pid);
    let (frozen, area, _) = freeze_and_capture(pid, &waiter);
    frozen.thaw();
    area.erase().expect("cannot erase the recovery area");
    assert!(
        text_dirty_kib(pid) <= 4 * PAGE_KIB,
        "at most one page per text mapping of dash (including the vDSO) should be dirty"
    );
    assert_eq!(mapping_summary(pid), mappings, "a killed warden left a mapping");
    round_trip(&shell);
    stop_shell(shell);
}

/// Returns the start, protection and name of each mapping. Sizes are omitted because the heap may grow.
fn mapping_summary(pid: LocalPid) -> Vec<String> {
    let maps = procfs::maps(pid).expect("cannot read the mappings");
    maps.into_iter().map(|map| format!("{:x} {} {}", map.start, map.protection, map.name)).collect()
}

fn stop_shell(shell: Child) {
    let pid = LocalPid::new(shell.id());
    wait_until_running(pid);
    machine::sys::signal::kill(pid, libc::SIGUSR2).expect("cannot send SIGUSR2");
    assert_expected_exit(shell);
}

fn assert_expected_exit(shell: Child) {
    let output = shell.wait_with_output().expect("cannot wait for the program");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "4000000\n");
    assert_eq!(output.status.code(), Some(7));
}

const ABORTED_MOVES: u64 = 20;
const KILLED_WARDENS: u64 = 60;
const PAGE_KIB: u64 = 4;

fn round_trip(shell: &Child) {
    let pid = LocalPid::new(shell.id());
    let waiter = Waiter::new().expect("cannot create the waiter");
    let family = FamilyInitProcess::start(ClockOffsets::default(), &FamilyCgroups::default(), 0)
        .expect("cannot create the family's namespaces (needs root)");
    let before = proc_snapshot(pid);
    let started = Instant::now();
    let (frozen, area, image) = freeze_and_capture(pid, &waiter);
    let reserved_region = ReservedRegion::find(&image.layout).expect("no space for the reserved region");
    let stub = Stub::build(&family, &waiter, image.pid, image.layout.clone(), reserved_region, None)
        .expect("cannot build the stub process");
    copy_pages(
        pid,
        &stub.memory,
        Some(&stub.uffd),
        &image,
        DirtyCriterion::CopyOnWrite,
        area.dirtied_pages(),
    );
    let memory = stub.memory.try_clone().expect("cannot duplicate the descriptor");
    let body = Body::from_stub(stub, &image, (&REFUSE_ALL, None), &family, &waiter)
        .expect("cannot complete the body");
    fill_home_pages(pid, &image, &memory, body.process.uffd_events.uffd());
    let running: Vec<_> = body
        .threads
        .into_iter()
        .map(|thread| thread.task.resume(ResumeMode::Cont, 0).expect("cannot resume the thread"))
        .collect();
    println!("migration out took {:?}", started.elapsed());
    crate::confined::check(body.process.outer_pid, family.uid());
    let (shadows, _) = turn_into_deputy(frozen, &image, Some(&area), reserved_region, &waiter)
        .expect("cannot turn the process into a deputy");
    let rss = procfs::status_value(&pid.to_string(), "VmRSS").expect("cannot read VmRSS");
    println!("deputy: VmRSS {rss}");
    let utime = cpu_ticks(pid);
    wait_until_running(body.process.outer_pid);
    assert_eq!(cpu_ticks(pid), utime, "the original process uses CPU time although its body is away");

    let started = Instant::now();
    let mut threads = Vec::new();
    for task in running {
        task.interrupt().expect("cannot interrupt the thread");
        threads.push(FrozenThread {
            task: waiter.wait_for_stop(task).expect("the thread did not stop").0,
            signal: None,
        });
    }
    let outer = body.process.outer_pid;
    let mut frozen = FrozenProcess { pid: outer, threads, blocked_calls: Waits::default() };
    let (special, shared) = (image.layout.special_vmas.clone(), family.shared().clone());
    let side =
        InspectedAt::Guest { reserved: reserved_region.range(), special, shared, home_shared: Vec::new() };
    let (layout, _) = layout::read(outer, &side).expect("cannot read the layout");
    let home_tids = &[(outer, image.pid)].into();
    let access = InjectionMethod::SyscallThenTrap {
        code: reserved_region.code_address(),
        scratch: reserved_region.scratch_address(),
        home_tids,
    };
    let image = capture(&mut frozen, layout, access, &waiter).expect("cannot capture the image");

    let mut shadows = shadows;
    let leader = shadows.remove(0);
    let mut staging = StagingMap::default();
    let task = return_home::apply_layout(
        pid,
        leader.task,
        (&image.layout, &[]),
        reserved_region,
        &mut staging,
        &waiter,
    );
    shadows.insert(0, ShadowThread { task: task.expect("cannot restore the mappings"), ..leader });
    copy_pages(
        outer,
        &open_memory(pid),
        None,
        &image,
        DirtyCriterion::WrittenSinceFetch,
        [reserved_region.code_address()].into_iter(),
    );
    return_home::restore_and_detach(image, shadows, reserved_region, &waiter)
        .expect("cannot resume the process at home");
    println!("migration home took {:?}", started.elapsed());
    drop(family);
    assert_eq!(proc_snapshot(pid), before);
    assert_eq!(text_dirty_kib(pid), 0);
}

/// Copies all file mappings in full, in place of the guest warden's on-demand fetching.
fn fill_home_pages(pid: LocalPid, image: &ProcessImage, _memory: &File, uffd: std::os::fd::BorrowedFd<'_>) {
    let source = open_memory(pid);
    for vma in
        image.layout.vmas.iter().filter(|vma| vma.backing == migration::travel::image::Backing::HomeFile)
    {
        for addr in (vma.start..vma.end).step_by(4096) {
            let mut page = vec![0; 4096];
            if std::os::unix::fs::FileExt::read_exact_at(&source, &mut page, addr).is_ok() {
                let _ = machine::sys::uffd::copy_pages(uffd, addr, &page, true);
            }
        }
    }
}
