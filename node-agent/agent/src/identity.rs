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
use protocol::peer::NodeBoot;
use serde::{Deserialize, Serialize};
use transport::Capabilities;

/// Describes the machine that is using a node's identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MachineIdentity {
    /// Identifies the machine's current boot and the agent's network namespace.
    pub machine: NodeBoot,
    /// Address at which the agent on this machine is reachable.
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
pub(crate) enum IdentityVerdict {
    /// The same machine and boot as before, or a node that was not known.
    Same,
    /// The same machine after a reboot.
    Rebooted,
    /// The node's previous machine does not reply, and the new peer, possibly different hardware, has taken its place.
    Replacement,
    /// A clone of the machine that is currently running the node.
    Cloned,
    /// The new peer is the original machine, and the machine that is currently running the node has a clone of its
    /// disk.
    OriginalOfClone,
}

/// Classifies a newly connected peer, given the node's `known` machine and any other machine that is `running` with its
/// identity.
pub(crate) fn classify_new_peer(
    new_peer: &MachineIdentity,
    known: Option<&MachineIdentity>,
    running: Option<&MachineIdentity>,
) -> IdentityVerdict {
    if let Some(running) = running.filter(|running| running.machine != new_peer.machine) {
        // Compare start times, so that every node reaches the same verdict whichever machine it met first.
        let came_later = |since: u64| new_peer.since_unix_ms.is_none_or(|own| since <= own);
        let is_clone = running.since_unix_ms.is_none_or(came_later);
        return if is_clone { IdentityVerdict::Cloned } else { IdentityVerdict::OriginalOfClone };
    }
    match known {
        Some(known) if known.machine == new_peer.machine => IdentityVerdict::Same,
        Some(known) if is_same_machine(known, new_peer) => IdentityVerdict::Rebooted,
        Some(_) => IdentityVerdict::Replacement,
        None => IdentityVerdict::Same,
    }
}

/// Returns whether `later` is a new boot of the same hardware, which proves that `former` is no longer running.
pub(crate) fn is_later_boot(later: &MachineIdentity, former: &MachineIdentity) -> bool {
    later.machine.boot_id != former.machine.boot_id
        && later.hardware.is_some()
        && later.hardware == former.hardware
}

/// Returns whether both are boots of the same machine, in which case nothing of the earlier boot is left.
fn is_same_machine(former: &MachineIdentity, later: &MachineIdentity) -> bool {
    // Containers on one kernel share its hardware identifiers.
    let is_one_kernel = former.machine.boot_id == later.machine.boot_id;
    match (&former.hardware, &later.hardware) {
        (Some(former), Some(later)) if !is_one_kernel => former == later,
        _ => former.addr == later.addr,
    }
}

impl MachineIdentity {
    /// Builds the description of a peer from what it reports about itself.
    pub(crate) fn from_report(machine: NodeBoot, addr: SocketAddr, capabilities: &Capabilities) -> Self {
        let hardware = capabilities.get(HARDWARE_IDS_KEY);
        MachineIdentity { machine, addr, hardware, since_unix_ms: capabilities.get(AGENT_START_TIME_KEY) }
    }

    /// Fills in the fields that a peer has not reported yet from `known`, if that describes the same boot of its
    /// machine.
    pub(crate) fn fill_missing_from(self, known: Option<&MachineIdentity>) -> MachineIdentity {
        let Some(known) = known.filter(|known| known.machine == self.machine) else { return self };
        MachineIdentity {
            hardware: self.hardware.or_else(|| known.hardware.clone()),
            since_unix_ms: self.since_unix_ms.or(known.since_unix_ms),
            ..self
        }
    }

    /// Adds the hardware identifiers and the start time to the capabilities that are sent to peers.
    pub(crate) fn add_to_capabilities(&self, mut capabilities: Capabilities) -> Capabilities {
        if let Some(hardware) = &self.hardware {
            capabilities = capabilities.with(HARDWARE_IDS_KEY, hardware);
        }
        if let Some(since) = &self.since_unix_ms {
            capabilities = capabilities.with(AGENT_START_TIME_KEY, since);
        }
        capabilities
    }

    /// Returns the description of this machine. `file` preserves its start time across agent restarts.
    ///
    /// # Errors
    /// Fails if the file cannot be read.
    pub(crate) fn load_local(
        machine: &NodeBoot,
        addr: SocketAddr,
        file: &Path,
        now_unix_ms: u64,
    ) -> Result<MachineIdentity, ConfigError> {
        let known: Option<MachineIdentity> = config::read_json(file)?;
        let since = known.filter(|known| known.machine == *machine).and_then(|known| known.since_unix_ms);
        let since_unix_ms = Some(since.unwrap_or(now_unix_ms));
        let local =
            MachineIdentity { machine: machine.clone(), addr, hardware: hardware_ids(), since_unix_ms };
        // An agent must start on a full disk too. The next one then only reports a later start.
        if let Err(error) = config::write_json(file, &local) {
            tracing::warn!(%error, "cannot record when this machine's agent first started");
        }
        Ok(local)
    }
}

/// Returns the MAC addresses of the physical network cards and the DMI product UUID. A cloned virtual machine gets new
/// ones.
fn hardware_ids() -> Option<String> {
    let read = |path: &Path| fs::read_to_string(path).map(|text| text.trim().to_owned()).ok();
    let cards = fs::read_dir("/sys/class/net").into_iter().flatten().flatten().map(|entry| entry.path());
    let physical = cards.filter(|card| card.join("device").exists());
    let mut ids: Vec<String> = physical.filter_map(|card| read(&card.join("address"))).collect();
    ids.sort_unstable();
    ids.extend(read(Path::new("/sys/class/dmi/id/product_uuid")));
    (!ids.is_empty()).then(|| ids.join(" "))
}

/// Names under which a node advertises its hardware identifiers and its start time among its capabilities.
const HARDWARE_IDS_KEY: &str = "hardware";
const AGENT_START_TIME_KEY: &str = "there since, unix ms";

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a machine with boot ID `boot` and hardware ID `hardware` (none if empty) at 10.0.0.`host`.
    fn machine_identity(boot: &str, hardware: &str, host: u8, since: u64) -> MachineIdentity {
        MachineIdentity {
            machine: NodeBoot { boot_id: boot.into(), network_namespace: 1, started_ticks: 1 },
            addr: ([10, 0, 0, host], 7749).into(),
            hardware: (!hardware.is_empty()).then(|| hardware.to_owned()),
            since_unix_ms: (since > 0).then_some(since),
        }
    }

    #[test]
    fn new_peers_are_classified_correctly() {
        let known = machine_identity("a", "A", 1, 100);
        let old = machine_identity("a", "", 1, 0);
        let cases = [
            // Columns: description, known machine, other running machine, new peer, expected verdict.
            ("unknown node", None, None, machine_identity("a", "A", 1, 100), IdentityVerdict::Same),
            ("agent restart", Some(&known), None, known.clone(), IdentityVerdict::Same),
            ("both sides dialled at once", Some(&known), Some(&known), known.clone(), IdentityVerdict::Same),
            ("a new address", Some(&known), None, machine_identity("a", "A", 9, 100), IdentityVerdict::Same),
            ("a reboot", Some(&known), None, machine_identity("b", "A", 1, 200), IdentityVerdict::Rebooted),
            (
                "a reboot with a new address",
                Some(&known),
                None,
                machine_identity("b", "A", 9, 200),
                IdentityVerdict::Rebooted,
            ),
            (
                "a reboot of an older version",
                Some(&old),
                None,
                machine_identity("b", "", 1, 0),
                IdentityVerdict::Rebooted,
            ),
            (
                "an older version at a new address",
                Some(&old),
                None,
                machine_identity("b", "", 9, 0),
                IdentityVerdict::Replacement,
            ),
            (
                "an upgrade with a reboot",
                Some(&old),
                None,
                machine_identity("b", "A", 1, 200),
                IdentityVerdict::Rebooted,
            ),
            (
                "a clone whose original is off",
                Some(&known),
                None,
                machine_identity("b", "B", 9, 200),
                IdentityVerdict::Replacement,
            ),
            (
                "a clone with the address of its original, which is off",
                Some(&known),
                None,
                machine_identity("b", "B", 1, 200),
                IdentityVerdict::Replacement,
            ),
            (
                "a clone of a running machine",
                Some(&known),
                Some(&known),
                machine_identity("b", "B", 9, 200),
                IdentityVerdict::Cloned,
            ),
            (
                "a clone with the original's address",
                Some(&known),
                Some(&known),
                machine_identity("b", "B", 1, 200),
                IdentityVerdict::Cloned,
            ),
            (
                "a clone that runs an older version",
                Some(&known),
                Some(&known),
                machine_identity("b", "", 9, 0),
                IdentityVerdict::Cloned,
            ),
            (
                "a clone of a node of an older version",
                Some(&old),
                Some(&old),
                machine_identity("b", "B", 9, 200),
                IdentityVerdict::Cloned,
            ),
            (
                "a clone when no machine is recorded",
                None,
                Some(&known),
                machine_identity("b", "B", 9, 200),
                IdentityVerdict::Cloned,
            ),
            (
                "the original returns after a partition",
                Some(&known),
                Some(&known),
                machine_identity("b", "B", 9, 50),
                IdentityVerdict::OriginalOfClone,
            ),
        ];
        for (description, known, running, new_peer, verdict) in cases {
            assert_eq!(classify_new_peer(&new_peer, known, running), verdict, "{description}");
        }
    }

    #[test]
    fn only_matching_hardware_proves_a_reboot() {
        let former = machine_identity("a", "A", 1, 100);
        assert!(is_later_boot(&machine_identity("b", "A", 9, 200), &former));
        assert!(
            !is_later_boot(&machine_identity("b", "B", 1, 200), &former),
            "a clone with the same address does not prove a reboot"
        );
        assert!(
            !is_later_boot(&machine_identity("b", "", 1, 0), &machine_identity("a", "", 1, 0)),
            "without hardware IDs a reboot cannot be proved"
        );
        assert!(
            !is_later_boot(&machine_identity("a", "A", 9, 200), &former),
            "another container on the same kernel is not a reboot"
        );
    }

    /// Two machines that appear at the same time may reach different nodes in a different order.
    #[test]
    fn all_nodes_reject_the_same_clone() {
        let (first, second) = (machine_identity("a", "A", 1, 100), machine_identity("b", "B", 2, 200));
        assert_eq!(classify_new_peer(&second, Some(&first), Some(&first)), IdentityVerdict::Cloned);
        assert_eq!(classify_new_peer(&first, Some(&second), Some(&second)), IdentityVerdict::OriginalOfClone);
    }

    #[test]
    fn start_time_survives_agent_restart_but_not_a_new_boot() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("presence.json");
        let machine = |boot: &str| machine_identity(boot, "", 1, 0).machine;
        let addr = ([10, 0, 0, 1], 7749).into();
        let since = |boot: &str, now| {
            MachineIdentity::load_local(&machine(boot), addr, &file, now).unwrap().since_unix_ms
        };
        assert_eq!([since("a", 5), since("a", 7), since("b", 9)], [Some(5), Some(5), Some(9)]);
    }
}
