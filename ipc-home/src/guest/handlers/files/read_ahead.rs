//! Takes the chunks of large files from the node's [page store](crate::store) or requests them from home, and stores what
//! home sends.

use std::collections::{HashMap, VecDeque};

use file_cache::{Cache, Chunk};
use machine::pid::HomePid;
use migration::travel::pages::{PAGE, PAGE_BYTES};

use crate::guest::Guest;
use crate::protocol::FromBody;
use crate::store::ContentKey;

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
}

impl Guest {
    pub(in crate::guest) fn serve_read_ahead(&mut self) {
        let files = &mut self.handlers.files;
        while let Some((tid, chunk)) = files.read_ahead.wanted.pop_front() {
            let store = self.stored_pages.as_ref().map(|stored| &stored.store);
            let key = store.and(files.read_ahead.keys.get(&(tid, chunk.fd)).copied());
            if let (Some(store), Some(key), Some(bytes)) =
                (store, key, files.cache.next_chunk_bytes(tid, chunk))
                && let Some(content) = store.read_all(&key, chunk.offset..chunk.offset + bytes)
            {
                files.cache.add_chunk(tid, chunk, content);
            } else {
                self.bodies.outbox.send(tid, FromBody::ReadAhead(chunk, key));
            }
        }
    }

    /// Keeps a chunk that home has read from the file with this key.
    pub(in crate::guest) fn store_chunk(&self, key: &ContentKey, offset: u64, content: &[u8]) {
        let store = self.stored_pages.as_ref().map(|stored| &stored.store);
        let Some(store) = store.filter(|store| store.suits_file(key) && offset.is_multiple_of(PAGE)) else {
            return;
        };
        let stored = if offset.checked_add(content.len() as u64) == Some(key.version.bytes) {
            // A mapping shows zeros after the end of the file.
            let mut padded = content.to_vec();
            padded.resize(content.len().next_multiple_of(PAGE_BYTES), 0);
            store.write(key, offset, &padded)
        } else {
            store.write(key, offset, content)
        };
        if let Err(error) = stored {
            tracing::debug!(%error, "cannot keep a chunk in the page store");
        }
    }
}
