//! Migrates a real program into a body on this machine and back into its original process. It tests only the
//! kernel-level steps, without networking or system call forwarding.

mod common;
mod confined;

use std::fs::{File, OpenOptions};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use migration::arrive::body::{Body, FilterInstruction};
use migration::arrive::groups::Groups;
use migration::arrive::init::{ClockOffsets, FamilyInit};
use migration::arrive::vessel::Vessel;
use migration::back::homecoming;
use migration::back::staging::Staging;
use migration::leave::capture::{Access, capture};
use migration::leave::deputize::{ShadowThread, deputize};
use migration::leave::freeze::{Frozen, FrozenThread};
use migration::leave::waits::Waits;
use migration::process::foothold::Foothold;
use migration::process::landing::HealingArea;
use migration::process::tracee::Waiter;
use migration::procfs;
use migration::sys::namespaces::{self, Flags};
use migration::sys::ptrace::Resume;
use migration::travel::image::ProcessImage;
use migration::travel::layout::{self, Side};
use migration::travel::pages::{self, Changed};
use migration::trial::Trial;

/// A seccomp filter that fails every call with EPERM, to show that injected calls do not depend on what the filter
/// allows.
const REFUSE_ALL: [FilterInstruction; 1] = [FilterInstruction { code: 6, jt: 0, jf: 0, k: 0x5_0001 }];

fn cpu_ticks(pid: u32) -> u64 {
    procfs::stat_field(pid, 14).unwrap_or(0)
}

fn memory_of(pid: u32) -> File {
    OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/mem")).expect("cannot open the process's memory")
}

fn copy_pages(
    from: u32,
    to: &File,
    uffd: Option<&std::os::fd::OwnedFd>,
    image: &ProcessImage,
    changed: Changed,
    skip: impl Iterator<Item = u64>,
) {
    let pagemap = File::open(format!("/proc/{from}/pagemap")).expect("cannot open the pagemap");
    let runs = pages::content(&pagemap, &image.layout, changed).expect("cannot scan the pagemap");
    let runs = skip.fold(runs, pages::without);
    for batch in pages::batches(&runs, 256) {
        let data = pages::read(from, &memory_of(from), &batch).expect("cannot read the pages");
        pages::write(to, uffd, &batch, &data).expect("cannot write the pages");
    }
}

fn text_dirty_kib(pid: u32) -> u64 {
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
            dirty += value.trim().trim_end_matches(" kB").parse::<u64>().expect("Private_Dirty should be a number");
        }
    }
    dirty
}

/// Returns the parts of `/proc/PID` that must be unchanged after the process has come home.
fn traces(pid: u32) -> String {
    let task = pid.to_string();
    let keys = ["TracerPid", "Seccomp", "NoNewPrivs", "SigBlk", "SigCgt", "SigIgn"];
    let status: Vec<_> =
        keys.map(|key| format!("{key} {}", procfs::status_value(&task, key).expect("cannot read the process status"))).into();
    format!("{}\n{}", std::fs::read_to_string(format!("/proc/{pid}/maps")).expect("cannot read the mappings"), status.join("\n"))
}

/// Uses a custom harness, because only a single-threaded process can create a family's namespaces.
fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [verb, pid] = arguments.as_slice()
        && verb == LOOK
    {
        return look_again_and_again(pid.parse().expect("the argument should be a PID"));
    }
    common::run(&TESTS);
}

const TESTS: [(&str, fn()); 6] = [
    ("namespace_creation_failure_is_reported_immediately", without_a_place),
    ("self_test_succeeds", trial),
    ("goes_out_and_home_without_affecting_the_program", untroubled),
    ("goes_out_and_home_without_free_space_in_the_text_segment", without_room),
    ("goes_out_and_home_in_a_signal_handler_on_the_alternate_stack", on_its_alternate_stack),
    ("goes_out_and_home_after_aborted_moves_and_killed_wardens", after_failures),
];

/// With this flag the test binary acts as a warden that captures a process repeatedly until it is killed.
const LOOK: &str = "--look-again-and-again";

fn busy_shell() -> Child {
    let script =
        "i=0; trap 'echo caught >&2' USR1; while [ $i -lt 4000000 ]; do i=$((i+1)); done; echo $i; exit 7";
    let shell = Command::new("/bin/dash")
        .args(["-c", script])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("cannot start dash");
    wait_for_work(shell.id());
    shell
}

fn wait_for_work(pid: u32) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while cpu_ticks(pid) < 3 {
        assert!(Instant::now() < deadline, "the program never used any CPU time");
        std::thread::yield_now();
    }
}

fn untroubled() {
    let shell = busy_shell();
    goes_out_and_home(&shell);
    ends_well(shell);
}

/// A process in a chroot cannot create a user namespace, which makes `FamilyInit::start` fail.
fn without_a_place() {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let child = namespaces::fork_child(|| {
        namespaces::unshare(Flags::MOUNT).expect("cannot unshare the mount namespace (needs root)");
        namespaces::make_mounts_private().expect("cannot make the mounts private");
        namespaces::bind(Path::new("/"), directory.path()).expect("cannot bind-mount the root directory");
        std::os::unix::fs::chroot(directory.path()).expect("cannot chroot");
        std::env::set_current_dir("/").expect("cannot change to the new root");
        let reason = FamilyInit::start(ClockOffsets::default(), &Groups::default(), 0)
            .expect_err("starting a family in a chroot should fail")
            .to_string();
        println!("{reason}");
        i32::from(!reason.starts_with("cannot create new namespaces; this needs root (CAP_SYS_ADMIN): "))
    });
    let started = Instant::now();
    let status = namespaces::wait_child(child.expect("cannot fork")).expect("cannot wait for the child");
    assert!(status.success() && started.elapsed() < Duration::from_secs(5), "{status}");
}

fn trial() {
    let Trial { leaves, comes, is_text_protected } = migration::trial::make(&Groups::default(), &REFUSE_ALL);
    assert_eq!((leaves, comes, is_text_protected), (Ok(()), Ok(()), false));
}

/// Migrates a static program whose only text page is full to the last byte.
fn without_room() {
    let child = built("full.S", FULL_PAGE, &["-nostdlib", "-static"]);
    let maps = procfs::maps(child.id()).expect("cannot read the mappings");
    let text = maps.iter().find(|map| map.protection & libc::PROT_EXEC.unsigned_abs() != 0).expect("the program should have a text mapping");
    let mut last = [0; 512];
    std::os::unix::fs::FileExt::read_exact_at(&memory_of(child.id()), &mut last, text.end - 512)
        .expect("cannot read the program's text");
    assert!(last.iter().all(|byte| *byte != 0), "the text page should have no free space");
    goes_out_and_home(&child);
    ends_well(child);
}

/// Migrates a program while it runs in a signal handler on its alternate stack, as Go threads sometimes do.
fn on_its_alternate_stack() {
    let child = built("handler.c", HANDLER, &["-O1"]);
    goes_out_and_home(&child);
    ends_well(child);
}

/// Compiles and starts a test program, and waits until it is running.
fn built(name: &str, text: &str, flags: &[&str]) -> Child {
    let directory = tempfile::tempdir().expect("cannot create a temporary directory");
    let (source, program) = (directory.path().join(name), directory.path().join("program"));
    std::fs::write(&source, text).expect("cannot write the source file");
    let built = Command::new("gcc").args(flags).arg("-o").arg(&program).arg(&source).status().expect("cannot run gcc");
    assert!(built.success());
    // Sync the file: a page that is not written back yet would be counted as a dirty private copy.
    File::open(&program).and_then(|file| file.sync_all()).expect("cannot sync the executable");
    let child = Command::new(&program).stdout(Stdio::piped()).spawn().expect("cannot start the test program");
    wait_for_work(child.id());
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
fn look(pid: u32, waiter: &Waiter) -> (Frozen, HealingArea, ProcessImage) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let (mut frozen, area) = loop {
        let frozen = Frozen::new(pid, waiter).unwrap_or_else(|error| {
            let state = procfs::status_value(&pid.to_string(), "State");
            let status = procfs::stat_field(pid, 52);
            panic!("cannot freeze the program: {error}; state: {state:?}, wait status: {status:?}")
        });
        match HealingArea::find_unused(&frozen) {
            Ok(area) => break (frozen, area),
            // Several wardens in a row were killed before the thread ran again, so all healing areas are still in use.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && Instant::now() < deadline => {
                frozen.thaw()
            }
            Err(error) => panic!("no space for the healing area: {error}"),
        }
    };
    let (layout, ties) = layout::read(pid, &Side::Home).expect("cannot read the layout");
    assert_eq!(ties, []);
    let image = capture(&mut frozen, layout, Access::Healing(&area), waiter).expect("cannot capture the image");
    (frozen, area, image)
}

fn look_again_and_again(pid: u32) {
    let waiter = Waiter::new().expect("cannot create the waiter");
    loop {
        let (frozen, area, _) = look(pid, &waiter);
        frozen.thaw();
        area.erase().expect("cannot erase the healing area");
    }
}

/// Checks that healing areas can be reused, even by a new warden while the thread is still executing one or is in a
/// signal handler that interrupted it.
fn after_failures() {
    let shell = busy_shell();
    let pid = shell.id();
    let waiter = Waiter::new().expect("cannot create the waiter");
    let mappings = names(pid);
    for round in 0..ABORTED {
        let (frozen, area, _) = look(pid, &waiter);
        frozen.thaw();
        area.erase().unwrap_or_else(|error| panic!("round {round}: {error}"));
    }
    assert!(text_dirty_kib(pid) <= PAGE_KIB, "aborted moves should dirty at most one text page");
    let this = std::env::current_exe().expect("cannot find the test executable");
    let mut used = 0;
    for round in 0..KILLED {
        let mut warden = Command::new(&this).args([LOOK, &pid.to_string()]).spawn().expect("cannot start the warden");
        // Kill it at varying times between its start and its third capture, sometimes right after a signal.
        std::thread::sleep(Duration::from_micros(2_000 + round * 371 % 9_000));
        if round % 3 == 0 {
            migration::sys::signal::kill(pid, 10).expect("cannot send SIGUSR1");
        }
        warden.kill().expect("cannot kill the warden");
        warden.wait().expect("cannot wait for the warden");
        let before = text_dirty_kib(pid);
        let (frozen, area, _) = look(pid, &waiter);
        frozen.thaw();
        area.erase().expect("cannot erase the healing area");
        used += u64::from(text_dirty_kib(pid) > before);
    }
    println!("{used} of {KILLED} killed wardens left a healing area that was still in use");
    // A thread that has not run since its warden was killed still has an injected call pending, which may map a page.
    // Let it run, so that the next capture removes that page.
    let (deadline, ticks) = (Instant::now() + Duration::from_secs(20), cpu_ticks(pid));
    while cpu_ticks(pid) < ticks + 2 {
        assert!(Instant::now() < deadline, "dash stopped using CPU time");
        std::thread::yield_now();
    }
    let (frozen, area, _) = look(pid, &waiter);
    frozen.thaw();
    area.erase().expect("cannot erase the healing area");
    assert!(text_dirty_kib(pid) <= 4 * PAGE_KIB, "at most one page per text mapping of dash (including the vDSO) should be dirty");
    assert_eq!(names(pid), mappings, "a killed warden left a mapping");
    goes_out_and_home(&shell);
    ends_well(shell);
}

/// Returns the start, protection and name of each mapping. Sizes are omitted because the heap may grow.
fn names(pid: u32) -> Vec<String> {
    let maps = procfs::maps(pid).expect("cannot read the mappings");
    maps.into_iter().map(|map| format!("{:x} {} {}", map.start, map.protection, map.name)).collect()
}

fn ends_well(shell: Child) {
    let output = shell.wait_with_output().expect("cannot wait for the program");
    assert_eq!(String::from_utf8_lossy(&output.stdout), "4000000\n");
    assert_eq!(output.status.code(), Some(7));
}

const ABORTED: u64 = 20;
const KILLED: u64 = 60;
const PAGE_KIB: u64 = 4;

fn goes_out_and_home(shell: &Child) {
    let pid = shell.id();
    let waiter = Waiter::new().expect("cannot create the waiter");
    let family = FamilyInit::start(ClockOffsets::default(), &Groups::default(), 0)
        .expect("cannot create the family's namespaces (needs root)");
    let deadline = Instant::now() + Duration::from_secs(20);
    let before = traces(pid);
    let started = Instant::now();
    let (frozen, area, image) = look(pid, &waiter);
    let foothold = Foothold::find(&image.layout).expect("no space for the reserved region");
    let vessel =
        Vessel::build(&family, &waiter, pid, image.layout.clone(), foothold, None).expect("cannot build the stub process");
    copy_pages(pid, &vessel.memory, Some(&vessel.uffd), &image, Changed::Copied, area.pages());
    let memory = vessel.memory.try_clone().expect("cannot duplicate the descriptor");
    let body = Body::complete(vessel, &image, &REFUSE_ALL, &family, &waiter).expect("cannot complete the body");
    fill_home_pages(pid, &image, &memory, body.vessel.reports.uffd());
    let running: Vec<_> = body
        .threads
        .into_iter()
        .map(|thread| thread.task.resume(Resume::Cont, 0).expect("cannot resume the thread"))
        .collect();
    println!("migration out took {:?}", started.elapsed());
    confined::check(body.vessel.outer, family.user());
    let (shadows, _) = deputize(frozen, &image, &area, foothold, &waiter).expect("cannot turn the process into a deputy");
    let rss = procfs::status_value(&pid.to_string(), "VmRSS").expect("cannot read VmRSS");
    println!("deputy: VmRSS {rss}");
    let (utime, away) = (cpu_ticks(pid), cpu_ticks(body.vessel.outer));
    while cpu_ticks(body.vessel.outer) < away + 3 {
        assert!(Instant::now() < deadline, "the body uses no CPU time");
        std::thread::yield_now();
    }
    assert_eq!(cpu_ticks(pid), utime, "the original process uses CPU time although its body is away");

    let started = Instant::now();
    let mut threads = Vec::new();
    for task in running {
        task.interrupt().expect("cannot interrupt the thread");
        threads.push(FrozenThread { task: waiter.next(task).expect("the thread did not stop").0, signal: None });
    }
    let outer = body.vessel.outer;
    let mut frozen = Frozen { pid: outer, threads, waits: Waits::default() };
    let (special, shared) = (image.layout.special.clone(), family.shared().clone());
    let side = Side::Guest { own: foothold.range(), special, shared };
    let (layout, _) = layout::read(outer, &side).expect("cannot read the layout");
    let access = Access::Trap { code: foothold.code(), scratch: foothold.scratch() };
    let mut image = capture(&mut frozen, layout, access, &waiter).expect("cannot capture the image");
    image.pid = pid;
    image.threads[0].tid = pid;
    let mut shadows = shadows;
    let leader = shadows.remove(0);
    let mut staging = Staging::default();
    let task = homecoming::lay_out(pid, leader.task, (&image.layout, &[]), foothold, &mut staging, &waiter);
    shadows.insert(0, ShadowThread { task: task.expect("cannot restore the mappings"), ..leader });
    copy_pages(outer, &memory_of(pid), None, &image, Changed::Written, [foothold.code()].into_iter());
    homecoming::let_go(image, shadows, foothold, &waiter).expect("cannot resume the process at home");
    println!("migration home took {:?}", started.elapsed());
    drop(family);
    assert_eq!(traces(pid), before);
    assert_eq!(text_dirty_kib(pid), 0);
}

/// Copies all file mappings in full, in place of the guest warden's on-demand fetching.
fn fill_home_pages(pid: u32, image: &ProcessImage, _memory: &File, uffd: std::os::fd::BorrowedFd<'_>) {
    let source = memory_of(pid);
    for vma in image.layout.vmas.iter().filter(|vma| vma.backing == migration::travel::image::Backing::Home) {
        for addr in (vma.start..vma.end).step_by(4096) {
            let mut page = vec![0; 4096];
            if std::os::unix::fs::FileExt::read_exact_at(&source, &mut page, addr).is_ok() {
                let _ = migration::sys::uffd::copy(uffd, addr, &page, true);
            }
        }
    }
}
