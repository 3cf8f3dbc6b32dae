use super::*;

#[test]
fn a_place_is_an_address_or_a_host_name() {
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
    let here = HostPort::parse("localhost:9").unwrap().resolve().unwrap();
    assert!(here.iter().all(|addr| addr.ip().is_loopback() && addr.port() == 9), "{here:?}");
}

#[test]
fn an_address_is_tried_before_it_is_told() {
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
fn a_port_that_became_a_part_of_the_address_is_seen() {
    let has = ["10.0.0.1", "fd00:9::1"].map(|ip| ip.parse().unwrap());
    let hint = |ip: &str| hint(ip.parse().unwrap(), &has);
    assert_eq!(hint("fd00:9::1:7749"), "; if 7749 is meant as the port, write [fd00:9::1]:7749");
    assert_eq!(hint("10.0.0.2"), "; it has 10.0.0.1, fd00:9::1");
}
