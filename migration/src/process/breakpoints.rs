//! Software breakpoints in the code of a traced process.
//!
//! Hardware breakpoints are perf events. When a machine has had none for a second, the next one makes the kernel patch
//! its scheduler and wait for an RCU grace period, which blocks the tracer for 5 to 15 ms.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use crate::travel::pages::PAGE;

/// The `int3` instructions that have been written to one address space, each with the byte that it replaces.
#[derive(Debug)]
pub(crate) struct Breakpoints(Vec<(u64, u8)>);

impl Breakpoints {
    /// Sets a breakpoint at each address, which must be the start of an instruction. On failure, none is set.
    pub(crate) fn insert(memory: &File, addresses: impl IntoIterator<Item = u64>) -> io::Result<Breakpoints> {
        let mut breakpoints = Breakpoints(Vec::new());
        let inserted = addresses.into_iter().try_for_each(|address| {
            let mut original = [0];
            memory.read_exact_at(&mut original, address)?;
            memory.write_all_at(&[INT3], address)?;
            breakpoints.0.push((address, original[0]));
            Ok(())
        });
        inserted.or_else(|error| breakpoints.remove(memory).and(Err(error)))?;
        Ok(breakpoints)
    }

    /// Restores the original code.
    pub(crate) fn remove(&self, memory: &File) -> io::Result<()> {
        self.0.iter().try_for_each(|(address, original)| memory.write_all_at(&[*original], *address))
    }

    /// Returns the address of the breakpoint that traps with this instruction pointer.
    pub(crate) fn hit_before(&self, rip: u64) -> Option<u64> {
        self.0.iter().map(|(address, _)| *address).find(|address| address + 1 == rip)
    }

    /// Returns the pages that have become private copies. They equal their file again after [`Breakpoints::remove`].
    pub(crate) fn pages(&self) -> Vec<u64> {
        self.0.iter().map(|(address, _)| address & !(PAGE - 1)).collect()
    }
}

const INT3: u8 = 0xcc;
