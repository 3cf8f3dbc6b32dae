use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

#[test]
fn a_port_range_must_be_valid_and_non_empty() {
    assert_eq!("7750-8749".parse(), Ok(UdpPortRange(7750..=8749)));
    for bad in ["", "7750", "8749-7750", "0-5", "1-70000", "a-b"] {
        assert!(bad.parse::<UdpPortRange>().is_err(), "{bad}");
    }
}

#[test]
fn names_are_host_name_labels() {
    assert!(parse_node_name("alpha-2").is_ok());
    for bad in ["", "home", "Alpha", "a b", "a/b", "ä", &"a".repeat(64)] {
        assert!(parse_node_name(bad).is_err(), "{bad}");
    }
    assert!(default_node_name().is_ok());
}

#[test]
fn a_node_name_is_derived_from_the_host_name() {
    for host in ["bravo", "bravo.lab.example", "Bravo"] {
        assert_eq!(node_name_from_host(host), "bravo");
    }
    assert_eq!(node_name_from_host("web_1"), "web-1");
    // Long names are not truncated, because two machines could then get the same name.
    assert!(parse_node_name(&node_name_from_host(&"a".repeat(64))).is_err());
}

#[test]
fn json_files_round_trip_and_are_private() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.json");
    assert_eq!(read_json::<Vec<u32>>(&path).unwrap(), None);
    write_json(&path, &vec![1, 2]).unwrap();
    assert_eq!(read_json::<Vec<u32>>(&path).unwrap(), Some(vec![1, 2]));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    fs::write(&path, "[1,").unwrap();
    assert!(matches!(read_json::<Vec<u32>>(&path), Err(ConfigError::Parse { .. })));
}
