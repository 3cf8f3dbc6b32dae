//! Lets the families on a guest share their fetches of a mapped data file.
//!
//! A worker that reads stored pages soon catches up with the one that fetches them, and from then on both would fetch
//! every block. So a family claims a block before it fetches it, and the others poll the store meanwhile. Claims only
//! affect speed.

use std::fs::File;
use std::time::{Duration, Instant};

use machine::pid::HomePid;

use super::{FAULT_AROUND_BYTES, MissingPage};
use crate::store::{FamilyStore, FetchClaim, MappedContent};

/// The claims that a family holds, and its pages that wait for other claims.
#[derive(Debug, Default)]
pub(crate) struct SharedFetches {
    claims: Vec<Claim>,
    /// The pages, each with the time of its next lookup.
    waiting: Vec<(MissingPage, Instant)>,
    /// The store has refused the last block, so other families' fetches are probably not stored either.
    pub(crate) is_store_full: bool,
}

#[derive(Debug)]
struct Claim {
    /// The process and the start address of its fetch.
    fetch: (HomePid, u64),
    expiry: Instant,
    _lock: File,
}

impl SharedFetches {
    /// Returns a page within `content` if this family must fetch it, and otherwise keeps it for a later lookup.
    pub(crate) fn claim_or_wait(
        &mut self,
        store: &FamilyStore,
        content: &MappedContent,
        missing: MissingPage,
        now: Instant,
    ) -> Option<MissingPage> {
        if self.is_store_full || self.claims.len() == CLAIMS_MAX || now >= missing.since + CLAIM_TIMEOUT {
            return Some(missing);
        }
        let offset = content.offset.saturating_add(missing.page - content.range.start);
        match store.claim_fetch(&content.key, offset - offset % FAULT_AROUND_BYTES) {
            FetchClaim::Granted(lock) => {
                self.claims.push(Claim {
                    fetch: (missing.pid, missing.block.start),
                    expiry: now + CLAIM_TIMEOUT,
                    _lock: lock,
                });
            }
            FetchClaim::Taken => {
                self.waiting.push((missing, now + LOOKUP_INTERVAL));
                return None;
            }
            FetchClaim::Unavailable => {}
        }
        Some(missing)
    }

    /// Ends the claim or the wait of the fetch at this address.
    pub(crate) fn forget(&mut self, pid: HomePid, start: u64) {
        self.claims.retain(|claim| claim.fetch != (pid, start));
        self.waiting.retain(|(missing, _)| (missing.pid, missing.block.start) != (pid, start));
    }

    /// Ends the claims that have expired, and returns a page that must be looked up again.
    pub(crate) fn take_due(&mut self, now: Instant) -> Option<MissingPage> {
        self.claims.retain(|claim| now < claim.expiry);
        let index = self.waiting.iter().position(|(_, due)| *due <= now)?;
        Some(self.waiting.swap_remove(index).0)
    }

    /// Returns when [`SharedFetches::take_due`] must be called.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.waiting.iter().map(|(_, due)| *due).chain(self.claims.iter().map(|claim| claim.expiry)).min()
    }
}

/// Maximum number of claims of a family, each of which takes a descriptor.
const CLAIMS_MAX: usize = 16;

/// Time for which a claim is held or awaited at most. Its warden may be stopped, or get no reply.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(500);

const LOOKUP_INTERVAL: Duration = Duration::from_millis(1);

#[cfg(test)]
mod tests {
    use migration::travel::pages::{PAGE, PAGE_BYTES};
    use transport::NodeId;

    use super::*;
    use crate::store::{ContentKey, FileVersion, PageStore};

    #[test]
    fn a_page_waits_for_another_familys_fetch_but_not_for_ever() {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let store = FamilyStore::new(PageStore::open(dir.path()).unwrap(), NodeId([1; 32]), 7);
        let version = FileVersion { boot: 1, device: 2, inode: 3, born_ns: 4, changed_ns: 5, bytes: 1 << 20 };
        let key = ContentKey { version, is_public: false, is_mapped_data: true };
        store.write(&key, 0, &[1; PAGE_BYTES]).unwrap();
        let (content, pid, since) =
            (MappedContent { range: 0..1 << 20, key, offset: 0 }, HomePid::new(9), Instant::now());
        let fetches = |family: &mut SharedFetches, page: u64, now| {
            let missing = MissingPage { pid, page, block: page..page + PAGE, since };
            family.claim_or_wait(&store, &content, missing, now).is_some()
        };
        let (mut first, mut second) = (SharedFetches::default(), SharedFetches::default());
        assert!(fetches(&mut first, PAGE, since) && !fetches(&mut second, 2 * PAGE, since));
        assert!(second.take_due(since).is_none());
        assert_eq!(second.take_due(second.next_due().unwrap()).unwrap().page, 2 * PAGE);
        assert!(fetches(&mut second, 100 * PAGE, since));
        assert!(fetches(&mut second, 2 * PAGE, since + CLAIM_TIMEOUT));

        first.forget(pid, PAGE);
        assert!(fetches(&mut second, 2 * PAGE, since));
        assert!(second.take_due(since + CLAIM_TIMEOUT).is_none() && second.next_due().is_none());
    }
}
