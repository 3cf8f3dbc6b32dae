//! Fetches the latest CPU times from guests, so that the end of a run need not wait for their next status reports.

use std::time::Duration;

use futures::future::join_all;
use machine::config::CPU_TIME_EXTENSION;
use protocol::control::GuestCpuTime;
use protocol::peer::{GuestUsage, PeerRequest, PeerResponse};
use tokio::time::timeout;
use transport::{NodeId, wire};

use crate::event::GuestTimes;
use crate::peers::{self, Peers};
use crate::programs::families::Families;
use crate::warden_client;

/// Asks the named guests, and omits those that do not reply in time.
pub(crate) fn fetch(guests: &[String], peers: &Peers) -> impl Future<Output = GuestTimes> + use<> {
    let connect = |name: &String| {
        let id = peers.id_of(name).ok()?;
        Some((id, peers.connection(id).ok()?))
    };
    let replies = join_all(guests.iter().filter_map(connect).map(|(id, connection)| async move {
        match timeout(GUEST_TIMEOUT, peers::send_request(&connection, &PeerRequest::GuestUsage)).await {
            Ok(Ok(PeerResponse::GuestUsage(stays))) => Some((id, stays)),
            _ => None,
        }
    }));
    async move { replies.await.into_iter().flatten().collect() }
}

/// Returns those of the `known` stays that belong to `home`, followed by newer figures for its active families.
pub(crate) fn answer(
    home: NodeId,
    mut known: Vec<GuestUsage>,
    families: &Families,
) -> impl Future<Output = PeerResponse> + use<> {
    known.retain(|stay| stay.family.home == home);
    let hosted = families.hosted_with_sockets().filter(|(_, family)| family.status.process.home == home);
    let active = hosted.map(|(socket, _)| socket.clone()).filter(|socket| !families.is_idle(socket));
    let current = join_all(active.map(|socket| async move {
        // A warden publishes its CPU time when it is asked for its status, and when it exits.
        let _ = timeout(GUEST_TIMEOUT / 2, warden_client::fetch_status(&socket)).await;
        let bytes = std::fs::read(socket.with_extension(CPU_TIME_EXTENSION)).ok()?;
        let GuestCpuTime { family, warden, cpu_ms, .. } = wire::decode(&bytes).ok()?;
        Some(GuestUsage { family, warden, cpu_ms, memory_bytes: None })
    }));
    async move {
        known.extend(current.await.into_iter().flatten());
        PeerResponse::GuestUsage(known)
    }
}

/// The longest time by which a guest can delay the end of a run.
const GUEST_TIMEOUT: Duration = Duration::from_millis(500);
