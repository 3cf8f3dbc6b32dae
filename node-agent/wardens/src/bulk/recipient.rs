//! Sends memory to one receiver: pre-copy rounds while the program runs, then the remainder once it is frozen.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use migration::travel::digest;
use migration::travel::image::Layout;
use migration::travel::packing::Packer;
use migration::travel::pages::{self, Run};
use migration::travel::precopy::{Action, Event, Precopy};
use migration::travel::tracking::{Changes, Phase};
use transport::endpoint::Connection;
use transport::wire::{ITEMS_MAX, MESSAGE_BYTES_MAX};

use super::frames::Frames;
use super::process::{Original, Process};
use super::protected::Tracer;
use super::shared::SharedMemory;
use super::{PAGES_PER_BATCH, Progress, Rest, Sent, Source};
use crate::memory::{Memory, Plan};
use crate::{fail, parts};

/// The connection to one receiver, and the record of what it already has.
pub(super) struct Recipient {
    pub(super) connection: Connection,
    frames: Frames,
    progress: Arc<Progress>,
    tracer: Tracer,
    transfer: u64,
    /// Running digest of the current transfer.
    sum: digest::Transfer,
    processes: HashMap<u32, Process>,
    shared: SharedMemory,
    packer: Packer,
    /// The receiver accepts a list of mappings in several frames.
    pub(super) takes_parts: bool,
}

/// The circumstances under which pages are sent.
#[derive(Clone, Copy, Debug)]
struct Sending {
    /// Whether the process is frozen. A running process may modify or unmap the pages.
    still: bool,
    /// Whether the pages are being resent after arriving corrupted.
    again: bool,
}

impl Recipient {
    pub(super) async fn open(
        connection: Connection,
        progress: Arc<Progress>,
        tracer: Tracer,
    ) -> Result<Recipient, String> {
        let frames = Frames::open(&connection).await?;
        Ok(Recipient {
            connection,
            frames,
            progress,
            tracer,
            transfer: 0,
            sum: digest::Transfer::default(),
            processes: HashMap::new(),
            shared: SharedMemory::default(),
            packer: Packer::default(),
            takes_parts: false,
        })
    }

    /// Stops tracking changes to the processes and their shared memory.
    pub(super) fn settle(&mut self) {
        self.processes.clear();
        self.shared.clear();
    }

    fn original(&mut self, pid: u32) -> Option<&mut dyn Original> {
        match self.processes.get_mut(&pid) {
            Some(process) => Some(process),
            None => self.shared.get(pid).map(|memory| memory as &mut dyn Original),
        }
    }

    /// Sends pre-copy rounds while the processes run, for as long as the remaining dirty memory shrinks.
    pub(super) async fn rounds(&mut self, transfer: u64, sources: Vec<Source>) -> Result<Sent, String> {
        self.begin(transfer);
        self.frames.has_time = true;
        let sides: Vec<_> = sources.iter().map(|source| (source.pid, source.side.clone())).collect();
        for source in sources {
            let pid = source.pid;
            // Skip a process that has just exited.
            if let Ok(process) = Process::new(source) {
                self.processes.insert(pid, process);
            }
        }
        let (mut precopy, mut sent) = (Precopy::default(), Sent::default());
        loop {
            let mut seen = Vec::new();
            for (pid, side) in &sides {
                let Some(process) = self.processes.get_mut(pid) else { continue };
                // The process may exit during the scan. The final pass, with the family frozen, determines which
                // processes remain.
                let Ok((layout, changes)) = process.look(side) else { continue };
                // Shared memory that the process has since unmapped cannot be opened, and the receiver could not map
                // it, so skip this layout.
                if self.shared.find((process.outer, side), &layout).is_ok() {
                    seen.push((*pid, layout, changes));
                }
            }
            let mut found = self.look_at_shared(transfer, false).await?;
            for (pid, layout, mut changes) in seen {
                changes.holes.truncate(holes_max(&layout));
                self.announce(transfer, pid, layout, std::mem::take(&mut changes.holes), false).await?;
                found.push((pid, changes));
            }
            let bytes = found.iter().map(|(_, changes)| changes.bytes()).sum();
            if precopy.step(Event::Found(bytes)) != Action::Send {
                break;
            }
            self.progress.next_round();
            let started = Instant::now();
            for (pid, changes) in &found {
                sent +=
                    self.pages(transfer, *pid, &changes.send, Sending { still: false, again: false }).await?;
            }
            sent += self.in_place(transfer).await?;
            precopy.step(Event::Placed(bytes, started.elapsed()));
        }
        // Make sure that everything announced has been applied before the family is frozen.
        sent += self.in_place(transfer).await?;
        (sent.rounds, sent.dirty_rate) = (precopy.rounds(), precopy.dirty_rate());
        sent.rest_ms = u64::try_from(precopy.rest().as_millis()).unwrap_or(u64::MAX);
        Ok(sent)
    }

    /// Sends the remaining memory of frozen processes.
    pub(super) async fn rest(
        &mut self,
        transfer: u64,
        sources: Vec<(Source, Layout)>,
    ) -> Result<Rest, String> {
        self.begin(transfer);
        self.frames.has_time = false;
        let mut sent = Sent::default();
        for (source, layout) in &sources {
            let found = self.shared.find((source.outer, &source.side), layout);
            found.map_err(|error| format!("cannot open the shared memory of process {}: {error}", source.pid))?;
        }
        for (memory, changes) in self.look_at_shared(transfer, true).await? {
            sent +=
                self.pages(transfer, memory, &changes.send, Sending { still: true, again: false }).await?;
        }
        for (source, mut layout) in sources {
            let pid = source.pid;
            // The process may have a new body by now, after an `execve`.
            if self.processes.get(&pid).is_none_or(|known| known.outer != source.outer) {
                self.processes.insert(pid, Process::new(source)?);
            }
            let Some(process) = self.processes.get_mut(&pid) else { continue };
            let looked = process.tracking.look(&layout, Phase::Still);
            let mut changes = looked.map_err(|errno| format!("cannot scan the memory of process {pid} for changed pages: {errno}"))?;
            // Each hole costs the receiver a system call, while a zero page costs only a little space, so send excess
            // holes as pages.
            changes.send.extend(changes.gone.split_off(changes.gone.len().min(GONE_MAX)));
            let mut gone = std::mem::take(&mut changes.gone);
            changes.guards.truncate(GUARDS_MAX);
            layout.guards = std::mem::take(&mut changes.guards);
            gone.extend(changes.holes.iter().take(holes_max(&layout)));
            self.announce(transfer, pid, layout, gone, true).await?;
            sent += self.pages(transfer, pid, &changes.send, Sending { still: true, again: false }).await?;
        }
        self.frames.mark(transfer, true).await?;
        Ok((sent, self.sum))
    }

    /// Resets the state when a new transfer starts, because nothing carries over from the previous one.
    fn begin(&mut self, transfer: u64) {
        if self.transfer != transfer {
            self.transfer = transfer;
            self.sum = digest::Transfer::default();
            self.settle();
        }
    }

    /// Scans shared memory for changes and announces its layout, which the receiver needs before it can map it.
    async fn look_at_shared(&mut self, transfer: u64, still: bool) -> Result<Vec<(u32, Changes)>, String> {
        let mut found = Vec::new();
        for number in self.shared.numbers() {
            let Some(memory) = self.shared.get(number) else { continue };
            let (plan, changes) =
                memory.look(still).map_err(|error| format!("cannot read shared memory: {error}"))?;
            if let Some(plan) = plan {
                self.tell(transfer, number, plan).await?;
            }
            found.push((number, changes));
        }
        Ok(found)
    }

    /// Sends a process's mappings, unless the receiver already has the same ones.
    async fn announce(
        &mut self,
        transfer: u64,
        pid: u32,
        layout: Layout,
        gone: Vec<Run>,
        still: bool,
    ) -> Result<(), String> {
        let Some(process) = self.processes.get_mut(&pid) else { return Ok(()) };
        if !still && gone.is_empty() && process.layout.as_ref() == Some(&layout) {
            return Ok(());
        }
        let fresh = process.layout.is_none();
        process.layout = Some(layout.clone());
        self.tell(transfer, pid, Plan { layout, fresh, gone, still }).await
    }

    async fn tell(&mut self, transfer: u64, pid: u32, plan: Plan) -> Result<(), String> {
        self.sum.mappings(pid, &plan).map_err(|error| error.to_string())?;
        let count = plan.layout.vmas.len();
        let too_many = || format!("process {pid} has {count} mappings, more than can be moved there");
        if count > ITEMS_MAX {
            return Err(too_many());
        }
        let frames = parts::split(Memory::Layout { transfer, pid, plan }, self.takes_parts, |part| {
            Memory::Part { transfer, part }
        });
        for frame in frames.map_err(|_| too_many())? {
            self.frames.send(&frame, Bytes::new()).await?;
        }
        Ok(())
    }

    async fn pages(
        &mut self,
        transfer: u64,
        pid: u32,
        changed: &[Run],
        Sending { still, again }: Sending,
    ) -> Result<Sent, String> {
        let mut sent = Sent::default();
        for runs in pages::batches(changed, PAGES_PER_BATCH) {
            let Some(original) = self.original(pid) else { return Ok(sent) };
            let mut read = original.read(&runs);
            if read.is_err()
                && let Some(process) = self.processes.get(&pid)
            {
                read = process.read_protected(&self.tracer, &runs).await;
            }
            let Some(original) = self.original(pid) else { return Ok(sent) };
            let data = match read {
                Ok(data) => data,
                // The program has unmapped some of these pages. The next scan will detect that.
                Err(_) if !still => continue,
                Err(error) => return Err(format!("cannot read memory pages of process {pid}: {error}")),
            };
            if !still && !original.is_seen() {
                continue;
            }
            original.sent(&runs, &data);
            sent.raw_bytes += data.len() as u64;
            self.progress.add(data.len());
            let digest = digest::batch(pid, &runs, &data);
            if !again {
                self.sum.batch(digest);
            }
            let (mut tail, unpacked_bytes) = self.packer.pack(data);
            fail::damage(&mut tail);
            sent.wire_bytes += tail.len() as u64;
            let batch = Memory::Batch { transfer, pid, runs, unpacked_bytes, digest, again };
            self.frames.send(&batch, tail.into()).await?;
        }
        Ok(sent)
    }

    /// Waits until the receiver has written everything sent so far.
    async fn in_place(&mut self, transfer: u64) -> Result<Sent, String> {
        self.frames.mark(transfer, false).await?;
        self.repair(transfer, false).await
    }

    /// Resends the batches that arrived corrupted before the last mark, until none remain. The receiver decides when to
    /// give up.
    pub(super) async fn repair(&mut self, transfer: u64, still: bool) -> Result<Sent, String> {
        let mut sent = Sent::default();
        loop {
            let damaged = self.frames.answer().await?;
            if damaged.is_empty() {
                return Ok(sent);
            }
            for (pid, runs) in damaged {
                if let Some(original) = self.original(pid) {
                    original.damaged(&runs);
                }
                sent += self.pages(transfer, pid, &runs, Sending { still, again: true }).await?;
            }
            self.frames.mark(transfer, still).await?;
        }
    }
}

/// Returns how many holes fit into one message beside a layout. Blocks beyond that may become huge pages.
fn holes_max(layout: &Layout) -> usize {
    // After `mlockall` new mappings at home are locked, too, and an older home fails to drop their pages.
    if layout.vmas.iter().any(|vma| vma.advice.locked) {
        return 0;
    }
    // Upper bounds on the decoded size of one mapping and of one run.
    let (vma_bytes, run_bytes) = (48, 12);
    let taken =
        (layout.vmas.len() + layout.special.len()) * vma_bytes + (layout.guards.len() + GONE_MAX) * run_bytes;
    ((MESSAGE_BYTES_MAX - 4096).saturating_sub(taken) / run_bytes).min(ITEMS_MAX - GONE_MAX)
}

/// Maximum number of memory holes to announce, since each costs the receiver a system call.
const GONE_MAX: usize = 128;

/// Maximum number of guard page runs to announce. Each costs the receiver a system call, and a program has a few per
/// thread. Any beyond the limit become zero pages at the destination.
const GUARDS_MAX: usize = 8192;
