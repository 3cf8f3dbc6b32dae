//! A real deputy with one page of home-shared memory, for which the test acts as the guest.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use instructions::CpuState;
use ipc_home::deputy::{Deputy, Effect, FileLeases, SharedMemory};
use ipc_home::protocol::{AccessOutcome, FromBody, RemoteAccess, ToBody};
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::wait;
use migration::leave::capture::{InjectionMethod, capture};
use migration::leave::deputize::turn_into_deputy;
use migration::leave::freeze::{FrozenProcess, FrozenThread};
use migration::process::call_site::RecoveryArea;
use migration::process::remote::Injector;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::Waiter;
use migration::travel::image::{Backing, ProcessImage};
use migration::travel::layout::{self, InspectedAt};
use migration::travel::pages::PAGE;

/// Address of the home-shared page.
pub(crate) const SHARED: u64 = 0x2000_0000;
/// Address of a private, writable mapping of the same file, directly after the home-shared page.
pub(crate) const PRIVATE: u64 = SHARED + PAGE;
/// Address of a read-only home-shared mapping of the same file.
pub(crate) const READ_ONLY: u64 = 0x3000_0000;

pub(crate) struct Fixture {
    pub(crate) deputy: Deputy,
    pub(crate) pid: LocalPid,
    pub(crate) image: ProcessImage,
    pub(crate) region: ReservedRegion,
    /// The shared memory object.
    pub(crate) object: File,
    pub(crate) seq: u64,
    child: Child,
}

impl Fixture {
    pub(crate) fn new() -> Fixture {
        Fixture::prepared(|_, _, _| ())
    }

    /// Calls `prepare` with the frozen program's image and memory and the object, before the program becomes a deputy.
    pub(crate) fn prepared(prepare: impl FnOnce(&ProcessImage, &File, &File)) -> Fixture {
        let waiter = Rc::new(Waiter::new().unwrap());
        let object = tempfile::tempfile_in("/dev/shm").unwrap();
        object.set_len(PAGE).unwrap();
        let mut command = Command::new("cat");
        let child = command.stdin(Stdio::piped()).stdout(object.try_clone().unwrap()).spawn().unwrap();
        let pid = LocalPid::new(child.id());
        wait_until("cat to read", || {
            procfs::read_text(format!("/proc/{pid}/syscall")).unwrap().starts_with("0 0x0 ")
        });
        let mut frozen = FrozenProcess::new(pid, &waiter).unwrap();
        let area = RecoveryArea::find_unused(&frozen).unwrap();
        let mut remote = Injector::with_recovery(&waiter, frozen.threads.remove(0).task, &area).unwrap();
        let writable = libc::PROT_READ | libc::PROT_WRITE;
        for (address, protection, kind) in [
            (SHARED, writable, libc::MAP_SHARED),
            (PRIVATE, writable, libc::MAP_PRIVATE),
            (READ_ONLY, libc::PROT_READ, libc::MAP_SHARED),
        ] {
            let [protection, flags] =
                [protection, kind | libc::MAP_FIXED].map(|bits| bits.unsigned_abs().into());
            remote.call_checked("mapping", libc::SYS_mmap, [address, PAGE, protection, flags, 1, 0]).unwrap();
        }
        frozen.threads.push(FrozenThread { task: remote.restore().unwrap(), signal: None });
        let (mut layout, _) = layout::read(pid, &InspectedAt::Home).unwrap();
        let shared = layout.vmas.iter_mut().filter(|vma| [SHARED, READ_ONLY].contains(&vma.start));
        shared.for_each(|vma| vma.backing = Backing::HomeShared);
        let region = ReservedRegion::find(&layout).unwrap();
        let image = capture(&mut frozen, layout, InjectionMethod::Recoverable(&area), &waiter).unwrap();
        prepare(&image, &open_memory(pid), &object);
        let shadows = turn_into_deputy(frozen, &image, Some(&area), region, &waiter).unwrap();
        let mut deputy = Deputy::new(region, waiter, SharedMemory::default(), FileLeases::default());
        deputy.adopt_process(&image, shadows).unwrap();
        Fixture { deputy, pid, image, region, object, seq: 0, child }
    }

    pub(crate) fn send(&mut self, message: FromBody) {
        self.deputy.on_body_message(self.pid, message, Bytes::new());
    }

    /// Sends an access with the next sequence number.
    pub(crate) fn start(&mut self, code: &[u8], state: CpuState) {
        self.seq += 1;
        let access = Box::new(RemoteAccess { code: code.to_vec(), state });
        self.send(FromBody::RemoteAccess { seq: self.seq, access });
    }

    /// Runs an access whose result must be the next message.
    #[track_caller]
    pub(crate) fn access(&mut self, code: &[u8], state: CpuState) -> AccessOutcome {
        self.start(code, state);
        self.outcome()
    }

    #[track_caller]
    pub(crate) fn outcome(&mut self) -> AccessOutcome {
        match self.next_message() {
            ToBody::AccessResult { seq, outcome } if seq == self.seq => outcome,
            other => panic!("expected the result of access {}, got {other:?}", self.seq),
        }
    }

    /// Acts as the warden until the deputy has a message for the body.
    pub(crate) fn next_message(&mut self) -> ToBody {
        let mut found = None;
        wait_until("a message from the deputy", || {
            match self.deputy.next_effect() {
                Some(Effect::SendToBody { message, .. }) => found = Some(message),
                Some(_) => {}
                None => self.handle_event(),
            }
            found.is_some()
        });
        found.unwrap()
    }

    pub(crate) fn handle_event(&mut self) {
        self.deputy.run_timers(Instant::now());
        if let Some(event) = wait::poll_task(self.pid).unwrap() {
            self.deputy.on_wait_event(self.pid, event);
        }
    }

    pub(crate) fn word(&self, offset: u64) -> u64 {
        let mut word = [0; 8];
        self.object.read_exact_at(&mut word, offset).unwrap();
        u64::from_le_bytes(word)
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        assert_eq!(self.child.wait().unwrap().signal(), Some(libc::SIGKILL));
    }

    /// Acts as the warden until the deputy has exited.
    pub(crate) fn wait_for_exit(&mut self) {
        wait_until("the deputy to exit", || {
            self.handle_event();
            self.deputy.is_empty()
        });
    }
}

/// Returns registers with `rdi` at this address, 1 in `rax`, and a different value in each of the others.
pub(crate) fn at(address: u64) -> CpuState {
    let mut general = std::array::from_fn(|index| 0x100 + index as u64);
    (general[0], general[7]) = (1, address);
    CpuState { general, flags: 0, vector: None }
}

pub(crate) fn open_memory(pid: LocalPid) -> File {
    File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).unwrap()
}

pub(crate) fn write_words(file: &File, at: u64, words: &[u64]) {
    file.write_all_at(&words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>(), at).unwrap();
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::yield_now();
    }
}

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
