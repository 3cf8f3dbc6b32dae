//! Messages that transfer memory: pushed in order on the pages connection, or requested on the fetch stream.
//!
//! Mappings and pages share one stream, so that a page always arrives after the mapping that contains it.

use std::ops::Range;

use ipc_home::store::FetchedContents;
use machine::pid::HomePid;
use migration::travel::image::{Backing, Layout, Vma};
use migration::travel::pages::PageRun;
use rangemap::RangeSet;
use serde::{Deserialize, Serialize};
use transport::text::Text;

use crate::parts::MessagePart;

/// A guest's request, on the fetch stream, for pages of a mapping that home holds.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct PageFetchRequest {
    /// PID of the process that needs the pages.
    pub pid: HomePid,
    /// The requested page range.
    pub pages: PageRun,
    /// Also asks for the keys of all mappings of the process. The reply repeats this number.
    pub describe: Option<u64>,
}

/// Home's reply to a fetch request. The pages are in the frame's tail.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PageFetchReply {
    /// PID of the process that requested the pages.
    pub pid: HomePid,
    /// Address of the first requested page.
    pub start: u64,
    /// The keys for the page store.
    pub contents: FetchedContents,
    /// Like [`ToBody::MappedFileChanged`](ipc_home::protocol::ToBody::MappedFileChanged), for the fetch stream.
    pub has_mapped_file_changed: bool,
}

/// A message on the connection that carries the memory of a transfer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum MemoryMessage {
    /// Sets the mappings of a process for the pages that follow.
    Layout {
        /// Transfer ID. Messages of an aborted transfer are ignored.
        transfer: u64,
        /// Home PID of the process, or the ID of a [shared memory object](FIRST_SHARED_OBJECT_ID).
        pid: HomePid,
        /// The new mappings.
        plan: LayoutPlan,
    },
    /// A batch of pages, whose contents are in the frame's tail.
    PageBatch {
        /// ID of the memory transfer that the message belongs to.
        transfer: u64,
        /// Home PID of the process.
        pid: HomePid,
        /// Page ranges, in the order of their contents in the tail.
        runs: Vec<PageRun>,
        /// Uncompressed size if the tail is an lz4 block; 0 if it is not compressed.
        unpacked_bytes: u32,
        /// Expected digest of the pages (`migration::travel::digest`).
        digest: u64,
        /// Whether the pages are resent after arriving corrupted. The transfer's digest does not count them twice.
        is_resend: bool,
    },
    /// A barrier: the receiver replies with a `BarrierAck` once it has applied all earlier messages.
    Barrier {
        /// ID of the memory transfer that the message belongs to.
        transfer: u64,
        /// Sequence number of this barrier, echoed in the acknowledgement.
        number: u64,
    },
    /// The last barrier of a transfer, which is then complete unless some pages must be resent.
    FinalBarrier {
        /// ID of the memory transfer that the message belongs to.
        transfer: u64,
        /// Sequence number of this barrier, echoed in the acknowledgement.
        number: u64,
    },
    /// A piece of a `Layout` that exceeds a frame.
    Fragment {
        /// ID of the memory transfer that the message belongs to.
        transfer: u64,
        /// The piece of the encoded message.
        part: MessagePart,
    },
    /// Pages of a recovery point that are the same as in the previous one.
    UnchangedPages {
        /// ID of the memory transfer that the message belongs to.
        transfer: u64,
        /// Home PID of the process.
        pid: HomePid,
        /// The page ranges.
        runs: Vec<PageRun>,
        /// The sum of the pages' digests.
        digest: u64,
    },
}

impl MemoryMessage {
    /// Returns the ID of the transfer that this message belongs to.
    #[must_use]
    pub(super) fn transfer(&self) -> u64 {
        match self {
            MemoryMessage::Layout { transfer, .. }
            | MemoryMessage::PageBatch { transfer, .. }
            | MemoryMessage::UnchangedPages { transfer, .. }
            | MemoryMessage::Barrier { transfer, .. }
            | MemoryMessage::Fragment { transfer, .. }
            | MemoryMessage::FinalBarrier { transfer, .. } => *transfer,
        }
    }
}

/// The mappings that a process needs before more of its pages can be written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LayoutPlan {
    /// The complete memory layout.
    pub layout: Layout,
    /// Whether any memory received earlier for this process belongs to a previous program (before `execve`).
    pub is_new_program: bool,
    /// Pages that the receiver must discard: those that were sent earlier and are now empty, and one in each sparse
    /// block to keep it from becoming a huge page.
    pub empty_pages: Vec<PageRun>,
    /// Whether the process is frozen, which makes this layout final.
    pub is_frozen: bool,
}

/// All addresses.
const ADDRESS_SPACE: Range<u64> = 0..u64::MAX;

impl LayoutPlan {
    /// Returns the mappings whose pages a transfer carries.
    #[must_use]
    pub(super) fn transferred_ranges(&self) -> RangeSet<u64> {
        let vmas = self.layout.vmas.iter().filter(|vma| vma.backing != Backing::HomeShared);
        vmas.map(|vma| vma.start..vma.end).filter(|range| !range.is_empty()).collect()
    }

    /// Returns where this layout removes earlier pages from a recovery point. Only the final one needs to remove unmapped
    /// pages, because the sender replaces or lists all outdated pages within that one's mappings.
    #[must_use]
    pub(super) fn emptied_ranges(&self) -> RangeSet<u64> {
        if self.is_new_program {
            return std::iter::once(ADDRESS_SPACE).collect();
        }
        let runs = self.empty_pages.iter().chain(&self.layout.guards);
        let mut ranges: RangeSet<_> =
            runs.map(|run| run.start..run.end()).filter(|range| !range.is_empty()).collect();
        if self.is_frozen {
            ranges.extend(self.transferred_ranges().gaps(&ADDRESS_SPACE));
        }
        ranges
    }

    /// Returns the ID and size of the shared memory object, if this layout announces one.
    #[must_use]
    pub(super) fn announced_shared_object(&self) -> Option<(u64, u64)> {
        match self.layout.vmas[..] {
            [Vma { start: 0, end, backing: Backing::Shared { memory, offset: 0, .. }, .. }] => {
                Some((memory, end))
            }
            _ => None,
        }
    }
}

/// In a PID field, values from this one up identify shared memory objects, numbered in transfer order. The kernel never
/// assigns a PID this large.
pub(super) const FIRST_SHARED_OBJECT_ID: u32 = 1 << 30;

/// Returns whether a PID field identifies a shared memory object.
pub(super) fn is_shared_object(pid: HomePid) -> bool {
    shared_object_index(pid).is_some()
}

/// Returns the position in the transfer of the shared memory object that a PID field identifies.
pub(super) fn shared_object_index(pid: HomePid) -> Option<u32> {
    pid.get().checked_sub(FIRST_SHARED_OBJECT_ID)
}

/// The receiver's acknowledgement that it has applied all memory messages before a `Barrier` or `FinalBarrier` barrier.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BarrierAck {
    /// Sequence number of the barrier message that is acknowledged.
    pub barrier_seq: u64,
    /// The reason why the transfer failed, if it did.
    pub failure: Option<Text>,
    /// Pages that failed the digest check since the last barrier and must be resent, by process.
    pub corrupted_pages: Vec<(HomePid, Vec<PageRun>)>,
}
