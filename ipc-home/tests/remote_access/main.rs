//! Sends remote accesses to a real deputy, as an honest and as a hostile guest would.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod fixture;
mod robust_lists;

use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use instructions::{CODE_BYTES_MAX, CpuState, STATUS_FLAGS, VectorState};
use ipc_home::confinement::{ConfinementPolicy, Profile};
use ipc_home::deputy::PARKED_TO_IDLE_DELAY;
use ipc_home::protocol::{AccessOutcome, FromBody, RobustListHead, ToBody};
use machine::procfs;
use machine::sys::ptrace;
use machine::sys::signal::{self, bit};
use migration::process::tracee::TraceError;
use migration::travel::image::SignalAction;
use migration::travel::pages::PAGE;

use fixture::{Fixture, PRIVATE, READ_ONLY, SHARED, at};

fn main() {
    let tests: [(&str, fn()); _] = [
        ("a_resent_access_is_executed_once", resent),
        ("forged_accesses_are_refused", forged),
        ("the_guest_chooses_no_control_flags", control_flags),
        ("a_confined_deputy_has_no_remote_access", confined),
        ("an_access_uses_the_vector_registers_of_the_body", vector_registers),
        ("a_faulting_access_leaves_the_signal_state_unchanged", faults),
        ("signals_precede_the_result_and_do_not_cancel_an_access", signals),
        ("a_stopped_deputy_executes_no_access", job_control),
        ("accesses_run_once_in_a_storm_of_signals_and_stops", storm),
        ("a_recall_completes_a_started_access_and_defers_the_next", recall),
        ("locks_held_at_departure_are_released_at_death", robust_lists::held_at_departure),
        ("listed_and_pending_locks_are_released_at_every_end", robust_lists::mirrored),
        ("a_list_head_never_overwrites_a_mapping", robust_lists::forged_address),
    ];
    let trials = tests.map(|(name, test)| {
        libtest_mimic::Trial::test(name, move || {
            test();
            Ok(())
        })
    });
    // A tracer waits for any child, so the tests must not run side by side.
    let arguments =
        libtest_mimic::Arguments { test_threads: Some(1), ..libtest_mimic::Arguments::from_args() };
    libtest_mimic::run(&arguments, trials.into()).exit()
}

/// `lock xadd [rdi], rax`
const XADD: [u8; 5] = [0xf0, 0x48, 0x0f, 0xc1, 0x07];
/// `lock inc qword [rdi]`
const INCREMENT: [u8; 4] = [0xf0, 0x48, 0xff, 0x07];
/// `addsd xmm1, [rdi]`
const ADDSD: [u8; 4] = [0xf2, 0x0f, 0x58, 0x0f];
const SYSCALL: [u8; 2] = [0x0f, 0x05];
const CAUGHT: SignalAction = SignalAction { handler: 0x1000, flags: 0, restorer: 0, mask: 0 };
const IGNORED: SignalAction = SignalAction { handler: 1, ..CAUGHT };

const STORM_PAUSE: Duration = Duration::from_micros(50);
const STORM_INCREMENTS_MIN: u64 = 3000;
const STORM_STOPS_MIN: u32 = 50;

#[track_caller]
fn executed(outcome: AccessOutcome) -> (i64, CpuState) {
    let AccessOutcome::Executed { rip_offset, state } = outcome else { panic!("not executed: {outcome:?}") };
    (rip_offset, *state)
}

fn resent() {
    let mut fixture = Fixture::new();
    fixture.start(&XADD, at(SHARED));
    fixture.seq -= 1;
    let first = fixture.access(&XADD, at(SHARED));
    fixture.seq -= 1;
    assert_eq!(fixture.access(&XADD, at(SHARED)), first);
    let mut expected = at(SHARED);
    expected.general[0] = 0;
    assert_eq!((executed(first), fixture.word(0)), ((5, expected), 1));
    let counts: Vec<u64> =
        fixture.deputy.processes.remote_access_counts().iter().map(|row| row.accesses).collect();
    assert_eq!(
        (counts, fixture.deputy.counts.executed, fixture.deputy.counts.with_side_effects),
        (vec![1], 1, 1)
    );
}

fn forged() {
    let mut fixture = Fixture::new();
    let (region, arguments) = (fixture.region, fixture.image.mm_fields.arg_start);
    for address in [0, PRIVATE, PRIVATE - 4, SHARED - 4, arguments, region.scratch_address(), u64::MAX - 3] {
        assert_eq!(fixture.access(&XADD, at(address)), AccessOutcome::NeedsHome, "{address:x}");
    }
    let oversize = [&XADD[..], &[0x90; CODE_BYTES_MAX]].concat();
    // `int 0x80`, `call [rdi]`, `jmp [rdi]`, `mov fs:[rdi], eax`, `rep stosb`, `mov rsp, [rdi]`
    let others: [&[u8]; 6] = [
        &[0xcd, 0x80],
        &[0xff, 0x17],
        &[0xff, 0x27],
        &[0x64, 0x89, 0x07],
        &[0xf3, 0xaa],
        &[0x48, 0x8b, 0x27],
    ];
    for code in [&[][..], &SYSCALL, &XADD[..4], &oversize].into_iter().chain(others) {
        assert_eq!(fixture.access(code, at(SHARED)), AccessOutcome::NeedsHome, "{code:x?}");
    }
    assert_eq!((fixture.word(0), fixture.deputy.counts.executed), (0, 0));

    // Whatever follows an admitted instruction is not executed.
    let (rip_offset, _) = executed(fixture.access(&[&XADD[..], &SYSCALL, &XADD].concat(), at(SHARED)));
    assert_eq!((rip_offset, fixture.word(0)), (5, 1));

    fixture.seq += 1;
    let flags = (libc::MAP_PRIVATE | libc::MAP_FIXED).unsigned_abs().into();
    fixture.send(FromBody::MapFile { seq: fixture.seq, args: [SHARED, 1, 3, flags, 1, 0] });
    assert!(matches!(fixture.next_message(), ToBody::CallResult { result, .. } if result > 0));
    assert_eq!(fixture.access(&XADD, at(SHARED + 8)), AccessOutcome::NeedsHome);
    fixture.seq += 1;
    fixture.send(FromBody::Unmap { seq: fixture.seq, start: READ_ONLY, end: READ_ONLY + PAGE });
    assert!(matches!(fixture.next_message(), ToBody::CallResult { result: 0, .. }));
    assert_eq!(fixture.deputy.processes.remote_access_counts(), []);
}

fn control_flags() {
    let mut fixture = Fixture::new();
    // The trap flag would stop the thread, and the alignment check would make this access fault.
    let (_, state) = executed(fixture.access(&XADD, CpuState { flags: u64::MAX, ..at(SHARED + 1) }));
    assert_eq!((state.flags, fixture.word(1)), (!STATUS_FLAGS, 1));
    assert_eq!(ptrace::registers(fixture.pid).unwrap().eflags, 0x202);
}

fn confined() {
    let mut fixture = Fixture::new();
    fixture.deputy.policy.confine(ConfinementPolicy { profile: Profile::Compute, start_dir: "/".into() });
    fixture.send(FromBody::RobustList(RobustListHead {
        address: PAGE,
        first: SHARED,
        futex_offset: 0,
        pending: 0,
    }));
    assert_eq!(fixture.access(&XADD, at(SHARED)), AccessOutcome::NeedsHome);
    assert!(!fixture.deputy.is_home_shared(fixture.pid, SHARED..SHARED + 4));
    assert_eq!((fixture.word(0), ptrace::robust_list(fixture.pid).unwrap().0), (0, 0));
}

fn vector_registers() {
    let mut fixture = Fixture::new();
    fixture::write_words(&fixture.object, 0, &[1.5f64.to_bits()]);
    let with = |value: f64, mxcsr| {
        let mut xmm = [[7; 16]; 16];
        xmm[1][..8].copy_from_slice(&value.to_le_bytes());
        CpuState { vector: Some(Box::new(VectorState { xmm, mxcsr })), ..at(SHARED) }
    };
    assert_eq!(executed(fixture.access(&ADDSD, with(2.0, 0x7f80))), (4, with(3.5, 0x7f80)));
    assert_eq!(fixture.access(&ADDSD, with(2.0, u32::MAX)), AccessOutcome::NeedsHome);
    assert_eq!(fixture.access(&ADDSD, at(SHARED)), AccessOutcome::NeedsHome);
    // An inexact sum faults if its exception is unmasked.
    assert_eq!(fixture.access(&ADDSD, with(1e300, 0)), AccessOutcome::NeedsHome);
}

fn faults() {
    let mut fixture = Fixture::new();
    fixture.send(FromBody::SignalAction(libc::SIGBUS, IGNORED));
    fixture.send(FromBody::SignalAction(libc::SIGSEGV, CAUGHT));
    fixture.send(FromBody::SignalMask(bit(libc::SIGSEGV) | bit(libc::SIGBUS) | bit(libc::SIGTRAP)));
    signal::kill(fixture.pid, libc::SIGSEGV).unwrap();
    let before = procfs::signals(fixture.pid).unwrap();
    assert_eq!(fixture.access(&XADD, at(READ_ONLY)), AccessOutcome::NeedsHome);
    // `mov rax, [rdi]` succeeds before the store faults.
    let (rip_offset, state) =
        executed(fixture.access(&[&[0x48, 0x8b, 0x07], &XADD[..]].concat(), at(READ_ONLY)));
    assert_eq!((rip_offset, state.general[0]), (3, 0));
    fixture.object.set_len(0).unwrap();
    assert_eq!(fixture.access(&XADD, at(SHARED)), AccessOutcome::NeedsHome);
    fixture.object.set_len(PAGE).unwrap();
    executed(fixture.access(&XADD, at(SHARED)));
    assert_eq!(procfs::signals(fixture.pid).unwrap(), before);
}

fn signals() {
    let mut fixture = Fixture::new();
    let sent = [libc::SIGTRAP, libc::SIGBUS, libc::SIGUSR1];
    sent.into_iter().for_each(|number| fixture.send(FromBody::SignalAction(number, CAUGHT)));
    executed(fixture.access(&XADD, at(SHARED)));
    // The thread is parked, so these stay pending until its next access starts.
    for number in sent.into_iter().chain([libc::SIGWINCH]) {
        signal::kill(fixture.pid, number).unwrap();
    }
    fixture.start(&XADD, at(SHARED));
    for number in sent {
        let ToBody::Signal { info, .. } = fixture.next_message() else {
            panic!("signal {number} is missing")
        };
        assert_eq!(i32::from(info[0]), number);
    }
    executed(fixture.outcome());
    // None of the signals has been acknowledged.
    executed(fixture.access(&XADD, at(SHARED)));
    assert_eq!(fixture.word(0), 3);
}

fn job_control() {
    let mut fixture = Fixture::new();
    signal::kill(fixture.pid, libc::SIGSTOP).unwrap();
    fixture.start(&XADD, at(SHARED));
    assert_eq!((fixture.next_message(), fixture.outcome()), (ToBody::Stop, AccessOutcome::Retry));
    assert_eq!((fixture.access(&XADD, at(SHARED)), fixture.word(0)), (AccessOutcome::Retry, 0));
    signal::kill(fixture.pid, libc::SIGCONT).unwrap();
    assert_eq!(fixture.next_message(), ToBody::Continue);
    executed(fixture.access(&XADD, at(SHARED)));
    assert_eq!(fixture.word(0), 1);
}

fn storm() {
    let mut fixture = Fixture::new();
    fixture.send(FromBody::SignalAction(libc::SIGUSR1, CAUGHT));
    fixture.send(FromBody::SignalAction(libc::SIGBUS, CAUGHT));
    let (pid, code) = (fixture.pid, INCREMENT.repeat(3));
    let (stop, stopped) = mpsc::channel::<()>();
    let sender = thread::spawn(move || {
        for number in [libc::SIGUSR1, libc::SIGSTOP, libc::SIGCONT, libc::SIGBUS].into_iter().cycle() {
            if stopped.recv_timeout(STORM_PAUSE) != Err(RecvTimeoutError::Timeout) {
                return;
            }
            signal::kill(pid, number).unwrap();
        }
    });
    let (mut increments, mut stops) = (0, 0);
    while increments < STORM_INCREMENTS_MIN || stops < STORM_STOPS_MIN {
        // Every fourth access faults.
        let address = if fixture.seq.is_multiple_of(4) { READ_ONLY } else { SHARED };
        fixture.start(&code, at(address));
        let outcome = loop {
            match fixture.next_message() {
                ToBody::AccessResult { outcome, .. } => break outcome,
                ToBody::Signal { number, .. } => fixture.send(FromBody::SignalAck(number)),
                message => stops += u32::from(message == ToBody::Stop),
            }
        };
        match outcome {
            AccessOutcome::Executed { rip_offset, .. } => {
                increments += rip_offset.cast_unsigned() / INCREMENT.len() as u64
            }
            AccessOutcome::NeedsHome => assert_eq!(address, READ_ONLY),
            AccessOutcome::Retry => fixture.handle_event(),
        }
        assert_eq!(fixture.word(0), increments);
    }
    drop(stop);
    sender.join().unwrap();
}

fn recall() {
    let mut fixture = Fixture::new();
    fixture.start(&XADD, at(SHARED));
    fixture.send(FromBody::InterruptCall { seq: fixture.seq });
    fixture.deputy.recall().unwrap();
    executed(fixture.outcome());
    assert_eq!(fixture.access(&XADD, at(SHARED)), AccessOutcome::Retry);
    fixture.deputy.cancel_recall();
    fixture.start(&XADD, at(SHARED));
    fixture.deputy.with_any_thread_stopped(fixture.pid, Ok::<_, TraceError>).unwrap();
    executed(fixture.outcome());

    // An idle thread must be woken first, so its access is still queued.
    fixture.deputy.run_timers(Instant::now() + PARKED_TO_IDLE_DELAY);
    fixture.start(&XADD, at(SHARED));
    fixture.deputy.recall().unwrap();
    assert_eq!((fixture.outcome(), fixture.word(0)), (AccessOutcome::Retry, 2));
}
