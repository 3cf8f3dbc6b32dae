//! Gives the CA key to every Raft server, and deletes it from a demoted one.
//!
//! A server fetches the key over its mutually authenticated connection to a node that has it. A demoted node deletes its
//! copy only once a current server has one, so no sequence of demotions and crashes loses the key.

use std::sync::Arc;

use cluster::membership::Membership;
use machine::exit::error_chain;
use protocol::peer::{PeerRequest, PeerResponse, SecretPem};
use tokio::task::spawn_blocking;
use transport::endpoint::Connection;
use transport::identity::CertificateAuthority;

use super::Credentials;
use super::ca::CaKeys;
use crate::peers::{self, Peers};

impl Credentials {
    fn match_key_to_role(&mut self, membership: &Membership, peers: &Peers) {
        let is_busy = self.key_task.as_ref().is_some_and(|task| !task.is_finished());
        // During a rotation, only the node that started it has the new key.
        if is_busy || !membership.shares_ca_key() || membership.is_ca_rotating() {
            return;
        }
        let (keys, has_key) = (Arc::clone(&self.join_authority.ca_keys), self.join_authority.has_ca_key());
        let servers = || membership.servers().map(|(id, _)| id);
        if membership.is_server(self.me) && !has_key {
            let holders = servers().chain(membership.demoted().iter().copied());
            let holders = holders.filter_map(|id| peers.connection(id).ok()).collect();
            let rotated_pem = membership.ca_rotation().map(|rotation| rotation.authority_pem.clone());
            let is_first = rotated_pem.is_none();
            let certificate_pem = rotated_pem.unwrap_or_else(|| self.identity.trusted_cas_pem().to_owned());
            self.key_task = Some(tokio::spawn(fetch_key(holders, certificate_pem, is_first, keys)));
        } else if membership.demoted().contains(&self.me) && keys.has_files() {
            let is_held_elsewhere =
                servers().filter_map(|id| peers.get(id)).any(|peer| peer.has_ca_key && peer.is_connected());
            if is_held_elsewhere || !has_key {
                self.key_task = Some(spawn_blocking(move || delete_keys(&keys)));
            }
        }
    }

    /// Fetches or deletes the CA key as this node's role requires, if the current membership is known. Returns whether
    /// the peers must be informed of a change.
    pub(crate) fn share_ca_key(&mut self, membership: Option<&Membership>, peers: &Peers) -> bool {
        if let Some(membership) = membership {
            self.match_key_to_role(membership, peers);
        }
        let has_key = self.join_authority.has_ca_key();
        std::mem::replace(&mut self.is_key_advertised, has_key) != has_key
    }
}

/// Asks each node in turn for the key of the CA with this certificate, and saves it.
async fn fetch_key(holders: Vec<Connection>, certificate_pem: String, is_first: bool, keys: Arc<CaKeys>) {
    for holder in holders {
        let reply = peers::send_request(&holder, &PeerRequest::CaKey).await;
        let Ok(PeerResponse::CaKey(Some(SecretPem(key_pem)))) = reply else { continue };
        let Some(ca) = CertificateAuthority::from_pem(&certificate_pem, &key_pem) else { continue };
        match spawn_blocking(move || keys.insert(ca, is_first)).await {
            Ok(Ok(())) => tracing::info!("this Raft server has received the cluster's CA key"),
            Ok(Err(error)) => tracing::error!("cannot save the CA key, will retry: {}", error_chain(&error)),
            Err(error) => tracing::error!("cannot save the CA key, will retry: {error}"),
        }
        return;
    }
}

fn delete_keys(keys: &CaKeys) {
    match keys.delete_all() {
        Ok(()) => tracing::info!("this demoted node has deleted the cluster's CA key"),
        Err(error) => tracing::error!("cannot delete the CA key, will retry: {}", error_chain(&error)),
    }
}
