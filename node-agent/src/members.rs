//! This node's list of cluster members, which grows as members exchange their lists.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::SocketAddr;
use std::path::Path;

use cluster::MEMBERS_MAX;
use machine::config::{self, ConfigError};
use serde::{Deserialize, Serialize};
use transport::NodeId;

use crate::agent::identity::Presence;

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The node's ID, which is derived from its key and never reused.
    pub id: NodeId,
    /// The node's name in the cluster.
    pub name: String,
    /// UDP address of the node's agent.
    pub addr: SocketAddr,
}

/// The other nodes of the cluster, by ID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    known: BTreeMap<NodeId, Member>,
    /// The machine that each member last identified itself as.
    seen: BTreeMap<NodeId, Presence>,
    /// Alternative addresses that each member reported itself or was seen at, newest last.
    also: BTreeMap<NodeId, Vec<SocketAddr>>,
    /// Alternative addresses that other nodes reported. They are kept separately so that they cannot displace a
    /// member's own.
    said: BTreeMap<NodeId, Vec<SocketAddr>>,
}

impl Members {
    /// Reads the list from the state directory. A missing file gives an empty list.
    ///
    /// # Errors
    /// If the file exists but cannot be read or parsed.
    pub fn load(path: &Path) -> Result<Members, ConfigError> {
        Ok(Members::of(config::read_json(path)?.unwrap_or_default()))
    }

    pub(crate) fn of(rows: Vec<Row>) -> Members {
        let mut members = Members::default();
        for row in rows.into_iter().take(MEMBERS_MAX) {
            let Some(id) = node_id_from_hex(&row.id) else { continue };
            members.known.insert(id, Member { id, name: row.name, addr: row.addr });
            members.seen.extend(row.seen.map(|seen| (id, seen)));
            row.also.into_iter().for_each(|addr| members.may_be_at(id, addr));
        }
        members
    }

    /// Writes the list to `path`.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), ConfigError> {
        let row = |member: &Member| Row {
            id: node_id_to_hex(member.id),
            name: member.name.clone(),
            addr: member.addr,
            seen: self.seen.get(&member.id).cloned(),
            also: self.elsewhere(member.id).rev().collect(),
        };
        config::write_json(path, &self.known.values().map(row).collect::<Vec<_>>())
    }

    /// Adds or updates a member from another node's report. Returns whether anything changed.
    ///
    /// The name of a known node changes only through its certificate; its address follows the latest report.
    pub fn learn(&mut self, member: Member) -> bool {
        let room = self.known.len() < MEMBERS_MAX;
        match self.known.entry(member.id) {
            Entry::Occupied(known) if known.get().addr == member.addr => false,
            Entry::Occupied(mut known) => {
                known.get_mut().addr = member.addr;
                true
            }
            Entry::Vacant(place) => {
                if room {
                    place.insert(member);
                }
                room
            }
        }
    }

    /// Removes a node from the list. Returns whether it was a member.
    pub fn forget(&mut self, id: NodeId) -> bool {
        self.seen.remove(&id);
        self.also.remove(&id);
        self.said.remove(&id);
        self.known.remove(&id).is_some()
    }

    /// Records an alternative address that a member reported itself or was seen at.
    pub fn may_be_at(&mut self, id: NodeId, addr: SocketAddr) {
        if self.known.get(&id).is_some_and(|member| member.addr != addr) {
            keep(self.also.entry(id).or_default(), addr);
        }
    }

    /// Records an alternative address that another node reported, which may be stale or forged.
    pub fn is_said_at(&mut self, id: NodeId, addr: SocketAddr) {
        if self.known.get(&id).is_some_and(|member| member.addr != addr) {
            keep(self.said.entry(id).or_default(), addr);
        }
    }

    /// Iterates over a member's alternative addresses: first its own, then those from other nodes, each newest first.
    fn elsewhere(&self, id: NodeId) -> impl DoubleEndedIterator<Item = SocketAddr> {
        let own = self.also.get(&id).map_or(&[][..], Vec::as_slice);
        let said = self.said.get(&id).map_or(&[][..], Vec::as_slice);
        let said = said.iter().rev().filter(move |addr| !own.contains(addr));
        own.iter().rev().chain(said).copied()
    }

    /// Returns the addresses at which to dial a member: its advertised address, then the alternatives.
    #[must_use]
    pub fn ways(&self, id: NodeId) -> Vec<SocketAddr> {
        let told = self.known.get(&id).map(|member| member.addr);
        told.into_iter().chain(self.elsewhere(id).filter(|addr| Some(*addr) != told)).collect()
    }

    /// Records which machine a member runs on. Returns whether that changed.
    pub(crate) fn saw(&mut self, id: NodeId, presence: Presence) -> bool {
        let is_news = self.known.contains_key(&id) && self.seen.get(&id) != Some(&presence);
        if is_news {
            self.seen.insert(id, presence);
        }
        is_news
    }

    /// Returns the machine that a member last identified itself as.
    pub(crate) fn presence(&self, id: NodeId) -> Option<&Presence> {
        self.seen.get(&id)
    }

    /// Sets a member's name to the one in its certificate.
    pub fn certify(&mut self, id: NodeId, name: &str) {
        if let Some(known) = self.known.get_mut(&id) {
            name.clone_into(&mut known.name);
        }
    }

    /// Returns the member with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&Member> {
        self.known.values().find(|member| member.name == name)
    }

    /// Returns the member with this ID.
    #[must_use]
    pub fn get(&self, id: NodeId) -> Option<&Member> {
        self.known.get(&id)
    }

    /// Iterates over all members, in a stable order.
    pub fn iter(&self) -> impl Iterator<Item = &Member> {
        self.known.values()
    }
}

/// Appends an address to the list, and drops the oldest one if the list is full.
fn keep(known: &mut Vec<SocketAddr>, addr: SocketAddr) {
    known.retain(|former| *former != addr);
    known.push(addr);
    if known.len() > ALSO_MAX {
        known.remove(0);
    }
}

/// Formats a node ID as 64 hexadecimal digits.
#[must_use]
pub fn node_id_to_hex(id: NodeId) -> String {
    id.0.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Parses a node ID from 64 hexadecimal digits.
#[must_use]
pub fn node_id_from_hex(text: &str) -> Option<NodeId> {
    let mut id = [0; 32];
    if text.len() != 64 || !text.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    for (at, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&text[2 * at..2 * at + 2], 16).ok()?;
    }
    Some(NodeId(id))
}

/// A member as it is stored in the file.
#[derive(Serialize, Deserialize)]
pub(crate) struct Row {
    id: String,
    name: String,
    addr: SocketAddr,
    /// The member's last known machine. Older versions omit this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    seen: Option<Presence>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    also: Vec<SocketAddr>,
}

/// Maximum number of alternative addresses per member, separately for its own and for those from other nodes.
const ALSO_MAX: usize = 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u8, port: u16) -> Member {
        Member { id: NodeId([id; 32]), name: format!("n{id}"), addr: ([10, 0, 0, 1], port).into() }
    }

    #[test]
    fn ids_survive_their_digits() {
        let id = NodeId([0x0f; 32]);
        assert_eq!(node_id_from_hex(&node_id_to_hex(id)), Some(id));
        for bad in ["", "0f", &"zz".repeat(32), &"é".repeat(32)] {
            assert_eq!(node_id_from_hex(bad), None, "{bad}");
        }
    }

    #[test]
    fn news_is_learned_once_and_kept_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("members.json");
        let mut members = Members::load(&path).unwrap();
        assert!(members.learn(member(1, 1)));
        assert!(!members.learn(member(1, 1)));
        assert!(members.learn(member(1, 2)));
        members.save(&path).unwrap();
        assert_eq!(Members::load(&path).unwrap(), members);
        assert_eq!(members.named("n1").map(|found| found.addr.port()), Some(2));
    }

    #[test]
    fn what_others_say_of_a_member_does_not_hide_what_it_says_itself() {
        let dir = tempfile::tempdir().unwrap();
        let (id, addr) = (member(1, 1).id, |port| member(1, port).addr);
        let mut members = Members::default();
        members.learn(member(1, 1));
        members.may_be_at(id, addr(2));
        (10..30).for_each(|port| members.is_said_at(id, addr(port)));
        let ways = members.ways(id);
        assert_eq!(ways[..3], [addr(1), addr(2), addr(29)]);
        assert_eq!(ways.len(), 2 + ALSO_MAX);
        members.save(&dir.path().join("members.json")).unwrap();
        let again = Members::load(&dir.path().join("members.json")).unwrap();
        assert_eq!(again.ways(id)[..2], ways[..2]);
    }

    #[test]
    fn the_list_is_bounded() {
        let mut members = Members::default();
        for number in 0..=MEMBERS_MAX {
            let mut id = [0; 32];
            id[..8].copy_from_slice(&number.to_le_bytes());
            let news = members.learn(Member { id: NodeId(id), ..member(1, 1) });
            assert_eq!(news, number < MEMBERS_MAX);
        }
    }
}
