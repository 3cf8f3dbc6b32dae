//! The connection over which memory goes to one receiver: rounds while the program runs, the rest once it stands still.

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

/// The connection to one receiver, and what that has.
pub(super) struct Recipient {
    pub(super) connection: Connection,
    frames: Frames,
    progress: Arc<Progress>,
    tracer: Tracer,
    transfer: u64,
    /// Of that transfer, so far.
    sum: digest::Transfer,
    processes: HashMap<u32, Process>,
    shared: SharedMemory,
    packer: Packer,
    /// The receiver accepts a list of mappings in several frames.
    pub(super) takes_parts: bool,
}

/// How pages come to be sent.
#[derive(Clone, Copy, Debug)]
struct Sending {
    /// Its process stands still; otherwise it may change them, or give them up.
    still: bool,
    /// They have arrived damaged before.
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

    /// Nothing of the processes is watched any more.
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

    /// Sends memory while the processes run, as long as that makes the rest smaller.
    pub(super) async fn rounds(&mut self, transfer: u64, sources: Vec<Source>) -> Result<Sent, String> {
        self.begin(transfer);
        self.frames.has_time = true;
        let sides: Vec<_> = sources.iter().map(|source| (source.pid, source.side.clone())).collect();
        for source in sources {
            let pid = source.pid;
            // One that has just ended needs no copy.
            if let Ok(process) = Process::new(source) {
                self.processes.insert(pid, process);
            }
        }
        let (mut precopy, mut sent) = (Precopy::default(), Sent::default());
        loop {
            let mut seen = Vec::new();
            for (pid, side) in &sides {
                let Some(process) = self.processes.get_mut(pid) else { continue };
                // It may end while its memory is looked at; what is left of it is known when the others stand still.
                let Ok((layout, changes)) = process.look(side) else { continue };
                // What it has unmapped since cannot be opened, and could not be mapped by the receiver.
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
        // Whatever was announced is there before anything is stopped for it.
        sent += self.in_place(transfer).await?;
        (sent.rounds, sent.dirty_rate) = (precopy.rounds(), precopy.dirty_rate());
        sent.rest_ms = u64::try_from(precopy.rest().as_millis()).unwrap_or(u64::MAX);
        Ok(sent)
    }

    /// Sends what the receiver lacks of processes that stand still.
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
            found.map_err(|error| format!("opening the shared memory of process {}: {error}", source.pid))?;
        }
        for (memory, changes) in self.look_at_shared(transfer, true).await? {
            sent +=
                self.pages(transfer, memory, &changes.send, Sending { still: true, again: false }).await?;
        }
        for (source, mut layout) in sources {
            let pid = source.pid;
            // A process may have got a new body meanwhile, for a new program.
            if self.processes.get(&pid).is_none_or(|known| known.outer != source.outer) {
                self.processes.insert(pid, Process::new(source)?);
            }
            let Some(process) = self.processes.get_mut(&pid) else { continue };
            let looked = process.tracking.look(&layout, Phase::Still);
            let mut changes = looked.map_err(|errno| format!("looking at process {pid}: {errno}"))?;
            // A hole costs the receiver a call, a page of zeros a little room.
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

    /// What one transfer has brought is of no use to the next.
    fn begin(&mut self, transfer: u64) {
        if self.transfer != transfer {
            self.transfer = transfer;
            self.sum = digest::Transfer::default();
            self.settle();
        }
    }

    /// What has changed in shared memory, which the receiver needs before it can be mapped.
    async fn look_at_shared(&mut self, transfer: u64, still: bool) -> Result<Vec<(u32, Changes)>, String> {
        let mut found = Vec::new();
        for number in self.shared.numbers() {
            let Some(memory) = self.shared.get(number) else { continue };
            let (plan, changes) =
                memory.look(still).map_err(|error| format!("reading shared memory: {error}"))?;
            if let Some(plan) = plan {
                self.tell(transfer, number, plan).await?;
            }
            found.push((number, changes));
        }
        Ok(found)
    }

    /// Tells the receiver of mappings that it does not know yet.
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
                // The program has unmapped some of it since: the next look tells.
                Err(_) if !still => continue,
                Err(error) => return Err(format!("reading pages of process {pid}: {error}")),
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

    /// Waits until the receiver has everything sent so far in place.
    async fn in_place(&mut self, transfer: u64) -> Result<Sent, String> {
        self.frames.mark(transfer, false).await?;
        self.repair(transfer, false).await
    }

    /// Sends again what has arrived damaged before the last mark, until nothing has. The receiver says when that is of
    /// no use any more.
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
    // Upper bounds of what a decoder counts for a mapping and for a run.
    let (vma_bytes, run_bytes) = (48, 12);
    let taken =
        (layout.vmas.len() + layout.special.len()) * vma_bytes + (layout.guards.len() + GONE_MAX) * run_bytes;
    ((MESSAGE_BYTES_MAX - 4096).saturating_sub(taken) / run_bytes).min(ITEMS_MAX - GONE_MAX)
}

/// Holes in a program's memory that are worth a call of the receiver each.
const GONE_MAX: usize = 128;

/// Runs of pages that fault: each costs the receiver a call, and a program has some for each thread. Any more are empty
/// pages at the next node.
const GUARDS_MAX: usize = 8192;
