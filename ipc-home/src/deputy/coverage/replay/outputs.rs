//! Compares the writes of a replay with the bytes that the family has appended, and shows it those files as they were when
//! it had written as much.

use std::fs::File;
use std::io::{self, Read};
use std::mem::offset_of;
use std::os::unix::fs::{FileExt, MetadataExt};

use machine::pid::LocalPid;
use machine::remote_addr::RemoteAddr;
use machine::sys::{kcmp, procvm};
use machine::units::to_usize;
use machine::user_files::Credentials;
use migration::pinned::PinnedFile;
use rustix::fs::makedev;
use syscalls::abi::{IOVECS_MAX, low_i32};

use super::Divergence;
use super::calls::{Call, Verdict};
use crate::deputy::coverage::streams::{Stream, StreamKind};
use crate::deputy::coverage::undo_log::{Descriptor, FileState, FileTime, UndoLog};

/// The files and streams to which a family has written.
#[derive(Debug)]
pub(super) struct Outputs(Vec<Output>);

#[derive(Debug)]
struct Output {
    descriptor: Descriptor,
    source: Source,
    /// The offset and size that the replay sees.
    offset: u64,
    size: u64,
    /// The end of the appended bytes, where the real offset is.
    end: u64,
}

/// Where the bytes are that a replay must repeat.
#[derive(Debug)]
enum Source {
    /// In the same file, which is open for reading here, and had this state before.
    File(File, FileState),
    Stream(StreamKind, Vec<u8>),
}

/// Where a call has stored the attributes of a file. All but `address` are offsets in that structure.
#[derive(Clone, Copy, Debug)]
pub(super) struct StatLayout {
    address: RemoteAddr,
    is_statx: bool,
    inode: usize,
    size: usize,
    modified_at: usize,
    changed_at: usize,
}

impl Outputs {
    /// Opens the files with the permissions of their writers, whom the outcome of a comparison tells about the content.
    pub(super) fn open(log: &UndoLog) -> io::Result<Outputs> {
        let grown = log
            .descriptions
            .iter()
            .filter_map(|file| Some((file.descriptor, file.before, file.grown_size()?)));
        let open = |(descriptor, before, end): (Descriptor, FileState, u64)| -> io::Result<Output> {
            let pinned = PinnedFile::from_descriptor(descriptor.pid, descriptor.fd.cast_unsigned().into())?;
            let file = Credentials::of_process(descriptor.pid)?.run_as(|| pinned.open_nonblocking())?;
            Ok(Output {
                descriptor,
                source: Source::File(file, before),
                offset: before.offset,
                size: before.size,
                end,
            })
        };
        let streams = log.streams.needed().map(|Stream { descriptor, kind, bytes, .. }| {
            let bytes = bytes.clone().ok_or(io::ErrorKind::InvalidData)?;
            let end = bytes.len() as u64;
            Ok(Output {
                descriptor: *descriptor,
                source: Source::Stream(*kind, bytes),
                offset: 0,
                size: 0,
                end,
            })
        });
        grown.map(open).chain(streams).collect::<io::Result<_>>().map(Outputs)
    }

    pub(super) fn remaining_bytes(&self) -> u64 {
        self.0.iter().map(|output| output.end - output.size).sum()
    }

    /// Decides about a `write` or `writev`. Returns `None` unless it can repeat an append, and adds no bytes or `may_add`.
    pub(super) fn write(&mut self, descriptor: Descriptor, call: &Call, may_add: bool) -> Option<Verdict> {
        let all_remaining = self.remaining_bytes();
        let output = self.find(descriptor)?;
        let (buffers, remaining) = (buffers_of(call)?, output.end - output.size);
        let bytes = buffers.iter().try_fold(0_u64, |sum, (_, bytes)| sum.checked_add(*bytes))?;
        // New bytes are an effect, so they must come last. The rest of a `writev` would need other vectors.
        let may_continue = may_add && remaining == all_remaining && i64::from(call.nr) == libc::SYS_write;
        let always_appends =
            !matches!(output.source, Source::File(_, FileState { always_appends: false, .. }));
        if bytes > remaining && !may_continue || !always_appends && output.offset != output.size {
            return None;
        }
        for (address, bytes) in buffers {
            if !output.repeat(call.tid, address, bytes.min(output.end - output.size)) {
                return Some(Verdict::Fail(Divergence::OtherBytes));
            }
        }
        Some(if bytes > remaining {
            Verdict::WriteRest(remaining)
        } else {
            Verdict::Return(bytes.cast_signed())
        })
    }

    /// Decides about an `lseek`. Returns `None` for the descriptor of another file.
    pub(super) fn seek(&mut self, descriptor: Descriptor, args: &[u64; 6]) -> Option<Verdict> {
        let output = self.find(descriptor)?;
        match output.source {
            Source::File(..) => {}
            Source::Stream(StreamKind::Pipe(..), _) => return None,
            Source::Stream(StreamKind::File, _) => {
                return Some(Verdict::Hold(Divergence::ChangedInput("lseek")));
            }
        }
        let base = match low_i32(args[2]) {
            libc::SEEK_SET => Some(0),
            libc::SEEK_CUR => Some(output.offset),
            libc::SEEK_END => Some(output.size),
            _ => None,
        };
        let offset = base.and_then(|base| base.cast_signed().checked_add(args[1].cast_signed()));
        // The real offset stays at the end, so it is right only if a write follows or the seek changes nothing.
        match offset.and_then(|offset| u64::try_from(offset).ok()) {
            Some(offset) if output.size < output.end || offset == output.offset => {
                output.offset = offset;
                Some(Verdict::Return(offset.cast_signed()))
            }
            _ => Some(Verdict::Hold(Divergence::Effect("lseek"))),
        }
    }

    /// Changes the attributes that a thread has received to those of the replay's past. Returns false unless they belong to
    /// an output that nobody else has changed.
    pub(super) fn rewind_stat(&self, tid: LocalPid, layout: StatLayout) -> bool {
        let mut stat = [0; size_of::<libc::stat>()];
        if procvm::read(tid, layout.address, &mut stat).is_err() {
            return false;
        }
        let half = |at: usize| u32::from_ne_bytes([stat[at], stat[at + 1], stat[at + 2], stat[at + 3]]);
        let device = match layout.is_statx {
            true => makedev(
                half(offset_of!(libc::statx, stx_dev_major)),
                half(offset_of!(libc::statx, stx_dev_minor)),
            ),
            false => word(&stat, offset_of!(libc::stat, st_dev)),
        };
        let received = (device, word(&stat, layout.inode), word(&stat, layout.size));
        let is_received = |output: &&Output| match &output.source {
            Source::File(file, before) => file.metadata().is_ok_and(|file| {
                (file.dev(), file.ino(), output.end) == received
                    && [file.mode().into(), file.uid().into(), file.gid().into(), file.nlink()]
                        == before.attributes.map(u64::from)
            }),
            Source::Stream(kind, _) => *kind == StreamKind::Pipe(received.0, received.1),
        };
        let Some(output) = self.0.iter().find(is_received) else { return false };
        let Source::File(_, before) = output.source else { return true };
        let mut put = |at: usize, value: i64| stat[at..at + 8].copy_from_slice(&value.to_ne_bytes());
        put(layout.size, output.size.cast_signed());
        // After a repeated write, the times of the last append are those of a slow writer.
        if output.size == before.size {
            let mut put_time = |at: usize, (seconds, nanoseconds): FileTime| {
                put(at, seconds);
                put(at + 8, nanoseconds);
            };
            put_time(layout.modified_at, before.modified_at);
            put_time(layout.changed_at, before.changed_at);
        }
        procvm::write(tid, layout.address, &stat).is_ok()
    }

    fn find(&mut self, Descriptor { pid, fd }: Descriptor) -> Option<&mut Output> {
        self.0.iter_mut().find(|Output { descriptor: own, .. }| {
            kcmp::compare_files((own.pid.get(), own.fd), (pid.get(), fd)).is_ok_and(|order| order.is_eq())
        })
    }
}

impl Source {
    fn read(&self, buffer: &mut [u8], offset: u64) -> bool {
        match self {
            Source::File(file, _) => file.read_exact_at(buffer, offset).is_ok(),
            Source::Stream(_, bytes) => {
                bytes.get(to_usize(offset)..).is_some_and(|mut rest| rest.read_exact(buffer).is_ok())
            }
        }
    }
}

impl Output {
    /// Advances by a buffer of a thread, if the file continues with the same bytes.
    fn repeat(&mut self, tid: LocalPid, mut address: RemoteAddr, bytes: u64) -> bool {
        let end = self.size + bytes;
        while self.size < end {
            let count = usize::try_from(end - self.size).map_or(CHUNK_BYTES, |rest| rest.min(CHUNK_BYTES));
            let (mut written, mut kept) = (vec![0; count], vec![0; count]);
            if procvm::read(tid, address, &mut written).is_err()
                || !self.source.read(&mut kept, self.size)
                || written != kept
            {
                return false;
            }
            address = address.wrapping_add(count as u64);
            self.size += count as u64;
            self.offset = self.size;
        }
        true
    }
}

impl StatLayout {
    /// Returns `None` for a call that is not one of the `stat` family.
    pub(super) fn of_call(call: &Call) -> Option<StatLayout> {
        let stat = |index: usize| StatLayout {
            address: RemoteAddr::new(call.args[index]),
            is_statx: false,
            inode: offset_of!(libc::stat, st_ino),
            size: offset_of!(libc::stat, st_size),
            modified_at: offset_of!(libc::stat, st_mtime),
            changed_at: offset_of!(libc::stat, st_ctime),
        };
        match i64::from(call.nr) {
            libc::SYS_stat | libc::SYS_lstat | libc::SYS_fstat => Some(stat(1)),
            libc::SYS_newfstatat => Some(stat(2)),
            libc::SYS_statx => Some(StatLayout {
                address: RemoteAddr::new(call.args[4]),
                is_statx: true,
                inode: offset_of!(libc::statx, stx_ino),
                size: offset_of!(libc::statx, stx_size),
                modified_at: offset_of!(libc::statx, stx_mtime),
                changed_at: offset_of!(libc::statx, stx_ctime),
            }),
            _ => None,
        }
    }
}

/// Returns the address and size of each buffer of a `write` or `writev`, unless the kernel would refuse the vectors.
fn buffers_of(call: &Call) -> Option<Vec<(RemoteAddr, u64)>> {
    let (address, count) = (RemoteAddr::new(call.args[1]), call.args[2]);
    if i64::from(call.nr) == libc::SYS_write {
        return Some(vec![(address, count)]);
    }
    let count = usize::try_from(count).ok().filter(|_| count <= IOVECS_MAX)?;
    let mut vectors = vec![0; count * size_of::<libc::iovec>()];
    procvm::read(call.tid, address, &mut vectors).ok()?;
    let buffer = |vector: &[u8]| (RemoteAddr::new(word(vector, 0)), word(vector, 8));
    Some(vectors.chunks(size_of::<libc::iovec>()).map(buffer).collect())
}

fn word(bytes: &[u8], at: usize) -> u64 {
    bytes[at..].first_chunk().map_or(0, |word| u64::from_ne_bytes(*word))
}

/// The most bytes that are compared at once.
const CHUNK_BYTES: usize = 64 << 10;
