//! The lines of `homing why` about shared memory.

use policy::balance::home_shared::{MEMORY_TRIP_FRACTION_MAX, OWN_TRIP_FRACTION_MAX};
use protocol::api::{SharedMemoryReport, SharedMemoryState};

use super::table::format_count;

/// Returns indented lines with the figures, with what load balancing makes of them, and with what `homing move` would do.
pub(super) fn describe(memory: &SharedMemoryReport, is_pinned: bool, is_balancing_on: bool) -> String {
    let SharedMemoryReport { state, pages, pages_max, .. } = *memory;
    let size =
        pages.map(|pages| format!("{} (at most {pages_max} stay at home)", format_count(pages, "page", "s")));
    let cost = memory.accesses_per_s.zip(memory.trip_percent).map(|(per_s, percent)| match state {
        SharedMemoryState::Away => format!("{per_s:.0} accesses/s, {percent:.0} % of its time on trips home"),
        SharedMemoryState::Returned => {
            format!(
                "it came home by itself for {per_s:.0} accesses/s, {percent:.0} % of its time on trips home"
            )
        }
        _ => format!("away, about {per_s:.0} accesses/s and {percent:.0} % of its time on trips home"),
    });
    let figures: Vec<String> = size.into_iter().chain(cost).collect();
    let figures = if figures.is_empty() { "not measured yet".to_owned() } else { figures.join("; ") };
    let balancing =
        (is_balancing_on || state == SharedMemoryState::Away).then(|| consequence(memory, is_pinned));
    let manual = memory.move_processes.map(|count| match count {
        0 | 1 => "`homing move` takes only this process".to_owned(),
        _ => format!("`homing move` takes {count} processes, or only this one with --alone"),
    });
    let lines = balancing.into_iter().chain(manual);
    lines.fold(format!("  shared memory: {figures}\n"), |text, line| format!("{text}    {line}\n"))
}

fn consequence(memory: &SharedMemoryReport, is_pinned: bool) -> String {
    let (own_max, memory_max) = (100.0 * OWN_TRIP_FRACTION_MAX, 100.0 * MEMORY_TRIP_FRACTION_MAX);
    match memory.state {
        SharedMemoryState::Together => "load balancing migrates it together with its sharers".to_owned(),
        SharedMemoryState::Alone => "it may leave alone, and that memory then stays at home".to_owned(),
        SharedMemoryState::ShortTasks => format!(
            "load balancing keeps it at home: its tasks are too short (the limit is {own_max:.0} %); fix: use longer \
             tasks or larger chunks"
        ),
        SharedMemoryState::BusyMemory => format!(
            "load balancing keeps it at home: its sharers' trips take {:.0} % of each second (the limit is \
             {memory_max:.0} %); fix: use longer tasks or larger chunks",
            memory.sharers_trip_percent
        ),
        SharedMemoryState::SharerAway => {
            "load balancing keeps it at home: it would take its sharers too, and one is away alone".to_owned()
        }
        SharedMemoryState::Returned => format!(
            "load balancing keeps it at home for another {} s; fix: use longer tasks, fewer accesses or a private copy \
             of the data",
            memory.cooldown_s.unwrap_or(0)
        ),
        SharedMemoryState::Unevaluated => "load balancing has not evaluated it".to_owned(),
        SharedMemoryState::Away if is_pinned => {
            "that memory is at home; while pinned, it stays away whatever the trips cost".to_owned()
        }
        SharedMemoryState::Away => "that memory is at home".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMORY: SharedMemoryReport = SharedMemoryReport {
        state: SharedMemoryState::ShortTasks,
        pages: Some(6),
        pages_max: 64,
        accesses_per_s: Some(2608.7),
        trip_percent: Some(78.3),
        sharers_trip_percent: 0.0,
        cooldown_s: None,
        move_processes: None,
    };

    #[test]
    fn estimates_and_measurements_read_differently() {
        assert_eq!(
            describe(&MEMORY, false, true),
            "  shared memory: 6 pages (at most 64 stay at home); away, about 2609 accesses/s and 78 % of its time on \
             trips home\n    load balancing keeps it at home: its tasks are too short (the limit is 25 %); fix: use \
             longer tasks or larger chunks\n"
        );
        assert_eq!(
            describe(
                &SharedMemoryReport { state: SharedMemoryState::Away, pages: None, ..MEMORY },
                true,
                false
            ),
            "  shared memory: 2609 accesses/s, 78 % of its time on trips home\n    that memory is at home; while pinned, \
             it stays away whatever the trips cost\n"
        );
        let returned =
            SharedMemoryReport { state: SharedMemoryState::Returned, cooldown_s: Some(55), ..MEMORY };
        let text = describe(&returned, false, true);
        assert!(
            text.contains("came home by itself for 2609 accesses/s") && text.contains("another 55 s; fix:"),
            "{text}"
        );
    }

    #[test]
    fn without_load_balancing_only_a_manual_move_is_described() {
        let memory = SharedMemoryReport {
            state: SharedMemoryState::SharerAway,
            accesses_per_s: None,
            move_processes: Some(1),
            ..MEMORY
        };
        assert_eq!(
            describe(&memory, false, false),
            "  shared memory: 6 pages (at most 64 stay at home)\n    `homing move` takes only this process\n"
        );
    }
}
