//! The mappings in `/proc/PID/maps` and `smaps`.

use std::io;

use libc::{PROT_EXEC, PROT_READ, PROT_WRITE};

use super::{malformed, read_text};
use crate::pid::KernelPid;

/// One line of `/proc/PID/maps`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapLine {
    /// Start address.
    pub start: u64,
    /// End address (exclusive).
    pub end: u64,
    /// Protection as `PROT_*` bits.
    pub protection: u32,
    /// Whether the mapping is shared (`s` in the permissions column).
    pub shared: bool,
    /// Offset in the file.
    pub offset: u64,
    /// Major and minor device number.
    pub device: [u32; 2],
    /// Inode number. It is 0 only for anonymous memory.
    pub inode: u64,
    /// File path, pseudo-name such as `[stack]`, or empty.
    pub name: String,
}

impl MapLine {
    /// Returns a value that differs between different mapped files. Device and inode do not suffice, because the listed
    /// device is the same for all subvolumes of btrfs, and those repeat their inode numbers.
    #[must_use]
    pub fn file_key(&self) -> ([u32; 2], u64, String) {
        (self.device, self.inode, self.name.clone())
    }

    /// Returns true for the kernel's own mappings, which the kernel creates afresh in every process.
    #[must_use]
    pub fn is_vdso_related(&self) -> bool {
        matches!(self.name.as_str(), "[vdso]" | "[vvar]" | "[vvar_vclock]" | "[vsyscall]")
    }

    /// Returns whether the mapping has `PROT_WRITE`.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.protection & PROT_WRITE.unsigned_abs() != 0
    }

    /// Returns whether the mapping has `PROT_EXEC`.
    #[must_use]
    pub fn is_executable(&self) -> bool {
        self.protection & PROT_EXEC.unsigned_abs() != 0
    }

    /// Returns the ID of the System V segment, if this mapping is one.
    #[must_use]
    pub fn sysv_segment_id(&self) -> Option<u64> {
        is_sysv_segment(&self.name).then_some(self.inode & !SYSV_INODE_BIT)
    }
}

/// Parses the whole of `/proc/PID/maps`.
///
/// The kernel lists the mappings of a running program in chunks. If it merges mappings between two chunks, the merged
/// mapping appears after its own first part. Such an overlapping listing is discarded and read again.
///
/// # Errors
/// Fails if the file cannot be read or a line is malformed.
pub fn maps(pid: impl KernelPid) -> io::Result<Vec<MapLine>> {
    for _ in 0..MAPS_READ_ATTEMPTS {
        let maps = parse_maps(&read_text(format!("/proc/{pid}/maps"))?)?;
        if are_disjoint(&maps) {
            return Ok(maps);
        }
    }
    Err(io::Error::other(format!("the mappings of process {pid} change faster than they can be read")))
}

pub(crate) fn parse_maps(text: &str) -> io::Result<Vec<MapLine>> {
    text.lines().map(|line| parse_map_line(line).ok_or_else(malformed)).collect()
}

fn are_disjoint(maps: &[MapLine]) -> bool {
    maps.is_sorted_by(|before, after| before.end <= after.start)
}

/// Returns the mappings of a process, each with its `VmFlags`, and with one more flag if it has a [`protection_key`].
///
/// Both come from one entry of `/proc/PID/smaps`. Two reads could not be joined by address: a stack grows in between.
///
/// # Errors
/// When the file cannot be read, or is not of the documented form.
pub fn maps_with_flags(pid: impl KernelPid) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    parse_smaps(&read_text(format!("/proc/{pid}/smaps"))?)
}

pub(crate) fn parse_smaps(text: &str) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    let mut maps: Vec<(MapLine, Vec<String>)> = Vec::new();
    let (mut header, mut key_flag) = (None, None);
    for line in text.lines() {
        if let Some(flags) = line.strip_prefix("VmFlags:") {
            let map: MapLine = header.take().ok_or_else(malformed)?;
            // A running program may have merged mappings that were already listed. The later entry is the newer one.
            maps.truncate(maps.partition_point(|(earlier, _)| earlier.end <= map.start));
            maps.push((map, flags.split_whitespace().map(str::to_owned).chain(key_flag.take()).collect()));
        } else if let Some(key) = line.strip_prefix("ProtectionKey:").map(str::trim) {
            key_flag = (key != "0").then(|| format!("{KEY_FLAG_PREFIX}{key}"));
        } else if let Some(map) = parse_map_line(line) {
            header = Some(map);
        }
    }
    Ok(maps)
}

/// Returns the protection key among the flags from [`maps_with_flags`], unless it is the default one.
#[must_use]
pub fn protection_key(flags: &[String]) -> Option<u64> {
    flags.last()?.strip_prefix(KEY_FLAG_PREFIX)?.parse().ok()
}

const KEY_FLAG_PREFIX: &str = "key=";

/// Returns whether a process can write to a file through this mapping, now or after `mprotect`.
///
/// The result is valid for the inode that `map` names even if the process has changed its mappings since, because
/// permission and inode are read from the same entry.
///
/// # Errors
/// Fails if `/proc/PID/smaps` cannot be read.
pub fn may_write_file_via(pid: impl KernelPid, map: &MapLine) -> io::Result<bool> {
    if !map.shared || map.is_writable() {
        return Ok(map.shared);
    }
    Ok(is_listed_as_writable(&read_text(format!("/proc/{pid}/smaps"))?, map))
}

fn is_listed_as_writable(smaps: &str, map: &MapLine) -> bool {
    let is_same_mapping =
        |line: MapLine| (line.start, line.device, line.inode) == (map.start, map.device, map.inode);
    let mut entry = smaps.lines().skip_while(|line| !parse_map_line(line).is_some_and(is_same_mapping));
    let flags = entry.find_map(|line| line.strip_prefix("VmFlags:")).unwrap_or_default();
    // `sh` is set only if the file was opened for writing, and a write seal clears `mw`.
    ["sh", "mw"].iter().all(|wanted| flags.split_whitespace().any(|flag| flag == *wanted))
}

/// Parses one line of `maps`. Returns `None` for other lines, such as the detail lines of `smaps`.
#[must_use]
pub fn parse_map_line(line: &str) -> Option<MapLine> {
    let mut words = line.splitn(6, ' ');
    let (start, end) = words.next()?.split_once('-')?;
    let letters = words.next()?.as_bytes();
    let (offset, (major, minor), inode) = (words.next()?, words.next()?.split_once(':')?, words.next()?);
    let name = words.next().unwrap_or("").trim_start();
    let bit = |at: usize, letter: u8, value: i32| {
        if letters.get(at) == Some(&letter) { value.unsigned_abs() } else { 0 }
    };
    Some(MapLine {
        start: u64::from_str_radix(start, 16).ok()?,
        end: u64::from_str_radix(end, 16).ok()?,
        protection: bit(0, b'r', PROT_READ) | bit(1, b'w', PROT_WRITE) | bit(2, b'x', PROT_EXEC),
        shared: letters.get(3) == Some(&b's'),
        offset: u64::from_str_radix(offset, 16).ok()?,
        device: [u32::from_str_radix(major, 16).ok()?, u32::from_str_radix(minor, 16).ok()?],
        inode: listed_inode(inode.parse().ok()?, name),
        name: name.to_owned(),
    })
}

/// Returns the value of [`MapLine::inode`] for a file: its inode number, with a marker bit added if `name` is that of a
/// System V segment.
pub fn listed_inode(inode: u64, name: &str) -> u64 {
    if is_sysv_segment(name) { inode | SYSV_INODE_BIT } else { inode }
}

fn is_sysv_segment(name: &str) -> bool {
    name.starts_with("/SYSV") && name.ends_with(" (deleted)")
}

/// Marker bit for System V segments. The kernel shows a segment's ID in place of the inode, and that ID may be 0 or
/// equal to a real inode.
const SYSV_INODE_BIT: u64 = 1 << 40;

/// Maximum attempts to read a consistent `maps` file. Even if a program does nothing but split and merge mappings,
/// fewer than 1 % of reads are inconsistent.
const MAPS_READ_ATTEMPTS: u32 = 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_permission_is_taken_from_the_entry_of_the_same_inode() {
        let line = |start: u64, inode: u64| format!("{start:x}-9000 r--s 00000000 00:1a {inode} /dev/shm/x");
        let entries = [(0x1000, "rd mr me ms"), (0x2000, "rd sh mr mw me ms"), (0x3000, "rd sh mr me ms")];
        let smaps = entries
            .map(|(start, flags)| format!("{}\nSize: 4 kB\nVmFlags: {flags}\n", line(start, 7)))
            .concat();
        let is_writable =
            |start, inode| is_listed_as_writable(&smaps, &parse_map_line(&line(start, inode)).unwrap());
        assert_eq!([0x1000, 0x2000, 0x3000].map(|start| is_writable(start, 7)), [false, true, false]);
        assert!(!is_writable(0x2000, 8), "another file has replaced the mapping");
    }

    #[test]
    fn a_maps_line_is_parsed() {
        let line =
            "7f0a1c000000-7f0a1c021000 r-xs 00001000 fe:00 1234                       /a path/with spaces";
        let map = parse_map_line(line).expect("cannot parse the line");
        assert_eq!((map.start, map.end), (0x7f0a_1c00_0000, 0x7f0a_1c02_1000));
        assert_eq!(map.protection, (libc::PROT_READ | libc::PROT_EXEC).unsigned_abs());
        assert!(map.shared);
        assert_eq!((map.offset, map.inode, map.name.as_str()), (0x1000, 1234, "/a path/with spaces"));
    }

    #[test]
    fn overlapping_mappings_are_detected() {
        let parse = |text: &str| -> Vec<MapLine> {
            text.lines().map(|line| parse_map_line(line).expect("cannot parse the line")).collect()
        };
        let first = "1000-3000 rw-p 00000000 00:00 0\n";
        assert!(are_disjoint(&parse(&format!("{first}3000-4000 r--p 00000000 00:00 0\n"))));
        assert!(!are_disjoint(&parse(&format!("{first}1000-4000 rw-p 00000000 00:00 0\n"))));
    }

    #[test]
    fn a_later_entry_of_smaps_replaces_those_that_it_overlaps() {
        let entry = |range, flags| format!("{range} rw-p 00000000 00:00 0\nSize: 4 kB\nVmFlags: {flags}\n");
        let text = [entry("1000-2000", "rd"), entry("3000-4000", "rd"), entry("3000-6000", "gd")].concat();
        let found: Vec<_> =
            parse_smaps(&text).unwrap().into_iter().map(|(map, flags)| (map.end, flags.concat())).collect();
        assert_eq!(found, [(0x2000, "rd".to_owned()), (0x6000, "gd".to_owned())]);
        assert!(parse_smaps("no mapping\nVmFlags: rd\n").is_err());
    }
}
