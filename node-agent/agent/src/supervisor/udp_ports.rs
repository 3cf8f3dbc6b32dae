//! Limits how many of this node's warden UDP ports each user may occupy.

use machine::accounts::user_name;
use machine::config::UdpPortRange;
use machine::shares::{QuotaClaim, QuotaExceeded, Quotas};

use crate::warden_client::NoUdpPorts;

/// Per-user count of the UDP ports used by the wardens that this agent has started.
#[derive(Debug)]
pub(crate) struct UdpPortQuota(Quotas);

impl UdpPortQuota {
    pub(crate) fn new(range: &UdpPortRange) -> UdpPortQuota {
        UdpPortQuota(Quotas::new(range.0.len() as u64, u64::MAX))
    }

    /// Counts the UDP ports of one warden against the quota of user `uid`, until the result is dropped.
    pub(crate) fn claim(&self, uid: u32) -> Result<QuotaClaim, NoUdpPorts> {
        let refusal = |QuotaExceeded { held_units: held, .. }| NoUdpPorts {
            user: user_name(uid),
            family_count: held / UDP_PORTS_PER_WARDEN,
        };
        self.0.claim(uid, UDP_PORTS_PER_WARDEN).map_err(refusal)
    }
}

/// UDP ports per warden: one for system calls and one for memory transfers.
const UDP_PORTS_PER_WARDEN: u64 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_range_holds_the_documented_number_of_families() {
        let ports = UdpPortQuota::new(&machine::config::WARDEN_UDP_PORTS.to_string().parse().unwrap());
        let claims = [7, 8].map(|uid| std::iter::from_fn(|| ports.claim(uid).ok()).collect::<Vec<_>>());
        assert_eq!(claims.each_ref().map(Vec::len), [333, 111]);
    }

    #[test]
    fn the_default_range_holds_500_families_of_all_users() {
        let ports = UdpPortQuota::new(&machine::config::WARDEN_UDP_PORTS.to_string().parse().unwrap());
        let claims: Vec<_> = (1000..1501).filter_map(|uid| ports.claim(uid).ok()).collect();
        assert_eq!(claims.len(), 500);
    }
}
