//! Takes the chunks of large files from the node's [page store](crate::store) or requests them from home.

use std::collections::{HashMap, VecDeque};

use file_cache::{Cache, Chunk};
use machine::pid::HomePid;

use crate::protocol::FromBody;
use crate::store::{ContentKey, FamilyStore};

#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    /// The key of each descriptor's latest snapshot.
    keys: HashMap<(HomePid, i32), ContentKey>,
    /// The chunks that the current event has made due. They are read once its call has been answered.
    pub(super) wanted: VecDeque<(HomePid, Chunk)>,
}

impl ReadAhead {
    pub(super) fn on_snapshot(&mut self, cache: &Cache, descriptor: (HomePid, i32), key: Option<ContentKey>) {
        self.keys.retain(|&(tid, fd), _| (tid, fd) != descriptor && cache.serves_descriptor(tid, fd));
        self.keys.extend(key.map(|key| (descriptor, key)));
    }

    /// Serves the wanted chunks from the store, up to the next one that a thread must request from home.
    pub(super) fn next_request(
        &mut self,
        cache: &mut Cache,
        store: Option<&FamilyStore>,
    ) -> Option<(HomePid, FromBody)> {
        loop {
            let (tid, chunk) = self.wanted.pop_front()?;
            let key = store.and(self.keys.get(&(tid, chunk.fd)).copied());
            if let (Some(store), Some(key), Some(bytes)) = (store, key, cache.next_chunk_bytes(tid, chunk))
                && let Some(content) = store.read_all(&key, chunk.offset..chunk.offset + bytes)
            {
                cache.add_chunk(tid, chunk, content);
            } else {
                return Some((tid, FromBody::ReadAhead(chunk, key)));
            }
        }
    }
}
