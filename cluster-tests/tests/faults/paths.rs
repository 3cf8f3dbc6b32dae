//! Wardens lose contact because an address or NAT mapping changes, or because traffic is lost in one direction. They
//! reconnect within the lease, without help from their agents.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Group, Lab, LabNode, Program, User, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, restart_agents, try_to_migrate, wait_for};

use super::fixture::{Ledger, cluster_with};
use super::network::{Direction, FirewallRule};

/// A guest's address changes. Its families keep running and can migrate to another guest or home.
pub(crate) fn a_family_survives_an_address_change_at_the_guest(backend: Backend) {
    with_each_listen_mode(backend, change_guest_address);
}

fn change_guest_address(lab: &Lab) {
    let ledger = start_ledger_at_n2(lab);
    let address = AddressChange::apply(lab.node(2), 99);
    ledger.wait_for_progress();
    // The family can leave although the guest's agent is unreachable.
    migrate(lab, ledger.pid(), "n3");
    ledger.wait_for_progress();
    drop(address);
    lab.wait_for_members().unwrap();
    migrate(lab, ledger.pid(), "n2");
    let address = AddressChange::apply(lab.node(2), 98);
    migrate(lab, ledger.pid(), "home");
    drop(address);
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

/// Home's address changes. Its families can still come home.
pub(crate) fn a_family_survives_an_address_change_at_home(backend: Backend) {
    with_each_listen_mode(backend, change_home_address);
}

fn change_home_address(lab: &Lab) {
    let ledger = start_ledger_at_n2(lab);
    let address = AddressChange::apply(lab.node(1), 99);
    ledger.wait_for_progress();
    migrate(lab, ledger.pid(), "home");
    ledger.wait_for_progress();
    drop(address);
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

/// Home and guest change their addresses at the same time. Both report their new address to a third node, whose address
/// is unchanged.
pub(crate) fn a_family_survives_address_changes_at_both_ends(backend: Backend) {
    let lab = cluster_with(backend, 3, |lab| lab.start_roaming_cluster().unwrap());
    let ledger = start_ledger_at_n2(&lab);
    let addresses = [1, 2].map(|number: u8| AddressChange::apply(lab.node(number.into()), 90 + number));
    ledger.wait_for_progress();
    migrate(&lab, ledger.pid(), "home");
    drop(addresses);
    lab.wait_for_members().unwrap();
    ledger.finish_and_verify();
}

/// Home's wardens are behind a NAT router that accepts no incoming connections and loses its mappings.
pub(crate) fn a_family_survives_nat_rebinding_at_home(backend: Backend) {
    let lab = cluster_with_short_lease(backend);
    let router = NatRouter::install(lab.node(1), 40_000);
    let ledger = start_ledger_at_n2(&lab);
    for first_port in [41_000, 42_000] {
        router.rebind(first_port);
        ledger.wait_for_progress();
    }
    migrate(&lab, ledger.pid(), "n3");
    ledger.wait_for_progress();
    migrate(&lab, ledger.pid(), "home");
    drop(router);
    ledger.finish_and_verify();
}

/// The wardens' traffic is lost in one direction. Half a lease of that terminates no program, and `move` promptly
/// reports why it cannot proceed. Once the lease has expired, home does not keep waiting for the body.
pub(crate) fn wardens_tolerate_one_way_loss_within_the_lease(backend: Backend) {
    turn_off_recovery();
    let lab = cluster_with_short_lease(backend);
    let ledger = start_ledger_at_n2(&lab);
    for direction in [Direction::In, Direction::Out] {
        let fault = FirewallRule::install(lab.node(2), DROP_WARDEN_TRAFFIC, direction);
        let started = Instant::now();
        let refused = try_to_migrate(&lab, ledger.pid(), "home").unwrap_err();
        println!("{:.1?} after the link was cut: {}", started.elapsed(), refused.trim());
        assert!(
            refused.contains("code 6") && refused.contains("its warden at n2 has not answered"),
            "{refused}"
        );
        thread::sleep((LEASE / 2).saturating_sub(started.elapsed()));
        drop(fault);
        ledger.wait_for_progress();
    }
    let spinner = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    let spinner = lab.node(1).exec(&spinner).unwrap();
    migrate(&lab, spinner.pid(), "n2");
    migrate(&lab, ledger.pid(), "n3");
    wait_for("the ledger's body to exit", || lab.node(2).bodies().unwrap().len() == 1);
    let _throttle = Group::throttle(lab.node(2).bodies().unwrap()[0]).unwrap();
    let fault = FirewallRule::install(lab.node(2), DROP_WARDEN_TRAFFIC, Direction::In);
    let started = Instant::now();
    assert_eq!(spinner.finish(WAIT_TIMEOUT).unwrap().code, JOB_LOST);
    println!("the program exited {:.1?} after its guest stopped receiving", started.elapsed());
    wait_for("the expiry in the guest's event log", || {
        lab.node(2).homing(&["events"]).unwrap().text().contains("did not answer before the lease expired")
    });
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    drop(fault);
    ledger.finish_and_verify();
}

/// Runs `case` twice: with an explicit listen address for each agent, and without one.
fn with_each_listen_mode(backend: Backend, case: fn(&Lab)) {
    for start in [Lab::start_cluster, Lab::start_roaming_cluster] {
        let lab = cluster_with(backend, 3, |lab| start(lab).unwrap());
        restart_agents(&lab, 1..=1, &["--lease", &LEASE.as_secs().to_string()], &[]);
        case(&lab);
    }
}

fn cluster_with_short_lease(backend: Backend) -> super::fixture::LeakCheckedLab {
    let lab = cluster_with(backend, 3, |lab| lab.start_roaming_cluster().unwrap());
    restart_agents(&lab, 1..=1, &["--lease", &LEASE.as_secs().to_string()], &[]);
    lab
}

fn start_ledger_at_n2(lab: &Lab) -> Ledger<'_> {
    let ledger = Ledger::start(lab);
    migrate(lab, ledger.pid(), "n2");
    ledger.wait_for_progress();
    ledger
}

/// A temporary change of a node's address, undone on drop.
struct AddressChange<'a> {
    node: &'a LabNode,
    original: String,
    replacement: String,
}

impl AddressChange<'_> {
    fn apply(node: &LabNode, host: u8) -> AddressChange<'_> {
        let original = node.network_address();
        let (network, _) = original.rsplit_once('.').unwrap();
        let replacement = format!("{network}.{host}/24");
        let address = AddressChange { node, original, replacement };
        address.replace(&address.original, &address.replacement);
        thread::sleep(IN_FLIGHT_DELAY);
        address
    }

    fn replace(&self, from: &str, to: &str) {
        // Delete first, because deleting a subnet's primary address also deletes its secondary addresses.
        self.node.run(&["ip", "address", "del", from, "dev", "eth0"]).unwrap();
        self.node.run(&["ip", "address", "add", to, "dev", "eth0"]).unwrap();
    }
}

impl Drop for AddressChange<'_> {
    fn drop(&mut self) {
        self.replace(&self.replacement, &self.original);
    }
}

/// An emulated NAT router in front of a node's wardens, removed on drop. It admits only replies to outgoing traffic.
struct NatRouter<'a>(&'a LabNode);

impl NatRouter<'_> {
    fn install(node: &LabNode, first_port: u16) -> NatRouter<'_> {
        let router = NatRouter(node);
        router.map_to(first_port);
        router
    }

    /// Flushes the NAT mappings and maps to a new range of UDP ports from now on.
    fn rebind(&self, first_port: u16) {
        self.map_to(first_port);
        self.0.run(&["python3", "-c", FLUSH_CONNTRACK_SCRIPT]).unwrap();
    }

    fn map_to(&self, first_port: u16) {
        let (address, last_port) = (self.0.address(), first_port + 999);
        let rules = format!(
            "table ip router
            delete table ip router
            table ip router {{
                chain out {{
                    type nat hook postrouting priority srcnat
                    udp sport 7750-8749 snat to {address}:{first_port}-{last_port}
                }}
                chain in {{
                    type filter hook input priority filter
                    udp dport 7750-8749 ct state new drop
                }}
            }}"
        );
        self.0.run(&["nft", &rules]).unwrap();
    }
}

impl Drop for NatRouter<'_> {
    fn drop(&mut self) {
        // Ignore errors: the node may be gone.
        let _ = self.0.run(&["nft", "delete table ip router"]);
    }
}

/// A script that flushes the conntrack table (`IPCTNL_MSG_CT_DELETE` of linux/netfilter/nfnetlink_conntrack.h).
const FLUSH_CONNTRACK_SCRIPT: &str = r#"
import socket, struct
kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
kernel.send(struct.pack("=IHHIIBBH", 20, 0x102, 5, 1, 0, 0, 0, 0))
assert struct.unpack("=i", kernel.recv(4096)[16:20]) == (0,)
"#;

/// An nftables rule that drops the wardens' datagrams in either direction.
const DROP_WARDEN_TRAFFIC: &str = "udp sport 7750-8749 udp dport 7750-8749 drop";

/// Time for datagrams sent from the old address to arrive.
const IN_FLIGHT_DELAY: Duration = Duration::from_millis(100);

const LEASE: Duration = Duration::from_secs(8);

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;
