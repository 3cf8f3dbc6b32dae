//! Builds `/proc/PID/maps` and `smaps` for a migrated process: the guest knows which mappings exist, and home knows
//! which files back them.

use std::fmt::Write;
use std::ops::Range;

use machine::procfs::{self, MapLine};
use migration::arrive::sharing::SHM_PROC_MAPS_NAME;

/// The `/proc/PID` files that list mappings.
pub(crate) const MAPS_FILE_NAMES: [&str; 3] = ["maps", "smaps", "smaps_rollup"];

/// Builds the list that a guest sends home from the body's `smaps`. It omits mappings that are not the program's, and
/// marks those that also exist at home.
pub(crate) fn list_body_mappings(smaps: &str, hidden: &[Range<u64>], with_details: bool) -> String {
    let mut text = String::new();
    for (mut map, details) in parse_mappings(smaps) {
        if map.is_vdso_related() || hidden.iter().any(|range| range.contains(&map.start)) {
            continue;
        }
        let flags = details.iter().find_map(|line| line.strip_prefix("VmFlags:")).unwrap_or_default();
        if map.name == SHM_PROC_MAPS_NAME || flags.split(' ').any(|flag| flag == "um") {
            HOME_MAPPING_NAME.clone_into(&mut map.name);
        }
        append_mapping(&mut text, &map, if with_details { &details } else { &[] });
    }
    text
}

/// Merges the body's list of mappings with the deputy's `maps` or `smaps` into the text that the program reads.
pub(crate) fn merge_maps(body_text: &str, deputy_text: &str) -> String {
    let at_home = parse_mappings(deputy_text);
    let mut all: Vec<_> = at_home.iter().filter(|(map, _)| map.is_vdso_related()).cloned().collect();
    for (map, details) in parse_mappings(body_text) {
        if map.name != HOME_MAPPING_NAME {
            all.push((map, details));
            continue;
        }
        // Adjacent file mappings are a single mapping at the guest, so the first one gets the counters for all of them.
        let mut unassigned_details = Some(details);
        let later = at_home[at_home.partition_point(|(file, _)| file.end <= map.start)..].iter();
        for (file, deputy_details) in later.take_while(|(file, _)| file.start < map.end) {
            let (start, end) = (file.start.max(map.start), file.end.min(map.end));
            let offset = file.offset + (start - file.start);
            let part = MapLine { start, end, protection: map.protection, offset, ..file.clone() };
            all.push((part, unassigned_details.take().unwrap_or_else(|| deputy_details.clone())));
        }
    }
    all.sort_by_key(|(map, _)| map.start);
    let mut text = String::new();
    all.iter().for_each(|(map, details)| append_mapping(&mut text, map, details));
    text
}

/// Parses each mapping with its detail lines. The result is sorted and free of overlaps, whatever a guest sends.
fn parse_mappings(text: &str) -> Vec<(MapLine, Vec<&str>)> {
    let mut entries: Vec<(MapLine, Vec<&str>)> = Vec::new();
    for line in text.lines() {
        match (procfs::parse_map_line(line), entries.last_mut()) {
            (Some(map), _) if map.end <= map.start => {}
            // The kernel merged this mapping with the previous one while the file was being read.
            (Some(map), Some((last, _))) if map.start < last.end => last.end = last.end.max(map.end),
            (Some(map), _) => entries.push((map, Vec::new())),
            (None, Some((_, details))) => details.push(line),
            (None, None) => {}
        }
    }
    entries
}

/// Appends one mapping in the kernel's format.
fn append_mapping(text: &mut String, map: &MapLine, details: &[&str]) {
    let MapLine { start, end, offset, device: [major, minor], name, .. } = map;
    let [read, write, execute] = [(libc::PROT_READ, 'r'), (libc::PROT_WRITE, 'w'), (libc::PROT_EXEC, 'x')]
        .map(|(bit, letter)| if map.protection & bit.unsigned_abs() == 0 { '-' } else { letter });
    let (kind, inode) = (if map.shared { 's' } else { 'p' }, map.sysv_segment_id().unwrap_or(map.inode));
    let head = format!(
        "{start:08x}-{end:08x} {read}{write}{execute}{kind} {offset:08x} {major:02x}:{minor:02x} {inode} "
    );
    // Writing to a `String` cannot fail.
    let _ = if name.is_empty() { writeln!(text, "{head}") } else { writeln!(text, "{head:72} {name}") };
    text.extend(details.iter().flat_map(|line| [line, "\n"]));
}

/// Placeholder for a mapping name that only home knows.
const HOME_MAPPING_NAME: &str = "[home]";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maps_file_round_trips_unchanged() {
        let maps = procfs::read_text("/proc/self/maps").unwrap();
        assert_eq!(merge_maps(&list_body_mappings(&maps, &[], false), &maps), maps);
    }

    #[test]
    fn merge_adds_file_names_to_mappings_that_still_exist() {
        let body = "2000-4000 r-xp 0 00:00 0\nVmFlags: rd um\n8000-9000 rw-p 0 00:00 0\nVmFlags: rd\n";
        let deputy =
            "1000-3000 r--p 0 fe:00 5 /a\n3000-4000 r--p 0 fe:00 6 /b\n8000-9000 r--p 0 fe:00 7 /gone\n";
        let text = merge_maps(&list_body_mappings(body, &[], false), deputy);
        let seen: Vec<_> = parse_mappings(&text)
            .into_iter()
            .map(|(map, _)| (map.start, map.offset, map.protection, map.name))
            .collect();
        assert_eq!(
            seen,
            [(0x2000, 0x1000, 5, "/a".into()), (0x3000, 0, 5, "/b".into()), (0x8000, 0, 3, String::new())]
        );
    }
}
