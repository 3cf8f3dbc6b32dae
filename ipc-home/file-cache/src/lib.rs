//! Lets a guest answer file system calls from what home has *promised*.
//!
//! Home promises the entries of directories, the attributes of files, the working directory and IDs of a thread, and the
//! content of small files and of those that a process has open for reading. It watches all of them with inotify(7) and *withdraws* a promise
//! when its subject changes. [`Promiser`] is home's side. [`Cache`] is the guest's, and does no I/O. Nor does
//! [`WriteLogs`], which completes writes ahead of home.
//!
//! # Why a program never sees older data than it could know of
//!
//! 1. Home watches a file before it looks at it. It promises nothing about a file that is open for writing, because
//!    writes through a mapping cause no event. When a process opens a file, home withdraws the promise. For a *held* file, which
//!    home keeps open, it probes for a writer instead, and then reads the events again in case the writer has gone already.
//!    An empty file without a name may have writers: home looks at it again whenever it reads the events.
//! 2. Before every message to a thread, home reads the pending events. The message is preceded by the number of the last
//!    withdrawal, and the guest answers nothing until it has applied that [`Update`].
//! 3. After any other input, such as data on a direct channel, each thread must complete a forwarded call first.
//! 4. A thread gets answers only within [`CONTACT_VALIDITY`] of sending a call or a *renewal* that home has answered. A
//!    loop that polls therefore sees changes, and calls wait while the link is cut.
//!
//! A thread must not see newer data too early either, namely before a signal that was sent ahead of the change. It
//! therefore uses only the promises that the guest already had when the thread sent its last call.

mod budget;
mod call;
mod guest;
mod home;
mod mode;
mod protocol;
mod reach;
mod tree;

pub use budget::{Budget, Claim};
pub use call::{Answer, Call};
pub use guest::{CONTACT_VALIDITY, Cache, Output, WriteLogs};
pub use home::{HeldDescriptor, Promiser, open_inotify};
pub use mode::{MODE_OFF, MODE_VARIABLE, Mode};
pub use protocol::{
    BATCH_BYTES_MAX, CHUNK_BYTES, Chunk, DescriptorChange, DescriptorTable, FileId, LocalOpen, Lookup,
    Snapshot, Update, Want, WriteBatch,
};
pub use reach::Reach;
