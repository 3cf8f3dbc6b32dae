//! The HTTP endpoint for metrics.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use crate::support::Node;

fn request(addr: &str, text: &str) -> String {
    let (mut stream, mut response) = (TcpStream::connect(addr).unwrap(), String::new());
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    stream.write_all(text.as_bytes()).unwrap();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
#[ignore = "needs root and a process of its own"]
fn metrics_are_served_although_idle_clients_hold_every_connection() {
    let mut alpha = Node::new("alpha", 1);
    alpha.init(&[]);
    // The agent's own port of this number is a UDP port.
    let addr = alpha.addr.clone();
    alpha.start(&["--metrics-listen", &addr]);
    assert!(request(&addr, "GET / HTTP/1.1\r\n\r\n").starts_with("HTTP/1.1 404 "));
    assert!(request(&addr, "nonsense\r\n\r\n").starts_with("HTTP/1.1 400 "));

    let idle: Vec<TcpStream> = (0..16).map(|_| TcpStream::connect(&addr).unwrap()).collect();
    let response = request(&addr, "GET /metrics HTTP/1.1\r\nHost: alpha\r\n\r\n");
    let sample = "\nhoming_node_up{node=\"alpha\"} 1\n";
    assert!(response.starts_with("HTTP/1.1 200 ") && response.contains(sample), "{response}");
    assert_eq!((&idle[0]).read(&mut [0]).unwrap(), 0, "an idle client must be disconnected");
    assert!(String::from_utf8_lossy(&alpha.homing(&["metrics"]).stdout).contains(sample));
}
