//! The capabilities that wardens exchange when they connect. A [`handoff`](super::handoff) message that earlier
//! versions do not know is sent only to peers that advertise support for it.

use ipc_home::guest::Terms;
use migration::vdso;
use transport::Facts;

/// Returns this warden's capabilities.
pub(super) fn own() -> Facts {
    let own = vdso::Image::own();
    let version = env!("CARGO_PKG_VERSION");
    let facts =
        Facts::default().with(VERSION, &version).with(VDSO, &own.bytes()).with(VDSO_DATA, &own.data());
    let capabilities = [
        SHARES_MEMORY,
        SUPPLEMENTS,
        WAYS,
        FILLS_ONCE,
        MAPS_READ_ONLY,
        WAITS_AT_FORKS,
        MORE_IOCTLS,
        UNMAPS,
        LARGE_MOVES,
        LONG_LAYOUTS,
    ];
    capabilities.into_iter().fold(facts, |facts, name| facts.with(name, &true))
}

/// Returns the features that the peer supports. A guest warden uses only those that both sides share.
pub(super) fn terms(of: &Facts) -> Terms {
    let has = |name| of.get(name).unwrap_or(false);
    Terms {
        takes_back: has(TAKES_BACK),
        shares_memory: has(SHARES_MEMORY),
        opens_families: has(OPEN_FAMILIES),
        supplements: has(SUPPLEMENTS),
        ways: has(WAYS),
        more_ioctls: has(MORE_IOCTLS),
        long_layouts: has(LONG_LAYOUTS),
        unmaps: has(UNMAPS),
        fills_once: has(FILLS_ONCE),
        maps_read_only: has(MAPS_READ_ONLY),
        waits_at_forks: has(WAITS_AT_FORKS),
    }
}

/// Returns whether the peer accepts multi-part messages and, if it is home, reports of progress and of the family's
/// clocks.
pub(super) fn has_large_moves(of: &Facts) -> bool {
    of.get(LARGE_MOVES).unwrap_or(false)
}

/// Returns a home warden's capabilities. `accepts_recall` says whether its family may come home on its own request.
pub(super) fn of_home(takes_back: bool) -> Facts {
    own().with(TAKES_BACK, &takes_back).with(OPEN_FAMILIES, &lets_programs_look())
}

/// Returns whether the kernel lets a process inspect other processes of its user
/// (Documentation/admin-guide/LSM/Yama.rst).
fn lets_programs_look() -> bool {
    std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").map_or(true, |scope| scope.trim() == "0")
}

/// Returns the peer's homing version.
pub(super) fn version(of: &Facts) -> Option<String> {
    of.get(VERSION)
}

/// Returns the vDSO of the peer's kernel.
pub(super) fn vdso(of: &Facts) -> Option<vdso::Image> {
    let image = vdso::Image::told(of.get(VDSO)?, of.get(VDSO_DATA).unwrap_or_default())?;
    Some(image).filter(|image| !image.bytes().is_empty())
}

const VERSION: &str = "version";
const TAKES_BACK: &str = "takes-back";
const OPEN_FAMILIES: &str = "open-families";
const SHARES_MEMORY: &str = "shares-memory";
const MORE_IOCTLS: &str = "more-ioctls";
const SUPPLEMENTS: &str = "supplements";
const FILLS_ONCE: &str = "fills-once";
const MAPS_READ_ONLY: &str = "maps-read-only";
const WAITS_AT_FORKS: &str = "waits-at-forks";
const UNMAPS: &str = "unmaps";
const WAYS: &str = "ways";
const LARGE_MOVES: &str = "large-moves";
const LONG_LAYOUTS: &str = "long-layouts";
const VDSO: &str = "vdso";
const VDSO_DATA: &str = "vdso-data";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_is_heard() {
        assert_eq!(vdso(&own()).as_ref(), Some(vdso::Image::own()));
        assert_eq!(version(&own()).as_deref(), Some(env!("CARGO_PKG_VERSION")));
        assert!(
            terms(&of_home(true)).takes_back
                && !terms(&of_home(false)).takes_back
                && !terms(&own()).takes_back
        );
        assert_eq!(vdso(&Facts::default()), None);
        assert_eq!(vdso(&Facts::default().with(VDSO, &Vec::<u8>::new())), None, "an empty image means a kernel without a vDSO");
    }
}
