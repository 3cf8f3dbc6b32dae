//! Batches of injected system calls, executed by a loop in the reserved region with a single ptrace stop.
//!
//! Each stop of a traced thread costs two context switches, which is many times the cost of `mmap` or `rt_sigaction`.

use std::io;
use std::os::unix::fs::FileExt;

use machine::sys::Errno;
use machine::sys::ptrace::SyscallEntry;

use crate::process::memory::open_memory;
use crate::process::remote::{Injector, pad_args, syscall_result};
use crate::process::tracee::TraceError;

/// A list of calls to inject, whose arguments do not depend on each other's results.
#[derive(Debug, Default)]
pub struct SyscallBatch(Vec<InjectedCall>);

#[derive(Debug)]
struct InjectedCall {
    /// Description for the error message if the call must succeed; `None` if it may fail.
    error_context: Option<&'static str>,
    /// An error that does not fail the batch although the call must succeed otherwise.
    tolerated_error: Option<Errno>,
    nr: i64,
    args: [u64; 6],
}

impl SyscallBatch {
    /// Adds a call that must succeed. Later calls are executed even if it fails.
    pub fn push_required<const N: usize>(&mut self, what: &'static str, nr: i64, args: [u64; N]) {
        self.0.push(InjectedCall {
            error_context: Some(what),
            tolerated_error: None,
            nr,
            args: pad_args(args),
        });
    }

    /// Adds a call that must either succeed or fail with `errno`.
    pub(crate) fn push_tolerating<const N: usize>(
        &mut self,
        errno: i32,
        what: &'static str,
        nr: i64,
        args: [u64; N],
    ) {
        let tolerated_error = Some(Errno(errno));
        self.0.push(InjectedCall { error_context: Some(what), tolerated_error, nr, args: pad_args(args) });
    }

    /// Adds a system call whose failure does not fail the batch.
    pub fn push_optional<const N: usize>(&mut self, nr: i64, args: [u64; N]) {
        self.0.push(InjectedCall { error_context: None, tolerated_error: None, nr, args: pad_args(args) });
    }

    /// Injects the system calls into a thread, using the `syscall` instruction in the reserved region. For all but the
    /// smallest batches, no program code may be running in that address space.
    pub fn run(self, remote: &mut Injector<'_>) -> Result<(), TraceError> {
        self.run_reporting(remote, |_| ())
    }

    /// Like [`SyscallBatch::run`], but ends with one more call that must succeed, and returns the result of that call.
    pub(crate) fn run_ending_with<const N: usize>(
        mut self,
        remote: &mut Injector<'_>,
        what: &'static str,
        nr: i64,
        args: [u64; N],
    ) -> Result<u64, TraceError> {
        self.push_required(what, nr, args);
        let mut last = 0;
        self.run_reporting(remote, |result| last = result.unwrap_or(0))?;
        Ok(last)
    }

    /// Like [`SyscallBatch::run`], but also reports the result of each call to `on_result`, in order.
    pub(crate) fn run_reporting(
        self,
        remote: &mut Injector<'_>,
        mut on_result: impl FnMut(Result<u64, Errno>),
    ) -> Result<(), TraceError> {
        let (tid, mut failure) = (remote.tid(), None);
        for calls in self.0.chunks(SYSCALL_LOOP_CALLS_MAX) {
            let results = if calls.len() < LOOP_CALLS_MIN || remote.checks_calls() {
                calls.iter().map(|call| remote.call(call.nr, call.args)).collect()
            } else {
                run_in_injected_loop(remote, calls)
            };
            for (call, result) in calls.iter().zip(results?) {
                on_result(result);
                let error = result.err().filter(|errno| Some(*errno) != call.tolerated_error);
                failure = failure.or(call.error_context.zip(error));
            }
        }
        failure.map_or(Ok(()), |(what, errno)| Err(TraceError::Kernel { what, tid, errno }))
    }
}

/// Executes these calls with a single ptrace stop, and returns their results.
fn run_in_injected_loop(
    remote: &mut Injector<'_>,
    calls: &[InjectedCall],
) -> Result<Vec<Result<u64, Errno>>, TraceError> {
    let tid = remote.tid();
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::WriteZero | io::ErrorKind::UnexpectedEof => {
            TraceError::Died(tid)
        }
        _ => TraceError::Kernel { what: "copying injected calls or their results", tid, errno: error.into() },
    };
    let memory = open_memory(tid).map_err(failed)?;
    let words = calls.iter().flat_map(|call| [call.nr.cast_unsigned()].into_iter().chain(call.args));
    let mut records: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    let code = remote.call_site_address() + SYSCALL_LOOP_OFFSET;
    let records_address = remote.call_site_address() + CALL_RECORDS_OFFSET;
    memory.write_all_at(&SYSCALL_LOOP_CODE, code).map_err(failed)?;
    memory.write_all_at(&records, records_address).map_err(failed)?;
    let entry =
        |call: &InjectedCall| SyscallEntry { is_x86_64: true, nr: call.nr.cast_unsigned(), args: call.args };
    let entries: Vec<SyscallEntry> = calls.iter().map(entry).collect();
    remote.run_code(code, records_address..records_address + records.len() as u64, &entries)?;
    memory.read_exact_at(&mut records, records_address).map_err(failed)?;
    let results = records.as_chunks::<8>().0.iter().step_by(CALL_RECORD_WORDS);
    Ok(results.map(|word| syscall_result(i64::from_le_bytes(*word))).collect())
}

/// Machine code that executes the call records from `rbx` to `rbp` and replaces each call number with the result.
#[rustfmt::skip]
const SYSCALL_LOOP_CODE: [u8; 43] = [
    0x48, 0x8b, 0x03,       // mov rax, [rbx]
    0x48, 0x8b, 0x7b, 8,    // mov rdi, [rbx + 8]
    0x48, 0x8b, 0x73, 16,   // mov rsi, [rbx + 16]
    0x48, 0x8b, 0x53, 24,   // mov rdx, [rbx + 24]
    0x4c, 0x8b, 0x53, 32,   // mov r10, [rbx + 32]
    0x4c, 0x8b, 0x43, 40,   // mov r8, [rbx + 40]
    0x4c, 0x8b, 0x4b, 48,   // mov r9, [rbx + 48]
    0x0f, 0x05,             // syscall
    0x48, 0x89, 0x03,       // mov [rbx], rax
    0x48, 0x83, 0xc3, 56,   // add rbx, 56
    0x48, 0x39, 0xeb,       // cmp rbx, rbp
    0x72, 0xd7,             // jb the first instruction
    0xeb, 0xc7,             // jmp to the int3 of the call site
];

/// Offsets of [`SYSCALL_LOOP_CODE`] and of its call records from the start of the reserved region. The code is in the first
/// page. The records follow the first scratch page, which stays free for data that the arguments point to.
const SYSCALL_LOOP_OFFSET: u64 = 16;
const CALL_RECORDS_OFFSET: u64 = 0x2000;

/// Words per record: the call number and six arguments.
const CALL_RECORD_WORDS: usize = 7;

/// Minimum number of system calls for which [`SYSCALL_LOOP_CODE`] is used; fewer are just as fast injected one by one.
const LOOP_CALLS_MIN: usize = 3;

/// Maximum number of system calls per run of [`SYSCALL_LOOP_CODE`]; their records fill seven pages.
const SYSCALL_LOOP_CALLS_MAX: usize = 512;
