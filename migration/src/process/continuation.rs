//! Makes a thread at home finish a transfer that a migration has [cut short](super::short_count).
//!
//! A program at home has no tracer that could add two counts. The thread therefore runs a few instructions of homing's,
//! which transfer the remaining bytes, restore its registers and return the sum to the program. Their state is a frame
//! on the thread's stack, and their page is ordinary anonymous memory that stays mapped. Such a thread needs no warden,
//! and migrates like any other. A process that may not or cannot map a page gets them in the spare bytes of its text.
//!
//! The new call has moved no bytes itself, so the kernel restarts it after a handler with `SA_RESTART`, which would have
//! ended the original. A guest [prevents that](without_restart). At home the restart repeats the `syscall` instruction with
//! the same registers, so no code can notice it. A tracer cannot give the call another return address either, because
//! detaching restarts it too. Only a wait in `ppoll` is never restarted, and that is safe only without other threads.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::procvm;
use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS, Registers};
use rustix::event::PollFlags;
use syscalls::transfers::{MAX_RW_COUNT, Payload, Transfer};

use crate::addresses::CONTINUATION_ADDRESS;
use crate::leave::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::{open_memory, read_words};
use crate::process::remote::{Injector, READ_EXECUTE, mmap_args};
use crate::process::short_count::{Buffers, IOVEC_BYTES, awaited_event};
use crate::travel::image::TransferProgress;
use crate::travel::pages::PAGE;

/// The code in one process that finishes transfers.
#[derive(Debug)]
pub(crate) struct ContinuationCode {
    pid: LocalPid,
    memory: File,
    /// The start of [`BOTH_CODES`].
    address: u64,
    /// Whether the process may make another call than the one that it finishes.
    may_poll: bool,
}

impl ContinuationCode {
    /// Finds the code that an earlier migration has left in a process, or maps it.
    pub(crate) fn install(pid: LocalPid, remote: &mut Injector<'_>) -> io::Result<ContinuationCode> {
        let memory = open_memory(pid)?;
        let anonymous =
            procfs::maps(pid)?.into_iter().filter(|map| (map.inode, map.protection) == (0, READ_EXECUTE));
        if let Some(address) = anonymous.map(|map| map.start).find(|start| has_code(&memory, *start)) {
            return Ok(ContinuationCode { pid, memory, address, may_poll: true });
        }
        let args = mmap_args(CONTINUATION_ADDRESS, PAGE, READ_EXECUTE, 0);
        let address =
            remote.call_checked("mapping a page", libc::SYS_mmap, args).map_err(io::Error::other)?;
        memory.write_all_at(BOTH_CODES.as_flattened(), address)?;
        Ok(ContinuationCode { pid, memory, address, may_poll: true })
    }

    /// Like [`ContinuationCode::install`], without a call, for which a seccomp filter could kill the process. The code takes
    /// the place of a [`RecoveryArea`] for good.
    pub(crate) fn install_in_text(frozen: &FrozenProcess) -> io::Result<ContinuationCode> {
        let (pid, memory) = (frozen.pid, open_memory(frozen.pid)?);
        let text = procfs::maps(pid)?
            .into_iter()
            .filter(|map| map.is_executable() && (map.inode != 0 || map.is_vdso_related()));
        let address =
            match text.map(|map| RecoveryArea::start_in(&map)).find(|start| has_code(&memory, *start)) {
                Some(address) => address,
                None => RecoveryArea::find_lasting(frozen)?.fill_for_good(BOTH_CODES.as_flattened())?,
            };
        Ok(ContinuationCode { pid, memory, address, may_poll: false })
    }

    /// Returns the registers with which a thread finishes the transfer in which it has stopped.
    pub(crate) fn enter(&self, mut program: Registers, progress: TransferProgress) -> io::Result<Registers> {
        let calls = [0, CODE.len() as u64].map(|copy| self.address + copy + CALL_OFFSET + SYSCALL_BYTES);
        let (in_call, mut done) = (calls[usize::from(progress.is_regular_file)], progress.bytes);
        if calls.contains(&program.rip) {
            // Replace the frame of an earlier migration, or the stack would grow with each.
            let [earlier, .., rsi, rdx, r10, r8, rip, eflags, rsp] =
                read_words::<STATE_WORDS>(&self.memory, program.rsp)?;
            program = Registers { rsi, rdx, r10, r8, rip, eflags, rsp, ..program };
            done = done.saturating_add(earlier);
        }
        let changed = || io::Error::other("the arguments of the call have changed");
        let transfer = Transfer::of_call(program.orig_rax, &program.arguments()).ok_or_else(changed)?;
        let buffers = Buffers::read(self.pid, transfer.payload, &program.arguments()).ok_or_else(changed)?;
        let frame = Frame::new(&program, transfer, &buffers, done).ok_or_else(changed)?;
        self.write_stack(frame.address, &frame.words)?;
        // A signal handler ends a transfer that can block, whatever its flags.
        let rax = if progress.is_regular_file { ERESTARTNOINTR } else { ERESTARTNOHAND }.cast_unsigned();
        let call =
            Registers { rax, rip: in_call, rsp: frame.address, ..program }.with_arguments(frame.first_call);
        match awaited_event(self.pid, transfer).filter(|_| self.may_poll) {
            Some(event) => self.wait_before(call, event),
            None => Ok(call),
        }
    }

    /// Returns the registers with which a thread waits for `event` in `ppoll`, and then makes `call`. After a handler with
    /// `SA_RESTART` the kernel would restart the call, which has moved no bytes itself. It never restarts `ppoll`.
    fn wait_before(&self, call: Registers, event: PollFlags) -> io::Result<Registers> {
        let Registers { orig_rax, rdi, rsi, rdx, r10, r8, r9, .. } = call;
        let pollfd = rdi & u64::from(u32::MAX) | u64::from(event.bits()) << 32;
        let words = [orig_rax, rdi, rsi, rdx, r10, r8, pollfd];
        let rsp = call.rsp.saturating_sub(size_of_val(&words) as u64);
        self.write_stack(rsp, &words)?;
        let (orig_rax, rip) = (libc::SYS_ppoll.cast_unsigned(), self.address + SYSCALL_BYTES);
        Ok(Registers { orig_rax, rip, rsp, ..call }.with_arguments([call.rsp - 8, 1, 0, 0, 8, r9]))
    }

    fn write_stack(&self, address: u64, words: &[u64]) -> io::Result<()> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        // Only the first can wait for write tracking, and only the second can grow a stack.
        procvm::write(self.pid, RemoteAddr::new(address), &bytes)
            .or_else(|_| self.memory.write_all_at(&bytes, address))
    }
}

fn has_code(memory: &File, address: u64) -> bool {
    let mut found = [[0; CODE.len()]; 2];
    memory.read_exact_at(found.as_flattened_mut(), address).is_ok() && found == BOTH_CODES
}

/// Returns the registers with which a signal handler ends the rest of a transfer that can block, if the thread is in that
/// call or about to make it. `read` fills a buffer from the thread's memory, and returns whether it has.
pub fn without_restart(
    registers: Registers,
    read: impl FnOnce(RemoteAddr, &mut [u8]) -> bool,
) -> Option<Registers> {
    let is_call = |rip: u64| [0, CALL_OFFSET].contains(&(rip % PAGE));
    let Registers { rip, rax, orig_rax, .. } = registers;
    let is_restarted = [ERESTARTSYS, ERESTARTNOINTR].contains(&rax.cast_signed());
    let (rip, orig_rax) = match () {
        () if is_restarted && is_call(rip.wrapping_sub(SYSCALL_BYTES)) => (rip, orig_rax),
        () if is_call(rip) => (rip + SYSCALL_BYTES, rax),
        () => return None,
    };
    let mut code = [0; CODE.len()];
    (read(RemoteAddr::new(rip & !(PAGE - 1)), &mut code) && code == CODE).then_some(Registers {
        rax: ERESTARTNOHAND.cast_unsigned(),
        orig_rax,
        rip,
        ..registers
    })
}

/// The stack frame of [`CODE`]. The first call transfers the rest of the buffer that was cut, and a few further iovecs. If
/// there are more, a second call transfers them from the program's array, which must not be changed.
#[derive(Debug)]
struct Frame {
    address: u64,
    /// The state that the code reads, followed by the first call's iovecs and the `struct msghdr` of both calls.
    words: Vec<u64>,
    first_call: [u64; 6],
}

impl Frame {
    fn new(program: &Registers, transfer: Transfer, buffers: &Buffers, done: u64) -> Option<Frame> {
        let (mut segments, mut skipped) = (buffers.segments.as_slice(), done);
        while let [[_, length], later @ ..] = segments
            && *length <= skipped
        {
            (segments, skipped) = (later, skipped - length);
        }
        let ([start, length], later) = segments.split_first()?;
        let (start, length) =
            (start.checked_add(skipped)?, (length - skipped).min(MAX_RW_COUNT.checked_sub(done)?));
        let later_count = later.len() as u64;
        let later_array = buffers.array + (buffers.segments.len() as u64 - later_count) * IOVEC_BYTES;

        // Goroutines have little stack to spare, so the frame is no larger than the call needs.
        let total = later.iter().map(|[_, length]| *length).fold(done + length, u64::saturating_add);
        let has_second_call = total > done + length
            && done + length < MAX_RW_COUNT
            && (later.len() > COPIED_IOVECS_MAX || total > MAX_RW_COUNT);
        let copied = if later.len() <= COPIED_IOVECS_MAX && total <= MAX_RW_COUNT { later } else { &[] };
        let first_count = 1 + copied.len() as u64;
        let headers = if transfer.payload == Payload::Message { 1 + usize::from(has_second_call) } else { 0 };
        let frame_words = STATE_WORDS + 2 * (1 + copied.len()) + headers * MSGHDR_WORDS;
        let address = program.rsp.checked_sub(RED_ZONE_BYTES + 8 * frame_words as u64)? & !15;
        let iovec = address + 8 * STATE_WORDS as u64;
        let header = |index: u64| iovec + first_count * IOVEC_BYTES + index * 8 * MSGHDR_WORDS as u64;

        let (mut first, mut second) = (program.arguments(), program.arguments());
        match transfer.payload {
            Payload::Buffer => (first[1], first[2]) = (start, length),
            Payload::Messages => (first[1], first[2]) = (first[1].checked_add(done * MMSGHDR_BYTES)?, length),
            Payload::Length(arg) => first[arg] = length,
            Payload::Iovecs => {
                (first[1], first[2], second[1], second[2]) = (iovec, first_count, later_array, later_count)
            }
            Payload::Message => (first[1], second[1]) = (header(0), header(1)),
        }
        if transfer.has_offset {
            first[3] = first[3].checked_add(done)?;
            second[3] = first[3].checked_add(length)?;
        }
        let Registers { orig_rax, rsi, rdx, r10, r8, rip, eflags, rsp, .. } = *program;
        let mut words = vec![done, if has_second_call { length } else { 0 }];
        words.extend([orig_rax, second[1], second[2], second[3]]);
        words.extend([rsi, rdx, r10, r8, rip, eflags, rsp]);
        words.extend([start, length]);
        words.extend(copied.as_flattened());
        // The address and the control messages went with the first bytes.
        words.extend([0, 0, iovec, first_count, 0, 0, 0]);
        words.extend([0, 0, later_array, later_count, 0, 0, 0]);
        words.truncate(frame_words);
        Some(Frame { address, words, first_call: first })
    }
}

/// As in the kernel, an error after some bytes is reported as their count, except for a
/// [broken connection](syscalls::transfers::is_broken_connection).
#[rustfmt::skip]
const CODE: [u8; 96] = [
    0x0f, 0x05,                         // wait: syscall               ; ppoll
    0x83, 0xf8, 0xfc,                   //       cmp eax, -EINTR
    0x58, 0x5f, 0x5e, 0x5a,             //       pop rax, rdi, rsi, rdx
    0x41, 0x5a, 0x41, 0x58,             //       pop r10, r8
    0x59,                               //       pop rcx               ; the `struct pollfd`
    0x74, 0x3c,                         //       je end
    0x0f, 0x05,                         // call: syscall
    0x48, 0x85, 0xc0,                   //       test rax, rax
    0x7e, 0x27,                         //       jle last
    0x48, 0x01, 0x04, 0x24,             //       add [rsp], rax        ; the sum
    0x48, 0x3b, 0x44, 0x24, 0x08,       //       cmp rax, [rsp + 8]    ; the count that leads to the second call
    0x75, 0x1c,                         //       jne last
    0x48, 0x83, 0x64, 0x24, 0x08, 0x00, //       and qword [rsp + 8], 0
    0x48, 0x8b, 0x44, 0x24, 0x10,       //       mov rax, [rsp + 16]
    0x48, 0x8b, 0x74, 0x24, 0x18,       //       mov rsi, [rsp + 24]
    0x48, 0x8b, 0x54, 0x24, 0x20,       //       mov rdx, [rsp + 32]
    0x4c, 0x8b, 0x54, 0x24, 0x28,       //       mov r10, [rsp + 40]
    0xeb, 0xd2,                         //       jmp call
    0x83, 0xf8, 0x98,                   // last: cmp eax, -ECONNRESET
    0x74, 0x05,                         //       je fail
    0x83, 0xf8, 0x92,                   //       cmp eax, -ETIMEDOUT
    0x75, 0x04,                         //       jne end
    0x48, 0x89, 0x04, 0x24,             // fail: mov [rsp], rax
    0x58,                               // end:  pop rax
    0x48, 0x83, 0xc4, 0x28,             //       add rsp, 40
    0x5e, 0x5a, 0x41, 0x5a, 0x41, 0x58, //       pop rsi, rdx, r10, r8
    0x59,                               //       pop rcx               ; `syscall` leaves rip there,
    0x4c, 0x8b, 0x1c, 0x24,             //       mov r11, [rsp]        ; and the flags here
    0x9d,                               //       popfq
    0x5c,                               //       pop rsp
    0xff, 0xe1,                         //       jmp rcx
];

/// The second copy is for regular files, whose transfers no signal ends.
const BOTH_CODES: [[u8; CODE.len()]; 2] = [CODE; 2];

/// The offset of the label `call` in [`CODE`].
const CALL_OFFSET: u64 = 16;

/// A single call holds its file to the end, whereas a second one looks up the descriptor again.
const COPIED_IOVECS_MAX: usize = 8;

const SYSCALL_BYTES: u64 = 2;
const STATE_WORDS: usize = 13;
const MSGHDR_WORDS: usize = 7;
const MMSGHDR_BYTES: u64 = 64;

/// The bytes below the stack pointer that the ABI leaves to the running function.
const RED_ZONE_BYTES: u64 = 128;
