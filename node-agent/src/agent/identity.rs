//! Ensures that only one running machine uses a node's identity, even if disks are cloned.
//!
//! A cloned disk has the key and the certificate of the original machine. A peer that connects with the identity of a
//! known node is therefore asked which machine it is, and the previous machine is probed to see whether it is still
//! running:
//!
//! | the new peer is | the previous machine | conclusion |
//! |---|---|---|
//! | the same machine | | nothing has changed: its agent was restarted, or the connection was lost |
//! | a later boot of it | does not reply | it has rebooted: nothing that ran there is left |
//! | possibly another machine | does not reply | the new peer replaces it; leases decide the fate of what ran there |
//! | another machine | replies, and started first | the new peer is a clone, and is refused |
//! | another machine | replies, and started later | the previous machine is a clone that appeared while the original was unreachable |

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use machine::config::{self, ConfigError};
use serde::{Deserialize, Serialize};
use transport::Facts;

use super::protocol::Machine;

/// Describes the machine that is using a node's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Presence {
    /// The machine's current boot.
    pub machine: Machine,
    /// Address at which its agent is reachable.
    pub addr: SocketAddr,
    /// Hardware identifiers, which a clone does not share; `None` for a node of an older version.
    #[serde(default)]
    pub hardware: Option<String>,
    /// When an agent first started during this boot, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub since_unix_ms: Option<u64>,
}

/// How a newly connected peer relates to the known machine of its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The same machine and boot as before, or a node that was not known.
    Same,
    /// The same machine after a reboot.
    Restarted,
    /// A replacement for the previous machine, possibly on different hardware.
    Successor,
    /// A clone of the machine that is currently running the node.
    Copy,
    /// The original machine; the one that is currently running the node is the clone.
    Original,
}

/// Classifies a newly connected peer, given the node's `known` machine and any other machine that is `running` with its
/// identity.
pub(super) fn judge(newcomer: &Presence, known: Option<&Presence>, living: Option<&Presence>) -> Verdict {
    if let Some(living) = living.filter(|living| living.machine != newcomer.machine) {
        // Compare start times, so that every node reaches the same verdict whichever machine it met first.
        let came_later = |since: u64| newcomer.since_unix_ms.is_none_or(|own| since <= own);
        return if living.since_unix_ms.is_none_or(came_later) { Verdict::Copy } else { Verdict::Original };
    }
    match known {
        Some(known) if known.machine == newcomer.machine => Verdict::Same,
        Some(known) if is_same_place(known, newcomer) => Verdict::Restarted,
        Some(_) => Verdict::Successor,
        None => Verdict::Same,
    }
}

/// Returns whether `later` is a new boot of the same hardware, which proves that `former` is no longer running.
pub(super) fn ends(later: &Presence, former: &Presence) -> bool {
    later.machine.boot_id != former.machine.boot_id
        && later.hardware.is_some()
        && later.hardware == former.hardware
}

/// Returns whether both are boots of the same machine, in which case nothing of the earlier boot is left.
fn is_same_place(former: &Presence, later: &Presence) -> bool {
    // Containers on one kernel share its hardware identifiers.
    let is_one_kernel = former.machine.boot_id == later.machine.boot_id;
    match (&former.hardware, &later.hardware) {
        (Some(former), Some(later)) if !is_one_kernel => former == later,
        _ => former.addr == later.addr,
    }
}

impl Presence {
    /// Builds the description of a peer from what it reports about itself.
    pub(super) fn of(machine: Machine, addr: SocketAddr, facts: &Facts) -> Presence {
        Presence { machine, addr, hardware: facts.get(HARDWARE), since_unix_ms: facts.get(SINCE) }
    }

    /// Fills in the fields that have not been reported yet from what is known about the same boot.
    pub(super) fn or(self, known: Option<&Presence>) -> Presence {
        let Some(known) = known.filter(|known| known.machine == self.machine) else { return self };
        Presence {
            hardware: self.hardware.or_else(|| known.hardware.clone()),
            since_unix_ms: self.since_unix_ms.or(known.since_unix_ms),
            ..self
        }
    }

    /// Adds the hardware identifiers and the start time to the capabilities that are sent to peers.
    pub(super) fn tell(&self, facts: Facts) -> Facts {
        let facts = match &self.hardware {
            Some(hardware) => facts.with(HARDWARE, hardware),
            None => facts,
        };
        match self.since_unix_ms {
            Some(since) => facts.with(SINCE, &since),
            None => facts,
        }
    }

    /// Returns the description of this machine. `file` preserves its start time across agent restarts.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written.
    pub(super) fn here(
        machine: &Machine,
        addr: SocketAddr,
        file: &Path,
        now_unix_ms: u64,
    ) -> Result<Presence, ConfigError> {
        let known: Option<Presence> = config::read_json(file)?;
        let since = known.filter(|known| known.machine == *machine).and_then(|known| known.since_unix_ms);
        let presence = Presence {
            machine: machine.clone(),
            addr,
            hardware: hardware(),
            since_unix_ms: Some(since.unwrap_or(now_unix_ms)),
        };
        config::write_json(file, &presence)?;
        Ok(presence)
    }
}

/// Returns the MAC addresses of the physical network cards and the DMI product UUID. A cloned virtual machine gets new
/// ones.
fn hardware() -> Option<String> {
    let read = |path: &Path| fs::read_to_string(path).map(|text| text.trim().to_owned()).ok();
    let cards = fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|entry| entry.path());
    let real = cards.filter(|card| card.join("device").exists());
    let mut numbers: Vec<String> = real.filter_map(|card| read(&card.join("address"))).collect();
    numbers.sort_unstable();
    numbers.extend(read(Path::new("/sys/class/dmi/id/product_uuid")));
    (!numbers.is_empty()).then(|| numbers.join(" "))
}

/// Keys of the attributes that are sent with the capabilities.
const HARDWARE: &str = "hardware";
const SINCE: &str = "there since, unix ms";

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a machine with boot ID `boot` and hardware ID `hardware` (none if empty) at 10.0.0.`host`.
    fn presence(boot: &str, hardware: &str, host: u8, since: u64) -> Presence {
        Presence {
            machine: Machine { boot_id: boot.into(), network_namespace: 1, started_ticks: 1 },
            addr: ([10, 0, 0, host], 7749).into(),
            hardware: (!hardware.is_empty()).then(|| hardware.to_owned()),
            since_unix_ms: (since > 0).then_some(since),
        }
    }

    #[test]
    fn what_a_newcomer_is() {
        let known = presence("a", "A", 1, 100);
        let old = presence("a", "", 1, 0);
        let cases = [
            // Columns: description, known machine, other running machine, new peer, expected verdict.
            ("unknown node", None, None, presence("a", "A", 1, 100), Verdict::Same),
            ("agent restart", Some(&known), None, known.clone(), Verdict::Same),
            ("both sides dialled at once", Some(&known), Some(&known), known.clone(), Verdict::Same),
            ("a new address", Some(&known), None, presence("a", "A", 9, 100), Verdict::Same),
            ("a reboot", Some(&known), None, presence("b", "A", 1, 200), Verdict::Restarted),
            ("a reboot with a new address", Some(&known), None, presence("b", "A", 9, 200), Verdict::Restarted),
            ("a reboot of an older version", Some(&old), None, presence("b", "", 1, 0), Verdict::Restarted),
            ("an older version at a new address", Some(&old), None, presence("b", "", 9, 0), Verdict::Successor),
            ("an upgrade with a reboot", Some(&old), None, presence("b", "A", 1, 200), Verdict::Restarted),
            ("a clone whose original is off", Some(&known), None, presence("b", "B", 9, 200), Verdict::Successor),
            ("a clone with the address of its original, which is off", Some(&known), None, presence("b", "B", 1, 200), Verdict::Successor),
            ("a clone of a running machine", Some(&known), Some(&known), presence("b", "B", 9, 200), Verdict::Copy),
            (
                "a clone with the original's address",
                Some(&known),
                Some(&known),
                presence("b", "B", 1, 200),
                Verdict::Copy,
            ),
            ("a clone that runs an older version", Some(&known), Some(&known), presence("b", "", 9, 0), Verdict::Copy),
            ("a clone of a node of an older version", Some(&old), Some(&old), presence("b", "B", 9, 200), Verdict::Copy),
            ("a clone when no machine is recorded", None, Some(&known), presence("b", "B", 9, 200), Verdict::Copy),
            ("the original returns after a partition", Some(&known), Some(&known), presence("b", "B", 9, 50), Verdict::Original),
        ];
        for (what, known, living, newcomer, verdict) in cases {
            assert_eq!(judge(&newcomer, known, living), verdict, "{what}");
        }
    }

    #[test]
    fn only_the_same_hardware_rules_out_that_both_live() {
        let former = presence("a", "A", 1, 100);
        assert!(ends(&presence("b", "A", 9, 200), &former));
        assert!(!ends(&presence("b", "B", 1, 200), &former), "a clone with the same address does not prove a reboot");
        assert!(!ends(&presence("b", "", 1, 0), &presence("a", "", 1, 0)), "without hardware IDs a reboot cannot be proved");
        assert!(!ends(&presence("a", "A", 9, 200), &former), "another container on the same kernel is not a reboot");
    }

    /// Two machines that appear at the same time may reach different nodes in a different order.
    #[test]
    fn all_nodes_refuse_the_same_one_of_two() {
        let (first, second) = (presence("a", "A", 1, 100), presence("b", "B", 2, 200));
        assert_eq!(judge(&second, Some(&first), Some(&first)), Verdict::Copy);
        assert_eq!(judge(&first, Some(&second), Some(&second)), Verdict::Original);
    }

    #[test]
    fn a_restarted_agent_was_there_before_and_a_copy_was_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("presence.json");
        let machine = |boot: &str| presence(boot, "", 1, 0).machine;
        let addr = ([10, 0, 0, 1], 7749).into();
        let since = |boot: &str, now| Presence::here(&machine(boot), addr, &file, now).unwrap().since_unix_ms;
        assert_eq!([since("a", 5), since("a", 7), since("b", 9)], [Some(5), Some(5), Some(9)]);
    }
}
