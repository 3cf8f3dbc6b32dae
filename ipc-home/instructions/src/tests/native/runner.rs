//! Runs machine code on this CPU, in the process of `runner.c`.

use std::io::{Read, Write};
use std::ops::Range;
use std::process::{Child, Command, Stdio};

use crate::{TRANSLATION_BYTES_MAX, VectorState};

pub(super) const DATA_BYTES: usize = 4096;
/// The addresses of [`Machine::data`].
pub(super) const DATA: Range<u64> = 0x1000_0000..0x1000_0000 + DATA_BYTES as u64;

const INT3: u8 = 0xcc;
const SIGTRAP: u64 = 5;
const SIGFPE: u64 = 8;
const SIGSEGV: u64 = 11;
/// The `si_code` of a general protection fault.
const SI_KERNEL: u64 = 0x80;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) general: [u64; 16],
    pub(super) flags: u64,
    pub(super) vector: VectorState,
    pub(super) data: Vec<u8>,
}

/// Why the code stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stop {
    Left,
    Arithmetic,
    Misaligned,
}

pub(super) struct Runner(Child);

impl Runner {
    pub(super) fn start() -> Runner {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (source, program) = (dir.path().join("runner.c"), dir.path().join("runner"));
        std::fs::write(&source, include_str!("runner.c")).expect("cannot write the runner's source");
        let mut gcc = Command::new("gcc");
        gcc.args(["-Wall", "-Wextra", "-Werror", "-fPIE", "-pie", "-o"]).arg(&program).arg(source);
        assert!(gcc.status().expect("this test needs gcc").success());
        let child = Command::new(program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        Runner(child.expect("cannot start the runner"))
    }

    /// Runs `code`, and returns why it stopped, at which offset, and the state there.
    ///
    /// # Panics
    /// If the code is invalid, or touches memory that is not mapped.
    pub(super) fn run(&mut self, code: &[u8], before: &Machine) -> (Stop, i64, Machine) {
        let words = before.general.into_iter().chain([before.flags, before.vector.mxcsr.into(), 0, 0, 0]);
        let mut message: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
        let words_end = message.len();
        message.extend(before.vector.xmm.as_flattened());
        let code_start = message.len();
        message.extend(code);
        message.resize(code_start + TRANSLATION_BYTES_MAX, INT3);
        message.extend(&before.data);
        self.0.stdin.as_mut().expect("a pipe").write_all(&message).expect("the runner has exited");
        self.0.stdout.as_mut().expect("a pipe").read_exact(&mut message).expect("the runner has exited");

        let word = |index: usize| u64::from_le_bytes(message.as_chunks().0[index]);
        let stop = match (word(18), word(19)) {
            (SIGTRAP, _) => Stop::Left,
            (SIGFPE, _) => Stop::Arithmetic,
            (SIGSEGV, SI_KERNEL) => Stop::Misaligned,
            (signal, cause) => panic!("signal {signal} with code {cause} in {code:02x?}"),
        };
        let vector = VectorState {
            xmm: std::array::from_fn(|index| message[words_end..].as_chunks().0[index]),
            mxcsr: word(17).try_into().expect("mxcsr has 32 bits"),
        };
        let data = message[message.len() - DATA_BYTES..].to_vec();
        (
            stop,
            word(20).cast_signed(),
            Machine { general: std::array::from_fn(word), flags: word(16), vector, data },
        )
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        // The runner has already exited if this fails.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
