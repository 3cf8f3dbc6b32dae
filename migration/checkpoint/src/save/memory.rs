//! Reads the mappings of a frozen process, and selects the pages that exist nowhere else.

use std::fs::File;
use std::io;
use std::path::Path;

use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use machine::reason::ReasonCode;
use machine::sys::pagemap;
use migration::travel::image::{Backing, Layout, Vma};
use migration::travel::layout::{self, InspectedAt, KEYED_DATA};
use migration::travel::pages::{guards_in, populated_except};

use super::SaveError;
use super::files::FileTable;
use crate::description::{FileMapping, Writes};

/// Returns the layout, the files behind it, and the starts of the mappings whose content the kernel may drop.
pub(super) fn read_layout(
    pid: LocalPid,
    files: &mut FileTable<'_>,
) -> Result<(Layout, Vec<FileMapping>, Vec<u64>), SaveError> {
    let listed = procfs::maps_with_flags(pid)?;
    let layout = check_mappings(pid, &listed)?;
    let (mut mappings, mut droppable) = (Vec::new(), Vec::new());
    for (map, flags) in &listed {
        let has = |flag: &str| flags.iter().any(|found| found == flag);
        droppable.extend(has("dp").then_some(map.start));
        if map.inode == 0 || map.name == "/dev/zero" {
            continue;
        }
        let link = format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end);
        let (may_write, is_shared) = (has("sh") && has("mw"), map.shared);
        let writes = if may_write { Writes::Mapped } else { Writes::Never };
        let file = files
            .add_mapped(pid, Path::new(&link), map, writes)
            .map_err(|error| error.about("it has mapped"))?;
        mappings.push(FileMapping {
            start: map.start,
            file,
            offset: map.offset,
            is_shared,
            may_write,
            open_file: None,
        });
    }
    Ok((layout, mappings, droppable))
}

/// Returns the layout of these mappings, if a checkpoint can have them all.
pub(super) fn check_mappings(pid: LocalPid, listed: &[(MapLine, Vec<String>)]) -> Result<Layout, SaveError> {
    let (layout, obstacles) = layout::from_mappings(pid, listed.to_vec(), &InspectedAt::Home)?;
    let obstacles = obstacles
        .into_iter()
        .filter(|obstacle| ![ReasonCode::SharedFile, KEYED_DATA].contains(&obstacle.code));
    let mut reasons: Vec<String> = obstacles.map(|obstacle| obstacle.to_string()).collect();
    if listed.iter().any(|(map, _)| map.sysv_segment_id().is_some()) {
        reasons = vec!["it has System V shared memory attached".into()];
    }
    if reasons.is_empty() { Ok(layout) } else { Err(SaveError::Obstacles(reasons)) }
}

/// Returns the ranges of the private pages that have been written, and adds the guard pages to the layout.
pub(super) fn private_pages(
    pid: LocalPid,
    layout: &mut Layout,
    mappings: &[FileMapping],
    droppable: &[u64],
) -> Result<Vec<(u64, u64)>, SaveError> {
    let (table, mut ranges) = (open_page_table(pid)?, Vec::new());
    for vma in &layout.vmas {
        layout.guards.extend(guards_in(&table, vma)?);
        let file =
            mappings.binary_search_by_key(&vma.start, |mapping| mapping.start).ok().map(|at| mappings[at]);
        if file.is_some_and(|file| file.is_shared) || droppable.contains(&vma.start) {
            continue;
        }
        let elsewhere = if file.is_some() { pagemap::FILE } else { pagemap::ZERO };
        ranges.extend(populated_ranges(&table, vma, elsewhere)?);
    }
    Ok(ranges)
}

/// Returns the layout of a process that stays in place, and the ranges of the pages that it can [release](super::release).
pub(super) fn releasable_pages(pid: LocalPid) -> Result<(Layout, Vec<(u64, u64)>), SaveError> {
    let (layout, obstacles) = layout::read(pid, &InspectedAt::Home)?;
    let is_harmless = |code| [ReasonCode::SharedFile, ReasonCode::SharedMemory, KEYED_DATA].contains(&code);
    if let Some(obstacle) = obstacles.iter().find(|obstacle| !is_harmless(obstacle.code)) {
        return Err(SaveError::obstacle(obstacle.to_string()));
    }
    let (table, mut ranges) = (open_page_table(pid)?, Vec::new());
    for vma in layout.vmas.iter().filter(|vma| is_releasable(vma)) {
        ranges.extend(populated_ranges(&table, vma, pagemap::ZERO)?);
    }
    Ok((layout, ranges))
}

/// Returns whether nothing can keep the pages of a mapping from being written back. A file could be truncated meanwhile.
pub(super) fn is_releasable(vma: &Vma) -> bool {
    matches!(vma.backing, Backing::Anonymous | Backing::Stack) && vma.is_writable()
}

fn open_page_table(pid: LocalPid) -> io::Result<File> {
    File::open(format!("/proc/{pid}/pagemap"))
}

fn populated_ranges(table: &File, vma: &Vma, except: u64) -> Result<Vec<(u64, u64)>, SaveError> {
    let query = pagemap::without_guard_pages(populated_except(except));
    let regions = pagemap::scan(table, vma.start, vma.end, query)?;
    Ok(regions.iter().map(|region| (region.start, region.end - region.start)).collect())
}
