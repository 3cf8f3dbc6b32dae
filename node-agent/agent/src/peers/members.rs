//! This node's list of cluster members, which grows as members exchange their lists.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use cluster::PEERS_MAX;
use cluster::membership::Membership;
use machine::config::{self, ConfigError};
use serde::{Deserialize, Serialize};
use transport::NodeId;

use crate::identity::MachineIdentity;

use protocol::peer::Member;

/// The other nodes of the cluster, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    by_id: BTreeMap<NodeId, Member>,
    /// The identity of the machine that each member runs on, as the member last reported it.
    machine_identities: BTreeMap<NodeId, MachineIdentity>,
    /// Alternative addresses that each member reported itself or was seen at, newest last.
    alternative_addrs: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// Alternative addresses of each member that other nodes reported. They are kept separately so that they cannot
    /// displace those that the member reported itself.
    peer_reported_addrs: BTreeMap<NodeId, Vec<SocketAddr>>,
}

impl Members {
    /// Reads the member list from the state directory. A missing file gives an empty list.
    ///
    /// # Errors
    /// If the file exists but cannot be read or parsed.
    pub fn load(path: &Path) -> Result<Members, ConfigError> {
        Ok(Members::from_stored(config::read_json(path)?.unwrap_or_default()))
    }

    pub(crate) fn from_stored(rows: Vec<StoredMember>) -> Members {
        let mut members = Members::default();
        for row in rows.into_iter().take(PEERS_MAX) {
            let Ok(id) = row.id.parse() else { continue };
            members.by_id.insert(id, Member { id, name: row.name, addr: row.addr });
            members.machine_identities.extend(row.seen.map(|seen| (id, seen)));
            row.also.into_iter().for_each(|addr| members.add_alternative_addr(id, addr));
        }
        members
    }

    /// Writes the member list to `path`.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), ConfigError> {
        let row = |member: &Member| StoredMember {
            id: member.id.to_hex(),
            name: member.name.clone(),
            addr: member.addr,
            seen: self.machine_identities.get(&member.id).cloned(),
            also: self.iter_alternative_addrs(member.id).rev().collect(),
        };
        config::write_json(path, &self.by_id.values().map(row).collect::<Vec<_>>())
    }

    /// Adds or updates a member from another node's report. Returns whether anything changed.
    ///
    /// The name of a known node changes only through its certificate; its address follows the latest report.
    pub fn upsert(&mut self, member: Member) -> bool {
        if let Some(known) = self.by_id.get_mut(&member.id) {
            return std::mem::replace(&mut known.addr, member.addr) != member.addr;
        }
        let has_capacity = self.by_id.len() < PEERS_MAX;
        if has_capacity {
            self.by_id.insert(member.id, member);
        }
        has_capacity
    }

    /// Removes a node from the member list. Returns whether it was a member.
    pub fn remove(&mut self, id: NodeId) -> bool {
        self.machine_identities.remove(&id);
        self.alternative_addrs.remove(&id);
        self.peer_reported_addrs.remove(&id);
        self.by_id.remove(&id).is_some()
    }

    /// Records an alternative address that a member reported itself or was seen at.
    pub fn add_alternative_addr(&mut self, id: NodeId, addr: SocketAddr) {
        if self.by_id.get(&id).is_some_and(|member| member.addr != addr) {
            push_addr(self.alternative_addrs.entry(id).or_default(), addr);
        }
    }

    /// Records an alternative address that another node reported, which may be stale or forged.
    pub fn add_peer_reported_addr(&mut self, id: NodeId, addr: SocketAddr) {
        if self.by_id.get(&id).is_some_and(|member| member.addr != addr) {
            push_addr(self.peer_reported_addrs.entry(id).or_default(), addr);
        }
    }

    /// Iterates over a member's alternative addresses: first those that it reported itself, then those that other nodes
    /// reported, each newest first.
    fn iter_alternative_addrs(&self, id: NodeId) -> impl DoubleEndedIterator<Item = SocketAddr> {
        let own = self.alternative_addrs.get(&id).map_or(&[][..], Vec::as_slice);
        let third_party = self.peer_reported_addrs.get(&id).map_or(&[][..], Vec::as_slice);
        let third_party = third_party.iter().rev().filter(move |addr| !own.contains(addr));
        own.iter().rev().chain(third_party).copied()
    }

    /// Returns the addresses at which to dial a member: its advertised address, then the alternatives.
    #[must_use]
    pub fn dial_addrs(&self, id: NodeId) -> Vec<SocketAddr> {
        let advertised = self.by_id.get(&id).map(|member| member.addr);
        let alternatives = self.iter_alternative_addrs(id).filter(|addr| Some(*addr) != advertised);
        advertised.into_iter().chain(alternatives).collect()
    }

    /// Records the identity of the machine that a member runs on. Returns whether that changed.
    pub(crate) fn set_machine_identity(&mut self, id: NodeId, identity: MachineIdentity) -> bool {
        let has_changed = self.by_id.contains_key(&id) && self.machine_identities.get(&id) != Some(&identity);
        if has_changed {
            self.machine_identities.insert(id, identity);
        }
        has_changed
    }

    /// Returns the identity of the machine that a member runs on, as the member last reported it.
    pub(crate) fn machine_identity(&self, id: NodeId) -> Option<&MachineIdentity> {
        self.machine_identities.get(&id)
    }

    /// Sets a member's name to the one in its certificate.
    pub fn set_name_from_certificate(&mut self, id: NodeId, name: &str) {
        if let Some(member) = self.by_id.get_mut(&id) {
            name.clone_into(&mut member.name);
        }
    }

    /// Returns the member with this name.
    #[must_use]
    pub fn by_name(&self, name: &str) -> Option<&Member> {
        self.by_id.values().find(|member| member.name == name)
    }

    /// Returns the member with this ID.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.by_id.get(&id)
    }

    /// Iterates over all members, in a stable order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.by_id.values()
    }
}

/// Appends an address to the list, and drops the oldest one if the list is full.
fn push_addr(addrs: &mut Vec<SocketAddr>, addr: SocketAddr) {
    addrs.retain(|existing| *existing != addr);
    addrs.push(addr);
    if addrs.len() > ALTERNATIVE_ADDRS_MAX {
        addrs.remove(0);
    }
}

/// A member as it is stored in the member list file.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredMember {
    id: String,
    name: String,
    addr: SocketAddr,
    /// The member's last known machine. Older versions omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seen: Option<MachineIdentity>,
    /// The member's alternative addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    also: Vec<SocketAddr>,
}

/// Maximum number of alternative addresses per member, separately for its own and for those from other nodes.
const ALTERNATIVE_ADDRS_MAX: usize = 4;

/// Returns the members in the replicated state that have published an address.
pub(crate) fn committed_members(membership: &Membership) -> Vec<Member> {
    let nodes = membership.nodes().iter();
    nodes
        .filter_map(|(id, node)| Some(Member { id: *id, name: node.name.clone(), addr: node.addr? }))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u8, port: u16) -> Member {
        Member { id: NodeId([id; 32]), name: format!("n{id}"), addr: ([10, 0, 0, 1], port).into() }
    }

    #[test]
    fn node_ids_round_trip_through_hex() {
        let id = NodeId([0x0f; 32]);
        assert_eq!(id.to_hex().parse::<NodeId>().ok(), Some(id));
        for bad in ["", "0f", &"zz".repeat(32), &"é".repeat(32)] {
            assert_eq!(bad.parse::<NodeId>().ok(), None, "{bad}");
        }
    }

    #[test]
    fn changes_are_reported_once_and_saved() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members.json");
        let mut members = Members::load(&path).unwrap();
        assert!(members.upsert(member(1, 1)));
        assert!(!members.upsert(member(1, 1)));
        assert!(members.upsert(member(1, 2)));
        members.save(&path).unwrap();
        assert_eq!(Members::load(&path).unwrap(), members);
        assert_eq!(members.by_name("n1").map(|found| found.addr.port()), Some(2));
    }

    #[test]
    fn third_party_addresses_do_not_displace_a_members_own() {
        let dir = tempfile::tempdir().unwrap();
        let (id, addr) = (member(1, 1).id, |port| member(1, port).addr);
        let mut members = Members::default();
        members.upsert(member(1, 1));
        members.add_alternative_addr(id, addr(2));
        (10..30).for_each(|port| members.add_peer_reported_addr(id, addr(port)));
        let addrs = members.dial_addrs(id);
        assert_eq!(addrs[..3], [addr(1), addr(2), addr(29)]);
        assert_eq!(addrs.len(), 2 + ALTERNATIVE_ADDRS_MAX);
        members.save(&dir.path().join("members.json")).unwrap();
        let reloaded = Members::load(&dir.path().join("members.json")).unwrap();
        assert_eq!(reloaded.dial_addrs(id)[..2], addrs[..2]);
    }

    #[test]
    fn the_list_is_bounded() {
        let mut members = Members::default();
        for number in 0..=PEERS_MAX {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&number.to_le_bytes());
            let is_added = members.upsert(Member { id: NodeId(id), ..member(1, 1) });
            assert_eq!(is_added, number < PEERS_MAX);
        }
    }
}
