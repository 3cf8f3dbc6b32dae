//! The capabilities that wardens exchange when they connect. A [`handoff`](super::messages) message that earlier
//! versions do not know is sent only to peers that advertise support for it.

use ipc_home::guest::Terms;
use migration::vdso;
use transport::Capabilities;

/// Returns this warden's capabilities.
pub(super) fn own() -> Capabilities {
    let own = vdso::Image::local();
    let version = env!("CARGO_PKG_VERSION");
    let capabilities =
        Capabilities::default().with(VERSION, &version).with(VDSO, &own.bytes()).with(VDSO_DATA, &own.data());
    let flags = [
        SHARES_MEMORY,
        SUPPLEMENTS,
        DIRECT_CHANNELS,
        FILLS_ONCE,
        MAPS_READ_ONLY,
        WAITS_AT_FORKS,
        MORE_IOCTLS,
        UNMAPS,
        LARGE_MOVES,
        LONG_LAYOUTS,
    ];
    flags.into_iter().fold(capabilities, |capabilities, name| capabilities.with(name, &true))
}

/// Returns the features that the peer supports. A guest warden uses only those that both sides share.
pub(super) fn terms(peer: &Capabilities) -> Terms {
    let has = |name| peer.get(name).unwrap_or(false);
    Terms {
        allows_coming_home: has(ACCEPTS_RECALL),
        shares_memory: has(SHARES_MEMORY),
        allows_process_vm: has(OPEN_FAMILIES),
        supplements: has(SUPPLEMENTS),
        direct_channels: has(DIRECT_CHANNELS),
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
pub(super) fn has_large_moves(peer: &Capabilities) -> bool {
    peer.get(LARGE_MOVES).unwrap_or(false)
}

/// Returns a home warden's capabilities. `accepts_recall` says whether its family may come home on its own request.
pub(super) fn for_home(accepts_recall: bool) -> Capabilities {
    own().with(ACCEPTS_RECALL, &accepts_recall).with(OPEN_FAMILIES, &is_ptrace_unrestricted())
}

/// Returns whether the kernel lets a process inspect other processes of its user
/// (Documentation/admin-guide/LSM/Yama.rst).
fn is_ptrace_unrestricted() -> bool {
    std::fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").map_or(true, |scope| scope.trim() == "0")
}

/// Returns the peer's homing version.
pub(super) fn version(peer: &Capabilities) -> Option<String> {
    peer.get(VERSION)
}

/// Returns the vDSO of the peer's kernel.
pub(super) fn vdso(peer: &Capabilities) -> Option<vdso::Image> {
    let image = vdso::Image::from_peer(peer.get(VDSO)?, peer.get(VDSO_DATA).unwrap_or_default())?;
    Some(image).filter(|image| !image.bytes().is_empty())
}

const VERSION: &str = "version";
const ACCEPTS_RECALL: &str = "takes-back";
const OPEN_FAMILIES: &str = "open-families";
const SHARES_MEMORY: &str = "shares-memory";
const MORE_IOCTLS: &str = "more-ioctls";
const SUPPLEMENTS: &str = "supplements";
const FILLS_ONCE: &str = "fills-once";
const MAPS_READ_ONLY: &str = "maps-read-only";
const WAITS_AT_FORKS: &str = "waits-at-forks";
const UNMAPS: &str = "unmaps";
const DIRECT_CHANNELS: &str = "ways";
const LARGE_MOVES: &str = "large-moves";
const LONG_LAYOUTS: &str = "long-layouts";
const VDSO: &str = "vdso";
const VDSO_DATA: &str = "vdso-data";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_round_trip() {
        assert_eq!(vdso(&own()).as_ref(), Some(vdso::Image::local()));
        assert_eq!(version(&own()).as_deref(), Some(env!("CARGO_PKG_VERSION")));
        assert!(
            terms(&for_home(true)).allows_coming_home
                && !terms(&for_home(false)).allows_coming_home
                && !terms(&own()).allows_coming_home
        );
        assert_eq!(vdso(&Capabilities::default()), None);
        assert_eq!(
            vdso(&Capabilities::default().with(VDSO, &Vec::<u8>::new())),
            None,
            "an empty image means a kernel without a vDSO"
        );
    }
}
