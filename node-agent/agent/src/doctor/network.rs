//! Checks the network: interfaces, UDP ports, socket buffers and connectivity.

use std::fs;
use std::net::{IpAddr, UdpSocket};

use itertools::Itertools;
use machine::config::UdpPortRange;
use protocol::api::{ConnectivityReport, Reachability};
use rustix::thread::{CapabilitySet, capability_is_in_bounding_set};

use super::{Check, NodeSetup, read_trimmed};

pub(super) fn checks(installation: &NodeSetup) -> Vec<Check> {
    let ip = installation.ip.unwrap_or([0, 0, 0, 0].into());
    let buffer_limit = |name| read_trimmed(&format!("/proc/sys/net/core/{name}"));
    vec![
        check_interfaces(&interface_mtus()),
        check_agent_port(ip, installation.agent_port, installation.is_agent_running),
        check_warden_ports(ip, &installation.ports),
        check_socket_buffers(&buffer_limit("rmem_max"), &buffer_limit("wmem_max"), may_root_force_buffers()),
    ]
}

/// Returns the interfaces other than loopback, with their MTU in bytes.
fn interface_mtus() -> Vec<(String, u32)> {
    let entries = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok()).filter(|name| name != "lo");
    let mtu = |name: &str| read_trimmed(&format!("/sys/class/net/{name}/mtu")).parse::<u32>().ok();
    names.filter_map(|name| mtu(&name).map(|mtu| (name, mtu))).sorted().collect()
}

fn check_interfaces(mtus: &[(String, u32)]) -> Check {
    if mtus.is_empty() {
        return Check::note("interfaces", "only loopback", "connect this machine to the others");
    }
    if let Some((name, mtu)) = mtus.iter().find(|(_, mtu)| *mtu < MTU_MIN) {
        let fix = format!("ip link set {name} mtu 1500, unless no node is reached through this interface");
        return Check::note("interfaces", format!("{name} has an MTU of {mtu}: QUIC needs {MTU_MIN}"), fix);
    }
    let list = mtus.iter().map(|(name, mtu)| format!("{name} {mtu}")).join(", ");
    Check::ok("interfaces", format!("MTU: {list}"))
}

fn check_agent_port(ip: IpAddr, port: u16, agent_runs: bool) -> Check {
    let fix = "check what is using it (ss -ulpn), or choose another UDP port with --listen";
    match UdpSocket::bind((ip, port)) {
        Ok(_) => Check::ok("agent port", format!("UDP {port} is free")),
        Err(_) if agent_runs => Check::ok("agent port", format!("UDP {port} is held by the agent")),
        Err(error) => Check::fail("agent port", format!("UDP {ip}:{port}: {error}"), fix),
    }
}

fn check_warden_ports(ip: IpAddr, ports: &UdpPortRange) -> Check {
    let tried: Vec<u16> = ports.0.clone().take(UDP_PORTS_PROBED_MAX).collect();
    let free = tried.iter().filter(|&&port| UdpSocket::bind((ip, port)).is_ok()).count();
    let detail = format!("{free} of the first {} of UDP {ports} are free", tried.len());
    if free > 0 {
        return Check::ok("warden ports", detail);
    }
    let fix = "check what is using them (ss -ulpn), or choose another range with --ports";
    Check::fail("warden ports", detail, fix)
}

/// Returns the checks of this node's advertised address and of its connectivity to the other nodes.
#[must_use]
pub fn connectivity_checks(report: &ConnectivityReport) -> Vec<Check> {
    let ConnectivityReport { advertised, seen_at, ports, nodes, .. } = report;
    let agent_port = advertised.port();
    let advertises = format!("this node advertises {advertised}");
    let address = match seen_at {
        Some((node, ip)) => {
            let fix = format!(
                "if there is a NAT router between them, forward UDP {agent_port} and {ports} to this machine, \
                 and start the agent with --announce {ip}"
            );
            Check::note("address", format!("{advertises}, but {node} sees this machine at {ip}"), fix)
        }
        None => Check::ok("address", advertises),
    };
    let names_where = |wanted: fn(&Reachability) -> bool| {
        let matching = nodes.iter().filter(|(_, reachability)| wanted(reachability));
        Some(matching.map(|(name, _)| name).join(", ")).filter(|names| !names.is_empty())
    };
    let first_error = nodes.iter().find_map(|(_, reachability)| match reachability {
        Reachability::Unreachable(reason) => Some(reason.as_str()),
        _ => None,
    });
    let unreachable = names_where(|node| matches!(node, Reachability::Unreachable(_))).zip(first_error);
    let connectivity = if let Some(names) = names_where(|node| *node == Reachability::WardenPortsBlocked) {
        let detail = format!(
            "the wardens' UDP ports of {names} are not reachable from here: nothing can migrate there"
        );
        let fix = format!(
            "let UDP {ports} through between the machines in both directions, in addition to {agent_port}"
        );
        Check::fail("ways", detail, fix)
    } else if let Some((names, reason)) = unreachable {
        let fix = format!(
            "check that the node's agent is running, and that UDP {agent_port} and {ports} get through between the machines"
        );
        Check::note("ways", format!("{names}: {reason}"), fix)
    } else {
        let open = names_where(|node| *node == Reachability::Open)
            .map(|names| format!("agents and wardens can reach {names}"));
        let unknown = names_where(|node| *node == Reachability::Unknown)
            .map(|names| format!("{names} cannot be probed, because of an older homing version"));
        let parts = open.into_iter().chain(unknown).join("; ");
        Check::ok("ways", if parts.is_empty() { "there is no other node yet".into() } else { parts })
    };
    vec![address, connectivity]
}

/// Returns whether root can exceed the system's maximum for socket buffers, which it cannot in most containers.
fn may_root_force_buffers() -> bool {
    let is_initial_namespace =
        read_trimmed("/proc/self/uid_map").split_whitespace().eq(["0", "0", "4294967295"]);
    is_initial_namespace && capability_is_in_bounding_set(CapabilitySet::NET_ADMIN).unwrap_or(false)
}

fn check_socket_buffers(rmem_max: &str, wmem_max: &str, may_force: bool) -> Check {
    let least = [rmem_max, wmem_max].iter().map(|text| text.parse().unwrap_or(0u64)).min().unwrap_or(0);
    let least = if may_force { least.max(SOCKET_BUFFER_BYTES) } else { least };
    let detail = format!("up to {} KiB", least >> 10);
    if least >= SOCKET_BUFFER_BYTES {
        return Check::ok("socket buffers", detail);
    }
    let fix =
        format!("sysctl -w net.core.rmem_max={SOCKET_BUFFER_BYTES} net.core.wmem_max={SOCKET_BUFFER_BYTES}");
    Check::note("socket buffers", format!("{detail}: migrations are slower"), fix)
}

/// The minimum link MTU of IPv6, which also fits QUIC's minimum packet size with some margin.
const MTU_MIN: u32 = 1280;

const UDP_PORTS_PROBED_MAX: usize = 50;

/// Socket buffer size that bulk transfers need for full speed.
const SOCKET_BUFFER_BYTES: u64 = 4 << 20;

#[cfg(test)]
mod tests {
    use super::super::CheckStatus;
    use super::*;

    #[test]
    fn a_held_port_fails_unless_the_agent_holds_it() {
        let holder = UdpSocket::bind(("127.0.0.1", 0)).unwrap();
        let addr = holder.local_addr().unwrap();
        assert_eq!(check_agent_port(addr.ip(), addr.port(), false).state, CheckStatus::Fail);
        assert_eq!(check_agent_port(addr.ip(), addr.port(), true).state, CheckStatus::Ok);
        assert_eq!(
            check_warden_ports(addr.ip(), &UdpPortRange(addr.port()..=addr.port())).state,
            CheckStatus::Fail
        );
    }

    #[test]
    fn blocked_nodes_list_the_udp_ports_to_open() {
        let report = |nodes: &[(&str, Reachability)], seen_at| ConnectivityReport {
            advertised: ([10, 0, 0, 1], 7749).into(),
            seen_at,
            ports: "7750-8749".into(),
            is_file_cache_off: false,
            nodes: nodes
                .iter()
                .map(|(name, reachability)| ((*name).to_owned(), reachability.clone()))
                .collect(),
        };
        let states = |report: &ConnectivityReport| {
            connectivity_checks(report).iter().map(|check| check.state).collect::<Vec<_>>()
        };
        let open = ("bravo", Reachability::Open);
        assert_eq!(states(&report(&[], None)), [CheckStatus::Ok, CheckStatus::Ok]);
        assert_eq!(
            states(&report(&[open.clone(), ("old", Reachability::Unknown)], None)),
            [CheckStatus::Ok, CheckStatus::Ok]
        );
        let blocked = report(&[open.clone(), ("charlie", Reachability::WardenPortsBlocked)], None);
        assert_eq!(states(&blocked), [CheckStatus::Ok, CheckStatus::Fail]);
        let check = &connectivity_checks(&blocked)[1];
        assert!(check.detail.contains("charlie") && !check.detail.contains("bravo"), "{check:?}");
        assert!(check.fix.as_ref().is_some_and(|fix| fix.contains("7750-8749")), "{check:?}");
        let routed = report(&[open], Some(("bravo".into(), [203, 0, 113, 9].into())));
        assert_eq!(states(&routed), [CheckStatus::Note, CheckStatus::Ok]);
        assert!(
            connectivity_checks(&routed)[0]
                .fix
                .as_ref()
                .is_some_and(|fix| fix.contains("--announce 203.0.113.9"))
        );
    }

    #[test]
    fn small_mtus_and_buffers_are_reported() {
        assert_eq!(check_interfaces(&[("eth0".into(), 1500)]).state, CheckStatus::Ok);
        assert_eq!(check_interfaces(&[("eth0".into(), 1500), ("tun0".into(), 576)]).state, CheckStatus::Note);
        assert_eq!(check_socket_buffers("212992", "4194304", false).state, CheckStatus::Note);
        assert_eq!(check_socket_buffers("212992", "212992", true).state, CheckStatus::Ok);
        assert_eq!(check_socket_buffers("4194304", "4194304", false).state, CheckStatus::Ok);
    }
}
