//! Reading `/proc/PID`: maps, smaps flags, stat, status.

mod relatives;
mod signals;

pub use relatives::{children, is_forked_worker};
pub use signals::{Signals, signals};

use std::fs;
use std::io;
use std::path::Path;

/// One line of `/proc/PID/maps`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapLine {
    /// First byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
    /// `PROT_*`.
    pub protection: u32,
    /// The fourth letter is `s`.
    pub shared: bool,
    /// Offset in the file.
    pub offset: u64,
    /// `major:minor` as printed.
    pub device: String,
    /// 0 for anonymous memory, and for nothing else.
    pub inode: u64,
    /// Path, `[name]` or empty.
    pub name: String,
}

impl MapLine {
    /// True for the kernel's own mappings, which every process gets anew.
    #[must_use]
    pub fn is_special(&self) -> bool {
        matches!(self.name.as_str(), "[vdso]" | "[vvar]" | "[vvar_vclock]" | "[vsyscall]")
    }

    /// The id of the System V segment that it shows.
    #[must_use]
    pub fn segment(&self) -> Option<u64> {
        is_segment(&self.name).then_some(self.inode & !SEGMENT)
    }
}

/// Parses the whole of `/proc/PID/maps`.
///
/// The kernel tells the mappings of a running program in portions. When it joins mappings between two of them, it tells
/// the joined one behind its own first part (measured). Such an answer is not used.
///
/// # Errors
/// When it cannot be read, or a line is not of the documented form.
pub fn maps(pid: u32) -> io::Result<Vec<MapLine>> {
    for _ in 0..READS_MAX {
        let maps = parse_maps(&text(format!("/proc/{pid}/maps"))?)?;
        if are_apart(&maps) {
            return Ok(maps);
        }
    }
    Err(io::Error::other(format!("the mappings of process {pid} change faster than they can be read")))
}

pub(crate) fn parse_maps(text: &str) -> io::Result<Vec<MapLine>> {
    text.lines().map(|line| map_line(line).ok_or_else(bad)).collect()
}

fn are_apart(maps: &[MapLine]) -> bool {
    maps.is_sorted_by(|before, after| before.end <= after.start)
}

/// Returns the mappings of a process, each with its `VmFlags`.
///
/// Both come from one entry of `/proc/PID/smaps`. Two reads could not be joined by address: a stack grows in between.
///
/// # Errors
/// When the file cannot be read, or is not of the documented form.
pub fn maps_with_flags(pid: u32) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    parse_smaps(&text(format!("/proc/{pid}/smaps"))?)
}

pub(crate) fn parse_smaps(text: &str) -> io::Result<Vec<(MapLine, Vec<String>)>> {
    let mut maps: Vec<(MapLine, Vec<String>)> = Vec::new();
    let mut header = None;
    for line in text.lines() {
        if let Some(flags) = line.strip_prefix("VmFlags:") {
            let map: MapLine = header.take().ok_or_else(bad)?;
            // A running program may have merged mappings that were already listed. The later entry is the newer one.
            maps.truncate(maps.partition_point(|(earlier, _)| earlier.end <= map.start));
            maps.push((map, flags.split_whitespace().map(str::to_owned).collect()));
        } else if let Some(map) = map_line(line) {
            header = Some(map);
        }
    }
    Ok(maps)
}

/// Whether the kernel lets a process write to the file of this mapping through it, now or after `mprotect`.
///
/// The answer holds for the inode that `map` names even if the process has changed its mappings since, because permission and
/// inode are taken from one entry.
///
/// # Errors
/// When `/proc/PID/smaps` cannot be read.
pub fn may_write_through(pid: u32, map: &MapLine) -> io::Result<bool> {
    if !map.shared || map.protection & libc::PROT_WRITE.unsigned_abs() != 0 {
        return Ok(map.shared);
    }
    Ok(is_listed_as_writable(&text(format!("/proc/{pid}/smaps"))?, map))
}

fn is_listed_as_writable(smaps: &str, map: &MapLine) -> bool {
    let is_it = |line: MapLine| (line.start, &line.device, line.inode) == (map.start, &map.device, map.inode);
    let mut entry = smaps.lines().skip_while(|line| !map_line(line).is_some_and(is_it));
    let flags = entry.find_map(|line| line.strip_prefix("VmFlags:")).unwrap_or_default();
    // `sh` needs a descriptor that was open for writing; a seal takes `mw` away.
    ["sh", "mw"].iter().all(|wanted| flags.split_whitespace().any(|flag| flag == *wanted))
}

/// The numbers behind the command name in `/proc/PID/stat`: index 0 is the state's successor, so field N of proc(5)
/// is at `N - 4`.
///
/// # Errors
/// When it cannot be read.
pub fn stat_numbers(pid: u32) -> io::Result<Vec<u64>> {
    parse_stat(&text(format!("/proc/{pid}/stat"))?).ok_or_else(bad)
}

pub(crate) fn parse_stat(text: &str) -> Option<Vec<u64>> {
    let rest = text.rsplit_once(')')?.1;
    Some(
        rest.split_whitespace()
            .skip(1)
            .map(|word| word.parse::<i64>().map_or_else(|_| word.parse().unwrap_or(0), i64::cast_unsigned))
            .collect(),
    )
}

/// Whether a thread runs or is about to; not one that sleeps, is stopped or is gone.
#[must_use]
pub fn is_runnable(tid: u32) -> bool {
    let text = text(format!("/proc/{tid}/stat")).unwrap_or_default();
    text.rsplit_once(") ").is_some_and(|(_, behind_name)| behind_name.starts_with('R'))
}

/// Field `number` of proc(5)'s list for `/proc/PID/stat`, from 4 on.
///
/// # Errors
/// When it cannot be read or is not there.
pub fn stat_field(pid: u32, number: usize) -> io::Result<u64> {
    stat_numbers(pid)?.get(number - 4).copied().ok_or_else(bad)
}

/// The value of a line of `/proc/PID/status` (or of a thread, with `PID/task/TID`).
///
/// # Errors
/// When it cannot be read or is not there.
pub fn status_value(task: &str, key: &str) -> io::Result<String> {
    let text = text(format!("/proc/{task}/status"))?;
    parse_status(&text, key).map(str::to_owned).ok_or_else(bad)
}

/// The real user of a process.
///
/// # Errors
/// When the process is gone.
pub fn user_of(pid: u32) -> io::Result<u32> {
    let uids = status_value(&pid.to_string(), "Uid")?;
    uids.split_whitespace().next().and_then(|uid| uid.parse().ok()).ok_or_else(bad)
}

/// The largest resident set size of a process so far in KiB; 0 once its memory is gone.
#[must_use]
pub fn peak_kib(pid: u32) -> u64 {
    let value = status_value(&pid.to_string(), "VmHWM").unwrap_or_default();
    value.trim_end_matches(" kB").parse().unwrap_or(0)
}

/// How often a thread has gone to sleep or stopped.
#[must_use]
pub fn sleeps(pid: u32, tid: u32) -> Option<u64> {
    status_value(&format!("{pid}/task/{tid}"), "voluntary_ctxt_switches").ok()?.parse().ok()
}

/// The value of a line `KEY: VALUE`, as `status` and `fdinfo` have them.
#[must_use]
pub fn parse_status<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':')).map(str::trim)
}

/// The letter of `State` in `/proc/PID/status`: `S` sleeps, `T` is stopped, `Z` and `X` have ended.
///
/// # Errors
/// As [`status_value`].
pub fn state(task: &str) -> io::Result<char> {
    status_value(task, "State")?.chars().next().ok_or_else(bad)
}

/// The thread ids of a process, in ascending order; the leader's is the pid.
///
/// # Errors
/// When the process is gone.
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

/// `/proc/PID/comm`.
///
/// # Errors
/// When the process is gone.
pub fn command(pid: u32) -> io::Result<String> {
    Ok(text(format!("/proc/{pid}/comm"))?.trim_end().to_owned())
}

/// The text of a file in which names stand that programs choose: they need not be UTF-8.
///
/// # Errors
/// When it cannot be read.
pub fn text(path: impl AsRef<Path>) -> io::Result<String> {
    let bytes = fs::read(path)?;
    Ok(String::from_utf8(bytes)
        .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Parses one line of `maps`; `None` for the lines between those of `smaps`.
#[must_use]
pub fn map_line(line: &str) -> Option<MapLine> {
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

/// The value of [`MapLine::inode`] for the file with this inode number and name.
pub(crate) fn listed_inode(inode: u64, name: &str) -> u64 {
    if is_segment(name) { inode | SEGMENT } else { inode }
}

fn is_segment(name: &str) -> bool {
    name.starts_with("/SYSV") && name.ends_with(" (deleted)")
}

/// In place of an inode the kernel shows the id of a segment, which may be 0 or the inode of other memory: this bit sets it apart.
const SEGMENT: u64 = 1 << 40;

/// Of a hundred answers about a program that does nothing but split and join mappings, fewer than one was of no use.
const READS_MAX: u32 = 20;

fn bad() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unexpected form of a /proc file")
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
            |start, inode| is_listed_as_writable(&smaps, &map_line(&line(start, inode)).unwrap());
        assert_eq!([0x1000, 0x2000, 0x3000].map(|start| is_writable(start, 7)), [false, true, false]);
        assert!(!is_writable(0x2000, 8), "another file has replaced the mapping");
    }

    #[test]
    fn a_line_of_maps_is_taken_apart() {
        let line =
            "7f0a1c000000-7f0a1c021000 r-xs 00001000 fe:00 1234                       /a path/with spaces";
        let map = map_line(line).expect("a valid line");
        assert_eq!((map.start, map.end), (0x7f0a_1c00_0000, 0x7f0a_1c02_1000));
        assert_eq!(map.protection, (libc::PROT_READ | libc::PROT_EXEC).unsigned_abs());
        assert!(map.shared);
        assert_eq!((map.offset, map.inode, map.name.as_str()), (0x1000, 1234, "/a path/with spaces"));
    }

    #[test]
    fn an_answer_in_which_mappings_overlap_is_told_apart() {
        let told = |text: &str| -> Vec<MapLine> {
            text.lines().map(|line| map_line(line).expect("a valid line")).collect()
        };
        let first = "1000-3000 rw-p 00000000 00:00 0\n";
        assert!(are_apart(&told(&format!("{first}3000-4000 r--p 00000000 00:00 0\n"))));
        assert!(!are_apart(&told(&format!("{first}1000-4000 rw-p 00000000 00:00 0\n"))));
    }

    #[test]
    fn a_name_need_not_be_utf_8() {
        use std::ffi::OsStr;
        use std::os::unix::ffi::OsStrExt;

        let dir = tempfile::tempdir().expect("a directory");
        let program = dir.path().join(OsStr::from_bytes(b"\xff) S \xfe"));
        fs::copy("/bin/sleep", &program).expect("a copy");
        let mut child = std::process::Command::new(&program).arg("60").spawn().expect("a process");
        let pid = child.id();
        // Whoever started it goes on as soon as it has a memory of its own, before its name and its file are there.
        while maps(pid).is_ok_and(|maps| !maps.iter().any(|map| map.name.ends_with('\u{fffd}'))) {
            std::thread::yield_now();
        }
        let seen =
            (command(pid), stat_field(pid, 22), state(&pid.to_string()), maps(pid), maps_with_flags(pid));
        child.kill().expect("it can be killed");
        child.wait().expect("it was killed");
        assert_eq!(seen.0.expect("a name"), "\u{fffd}) S \u{fffd}");
        assert!(seen.1.expect("a start time") > 0);
        assert!(seen.2.is_ok());
        assert!(seen.3.expect("mappings").iter().any(|map| map.name.ends_with("/\u{fffd}) S \u{fffd}")));
        assert!(!seen.4.expect("flags").is_empty());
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
        assert!(maps(pid).expect("own maps").iter().any(|map| map.name == "[stack]"));
        assert!(
            maps_with_flags(pid)
                .expect("own smaps")
                .iter()
                .any(|(_, flags)| flags.contains(&"gd".to_owned()))
        );
        assert!(threads(pid).expect("own threads").contains(&pid));
        assert!(stat_field(pid, 22).expect("own start time") > 0);
    }
}
