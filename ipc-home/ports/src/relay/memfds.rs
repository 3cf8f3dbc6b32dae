//! Local copies of sealed memfds passed from other nodes.
//!
//! A copy uses this node's memory until the last program has closed and unmapped it, so it counts against its user's
//! quota until then. inotify reports when that happens.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use homing_port::{BODY_BYTES_MAX, SEALS};
use machine::accounts::user_name;
use machine::procfs;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};
use machine::units::format_mib;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{MemfdFlags, fcntl_add_seals, memfd_create};
use tokio::time::sleep;

/// Per-user quotas on the number and size of the local copies of memfds that other nodes have passed.
pub(super) struct MemfdCopies {
    byte_quota: Quotas,
    count_quota: Quotas,
    /// How long the creation of a memfd copy waits for quota, which is released when the user closes earlier copies.
    max_wait: Duration,
    inotify: OnceCell<OwnedFd>,
    /// The quota that each copy holds after it was delivered to a program, by inotify watch descriptor.
    claims_by_watch: RefCell<HashMap<i32, [QuotaClaim; 2]>>,
}

/// A memfd copy that is still being written.
pub(super) struct PartialMemfd<'a> {
    memfds: &'a MemfdCopies,
    uid: u32,
    file: File,
    length: u64,
    byte_claim: QuotaClaim,
    count_claim: QuotaClaim,
}

impl Default for MemfdCopies {
    fn default() -> MemfdCopies {
        let per_user = (procfs::memory_bytes() / 4).max(BODY_BYTES_MAX);
        MemfdCopies::new(Quotas::new(2 * per_user, per_user), QUOTA_TIMEOUT)
    }
}

impl MemfdCopies {
    fn new(byte_quota: Quotas, max_wait: Duration) -> MemfdCopies {
        let count_quota = Quotas::new(MEMFD_COPIES_MAX, COPIES_PER_USER_MAX);
        let claims_by_watch = RefCell::default();
        MemfdCopies { byte_quota, count_quota, max_wait, inotify: OnceCell::new(), claims_by_watch }
    }

    pub(super) async fn create(&self, uid: u32) -> io::Result<PartialMemfd<'_>> {
        let claimed = self.claim_with_retry(|| self.count_quota.claim(uid, 1)).await;
        let count_claim = claimed.map_err(|QuotaExceeded { held_units: held, .. }| {
            let user = user_name(uid);
            io::Error::other(format!("{user} has {held} memfds from other nodes here; {QUOTA_ADVICE}"))
        })?;
        let file = memfd_create("homing-port", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?.into();
        let byte_claim = self.byte_quota.claim(uid, 0).map_err(io::Error::other)?;
        Ok(PartialMemfd { memfds: self, uid, file, length: 0, byte_claim, count_claim })
    }

    /// Releases the quota of the memfd copies that programs have closed.
    pub(super) fn release_closed(&self) {
        let Some(watcher) = self.inotify.get() else { return };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(watcher, &mut buffer);
        let mut delivered = self.claims_by_watch.borrow_mut();
        while let Ok(event) = events.next() {
            delivered.remove(&event.wd());
        }
    }

    /// Retries `claim`, which takes from a user's quota, until it succeeds or times out. Waiting throttles a sender
    /// whose receiver is merely behind.
    async fn claim_with_retry<T>(
        &self,
        mut claim: impl FnMut() -> Result<T, QuotaExceeded>,
    ) -> Result<T, QuotaExceeded> {
        let started = Instant::now();
        loop {
            self.release_closed();
            match claim() {
                Err(_) if started.elapsed() < self.max_wait => sleep(QUOTA_RETRY_DELAY).await,
                result => return result,
            }
        }
    }

    fn watch_for_close(&self, memfd: &OwnedFd) -> io::Result<i32> {
        let watcher = match self.inotify.get() {
            Some(watcher) => watcher,
            None => {
                let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
                self.inotify.get_or_init(|| watcher)
            }
        };
        Ok(inotify::add_watch(watcher, procfs::fd_path(memfd), WatchFlags::DELETE_SELF)?)
    }
}

impl PartialMemfd<'_> {
    /// Appends bytes. Pages of zeros become holes, which take no memory.
    pub(super) async fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        let (mut offset, end) = (self.length, self.length + bytes.len() as u64);
        if end > BODY_BYTES_MAX {
            return Err(io::Error::other("a memfd from another node is larger than 1 GiB"));
        }
        let pages: Vec<&[u8]> = bytes.chunks(ZEROS.len()).collect();
        let is_hole = |page: &[u8]| *page == ZEROS[..page.len()];
        let mut rest = bytes;
        for run in pages.chunk_by(|one, next| is_hole(one) == is_hole(next)) {
            let (content, after) = rest.split_at(run.iter().map(|page| page.len()).sum());
            if !is_hole(run[0]) {
                self.charge_bytes(content.len().next_multiple_of(ZEROS.len()) as u64).await?;
                self.file.write_all_at(content, offset)?;
            }
            (rest, offset) = (after, offset + content.len() as u64);
        }
        self.length = end;
        Ok(())
    }

    /// Seals the copy and sets its file offset.
    pub(super) fn finish(mut self, position: u64) -> io::Result<OwnedFd> {
        self.file.set_len(self.length)?;
        fcntl_add_seals(&self.file, SEALS)?;
        self.file.seek(SeekFrom::Start(position))?;
        let memfd = OwnedFd::from(self.file);
        let watch = self.memfds.watch_for_close(&memfd).map_err(|error| {
            let advice = "raise the limits in sysctl fs.inotify";
            io::Error::other(format!("cannot watch the copy of a memfd: {error}; {advice}"))
        })?;
        self.memfds.claims_by_watch.borrow_mut().insert(watch, [self.byte_claim, self.count_claim]);
        Ok(memfd)
    }

    async fn charge_bytes(&mut self, amount: u64) -> io::Result<()> {
        let grown = self.memfds.claim_with_retry(|| self.byte_claim.grow(amount)).await;
        grown.map_err(|QuotaExceeded { allowed_units: allowed, .. }| {
            let (user, allowed) = (user_name(self.uid), format_mib(allowed));
            io::Error::other(format!(
                "the memfds of {user} from other nodes would take more than {allowed} here; {QUOTA_ADVICE}"
            ))
        })
    }
}

const QUOTA_ADVICE: &str = "close the memfds that were already received";

static ZEROS: [u8; 4096] = [0; 4096];

/// Maximum number of memfd copies. Each causes two inotify events, and an inotify queue holds 16384 by default.
const MEMFD_COPIES_MAX: u64 = 8000;
const COPIES_PER_USER_MAX: u64 = 2000;

const QUOTA_TIMEOUT: Duration = Duration::from_secs(10);
const QUOTA_RETRY_DELAY: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    const PAGE: usize = 4096;

    async fn copy(memfds: &MemfdCopies, uid: u32, chunks: &[&[u8]]) -> io::Result<File> {
        let mut partial = memfds.create(uid).await?;
        for chunk in chunks {
            partial.append(chunk).await?;
        }
        partial.finish(0).map(File::from)
    }

    fn with_two_pages_per_user() -> MemfdCopies {
        MemfdCopies::new(Quotas::new(1 << 20, 2 * PAGE as u64), Duration::ZERO)
    }

    #[tokio::test]
    async fn holes_are_kept_and_cost_nothing() {
        let (memfds, mut content) = (with_two_pages_per_user(), vec![0; 9 * PAGE + 5]);
        (content[PAGE + 1], content[6 * PAGE - 1]) = (1, 2);
        let mut read = Vec::new();
        let (first, second) = content.split_at(4 * PAGE);
        copy(&memfds, 7, &[first, second]).await.unwrap().read_to_end(&mut read).unwrap();
        assert!(read == content);
    }

    #[tokio::test]
    async fn a_copy_counts_until_its_last_descriptor_is_closed() {
        let memfds = with_two_pages_per_user();
        let first = OwnedFd::from(copy(&memfds, 7, &[&[1; 2 * PAGE]]).await.unwrap());
        let held = File::open(procfs::fd_path(&first)).unwrap();
        drop(first);
        let error = copy(&memfds, 7, &[&[1]]).await.unwrap_err();
        assert!(error.to_string().contains("would take more than"), "{error}");
        copy(&memfds, 8, &[&[1]]).await.unwrap();
        drop(held);
        copy(&memfds, 7, &[&[1]]).await.unwrap();
        memfds.release_closed();
        assert!(memfds.byte_quota.is_unused() && memfds.count_quota.is_unused());
    }

    #[tokio::test]
    async fn a_user_has_at_most_2000_copies_and_all_users_8000() {
        let memfds = with_two_pages_per_user();
        let _earlier = memfds.count_quota.claim(7, 1999).unwrap();
        let _last = memfds.create(7).await.unwrap();
        assert!(memfds.create(7).await.is_err());
        let _others = [(8, 2000), (9, 2000), (10, 1999)]
            .map(|(uid, count)| memfds.count_quota.claim(uid, count).unwrap());
        let _last = memfds.create(11).await.unwrap();
        assert!(memfds.create(12).await.is_err());
    }

    #[test]
    fn the_copies_of_a_user_take_a_quarter_of_the_memory_and_those_of_all_users_half() {
        let (bytes, quarter) = (MemfdCopies::default().byte_quota, (procfs::memory_bytes() / 4).max(1 << 30));
        assert!(bytes.claim(7, quarter + 1).is_err());
        let _claims = [7, 8].map(|uid| bytes.claim(uid, quarter).unwrap());
        assert!(bytes.claim(9, 1).is_err());
    }

    #[tokio::test]
    async fn a_copy_has_at_most_1_gib() {
        let memfds = with_two_pages_per_user();
        let mut partial = PartialMemfd { length: (1 << 30) - 1, ..memfds.create(7).await.unwrap() };
        partial.append(&[1]).await.unwrap();
        assert!(partial.append(&[0]).await.is_err());
    }
}
