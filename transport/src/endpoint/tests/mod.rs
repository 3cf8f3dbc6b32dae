//! Endpoint tests over loopback.

mod agents;
mod large_packets;
mod wardens;

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use tokio::time::timeout;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Awaits the future, and fails the test if it takes too long.
async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(Duration::from_secs(20), future).await.expect("the operation timed out")
}
