//! Each user's share of the UDP ports of this node's wardens.

use machine::accounts::user_name;
use machine::config::UdpPortRange;
use machine::shares::{Claim, ShareExceeded, Shares};
use thiserror::Error;

/// Per-user count of the UDP ports used by the wardens that this agent has started.
#[derive(Debug)]
pub(in crate::agent) struct UdpPorts(Shares);

/// A user has as many families as their share of the UDP ports allows.
#[derive(Debug, Error)]
#[error(
    "{user} has {families} families that use this node's UDP ports, and no more ports are free for that user"
)]
pub(in crate::agent) struct NoUdpPorts {
    user: String,
    families: u64,
}

impl NoUdpPorts {
    /// Advice that is shown to the user with this error.
    pub(in crate::agent) const FIX: &str =
        "wait until one of these families has exited, or give the agent a larger range with --ports";
}

impl UdpPorts {
    pub(in crate::agent) fn new(range: &UdpPortRange) -> UdpPorts {
        UdpPorts(Shares::new(range.0.len() as u64, u64::MAX))
    }

    /// Claims the UDP ports for one warden from the share of user `uid`.
    pub(in crate::agent) fn claim(&self, uid: u32) -> Result<Claim, NoUdpPorts> {
        let refusal = |ShareExceeded { held, .. }| NoUdpPorts {
            user: user_name(uid),
            families: held / PORTS_PER_WARDEN,
        };
        self.0.claim(uid, PORTS_PER_WARDEN).map_err(refusal)
    }
}

/// UDP ports per warden: one for system calls and one for memory transfers.
const PORTS_PER_WARDEN: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_range_holds_the_documented_number_of_families() {
        let ports = UdpPorts::new(&machine::config::WARDEN_PORTS.to_string().parse().unwrap());
        let claims = [7, 8].map(|uid| std::iter::from_fn(|| ports.claim(uid).ok()).collect::<Vec<_>>());
        assert_eq!(claims.each_ref().map(Vec::len), [333, 111]);
    }

    #[test]
    fn the_default_range_holds_500_families_of_all_users() {
        let ports = UdpPorts::new(&machine::config::WARDEN_PORTS.to_string().parse().unwrap());
        let claims: Vec<_> = (1000..1501).filter_map(|uid| ports.claim(uid).ok()).collect();
        assert_eq!(claims.len(), 500);
    }
}
