//! Reading `/proc/PID`: maps, smaps flags, stat, status.

mod relatives;
mod signals;

pub use relatives::{children, is_forked_worker};
pub use signals::{SignalSets, signals};

use std::fs;
use std::io;
use std::path::Path;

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
    /// Device number in the form `major:minor`.
    pub device: String,
    /// Inode number. It is 0 only for anonymous memory.
    pub inode: u64,
    /// File path, pseudo-name such as `[stack]`, or empty.
    pub name: String,
}

impl MapLine {
    /// Returns true for the kernel's own mappings, which the kernel creates afresh in every process.
    #[must_use]
    pub fn is_special(&self) -> bool {
        matches!(self.name.as_str(), "[vdso]" | "[vvar]" | "[vvar_vclock]" | "[vsyscall]")
    }

    /// Returns the ID of the System V segment, if this mapping is one.
    #[must_use]
    pub fn segment(&self) -> Option<u64> {
        is_segment(&self.name).then_some(self.inode & !SEGMENT_BIT)
    }
}

/// Parses the whole of `/proc/PID/maps`.
///
/// The kernel lists the mappings of a running program in chunks. If it merges mappings between two chunks, the merged
/// mapping appears after its own first part. Such an overlapping listing is discarded and read again.
///
/// # Errors
/// Fails if the file cannot be read or a line is malformed.
pub fn maps(pid: u32) -> io::Result<Vec<MapLine>> {
    for _ in 0..READS_MAX {
        let maps = parse_maps(&read_text(format!("/proc/{pid}/maps"))?)?;
        if are_disjoint(&maps) {
            return Ok(maps);
        }
    }
    Err(io::Error::other(format!("the mappings of process {pid} change faster than they can be read")))
}

/// Parses the text of `/proc/PID/maps`.
///
/// # Errors
/// When a line is malformed.
pub fn parse_maps(text: &str) -> io::Result<Vec<MapLine>> {
    text.lines().map(|line| parse_map_line(line).ok_or_else(malformed)).collect()
}

fn are_disjoint(maps: &[MapLine]) -> bool {
    maps.is_sorted_by(|before, after| before.end <= after.start)
}

/// Returns the mappings of a process, each with its `VmFlags`.
///
/// Both come from one entry of `/proc/PID/smaps`. Two reads could not be joined by address: a stack grows in between.
///
/// # Errors
/// When the file cannot be read, or is not of the documented form.
pub fn maps_with_flags(pid: u32) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    parse_smaps(&read_text(format!("/proc/{pid}/smaps"))?)
}

/// Parses the text of `/proc/PID/smaps` into mappings and their `VmFlags`.
///
/// # Errors
/// When a line is malformed.
pub fn parse_smaps(text: &str) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    let mut maps: Vec<(MapLine, Vec<String>)> = Vec::new();
    let mut header = None;
    for line in text.lines() {
        if let Some(flags) = line.strip_prefix("VmFlags:") {
            let map: MapLine = header.take().ok_or_else(malformed)?;
            // A running program may have merged mappings that were already listed. The later entry is the newer one.
            maps.truncate(maps.partition_point(|(earlier, _)| earlier.end <= map.start));
            maps.push((map, flags.split_whitespace().map(str::to_owned).collect()));
        } else if let Some(map) = parse_map_line(line) {
            header = Some(map);
        }
    }
    Ok(maps)
}

/// Returns whether a process can write to a file through this mapping, now or after `mprotect`.
///
/// The result is valid for the inode that `map` names even if the process has changed its mappings since, because
/// permission and inode are read from the same entry.
///
/// # Errors
/// Fails if `/proc/PID/smaps` cannot be read.
pub fn may_write_through(pid: u32, map: &MapLine) -> io::Result<bool> {
    if !map.shared || map.protection & libc::PROT_WRITE.unsigned_abs() != 0 {
        return Ok(map.shared);
    }
    Ok(is_listed_as_writable(&read_text(format!("/proc/{pid}/smaps"))?, map))
}

fn is_listed_as_writable(smaps: &str, map: &MapLine) -> bool {
    let is_same_mapping =
        |line: MapLine| (line.start, &line.device, line.inode) == (map.start, &map.device, map.inode);
    let mut entry = smaps.lines().skip_while(|line| !parse_map_line(line).is_some_and(is_same_mapping));
    let flags = entry.find_map(|line| line.strip_prefix("VmFlags:")).unwrap_or_default();
    // `sh` is set only if the file was opened for writing, and a write seal clears `mw`.
    ["sh", "mw"].iter().all(|wanted| flags.split_whitespace().any(|flag| flag == *wanted))
}

/// Returns the numeric fields of `/proc/PID/stat` that follow the state. Field N of proc(5) is at index `N - 4`.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn stat_numbers(pid: u32) -> io::Result<Vec<u64>> {
    parse_stat(&read_text(format!("/proc/{pid}/stat"))?).ok_or_else(malformed)
}

/// Parses the fields of `/proc/PID/stat` that follow the command name.
pub fn parse_stat(text: &str) -> Option<Vec<u64>> {
    let rest = text.rsplit_once(')')?.1;
    Some(
        rest.split_whitespace()
            .skip(1)
            .map(|word| word.parse::<i64>().map_or_else(|_| word.parse().unwrap_or(0), i64::cast_unsigned))
            .collect(),
    )
}

/// Returns whether a thread is running or runnable (state `R`).
#[must_use]
pub fn is_runnable(tid: u32) -> bool {
    let text = read_text(format!("/proc/{tid}/stat")).unwrap_or_default();
    text.rsplit_once(") ").is_some_and(|(_, after_name)| after_name.starts_with('R'))
}

/// Returns field `number` of `/proc/PID/stat`, numbered as in proc(5). `number` must be at least 4.
///
/// # Errors
/// Fails if the file cannot be read or lacks the field.
pub fn stat_field(pid: u32, number: usize) -> io::Result<u64> {
    stat_numbers(pid)?.get(number - 4).copied().ok_or_else(malformed)
}

/// Returns the value of a line of `/proc/TASK/status`, where `task` is `PID` or `PID/task/TID`.
///
/// # Errors
/// Fails if the file cannot be read or lacks the key.
pub fn status_value(task: &str, key: &str) -> io::Result<String> {
    let text = read_text(format!("/proc/{task}/status"))?;
    parse_status(&text, key).map(str::to_owned).ok_or_else(malformed)
}

/// Returns the real UID of a process.
///
/// # Errors
/// When the process is gone.
pub fn user_of(pid: u32) -> io::Result<u32> {
    let uids = status_value(&pid.to_string(), "Uid")?;
    uids.split_whitespace().next().and_then(|uid| uid.parse().ok()).ok_or_else(malformed)
}

/// Returns the peak resident set size of a process in KiB, or 0 once it has released its memory.
#[must_use]
pub fn peak_kib(pid: u32) -> u64 {
    let value = status_value(&pid.to_string(), "VmHWM").unwrap_or_default();
    value.trim_end_matches(" kB").parse().unwrap_or(0)
}

/// Returns how often a thread has slept or stopped (its voluntary context switches).
#[must_use]
pub fn sleep_count(pid: u32, tid: u32) -> Option<u64> {
    status_value(&format!("{pid}/task/{tid}"), "voluntary_ctxt_switches").ok()?.parse().ok()
}

/// Returns the value of a `KEY: VALUE` line, the format of `status` and `fdinfo`.
#[must_use]
pub fn parse_status<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

/// Returns the `State` letter from `/proc/PID/status`: `S` is sleeping, `T` stopped, `Z` and `X` exited.
///
/// # Errors
/// See [`status_value`].
pub fn state(task: &str) -> io::Result<char> {
    status_value(task, "State")?.chars().next().ok_or_else(malformed)
}

/// Returns the thread IDs of a process in ascending order. The leader's ID is the PID.
///
/// # Errors
/// Fails if the process has exited.
pub fn threads(pid: u32) -> io::Result<Vec<u32>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/task"))? {
        if let Some(tid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) {
            found.push(tid);
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns the command name from `/proc/PID/comm`.
///
/// # Errors
/// Fails if the process has exited.
pub fn command(pid: u32) -> io::Result<String> {
    Ok(read_text(format!("/proc/{pid}/comm"))?.trim_end().to_owned())
}

/// Reads a file as text, replacing invalid UTF-8, since names chosen by programs may contain any bytes.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = fs::read(path)?;
    Ok(String::from_utf8(bytes)
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Parses one line of `maps`. Returns `None` for other lines, such as the detail lines of `smaps`.
#[must_use]
pub fn parse_map_line(line: &str) -> Option<MapLine> {
    let mut words = line.splitn(6, ' ');
    let (start, end) = words.next()?.split_once('-')?;
    let letters = words.next()?.as_bytes();
    let offset = words.next()?;
    let device = words.next()?;
    let inode = words.next()?;
    let name = words.next().unwrap_or("").trim_start();
    let bit = |at: usize, letter: u8, value: i32| {
        if letters.get(at) == Some(&letter) { value.unsigned_abs() } else { 0 }
    };
    Some(MapLine {
        start: u64::from_str_radix(start, 16).ok()?,
        end: u64::from_str_radix(end, 16).ok()?,
        protection: bit(0, b'r', libc::PROT_READ)
            | bit(1, b'w', libc::PROT_WRITE)
            | bit(2, b'x', libc::PROT_EXEC),
        shared: letters.get(3) == Some(&b's'),
        offset: u64::from_str_radix(offset, 16).ok()?,
        device: device.to_owned(),
        inode: listed_inode(inode.parse().ok()?, name),
        name: name.to_owned(),
    })
}

/// Returns the value of [`MapLine::inode`] for the file with this inode number and name.
pub fn listed_inode(inode: u64, name: &str) -> u64 {
    if is_segment(name) { inode | SEGMENT_BIT } else { inode }
}

fn is_segment(name: &str) -> bool {
    name.starts_with("/SYSV") && name.ends_with(" (deleted)")
}

/// Marker bit for System V segments. The kernel shows a segment's ID in place of the inode, and that ID may be 0 or
/// equal to a real inode.
const SEGMENT_BIT: u64 = 1 << 40;

/// Maximum attempts to read a consistent `maps` file. Even if a program does nothing but split and merge mappings,
/// fewer than 1 % of reads are inconsistent.
const READS_MAX: u32 = 20;

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected format of a /proc file")
}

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
    fn a_name_need_not_be_utf_8() {
        use std::ffi::OsStr;
        use std::os::unix::ffi::OsStrExt;

        let dir = tempfile::tempdir().expect("cannot create a temporary directory");
        let program = dir.path().join(OsStr::from_bytes(b"\xff) S \xfe"));
        fs::copy("/bin/sleep", &program).expect("cannot copy the program");
        let mut child =
            std::process::Command::new(&program).arg("60").spawn().expect("cannot start the child");
        let pid = child.id();
        // `spawn` returns as soon as the child has its own address space, before its name is set and its file is
        // mapped.
        while maps(pid).is_ok_and(|maps| !maps.iter().any(|map| map.name.ends_with('\u{fffd}'))) {
            std::thread::yield_now();
        }
        let results =
            (command(pid), stat_field(pid, 22), state(&pid.to_string()), maps(pid), maps_with_flags(pid));
        child.kill().expect("cannot kill the child");
        child.wait().expect("cannot reap the child");
        assert_eq!(results.0.expect("cannot read the command name"), "\u{fffd}) S \u{fffd}");
        assert!(results.1.expect("cannot read the start time") > 0);
        assert!(results.2.is_ok());
        assert!(
            results
                .3
                .expect("cannot read the mappings")
                .iter()
                .any(|map| map.name.ends_with("/\u{fffd}) S \u{fffd}"))
        );
        assert!(!results.4.expect("cannot read the VmFlags").is_empty());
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

    #[test]
    fn this_process_reads_itself() {
        let pid = std::process::id();
        assert!(maps(pid).expect("cannot read /proc/self/maps").iter().any(|map| map.name == "[stack]"));
        assert!(
            maps_with_flags(pid)
                .expect("cannot read /proc/self/smaps")
                .iter()
                .any(|(_, flags)| flags.contains(&"gd".to_owned()))
        );
        assert!(threads(pid).expect("cannot list this process's threads").contains(&pid));
        assert!(stat_field(pid, 22).expect("cannot read this process's start time") > 0);
    }
}
