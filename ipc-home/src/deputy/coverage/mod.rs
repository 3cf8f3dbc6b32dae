//! Decides whether a family could continue from its recovery point.
//!
//! A family is *covered* until it has an *effect*: anything that home can neither take back nor have it [repeat](replay).
//! To others, a family that is recovered before that has only been slow. Until it is [rewound](rewind), [`Coverage`] is a
//! state machine that sees the kernel only through [`Files`].

mod home_files;
mod operation;
mod rehearsal;
mod replay;
mod rewind;
mod streams;
#[cfg(test)]
mod tests;
mod undo_log;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use machine::pid::LocalPid;
use migration::process::deadline::is_interruption;
use migration::travel::image::{Backing, FamilyImage, Vma};
use rangemap::RangeSet;

pub(super) use self::home_files::HomeFiles;
use self::operation::{Operation, has_received_nothing};
pub use self::rehearsal::Rehearsal;
pub use self::replay::{Divergence, Replay};
use self::undo_log::{Descriptor, Files, UndoLog};
use super::calls::work::Work;

/// The reason why a family is not covered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum Uncovered {
    #[error("it has no recovery point")]
    NoPoint,
    #[error("it has had an effect since its recovery point ({0})")]
    Effect(&'static str),
    #[error("another process uses a file that it has read or written since its recovery point")]
    SharedFile,
    #[error("its changes to files cannot be undone")]
    UndoFailed,
    #[error("its user cannot read a file to which it has appended since its recovery point")]
    UnreadableOutput,
    #[error("it has written output since its recovery point, and has memory that other processes can use")]
    SharedMemory,
}

/// The effects and undoable changes of a family since its recovery point.
#[derive(Debug)]
pub struct Coverage<F = HomeFiles> {
    files: F,
    /// Whether the family's work is followed, which costs time for each call.
    is_enabled: bool,
    verdict: Result<(), Uncovered>,
    /// The point's file mappings in each process. Only the deputy has their content.
    file_ranges: HashMap<LocalPid, RangeSet<u64>>,
    log: UndoLog,
    /// Each thread's latest numbered call, which a new point must include unless it has changed nothing.
    last_calls: BTreeMap<LocalPid, LastCall>,
    /// Each thread's work in progress, if its result matters.
    pending: BTreeMap<LocalPid, Pending>,
    change_count: u64,
}

#[derive(Clone, Copy, Debug)]
struct LastCall {
    seq: u64,
    /// Whether the call has or may have changed anything, even if that can be undone.
    has_changed: bool,
}

#[derive(Clone, Debug)]
struct Pending {
    name: &'static str,
    outcome: Outcome,
    /// The buffer of a write to a stream.
    offered: Option<Bytes>,
}

/// The meaning of a result. Numbers are indices in the [`UndoLog`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The operation can be undone whatever its result.
    Irrelevant,
    /// The system call with this number has had an effect if it has received anything.
    Receives(u32),
    Advances(usize),
    Seeks(usize),
    Lists(usize),
    /// A write to the end of a file that a replay can read, to a stream, or both.
    Writes {
        file: Option<usize>,
        stream: Option<usize>,
    },
    Opens(LocalPid),
}

impl<F: Files> Coverage<F> {
    pub(super) fn new(files: F) -> Coverage<F> {
        Coverage {
            files,
            is_enabled: false,
            verdict: Err(Uncovered::NoPoint),
            file_ranges: HashMap::new(),
            log: UndoLog::default(),
            last_calls: BTreeMap::new(),
            pending: BTreeMap::new(),
            change_count: 0,
        }
    }

    /// Starts to cover the family from this image.
    fn restart(&mut self, point: &FamilyImage) {
        let is_file = |vma: &&Vma| !matches!(vma.backing, Backing::Anonymous | Backing::Stack);
        let file_ranges = point.processes.iter().map(|process| {
            let ranges = process.layout.vmas.iter().filter(is_file).map(|vma| vma.start..vma.end);
            (process.pid.to_local_at_home(), ranges.collect())
        });
        (self.is_enabled, self.verdict) = (true, Ok(()));
        (self.file_ranges, self.log) = (file_ranges.collect(), UndoLog::default());
        self.pending.retain(|_, pending| matches!(pending.outcome, Outcome::Receives(_)));
    }

    /// Records an effect. The first one remains the reason.
    pub fn end(&mut self, effect: &'static str) {
        self.end_for(Uncovered::Effect(effect));
    }

    /// Ends the coverage, unless it has ended already.
    pub fn end_for(&mut self, reason: Uncovered) {
        self.verdict = self.verdict.and(Err(reason));
        self.change_count += 1;
    }

    /// Checks that the family has had no effect so far. A call in progress may still have one.
    ///
    /// # Errors
    /// Returns why the family is not covered.
    pub fn check(&self) -> Result<(), Uncovered> {
        self.verdict
    }

    /// Returns a number that grows with each effect and each append.
    #[must_use]
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns whether a recovery would need a [`Replay`].
    #[must_use]
    pub fn has_appends(&self) -> bool {
        self.log.has_appends()
    }

    /// Returns whether the family has written to a pipe or the like. Such output often has times in it, which no replay repeats.
    #[must_use]
    pub fn has_stream_writes(&self) -> bool {
        self.log.streams.has_needed_bytes()
    }

    /// Records that a thread is about to start a work item.
    pub(super) fn on_work(&mut self, pid: LocalPid, tid: LocalPid, work: &Work) {
        if !self.is_enabled {
            return;
        }
        self.end_without_result(tid);
        let operation = Operation::of_work(work);
        let nr = work.as_call().map_or(0, |call| call.nr);
        let undoable =
            (self.verdict.is_ok() && operation != Operation::Query && self.files.shares_table(pid, tid))
                .then(|| self.log_operation(pid, &operation))
                .flatten();
        let outcome = match (undoable, &operation) {
            (Some(outcome), _) => Some(outcome).filter(|outcome| *outcome != Outcome::Irrelevant),
            (None, Operation::Query) => None,
            (None, Operation::Receive | Operation::Read(_) | Operation::ReadAt(_)) => {
                Some(Outcome::Receives(nr))
            }
            (None, _) => {
                self.end(work.name());
                None
            }
        };
        if let Some(outcome) = outcome {
            let is_copied = matches!(outcome, Outcome::Writes { stream: Some(_), .. });
            let offered = is_copied.then(|| streams::offered_bytes(work)).flatten();
            self.pending.insert(tid, Pending { name: work.name(), outcome, offered });
        }
        if let Some(seq) = work.seq() {
            let has_changed = operation != Operation::Query && outcome != Some(Outcome::Receives(nr));
            self.last_calls.insert(tid, LastCall { seq, has_changed });
        }
    }

    /// Logs an operation of a covered family if it can be undone, and returns the meaning of its result.
    fn log_operation(&mut self, pid: LocalPid, operation: &Operation) -> Option<Outcome> {
        let (log, files, descriptor) = (&mut self.log, &mut self.files, |fd| Descriptor { pid, fd });
        match *operation {
            // The undo closes the descriptor.
            Operation::Read(fd)
            | Operation::ReadAt(fd)
            | Operation::List(fd)
            | Operation::Seek(fd)
            | Operation::SetOffset(fd, _)
            | Operation::ChangeDescriptor(fd)
                if log.opened.contains(&descriptor(fd)) =>
            {
                Some(Outcome::Irrelevant)
            }
            Operation::Read(fd) => log.find(descriptor(fd), files).map(Outcome::Advances),
            Operation::ReadAt(fd) => log.find(descriptor(fd), files).map(|_| Outcome::Irrelevant),
            Operation::List(fd) => log.find_unmoved(descriptor(fd), files).map(Outcome::Lists),
            Operation::Seek(fd) => log.find_unmoved(descriptor(fd), files).map(Outcome::Seeks),
            Operation::SetOffset(fd, offset) => {
                let index = log.find_unmoved(descriptor(fd), files)?;
                log.descriptions[index].offset = offset;
                Some(Outcome::Irrelevant)
            }
            Operation::Write(fd) => {
                log.find_output(descriptor(fd), files).map(|(file, stream)| Outcome::Writes { file, stream })
            }
            Operation::Open => Some(Outcome::Opens(pid)),
            Operation::Install(fd) => log.add_opened(descriptor(fd), files).then_some(Outcome::Irrelevant),
            Operation::Remap(ref range) => {
                let files = self.file_ranges.get(&pid)?;
                log.has_remapped = true;
                (!range.is_empty() && !files.overlaps(range)).then_some(Outcome::Irrelevant)
            }
            Operation::Query | Operation::Receive | Operation::ChangeDescriptor(_) | Operation::Effect => {
                None
            }
        }
    }

    /// Records the raw result of a thread's call, or the size of its batch of writes.
    pub(super) fn on_result(&mut self, tid: LocalPid, result: i64) {
        let Some(Pending { name, outcome, offered }) = self.pending.remove(&tid) else { return };
        let (descriptions, files) = (&mut self.log.descriptions, &mut self.files);
        let mut is_undoable = true;
        match (outcome, u64::try_from(result)) {
            (Outcome::Receives(nr), _) if has_received_nothing(nr, result) => {}
            (Outcome::Receives(_), _) => {
                self.last_calls.entry(tid).and_modify(|call| call.has_changed = true);
                is_undoable = false;
            }
            // A write that fails can raise SIGXFSZ or SIGPIPE.
            (Outcome::Writes { .. }, Err(_)) => is_undoable = is_interruption(result),
            (Outcome::Irrelevant, _) | (_, Err(_)) => {}
            (Outcome::Advances(index), Ok(bytes)) => descriptions[index].offset += bytes,
            (Outcome::Seeks(index), Ok(offset)) => descriptions[index].offset = offset,
            (Outcome::Lists(index), Ok(_)) => match files.inspect(descriptions[index].descriptor) {
                Some(directory) => descriptions[index].offset = directory.offset,
                None => is_undoable = false,
            },
            (Outcome::Writes { file, stream }, Ok(bytes)) => {
                file.into_iter().for_each(|index| descriptions[index].on_appended(bytes));
                let written =
                    offered.as_ref().and_then(|offered| offered.get(..usize::try_from(bytes).ok()?));
                is_undoable = stream.is_none_or(|index| self.log.streams.add(index, written));
                self.change_count += 1;
            }
            (Outcome::Opens(pid), Ok(fd)) => {
                let descriptor = Descriptor { pid, fd: i32::try_from(fd).unwrap_or(-1) };
                is_undoable = files.inspect(descriptor).is_some() && self.log.add_opened(descriptor, files);
            }
        }
        if !is_undoable {
            self.end(name);
        }
    }

    /// Counts work that has ended with an unknown result as an effect.
    fn end_without_result(&mut self, tid: LocalPid) {
        if let Some(pending) = self.pending.remove(&tid) {
            self.last_calls.entry(tid).and_modify(|call| call.has_changed = true);
            self.end(pending.name);
        }
    }

    /// Forgets a thread that has exited or executed another program.
    pub(super) fn on_thread_gone(&mut self, tid: LocalPid) {
        self.end_without_result(tid);
        self.last_calls.remove(&tid);
    }

    /// Returns whether a thread whose image has the results up to call `seq` can continue from that image.
    fn can_continue_after(&self, tid: LocalPid, seq: u64, is_in_call: bool) -> bool {
        let Some(call) = self.last_calls.get(&tid) else { return true };
        let is_result_unknown = !is_in_call && self.pending.contains_key(&tid);
        call.seq <= seq && !is_in_call || !call.has_changed && !is_result_unknown
    }

    /// Ends the coverage if another process has used one of the files in the log. Those in use are not checked.
    pub fn check_files(&mut self) {
        let is_in_use = |index| {
            self.pending.values().any(|pending| match pending.outcome {
                Outcome::Advances(used)
                | Outcome::Seeks(used)
                | Outcome::Lists(used)
                | Outcome::Writes { file: Some(used), .. } => used == index,
                Outcome::Irrelevant | Outcome::Receives(_) | Outcome::Opens(_) | Outcome::Writes { .. } => {
                    false
                }
            })
        };
        let mut idle = (0..self.log.descriptions.len()).filter(|index| !is_in_use(*index));
        if self.verdict.is_ok() && !idle.all(|index| self.log.check_description(index, &mut self.files)) {
            self.end_for(Uncovered::SharedFile);
        }
    }
}

/// The effect of a signal that the body has acknowledged, since home then drops its copy.
pub(super) const RECEIVED_SIGNAL: &str = "a caught signal";
