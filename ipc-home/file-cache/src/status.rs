//! The *status* of a process, which home reads just before a reply if the guest has asked for it.
//!
//! Nothing is watched for a status, so it is valid only until the process could learn of a change; see
//! [`Statuses`](crate::Statuses).

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

/// The part of a status that the guest asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum StatusRequest {
    /// The descriptors 0, 1 and 2, which runtimes examine one after another.
    StandardStreams,
    /// Another descriptor.
    Descriptor(i32),
    /// A descriptor whose offset no other one shares, with a grant if its file is empty.
    Output(i32),
    /// The resource limits.
    Limits,
}

/// Home's reply to a [`StatusRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Those of the requested descriptors that home can describe.
    pub descriptors: Vec<DescriptorStatus>,
    /// The soft and hard value of each resource limit, in the order of their numbers.
    pub limits: Vec<[u64; 2]>,
}

/// The state of an open descriptor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DescriptorStatus {
    /// Its number.
    pub fd: i32,
    /// The result of `F_GETFL`, with `O_CLOEXEC` if the descriptor has that flag.
    pub flags: i32,
    /// A `struct stat`.
    pub stat: Vec<u8>,
    /// The kind of file, which decides the results of `lseek` and `isatty`.
    pub kind: DescriptorKind,
}

/// The kind of file behind a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DescriptorKind {
    /// A pipe or FIFO.
    Pipe,
    /// A regular file or `/dev/null`, with this file offset.
    File(u64),
    /// An empty regular file at offset 0 without `O_APPEND`, for which home gives a [grant](crate::WriteLogs).
    Granted,
    /// A directory or socket.
    Other,
}

impl StatusRequest {
    pub(crate) fn for_descriptor(fd: i32) -> StatusRequest {
        if STANDARD_STREAMS.contains(&fd) {
            StatusRequest::StandardStreams
        } else {
            StatusRequest::Descriptor(fd)
        }
    }

    /// Returns the requested descriptors.
    pub fn descriptors(self) -> impl Iterator<Item = i32> {
        let range = match self {
            StatusRequest::StandardStreams => Some(STANDARD_STREAMS),
            StatusRequest::Descriptor(fd) | StatusRequest::Output(fd) => Some(fd..=fd),
            StatusRequest::Limits => None,
        };
        range.into_iter().flatten()
    }
}

const STANDARD_STREAMS: RangeInclusive<i32> = 0..=2;
