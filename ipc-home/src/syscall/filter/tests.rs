use super::bpf::{
    ADD_X, AND_K, COPY_A_TO_X, JA, JEQ_K, JGE_K, LD_MEM, LD_W_ABS, LSH_K, OR_X, RET_K, RSH_K, ST,
};
use super::*;
use crate::syscall::classify::classify;
use crate::syscall::table::calls;
use crate::syscall::vocabulary::{Special, SyscallSpec};

mod home_shared;

struct Call {
    nr: u32,
    arch: u32,
    args: [u64; 6],
}

fn call(nr: u32, args: [u64; 6]) -> Call {
    Call { nr, arch: AUDIT_ARCH_X86_64, args }
}

/// Interprets the filter like the kernel. Also returns whether it read anything besides the call number and
/// architecture.
fn run(code: &[Instruction], call: &Call) -> (u32, bool) {
    let word = |offset: u32| match offset {
        0 => call.nr,
        4 => call.arch,
        16..64 => {
            let arg = call.args[(offset as usize - 16) / 8];
            let half = if offset.is_multiple_of(8) { arg } else { arg >> 32 };
            u32::try_from(half & u64::from(u32::MAX)).unwrap()
        }
        _ => panic!("filter read offset {offset}, but must not depend on the instruction pointer"),
    };
    let (mut a, mut at, mut reads_args) = (0, 0, false);
    let (mut x, mut scratch) = (0, [0; 16]);
    loop {
        let Instruction { code: operation, jt, jf, k } = code[at];
        at += 1;
        let branch = |is_true: bool| usize::from(if is_true { jt } else { jf });
        match operation {
            LD_W_ABS => {
                reads_args |= k > SECCOMP_ARCH_OFFSET;
                a = word(k);
            }
            JA => at += k as usize,
            JEQ_K => at += branch(a == k),
            JGE_K => at += branch(a >= k),
            AND_K => a &= k,
            LSH_K => a <<= k,
            RSH_K => a >>= k,
            ST => scratch[k as usize] = a,
            LD_MEM => a = scratch[k as usize],
            _ if operation == COPY_A_TO_X.code => x = a,
            _ if operation == ADD_X.code => a += x,
            _ if operation == OR_X.code => a |= x,
            RET_K => return (k, reads_args),
            _ => panic!("unknown operation {operation:#x}"),
        }
    }
}

fn expected(nr: u32, args: &[u64; 6]) -> u32 {
    let class = row(nr).map_or(Route::Refuse(libc::ENOSYS), |row| row.runs_at);
    match filter_rule(class).evaluate(args) {
        _ if nr == 10 && args[2] & 4 != 0 => SECCOMP_RET_TRACE | nr,
        SeccompAction::Allow => SECCOMP_RET_ALLOW,
        SeccompAction::Notify => SECCOMP_RET_USER_NOTIF,
        SeccompAction::Trace => SECCOMP_RET_TRACE | nr,
    }
}

const ARGUMENTS: [[u64; 6]; 6] = [
    [0; 6],
    [u64::MAX; 6],
    [0, 1, 0, 0x22, 0, 0],
    [1, 0, 0, 0x2, 0, 0],
    [2, 2, 0, 0x21, 0, 0],
    [1 << 32, 1 << 32, 0, 0x20 << 32, 0, 0],
];

#[test]
fn every_number_gets_the_action_of_its_row() {
    let code = seccomp_filter();
    assert!(code.len() < 1024, "{} instructions", code.len());
    for nr in (0..NR_END + 20).chain([1000, 0xffff, X32_BIT - 1]) {
        for args in ARGUMENTS {
            let (action, _) = run(&code, &call(nr, args));
            assert_eq!(action, expected(nr, &args), "number {nr}, arguments {args:x?}");
        }
    }
}

#[test]
fn calls_allowed_by_number_read_nothing_else() {
    let code = seccomp_filter();
    for row in calls() {
        let (action, reads_args) = run(&code, &call(row.nr, [0; 6]));
        let is_unconditional = row.runs_at == Route::Local && !["mprotect", "madvise"].contains(&row.name);
        assert_eq!(is_unconditional, action == SECCOMP_RET_ALLOW && !reads_args, "{}", row.name);
    }
}

#[test]
fn four_calls_depend_on_arguments() {
    let code = seccomp_filter();
    let action = |nr, args| run(&code, &call(nr, args)).0;
    let anonymous = [0, 4096, 3, 0x22, u64::MAX, 0];
    let shared_anonymous = [0, 4096, 3, 0x21, u64::MAX, 0];
    let huge = [0, 4096, 3, 0x4_0022, u64::MAX, 0];
    let file_backed = [0, 4096, 1, 0x2, 3, 0];
    assert_eq!(action(9, anonymous), SECCOMP_RET_ALLOW);
    assert_eq!(action(9, shared_anonymous), SECCOMP_RET_TRACE | 9);
    assert_eq!(action(9, huge), SECCOMP_RET_TRACE | 9);
    assert_eq!(action(9, [4096, 4096, 3, 0x32, u64::MAX, 0]), SECCOMP_RET_TRACE | 9, "MAP_FIXED");
    assert_eq!(action(9, file_backed), SECCOMP_RET_TRACE | 9);
    assert_eq!(action(230, [1, 1, 0, 0, 0, 0]), SECCOMP_RET_ALLOW);
    assert_eq!(action(230, [1, 0, 0, 0, 0, 0]), SECCOMP_RET_USER_NOTIF);
    assert_eq!(action(98, [u64::MAX, 0, 0, 0, 0, 0]), SECCOMP_RET_USER_NOTIF);
    assert_eq!(action(98, [0; 6]), SECCOMP_RET_TRACE | 98);
    for (clock, expected) in [
        (0, SECCOMP_RET_ALLOW),
        (1, SECCOMP_RET_ALLOW),
        (2, SECCOMP_RET_USER_NOTIF),
        (3, SECCOMP_RET_USER_NOTIF),
        (-6, SECCOMP_RET_USER_NOTIF),
    ] {
        assert_eq!(action(228, [i64::cast_unsigned(clock), 0, 0, 0, 0, 0]), expected, "{clock}");
    }
}

#[test]
fn madvise_is_traced_only_to_install_guard_pages() {
    let code = seccomp_filter();
    // The kernel ignores the high half.
    for advice in (0..256).flat_map(|advice| [advice, advice | 1 << 32]) {
        let expected = if advice & 0xff == 102 { SECCOMP_RET_TRACE | 28 } else { SECCOMP_RET_ALLOW };
        assert_eq!(run(&code, &call(28, [4096, 4096, advice, 0, 0, 0])).0, expected, "{advice:#x}");
    }
}

#[test]
fn arch_prctl_runs_at_the_guest_only_if_its_state_migrates() {
    let code = seccomp_filter();
    let outcome = |option| {
        let args = [option, 1, 0, 0, 0, 0];
        (run(&code, &call(158, args)).0, classify(158, &args))
    };
    // The kernel ignores the high half.
    for option in [0x5001, 0x5002, 0x5003, 0x5004, 0x5005, 0x1_0000_5001] {
        assert_eq!(outcome(option), (SECCOMP_RET_USER_NOTIF, Route::Refuse(libc::EINVAL)), "{option:#x}");
    }
    // `ARCH_SET_FS`.
    assert_eq!(outcome(0x1002), (SECCOMP_RET_ALLOW, Route::Local));
    // `ARCH_REQ_XCOMP_PERM`, and `ARCH_CET_STATUS` of glibc 2.36.
    for option in [0x1023, 0x3001] {
        assert_eq!(outcome(option), (SECCOMP_RET_USER_NOTIF, Route::Local), "{option:#x}");
    }
    // `ARCH_SET_CPUID`, `ARCH_MAP_VDSO_64`, `ARCH_ENABLE_TAGGED_ADDR`, and an unknown one.
    for option in [0x1012, 0x2003, 0x4002, 0x6001] {
        assert_eq!(outcome(option), (SECCOMP_RET_USER_NOTIF, Route::ComesHome(libc::EINVAL)), "{option:#x}");
    }
}

#[test]
fn classify_agrees_with_the_filter() {
    let code = seccomp_filter();
    for row in calls() {
        for args in ARGUMENTS {
            let (action, _) = run(&code, &call(row.nr, args));
            match classify(row.nr, &args) {
                // The call is traced so that its result can be adjusted at syscall exit.
                Route::Local if row.runs_at == Route::Special(Special::Rusage) => {
                    assert_eq!(action, SECCOMP_RET_TRACE | row.nr)
                }
                // Home's kernel may forbid executable memory.
                Route::Local if row.name == "mprotect" && args[2] & 4 != 0 => {
                    assert_eq!(action, SECCOMP_RET_TRACE | row.nr)
                }
                Route::Local => {
                    // The warden either handles the local options of prctl and mbind itself or lets the call continue.
                    let handled_by_warden = row.runs_at == Route::Special(Special::Prctl)
                        || row.runs_at == Route::Special(Special::MemPolicy)
                            && action == SECCOMP_RET_USER_NOTIF;
                    assert!(handled_by_warden || action == SECCOMP_RET_ALLOW, "{}", row.name);
                }
                Route::Home | Route::ComesHome(_) | Route::Refuse(_) => {
                    assert_eq!(action, SECCOMP_RET_USER_NOTIF, "{}", row.name)
                }
                Route::Special(_) => {}
            }
        }
    }
}

#[test]
fn foreign_architecture_and_x32_calls_kill_the_process() {
    let code = seccomp_filter();
    for nr in [0, 11, 59, 202] {
        assert_eq!(run(&code, &Call { nr, arch: 0x4000_0003, args: [0; 6] }).0, SECCOMP_RET_KILL_PROCESS);
        assert_eq!(run(&code, &call(nr | X32_BIT, [0; 6])).0, SECCOMP_RET_KILL_PROCESS);
    }
    assert_eq!(run(&code, &call(u32::MAX, [0; 6])).0, SECCOMP_RET_ERRNO | ENOSYS);
}

#[test]
fn few_calls_run_at_the_guest() {
    let code = seccomp_filter();
    let by_number = |row: &&SyscallSpec| run(&code, &call(row.nr, [0; 6])) == (SECCOMP_RET_ALLOW, false);
    let names: Vec<_> = calls().filter(by_number).map(|row| row.name).collect();
    assert!(names.len() <= LOCAL_MAX, "{} calls: {names:?}", names.len());
}

#[test]
fn mprotect_is_traced_only_near_read_only_ranges() {
    let ranges = [0x1_0000..0x1_1000, 0x7f12_ffff_f000..0x7f13_0002_1000];
    for code in [filter_guarding_ranges(&ranges), read_only_filter(&ranges)] {
        let action =
            |start, length, protection| run(&code, &call(10, [start, length, protection, 0, 0, 0])).0;
        for range in &ranges {
            for start in (range.start.saturating_sub(0x4_0000)..range.end + 0x4_0000).step_by(4096) {
                for length in [1, 0x1000, 0xf000, 0x1_f001, 1 << 32, 1 << 47] {
                    let is_within =
                        |margin| start < range.end + margin && range.start < start + length + margin;
                    let is_traced = action(start, length, 3) == SECCOMP_RET_TRACE | 10;
                    assert!(is_traced || !is_within(0), "{start:x}, {length:x}");
                    assert!(!is_traced || is_within(0x2_0000) || length == 1 << 47, "{start:x}, {length:x}");
                    assert_eq!(action(start, length, 1), SECCOMP_RET_ALLOW);
                }
            }
        }
        assert_eq!(run(&code, &call(202, [0x1_0000, 4096, 3, 0, 0, 0])), (SECCOMP_RET_ALLOW, false));
    }
}

#[test]
fn read_only_ranges_change_no_other_call() {
    let many: Vec<_> = (1..10_000).map(|at| at << 20..(at << 20) + 4096).collect();
    for count in [1, 256, many.len()] {
        let code = filter_guarding_ranges(&many[..count]);
        assert!(code.len() < 4000, "{} instructions", code.len());
        for (nr, args) in (0..NR_END).filter(|nr| *nr != 10).flat_map(|nr| ARGUMENTS.map(|args| (nr, args))) {
            assert_eq!(run(&code, &call(nr, args)).0, expected(nr, &args), "number {nr}");
        }
        let args = [many[count - 1].start, 4096, 2, 0, 0, 0];
        assert_eq!(run(&code, &call(10, args)).0, SECCOMP_RET_TRACE | 10);
        assert_eq!(run(&code, &Call { nr: 10, arch: 0x4000_0003, args }).0, SECCOMP_RET_KILL_PROCESS);
    }
}

/// Design limit on the number of guest kernel calls that a body can reach directly (the attack surface).
const LOCAL_MAX: usize = 45;
