//! Looks up the mapping at one address with `PROCMAP_QUERY`, which is much cheaper than reading all of
//! `/proc/PID/maps`.

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsRawFd;

use super::{Errno, check};

/// Returns the range and `PROT_*` bits of the mapping at `addr`, if there is one, in the process that `maps` belongs
/// to.
///
/// # Errors
/// The errno of the ioctl; ENOTTY before Linux 6.11.
pub fn find_mapping(maps: &File, addr: u64) -> Result<Option<(Range<u64>, u32)>, Errno> {
    let found = query(maps, addr, 0)?;
    Ok(found.map(|found| (found.start..found.end, (found.vma_flags & PROTECTION_MASK) as u32)))
}

/// A mapping of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileMapping {
    /// The mapped addresses.
    pub range: Range<u64>,
    /// Offset of the first page in the file.
    pub offset: u64,
    /// Major and minor number of the device, as `/proc/PID/maps` shows them.
    pub device: [u32; 2],
    /// Inode number, as `/proc/PID/maps` shows it.
    pub inode: u64,
    /// Whether it was mapped with `MAP_SHARED`.
    pub is_shared: bool,
}

/// Returns the first mapping of a file that ends after `addr`, in the process that `maps` belongs to.
///
/// # Errors
/// The errno of the ioctl; ENOTTY before Linux 6.11.
pub fn next_file_mapping(maps: &File, addr: u64) -> Result<Option<FileMapping>, Errno> {
    Ok(query(maps, addr, COVERING_OR_NEXT_VMA | FILE_BACKED_VMA)?.map(|found| FileMapping {
        range: found.start..found.end,
        offset: found.offset,
        device: found.device,
        inode: found.inode,
        is_shared: found.vma_flags & VMA_SHARED != 0,
    }))
}

fn query(maps: &File, addr: u64, flags: u64) -> Result<Option<ProcmapQuery>, Errno> {
    let mut query =
        ProcmapQuery { size: size_of::<ProcmapQuery>() as u64, flags, addr, ..ProcmapQuery::default() };
    // SAFETY: the structure's `size` field is correct, and it points to no name buffers.
    match check(unsafe { libc::ioctl(maps.as_raw_fd(), PROCMAP_QUERY, &raw mut query) }) {
        Ok(_) => Ok(Some(query)),
        Err(Errno(libc::ENOENT)) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// `struct procmap_query` of linux/fs.h.
#[repr(C)]
#[derive(Default)]
struct ProcmapQuery {
    size: u64,
    flags: u64,
    addr: u64,
    start: u64,
    end: u64,
    vma_flags: u64,
    page_size: u64,
    offset: u64,
    inode: u64,
    device: [u32; 2],
    name_and_build_id_sizes: [u32; 2],
    name_and_build_id: [u64; 2],
}

const PROCMAP_QUERY: libc::c_ulong = 0xc068_6611;
/// Mask for the read, write and execute flags, which have the same values as `PROT_*`.
const PROTECTION_MASK: u64 = 7;
// The `PROCMAP_QUERY_*` flags of linux/fs.h.
const VMA_SHARED: u64 = 0x08;
const COVERING_OR_NEXT_VMA: u64 = 0x10;
const FILE_BACKED_VMA: u64 = 0x20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs Linux 6.11"]
    fn writable_and_read_only_mappings_are_distinguished() {
        let maps = File::open("/proc/self/maps").unwrap();
        let (local, constant) = (1_u8, &b"constant"[0]);
        let at = |byte: &u8| find_mapping(&maps, std::ptr::from_ref(byte) as u64);
        assert_eq!(at(&local).unwrap().unwrap().1.cast_signed(), libc::PROT_READ | libc::PROT_WRITE);
        assert_eq!(at(constant).unwrap().unwrap().1.cast_signed() & libc::PROT_WRITE, 0);
        assert_eq!(find_mapping(&maps, 0x1000), Ok(None));
    }
}
