//! The programs in `programs/lines/*`, which write numbered lines until they are asked to stop.
//!
//! The content of a line depends only on its number. So wherever and however long such a program has run, its output
//! must equal that of a native run with the same number of lines.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{ProgramError, compile_once, gcc, go};

/// A line-writing program. Its source says what else it does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinesProgram {
    /// A Perl script that reads clocks.
    Clock,
    /// A Python script with threads.
    Threads,
    /// A shell script with pipes.
    Pipes,
    /// A Go program.
    Routines,
    /// A static C program that spends its time in the vDSO.
    Vdso,
    /// A static C program that shares a mutex and semaphores with its child.
    Locks,
}

impl LinesProgram {
    /// All line-writing programs.
    pub const ALL: [LinesProgram; 6] = [
        LinesProgram::Clock,
        LinesProgram::Threads,
        LinesProgram::Pipes,
        LinesProgram::Routines,
        LinesProgram::Vdso,
        LinesProgram::Locks,
    ];

    /// Returns the name of the source file.
    #[must_use]
    pub fn file(self) -> &'static str {
        match self {
            LinesProgram::Clock => "clock.pl",
            LinesProgram::Threads => "threads.py",
            LinesProgram::Pipes => "pipes.sh",
            LinesProgram::Routines => "routines.go",
            LinesProgram::Vdso => "vdso.c",
            LinesProgram::Locks => "locks.c",
        }
    }

    /// Returns the interpreter of a script, or `None` for a compiled program.
    #[must_use]
    pub fn interpreter(self) -> Option<&'static str> {
        match self {
            LinesProgram::Clock => Some("/usr/bin/perl"),
            LinesProgram::Threads => Some("/usr/bin/python3"),
            LinesProgram::Pipes => Some("/usr/bin/bash"),
            LinesProgram::Routines | LinesProgram::Vdso | LinesProgram::Locks => None,
        }
    }

    /// Returns the file to run, compiling it into `directory` if necessary.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if compilation fails.
    pub fn build(self, directory: &Path) -> Result<PathBuf, ProgramError> {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/lines").join(self.file());
        let program = directory.join(self.file()).with_extension("");
        match self {
            LinesProgram::Routines => compile_once(go(directory), &[source], &program)?,
            LinesProgram::Vdso | LinesProgram::Locks => compile_once(gcc("-static"), &[source], &program)?,
            _ => return Ok(source),
        }
        Ok(program)
    }

    /// Runs the program natively on the host for `lines` lines and returns its output.
    ///
    /// # Errors
    /// Returns a [`ProgramError`] if the program does not exit successfully.
    pub fn native_output(self, program: &Path, lines: usize) -> Result<Vec<u8>, ProgramError> {
        let mut command = Command::new(self.interpreter().map_or(program, Path::new));
        if self.interpreter().is_some() {
            command.arg(program);
        }
        let failed = |reason| ProgramError::Run { name: self.file(), reason };
        let output = command.arg(lines.to_string()).arg("/nowhere").output();
        let output = output.map_err(|error| failed(error.to_string()))?;
        match output.status.success() {
            true => Ok(output.stdout),
            false => Err(failed(format!("{}, {}", output.status, String::from_utf8_lossy(&output.stderr)))),
        }
    }
}
