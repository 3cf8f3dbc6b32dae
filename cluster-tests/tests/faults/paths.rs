//! Wardens lose contact because an address or NAT mapping changes, or because traffic is lost in one direction. They
//! reconnect within the lease, without help from their agents.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Ground, Lab, LabNode, Program, User};
use cluster_tests::support::{PATIENCE, migrate, restart, try_to_migrate, wait_for};

use super::case::{Ledger, cluster_with};
use super::network::{Direction, Fault};

/// A guest's address changes. Its families keep running and can migrate to another guest or home.
pub(crate) fn another_address_at_the_guest(ground: Ground) {
    with_each_reach(ground, guest_moves);
}

fn guest_moves(lab: &Lab) {
    let ledger = away(lab);
    let address = Address::change(lab.node(2), 99);
    ledger.wait_for_more();
    // The family can leave although the guest's agent is unreachable.
    migrate(lab, ledger.pid(), "n3");
    ledger.wait_for_more();
    drop(address);
    lab.wait_for_members().unwrap();
    migrate(lab, ledger.pid(), "n2");
    let address = Address::change(lab.node(2), 98);
    migrate(lab, ledger.pid(), "home");
    drop(address);
    lab.wait_for_members().unwrap();
    ledger.ends_well();
}

/// Home's address changes. Its families can still come home.
pub(crate) fn another_address_at_home(ground: Ground) {
    with_each_reach(ground, home_moves);
}

fn home_moves(lab: &Lab) {
    let ledger = away(lab);
    let address = Address::change(lab.node(1), 99);
    ledger.wait_for_more();
    migrate(lab, ledger.pid(), "home");
    ledger.wait_for_more();
    drop(address);
    lab.wait_for_members().unwrap();
    ledger.ends_well();
}

/// Home and guest change their addresses at the same time. Both report their new address to a third node, whose address
/// is unchanged.
pub(crate) fn other_addresses_at_both_ends(ground: Ground) {
    let lab = cluster_with(ground, 3, |lab| lab.start_anywhere().unwrap());
    let ledger = away(&lab);
    let addresses = [1, 2].map(|number: u8| Address::change(lab.node(number.into()), 90 + number));
    ledger.wait_for_more();
    migrate(&lab, ledger.pid(), "home");
    drop(addresses);
    lab.wait_for_members().unwrap();
    ledger.ends_well();
}

/// Home's wardens are behind a NAT router that accepts no incoming connections and loses its mappings.
pub(crate) fn a_router_before_home(ground: Ground) {
    let lab = with_a_lease(ground);
    let router = Router::begin(lab.node(1), 40_000);
    let ledger = away(&lab);
    for first_port in [41_000, 42_000] {
        router.forget(first_port);
        ledger.wait_for_more();
    }
    migrate(&lab, ledger.pid(), "n3");
    ledger.wait_for_more();
    migrate(&lab, ledger.pid(), "home");
    drop(router);
    ledger.ends_well();
}

/// The wardens' traffic is lost in one direction. Half a lease of that terminates no program, and `move` promptly
/// reports why it cannot proceed. Once the lease has expired, home does not keep waiting for the body.
pub(crate) fn a_guest_that_hears_nothing(ground: Ground) {
    let lab = with_a_lease(ground);
    let ledger = away(&lab);
    for direction in [Direction::In, Direction::Out] {
        let fault = Fault::begin(lab.node(2), WARDENS, direction);
        let began = Instant::now();
        let refused = try_to_migrate(&lab, ledger.pid(), "home").unwrap_err();
        println!("{:.1?} after the link was cut: {}", began.elapsed(), refused.trim());
        assert!(began.elapsed() < LEASE / 4 * 3, "the move took {:?} to fail", began.elapsed());
        assert!(
            refused.contains("code 6") && refused.contains("its warden at n2 has not answered"),
            "{refused}"
        );
        thread::sleep((LEASE / 2).saturating_sub(began.elapsed()));
        drop(fault);
        ledger.wait_for_more();
    }
    let lost = Program::new("sh").args(&["-c", "while :; do :; done"]).user(User::Worker);
    let lost = lab.node(1).exec(&lost).unwrap();
    migrate(&lab, lost.pid(), "n2");
    migrate(&lab, ledger.pid(), "n3");
    let fault = Fault::begin(lab.node(2), WARDENS, Direction::In);
    let began = Instant::now();
    assert_eq!(lost.finish(PATIENCE).unwrap().code, JOB_LOST);
    println!("the program exited {:.1?} after its guest stopped receiving", began.elapsed());
    assert!(began.elapsed() < LEASE * 3 / 2, "home waited for {:?}", began.elapsed());
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    drop(fault);
    ledger.ends_well();
}

/// Runs `case` twice: with an explicit listen address for each agent, and without one.
fn with_each_reach(ground: Ground, case: fn(&Lab)) {
    for start in [Lab::start_cluster, Lab::start_anywhere] {
        let lab = cluster_with(ground, 3, |lab| start(lab).unwrap());
        restart(&lab, 1..=1, &["--lease", &LEASE.as_secs().to_string()], &[]);
        case(&lab);
    }
}

fn with_a_lease(ground: Ground) -> super::case::Census {
    let lab = cluster_with(ground, 3, |lab| lab.start_anywhere().unwrap());
    restart(&lab, 1..=1, &["--lease", &LEASE.as_secs().to_string()], &[]);
    lab
}

fn away(lab: &Lab) -> Ledger<'_> {
    let ledger = Ledger::start(lab);
    migrate(lab, ledger.pid(), "n2");
    ledger.wait_for_more();
    ledger
}

/// A temporary change of a node's address, undone on drop.
struct Address<'a> {
    node: &'a LabNode,
    former: String,
    next: String,
}

impl Address<'_> {
    fn change(node: &LabNode, host: u8) -> Address<'_> {
        let former = node.network_address();
        let (network, _) = former.rsplit_once('.').unwrap();
        let next = format!("{network}.{host}/24");
        let address = Address { node, former, next };
        address.replace(&address.former, &address.next);
        thread::sleep(ON_THE_WAY);
        address
    }

    fn replace(&self, from: &str, to: &str) {
        // Delete first, because deleting a subnet's primary address also deletes its secondary addresses.
        self.node.run(&["ip", "address", "del", from, "dev", "eth0"]).unwrap();
        self.node.run(&["ip", "address", "add", to, "dev", "eth0"]).unwrap();
    }
}

impl Drop for Address<'_> {
    fn drop(&mut self) {
        self.replace(&self.next, &self.former);
    }
}

/// An emulated NAT router in front of a node's wardens, removed on drop. It admits only replies to outgoing traffic.
struct Router<'a>(&'a LabNode);

impl Router<'_> {
    fn begin(node: &LabNode, first_port: u16) -> Router<'_> {
        let router = Router(node);
        router.map_to(first_port);
        router
    }

    /// Flushes the NAT mappings and maps to a new range of UDP ports from now on.
    fn forget(&self, first_port: u16) {
        self.map_to(first_port);
        self.0.run(&["python3", "-c", FORGET]).unwrap();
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

impl Drop for Router<'_> {
    fn drop(&mut self) {
        // Ignore errors: the node may be gone.
        let _ = self.0.run(&["nft", "delete table ip router"]);
    }
}

/// A script that flushes the conntrack table (`IPCTNL_MSG_CT_DELETE` of linux/netfilter/nfnetlink_conntrack.h).
const FORGET: &str = r#"
import socket, struct
kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
kernel.send(struct.pack("=IHHIIBBH", 20, 0x102, 5, 1, 0, 0, 0, 0))
assert struct.unpack("=i", kernel.recv(4096)[16:20]) == (0,)
"#;

/// An nftables rule that drops the wardens' datagrams in either direction.
const WARDENS: &str = "udp sport 7750-8749 udp dport 7750-8749 drop";

/// Time for datagrams sent from the old address to arrive.
const ON_THE_WAY: Duration = Duration::from_millis(100);

const LEASE: Duration = Duration::from_secs(8);

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;
