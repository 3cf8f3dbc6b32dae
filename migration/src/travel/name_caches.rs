//! The cache files of SSSD and nscd, which a program maps when it looks up a user, a group or a host.
//!
//! Their daemon writes them all the time, so a copy at a guest or in a checkpoint would be stale. But the client libraries fall back to
//! the daemon's socket when `mmap` fails or the header says that the cache is not usable. So away from home `mmap` of a
//! cache fails, and an existing mapping shows such a header, as a restored one does. The file itself never changes.

use std::path::Path;

/// The daemon that owns a memory-mapped cache of name service (NSS) lookups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NssCache {
    /// The System Security Services Daemon.
    Sssd,
    /// The C library's name service cache daemon.
    Nscd,
}

/// The directories of the name service cache files of sssd and nscd. Distributions keep nscd's in different places, and
/// caches that are not persistent are deleted files in `/run`.
const CACHE_DIRECTORIES: [(&str, NssCache); 6] = [
    ("/var/lib/sss/mc", NssCache::Sssd),
    ("/var/cache/nscd", NssCache::Nscd),
    ("/var/db/nscd", NssCache::Nscd),
    ("/var/lib/nscd", NssCache::Nscd),
    ("/run/nscd", NssCache::Nscd),
    ("/var/run/nscd", NssCache::Nscd),
];

impl NssCache {
    /// Returns the kind of cache at this path, if it is one. A user who gives another file such a path affects only
    /// their own program.
    #[must_use]
    pub fn from_path(path: &str) -> Option<NssCache> {
        let parent = Path::new(path).parent()?;
        let (_, kind) = CACHE_DIRECTORIES.iter().find(|(directory, _)| parent == Path::new(directory))?;
        Some(*kind)
    }

    /// Changes a copy of the cache file's first page, so that the program's lookups treat the cache as unusable. The
    /// rest is left unchanged, for any lookup in progress.
    pub fn mark_header_unusable(self, header: &mut [u8]) {
        let (offset, bytes): (usize, &[u8]) = match self {
            // `status` of `struct sss_mc_header` is SSS_MC_HEADER_RECYCLED.
            NssCache::Sssd => (12, &[2, 0, 0, 0]),
            // In `struct database_pers_head`, an odd `gc_cycle` keeps lookups out. Zeros in `nscd_certainly_running`
            // and `timestamp` make the library drop the mapping.
            NssCache::Nscd => (8, &[0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
        };
        if let Some(field) = header.get_mut(offset..offset + bytes.len()) {
            field.copy_from_slice(bytes);
        }
    }
}
