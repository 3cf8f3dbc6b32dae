//! Limits the disk space that the [records](crate::record) of each user's jobs use on one node, including their output.
//!
//! A user who exceeds the quota loses the oldest data first: the whole record of a finished attempt, or an output file
//! of one that is still running. Checkpoints are never removed for that; a new one must fit in the user's share.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io, mem};

use cluster::queue::Queue;
use machine::units::format_mib;

use crate::output::{OutputSegment, blocks_to_leave_free};
use crate::record::{TaskRecord, sweep_code_stores};

/// Enforces the per-user disk quota for one directory of task records.
#[derive(Debug)]
pub struct DiskQuota {
    records_dir: PathBuf,
    /// Cached disk usage of the records of finished attempts, which never changes, by directory.
    finished_sizes: HashMap<PathBuf, RecordSize>,
    free_bytes: u64,
    /// Bytes by which disk usage has grown since the task records were last measured.
    growth_since_scan_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
struct RecordSize {
    bytes: u64,
    modified: SystemTime,
}

/// The task records of one user, and the disk space that they use.
#[derive(Debug, Default)]
struct UserDiskUsage {
    bytes: u64,
    /// The size of the checkpoints, which `bytes` omits.
    checkpoint_bytes: u64,
    finished_records: Vec<(TaskRecord, RecordSize)>,
    running_records: Vec<TaskRecord>,
}

/// A task record or output file that can be removed to free disk space.
enum RemovableData {
    Record(TaskRecord, u64),
    Segment(OutputSegment),
}

impl DiskQuota {
    /// Creates the per-user disk quota for the task records in `records_dir`.
    #[must_use]
    pub fn new(records_dir: PathBuf) -> DiskQuota {
        DiskQuota { records_dir, finished_sizes: HashMap::new(), free_bytes: 0, growth_since_scan_bytes: 0 }
    }

    /// Removes old job records and output until every user is within the disk quota.
    ///
    /// Unless `must_scan` is set, it reads the records only if disk usage has grown noticeably, so it is cheap to call
    /// often. It blocks on disk I/O.
    pub fn enforce(&mut self, queue: &Queue, must_scan: bool) {
        let Ok(disk) = rustix::fs::statvfs(&self.records_dir) else { return };
        let disk_bytes = disk.f_blocks.saturating_mul(disk.f_frsize);
        let quota_bytes = user_quota_bytes(disk_bytes, 0);
        let free_bytes = disk.f_bfree.saturating_mul(disk.f_frsize);
        self.growth_since_scan_bytes +=
            mem::replace(&mut self.free_bytes, free_bytes).saturating_sub(free_bytes);
        if !must_scan && self.growth_since_scan_bytes < quota_bytes / DISK_SCANS_PER_QUOTA_GROWTH {
            return;
        }
        self.growth_since_scan_bytes = 0;
        let users = self.usage_by_user(queue);
        for (uid, usage) in users {
            let quota_bytes = user_quota_bytes(disk_bytes, usage.checkpoint_bytes);
            if usage.bytes <= quota_bytes {
                continue;
            }
            let mib = quota_bytes >> 20;
            tracing::info!(
                "the jobs of uid {uid} use more than {mib} MiB of disk: removing the oldest output"
            );
            // Update the baseline, so that writes into the freed space count as growth.
            self.free_bytes = self.free_bytes.saturating_add(usage.reduce_to(quota_bytes));
        }
    }

    fn usage_by_user(&mut self, queue: &Queue) -> HashMap<u32, UserDiskUsage> {
        let mut users: HashMap<u32, UserDiskUsage> = HashMap::new();
        let cache = mem::take(&mut self.finished_sizes);
        for (task, record) in TaskRecord::list(&self.records_dir) {
            let Some(job) = queue.job(task.job) else { continue };
            if record.is_empty_marker() {
                let modified = SystemTime::UNIX_EPOCH + Duration::from_millis(job.at_unix_ms);
                let usage = users.entry(job.owner.uid).or_default();
                usage.bytes += EMPTY_MARKER_BYTES;
                usage.finished_records.push((record, RecordSize { bytes: EMPTY_MARKER_BYTES, modified }));
                continue;
            }
            let Some(attempt) = record.attempt() else { continue };
            // Keep the record until the queue has committed the result, which exists nowhere else before that.
            let is_over = job.task_result(task.index).is_some()
                || job.stored_task(task.index).is_some_and(|task| attempt < task.attempt);
            let cached = cache.get(record.dir()).copied();
            let is_finished = cached.is_some() || (is_over && record.has_no_process());
            if is_finished && cached.is_none() {
                // The queue ends a suspended task without its home.
                record.remove_all_checkpoints();
                record.discard_task_directory();
            }
            let size = cached.unwrap_or_else(|| measure_record(record.dir()));
            let checkpoint_bytes =
                (!is_finished).then(|| record.checkpoint_usage()).flatten().map_or(0, |(_, bytes)| bytes);
            let usage = users.entry(job.owner.uid).or_default();
            usage.bytes += size.bytes.saturating_sub(checkpoint_bytes);
            usage.checkpoint_bytes += checkpoint_bytes;
            if is_finished {
                self.finished_sizes.insert(record.dir().to_owned(), size);
                usage.finished_records.push((record, size));
            } else {
                usage.running_records.push(record);
            }
        }
        for (uid, bytes) in sweep_code_stores(&self.records_dir) {
            users.entry(uid).or_default().checkpoint_bytes += bytes;
        }
        users
    }
}

impl UserDiskUsage {
    /// Removes the oldest data until at most `quota_bytes` are left. Returns the number of bytes freed.
    fn reduce_to(self, quota_bytes: u64) -> u64 {
        let mut victims = Vec::new();
        for (record, size) in self.finished_records {
            victims.push((size.modified, RemovableData::Record(record, size.bytes)));
        }
        for segment in self.running_records.iter().flat_map(|record| OutputSegment::list(record.dir())) {
            victims.push((segment.modified, RemovableData::Segment(segment)));
        }
        // The sort is stable, so the files of a stream stay in order if their times are equal.
        victims.sort_by_key(|(modified, _)| *modified);
        let mut freed = 0;
        for (_, victim) in victims {
            if self.bytes.saturating_sub(freed) <= quota_bytes {
                break;
            }
            let removed = match victim {
                RemovableData::Record(record, bytes) => record.remove().map(|()| bytes),
                RemovableData::Segment(segment) => segment.discard(),
            };
            match removed {
                Ok(bytes) => freed += bytes,
                // The parent has removed the file itself; the next scan measures the effect.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => tracing::warn!("cannot remove old output of a job: {error}"),
            }
        }
        freed
    }
}

fn measure_record(dir: &Path) -> RecordSize {
    let files = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.metadata());
    let empty = RecordSize { bytes: 0, modified: SystemTime::UNIX_EPOCH };
    files.chain([dir.metadata()]).flatten().fold(empty, |size, file| RecordSize {
        bytes: size.bytes + file.blocks() * 512,
        modified: file.modified().map_or(size.modified, |modified| modified.max(size.modified)),
    })
}

/// Returns the most that the checkpoints of `record` may take together, and which limit that is.
pub(crate) fn checkpoint_room(record: &TaskRecord, uid: u32) -> io::Result<(u64, &'static str)> {
    let (disk, dir) = (rustix::fs::statvfs(record.dir())?, record.dir().parent().unwrap_or(Path::new("/")));
    let others =
        TaskRecord::list(dir).into_iter().filter(|(_, other)| other != record && !other.is_empty_marker());
    let others = others.filter_map(|(_, other)| other.checkpoint_usage()).filter(|(owner, _)| *owner == uid);
    let share = user_share_bytes(disk.f_blocks.saturating_mul(disk.f_frsize));
    let in_share = share.saturating_sub(others.map(|(_, bytes)| bytes).sum::<u64>() + record.code_bytes(uid));
    let free_blocks = disk.f_bavail.saturating_sub(blocks_to_leave_free(disk.f_blocks, disk.f_frsize));
    let on_disk =
        free_blocks.saturating_mul(disk.f_frsize) + record.checkpoint_usage().map_or(0, |(_, own)| own);
    Ok(if in_share < on_disk { (in_share, "in its user's share of") } else { (on_disk, "on") })
}

/// Checks that the checkpoints of `record`, which belongs to user `uid`, may have this size together.
pub(crate) fn check_checkpoint_size(record: &TaskRecord, uid: u32, bytes: u64) -> io::Result<()> {
    let (left, place) = checkpoint_room(record, uid)?;
    if bytes <= left {
        return Ok(());
    }
    // Rounding must not make the two look equal.
    let (needed, left) = (format_mib(bytes.next_multiple_of(1 << 20)), format_mib(left >> 20 << 20));
    Err(io::Error::other(format!(
        "its checkpoint needs {needed}, and {left} are left {place} its home's disk"
    )))
}

/// Returns the disk space that all of one user's jobs may use on a disk of this size.
fn user_share_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 10).max(least_bytes(disk_bytes))
}

/// Returns the least that a user gets for checkpoints, and again for output. Together they take at most a quarter of a small disk.
fn least_bytes(disk_bytes: u64) -> u64 {
    // ramfs and some FUSE servers report no size.
    if disk_bytes == 0 { USER_QUOTA_BYTES_MIN } else { USER_QUOTA_BYTES_MIN.min(disk_bytes / 8) }
}

/// Returns the part of that share which is left for records and output.
fn user_quota_bytes(disk_bytes: u64, checkpoint_bytes: u64) -> u64 {
    user_share_bytes(disk_bytes)
        .saturating_sub(checkpoint_bytes)
        .clamp(least_bytes(disk_bytes), USER_QUOTA_BYTES_MAX)
}

/// Lower bound on a user's disk quota for job records and output, except on a very small disk.
/// It holds all the output that is kept for one task.
pub const USER_QUOTA_BYTES_MIN: u64 = 100 << 20;

/// Upper bound on a user's disk quota for job records and output.
/// It holds the records of the largest array, if its tasks write little.
pub const USER_QUOTA_BYTES_MAX: u64 = 4 << 30;

/// The charge for the empty file that replaces a record. It takes no block, but must not exhaust the disk's inodes.
const EMPTY_MARKER_BYTES: u64 = 4096;

/// How often the task records are measured: once each time that disk usage grows by a user's quota divided by this.
const DISK_SCANS_PER_QUOTA_GROWTH: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_leave_less_of_a_share_for_output() {
        let quota_gib = |checkpoint_gib: u64| user_quota_bytes(100 << 30, checkpoint_gib << 30) >> 30;
        assert_eq!([0, 6, 7, 10].map(quota_gib), [4, 4, 3, 0]);
    }

    #[test]
    fn one_user_takes_a_quarter_of_a_small_disk() {
        let used_mib = |disk_mib: u64| {
            let checkpoints = user_share_bytes(disk_mib << 20);
            (checkpoints + user_quota_bytes(disk_mib << 20, checkpoints)) >> 20
        };
        assert_eq!([0, 40, 120, 800, 1000].map(used_mib), [200, 10, 30, 200, 200]);
    }

    #[test]
    fn a_share_is_a_tenth_of_the_disk_from_100_mib_to_4_gib() {
        let (least, most) = (100 << 20, 4 << 30);
        assert_eq!(
            [least - 1, least, least + 1].map(|tenth| user_quota_bytes(10 * tenth, 0)),
            [least, least, least + 1]
        );
        assert_eq!(
            [most - 1, most, most + 1].map(|tenth| user_quota_bytes(10 * tenth, 0)),
            [most - 1, most, most]
        );
    }
}
