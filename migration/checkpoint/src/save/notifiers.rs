//! Saves timerfds, pidfds and inotify instances.

use std::os::unix::fs::MetadataExt;
use std::time::{SystemTime, UNIX_EPOCH};

use machine::pid::LocalPid;
use machine::procfs::FdInfo;
use machine::time_namespace::{ClockOffsets, Clocks};
use rustix::fs::{Access, major, minor};

use super::SaveError;
use super::channels::{check_unshared, duplicate};
use super::descriptors::Opened;
use super::files::{FileTable, listed_device};
use super::outsiders::Outsiders;
use super::tree::{FrozenTree, member_id};
use crate::description::{Description, Object, WATCH_ID_MAX, Watch, Writes};

pub(super) fn save_timer(opened: &Opened, outsiders: &Outsiders) -> Result<Object, SaveError> {
    check_unshared(opened, outsiders)?;
    // This makes a periodic timer count all its expirations.
    rustix::time::timerfd_gettime(duplicate(opened)?)?;
    let ahead = ClockOffsets::of(opened.pid) - ClockOffsets::of("self");
    // The clocks are read last, so that the restored timer is never early.
    let info = FdInfo::read(opened.pid, opened.fd)?;
    let (clocks, time) = (Clocks::now()?.shifted(ahead), SystemTime::now());
    let nanoseconds = |key| {
        let (seconds, rest) = info.value(key)?.strip_prefix('(')?.strip_suffix(')')?.split_once(", ")?;
        seconds.parse::<u64>().ok()?.checked_mul(1_000_000_000)?.checked_add(rest.parse().ok()?)
    };
    let parse = || {
        let (clock, ticks): (i32, u64) = (info.value("clockid")?.parse().ok()?, unread_ticks(&info)?);
        let flags = i32::from_str_radix(info.value("settime flags")?, 8).ok()?;
        let now_ns: u64 = match clock {
            _ if flags & libc::TFD_TIMER_CANCEL_ON_SET != 0 => return None,
            libc::CLOCK_REALTIME => time.duration_since(UNIX_EPOCH).ok()?.as_nanos().try_into().ok()?,
            libc::CLOCK_MONOTONIC => clocks.monotonic_ns.try_into().ok()?,
            libc::CLOCK_BOOTTIME => clocks.boottime_ns.try_into().ok()?,
            _ => return None,
        };
        let (left_ns, interval_ns) = (nanoseconds("it_value")?, nanoseconds("it_interval")?);
        let expiry_ns = match (left_ns, ticks) {
            (0, 0) => 0,
            (0, _) => now_ns.checked_sub((ticks - 1).checked_mul(interval_ns)?)?,
            _ => now_ns.checked_add(left_ns)?.checked_sub(ticks.checked_mul(interval_ns)?)?,
        };
        Some(Object::Timer { clock, expiry_ns, interval_ns })
    };
    parse().ok_or_else(|| opened.obstacle("which is an alarm, or reports changes of the clock"))
}

/// Checks the timers that were saved as disarmed. One looks like that between its expiry and the kernel's interrupt.
pub(super) fn check_disarmed_timers(tree: &FrozenTree, description: &Description) -> Result<(), SaveError> {
    for (member, process) in tree.members.iter().zip(&description.processes) {
        for descriptor in process.running().iter().flat_map(|running| &running.descriptors) {
            if let Object::Timer { expiry_ns: 0, .. } = description.open_files[descriptor.open_file].object
                && unread_ticks(&FdInfo::read(member.pid, descriptor.number)?) != Some(0)
            {
                return Err(SaveError::obstacle("one of its timers has just expired"));
            }
        }
    }
    Ok(())
}

fn unread_ticks(timer: &FdInfo) -> Option<u64> {
    timer.value("ticks")?.parse().ok()
}

pub(super) fn save_pidfd(opened: &Opened, members: &[LocalPid]) -> Result<Object, SaveError> {
    // `PIDFD_THREAD` is `O_EXCL`.
    let pid = opened.info.value("Pid").filter(|_| opened.flags & libc::O_EXCL == 0);
    let member = pid.and_then(|pid| member_id(members, pid.parse().ok()?));
    member
        .map(Object::Process)
        .ok_or_else(|| opened.obstacle("which refers to no running process of the tree"))
}

/// Saves an instance that watches only for changes of files which the tree has open. A restore compares those, so it can
/// miss no event.
pub(super) fn save_inotify(
    opened: &Opened,
    all: &[Opened],
    files: &mut FileTable<'_>,
    outsiders: &Outsiders,
) -> Result<Object, SaveError> {
    check_unshared(opened, outsiders)?;
    // New input is reported by the name of a watched file.
    let may_omit = opened.omits_input && opened.info.lines("inotify wd").next().is_some();
    if rustix::io::ioctl_fionread(duplicate(opened)?)? != 0 && !may_omit {
        return Err(opened.obstacle("which has unread events"));
    }
    let parse = |line: &str| {
        let field = |key: &str| watch_field(line, key);
        let (inode, device) = (field("ino:")?, u32::try_from(field("sdev:")?).ok()?);
        let device = [device >> 20, device & 0xf_ffff];
        let is_target = |file: &&Opened| {
            let (found, mount) =
                (&file.metadata, || duplicate(file).ok().and_then(|own| listed_device(&own)));
            found.is_file()
                && found.nlink() > 0
                && found.ino() == inode
                && ([major(found.dev()), minor(found.dev())] == device || mount() == Some(device))
        };
        let id = i32::try_from(field("wd:")?).ok().filter(|id| *id <= WATCH_ID_MAX)?;
        let mask = u32::try_from(field("mask:")?).ok().filter(|mask| mask & READ_EVENTS == 0)?;
        Some((id, all.iter().find(is_target)?, mask))
    };
    let mut watches = Vec::new();
    for line in opened.info.lines("inotify wd") {
        let (id, target, mask) = parse(line).ok_or_else(|| opened.obstacle(FOREIGN_WATCH))?;
        if let Some(other) = outsiders.writer_of(&target.link_text, &target.metadata) {
            let path = target.link_text.display();
            return Err(opened.obstacle(format_args!("which watches {path}, to which {other} writes")));
        }
        watches.push(Watch { id, file: files.add(&target.link(), Access::READ_OK, Writes::Never)?, mask });
    }
    watches.sort_by_key(|watch| watch.id);
    Ok(Object::Inotify(watches))
}

/// Returns a number from a line like `inotify wd:HEX ino:HEX sdev:HEX mask:HEX ...`.
pub(super) fn watch_field(line: &str, key: &str) -> Option<u64> {
    u64::from_str_radix(line.split_whitespace().find_map(|word| word.strip_prefix(key))?, 16).ok()
}

pub(super) const FOREIGN_WATCH: &str = "which watches more than changes of files that the tree has open";

/// The events that leave no trace in a file.
const READ_EVENTS: u32 = libc::IN_ACCESS | libc::IN_OPEN | libc::IN_CLOSE_NOWRITE;
