use super::*;

#[test]
fn host_port_parses_addresses_and_host_names() {
    let cases = [
        ("10.0.0.1", "10.0.0.1", 7749),
        ("10.0.0.1:9", "10.0.0.1", 9),
        ("fd00::1", "fd00::1", 7749),
        ("[fd00::1]", "fd00::1", 7749),
        ("[fd00::1]:9", "fd00::1", 9),
        ("alpha", "alpha", 7749),
        ("alpha.lab.example:9", "alpha.lab.example", 9),
    ];
    for (text, host, port) in cases {
        assert_eq!(HostPort::parse(text), Ok(HostPort { host: host.into(), port }), "{text}");
    }
    for bad in ["", "alpha:", "alpha:0", "alpha:x", "a b", "a/b", ":7749", "fd00::1::2", &"a".repeat(300)] {
        assert!(HostPort::parse(bad).is_err(), "{bad}");
    }
    let resolved = HostPort::parse("localhost:9").unwrap().resolve().unwrap();
    assert!(resolved.iter().all(|addr| addr.ip().is_loopback() && addr.port() == 9), "{resolved:?}");
}

#[test]
fn an_address_is_checked_before_it_is_advertised() {
    let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    assert!(check_listen(free, None).is_ok());
    assert!(check_listen(free, Some(free.ip())).is_ok(), "nodes on one machine can use a loopback address");
    let elsewhere = Some(IpAddr::from([192, 0, 2, 7]));
    assert!(matches!(check_listen(free, elsewhere), Err(AddressError::Loopback(_))));
    let holder = UdpSocket::bind("127.0.0.1:0").unwrap();
    let held = holder.local_addr().unwrap();
    assert!(check_listen(held, None).is_ok(), "a node can be created while another agent has the UDP port");
    let foreign = check_listen("192.0.2.7:7749".parse().unwrap(), None).unwrap_err();
    assert!(foreign.to_string().contains("does not have the address 192.0.2.7"), "{foreign}");
}

#[test]
fn hint_detects_a_port_parsed_as_part_of_an_ipv6_address() {
    let local_ips = ["10.0.0.1", "fd00:9::1"].map(|ip| ip.parse().unwrap());
    let hint = |ip: &str| local_address_hint(ip.parse().unwrap(), &local_ips);
    assert_eq!(hint("fd00:9::1:7749"), "; if 7749 is meant as the port, write [fd00:9::1]:7749");
    assert_eq!(hint("10.0.0.2"), "; it has 10.0.0.1, fd00:9::1");
}
