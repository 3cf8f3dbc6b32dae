//! Admits new nodes. The node that holds the cluster's CA checks join tokens and signs certificates, and commits each
//! new member before it hands out the certificate.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster::membership::{self, Role, RotationStep, Token};
use cluster::{ClusterHandle, Command, ProposeError, Refused, State};
use machine::config::{self, NodeDirs};
use machine::exit::{ExitCode, Failure, OrFail, error_chain};
use protocol::api::{Response, TokenInfo};
use protocol::peer::{Member, SecretPem};
use tokio::sync::mpsc;
use transport::NodeId;
use transport::endpoint::AgentEndpoint;
use transport::identity::{CertificateAuthority, JoinToken, NodeIdentity, TokenError, unix_seconds};
use transport::join::{JoinGrant, JoinRefusal, JoinReply, JoinRequest, serve_request};
use transport::text::Text;

use super::ca::CaKeys;
use super::error::SigningError;
use super::join_info::JoinInfo;
use crate::consensus::commit_membership;
use crate::error::AgentError;
use crate::event::Event;
use crate::peers::members::committed_members;

/// Issues join tokens and certificates, and decides which nodes may join.
#[derive(Clone, Debug)]
pub(crate) struct JoinAuthority {
    pub(super) ca_keys: Arc<CaKeys>,
    cluster_name: String,
    me: Member,
    cluster_handle: ClusterHandle,
}

/// The settings of a new join token; see [`protocol::api::Request::TokenCreate`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TokenTerms {
    pub(crate) server: bool,
    pub(crate) further_uses: u16,
    pub(crate) may_become_server: bool,
}

impl JoinAuthority {
    /// Creates the admitter, loading the CA key if this node has it.
    pub(crate) fn load(
        dirs: &NodeDirs,
        cluster: &str,
        me: Member,
        cluster_handle: ClusterHandle,
    ) -> Result<JoinAuthority, AgentError> {
        let ca_keys = Arc::new(CaKeys::load(dirs)?);
        Ok(JoinAuthority { ca_keys, cluster_name: cluster.to_owned(), me, cluster_handle })
    }

    pub(crate) async fn create_token(
        &self,
        ttl: Duration,
        TokenTerms { server, further_uses, may_become_server }: TokenTerms,
    ) -> Result<Response, Failure> {
        let summary = "cannot create a token";
        let ca = self.require_current_ca(summary)?;
        self.check_certificate_is_current(summary)?;
        let now = SystemTime::now();
        let (token, record) = JoinToken::create(ca.pin(), ttl, now).or_fail(summary)?;
        let role = if server { Role::Server } else { Role::Node };
        // The field needs storage format 2, so it is set only in a cluster where it can have an effect.
        let may_become_server = may_become_server && self.state().membership.servers_wanted() > 1;
        let stored = Token { record, role, further_uses, may_become_server };
        let command = membership::Command::AddToken { now_s: unix_seconds(now), token: stored };
        commit_membership(&self.cluster_handle, command, summary).await?;
        Ok(Response::Token { token: token.to_string(), addr: self.me.addr.to_string() })
    }

    pub(crate) fn list_tokens(&self) -> Result<Response, Failure> {
        self.require_current_ca("cannot list tokens")?;
        let (state, now) = (self.state(), unix_seconds(SystemTime::now()));
        let tokens = state.membership.tokens().values();
        let usable = tokens.filter(|token| !token.record.used && token.record.expires_s > now);
        let info = usable.map(|token| TokenInfo {
            id: token_id_to_hex(token.record.id),
            expires_unix_s: token.record.expires_s,
            uses_left: Some(u32::from(token.further_uses) + 1),
        });
        Ok(Response::Tokens(info.collect()))
    }

    pub(crate) async fn revoke_token(&self, id: &str) -> Result<Response, Failure> {
        let summary = format!("cannot revoke token {id}");
        self.require_current_ca(&summary)?;
        let state = self.state();
        let token_id = state.membership.tokens().keys().copied().find(|known| token_id_to_hex(*known) == id);
        let Some(id) = token_id else {
            let reason = "there is no such token";
            return Err(Failure::new(ExitCode::NotFound, summary, reason).with_advice("homing token list"));
        };
        commit_membership(&self.cluster_handle, membership::Command::RevokeToken { id }, &summary).await?;
        Ok(Response::Revoked)
    }

    fn state(&self) -> Arc<State> {
        self.cluster_handle.state().borrow().clone()
    }

    /// Returns the key of the current CA for node `id`, if that is a Raft server and the servers share the key.
    pub(crate) fn ca_key_for(&self, id: NodeId) -> Option<SecretPem> {
        let state = self.state();
        if !state.membership.shares_ca_key() || !state.membership.is_server(id) {
            return None;
        }
        self.current_ca().ok().map(|ca| SecretPem(ca.key_pem()))
    }

    fn require_current_ca(&self, summary: &str) -> Result<Arc<CertificateAuthority>, Failure> {
        if self.ca_keys.is_empty() {
            let reason = "this node does not have the cluster's CA key";
            return Err(Failure::new(ExitCode::NotAllowed, summary, reason)
                .with_advice("run this on the node where `homing init` was run, or on another Raft server"));
        }
        self.current_ca().map_err(|reason| Failure::new(ExitCode::Failed, summary, reason))
    }

    fn current_ca(&self) -> Result<Arc<CertificateAuthority>, SigningError> {
        self.ca_keys.current_ca(self.state().membership.ca_rotation())
    }

    /// Fails during a CA rotation until this node has its certificate from the new CA. A join token contains the
    /// fingerprint of a CA, which must be the issuer of the certificate that this node presents.
    fn check_certificate_is_current(&self, summary: &str) -> Result<(), Failure> {
        if let Some(rotation) = self.state().membership.ca_rotation()
            && rotation.step == RotationStep::PresentNew
            && !rotation.has_confirmed(self.me.id)
        {
            let reason = "this node does not have a certificate from the new CA yet";
            let failure = Failure::new(ExitCode::Refused, summary, reason);
            return Err(failure.with_advice("try again in a few seconds"));
        }
        Ok(())
    }

    /// Starts a CA rotation to a new CA, which this node creates and holds.
    ///
    /// # Errors
    /// Fails if this node does not hold the current CA, a rotation is already in progress, or there is no quorum.
    pub(crate) async fn start_ca_rotation(&self) -> Result<Response, Failure> {
        let summary = "cannot rotate the cluster's CA";
        self.require_current_ca(summary)?;
        let new_ca = self.ca_keys.create_successor(&self.cluster_name).or_fail(summary)?;
        let authority_pem = new_ca.certificate_pem().to_owned();
        commit_membership(&self.cluster_handle, membership::Command::Rotate { authority_pem }, summary)
            .await?;
        Ok(Response::Ack)
    }

    /// Handles a join request. Signs first and commits the member afterwards: an undelivered certificate is harmless,
    /// and a delivered one then always belongs to a member.
    async fn handle_join(&self, request: &JoinRequest) -> Result<JoinGrant, JoinRefusal> {
        if self.ca_keys.is_empty() {
            return Err(JoinRefusal::Signing("this node does not have the cluster's CA key".into()));
        }
        if request.token.is_for_renewal() {
            return self.renew_expired_member(request);
        }
        let now = SystemTime::now();
        let record =
            self.state().membership.tokens().get(&request.token.id()).map(|token| token.record.clone());
        request.token.check(record.as_ref(), now).map_err(JoinRefusal::Token)?;
        let format = self.cluster_handle.format();
        if request.format < format {
            // Every release can decode this variant, and prints its text.
            return Err(JoinRefusal::Signing(format!(
                "the cluster uses storage format {format}, which the joining machine's version of homing does \
                 not support; upgrade homing there, and join with the same token, or create the cluster with \
                 `homing init --storage-format {}`",
                request.format
            )));
        }
        config::parse_node_name(&request.name)
            .map_err(|reason| JoinRefusal::Signing(Text::from(reason.to_string()).into()))?;

        let sign = || {
            let ca = self.current_ca().map_err(signing_refusal)?;
            ca.sign(&request.request_der, &request.name, now).map_err(signing_refusal)
        };
        let id = NodeIdentity::id_from_certificate(&sign()?).map_err(signing_refusal)?;
        let admit = membership::Command::Admit { token: request.token.id(), id, name: request.name.clone() };
        self.cluster_handle.propose(Command::Membership(admit)).await.map_err(join_refusal)?;
        self.cluster_handle.node_formats().set(id, request.format);
        let server = self.state().membership.is_server(id);
        let peers = self.join_info(server).to_lines();
        // Sign again: the CA may have been rotated before the commit. Any later rotation step waits for the new node.
        let authorities_pem = self.ca_keys.trusted_pem(self.state().membership.ca_rotation());
        Ok(JoinGrant { certificate_pem: sign()?, authorities_pem, peers })
    }

    /// Issues a new certificate to a member whose certificate has expired, and which can authenticate only with its
    /// key.
    fn renew_expired_member(&self, request: &JoinRequest) -> Result<JoinGrant, JoinRefusal> {
        let ca = self.current_ca().map_err(signing_refusal)?;

        let draft = ca.sign(&request.request_der, &request.name, SystemTime::now());
        let id = NodeIdentity::id_from_certificate(&draft.map_err(signing_refusal)?);
        let id = id.map_err(signing_refusal)?;
        let certificate_pem = self.renew_certificate(id, &request.request_der).map_err(signing_refusal)?;
        let authorities_pem = self.ca_keys.trusted_pem(self.state().membership.ca_rotation());
        Ok(JoinGrant { certificate_pem, authorities_pem, peers: Vec::new() })
    }

    /// Returns whether this node has the key of the current CA.
    pub(crate) fn has_ca_key(&self) -> bool {
        self.current_ca().is_ok()
    }

    /// Issues a new certificate to an authenticated member, for the same key and the name in the replicated state.
    ///
    /// # Errors
    /// Fails if this node does not have the CA key, `id` is not a member, or the request is for another key.
    pub(crate) fn renew_certificate(&self, id: NodeId, request_der: &[u8]) -> Result<String, SigningError> {
        if self.ca_keys.is_empty() {
            return Err(SigningError::NoCaKey);
        }
        let state = self.state();
        let node = state.membership.nodes().get(&id).ok_or(SigningError::NotMember)?;
        let ca = self.ca_keys.current_ca(state.membership.ca_rotation())?;
        let certificate_pem = ca.sign(request_der, &node.name, SystemTime::now())?;
        match NodeIdentity::id_from_certificate(&certificate_pem) {
            Ok(certified) if certified == id => Ok(certificate_pem),
            _ => Err(SigningError::WrongKey),
        }
    }

    /// Returns the cluster information for a joining node, including the members that it can dial.
    fn join_info(&self, server: bool) -> JoinInfo {
        let others = committed_members(&self.state().membership).into_iter();
        let members =
            std::iter::once(self.me.clone()).chain(others.filter(|node| node.id != self.me.id)).collect();
        let node_count = Some(self.state().membership.nodes().len());
        JoinInfo { cluster_name: self.cluster_name.clone(), members, is_raft_server: server, node_count }
    }
}

fn signing_refusal(error: impl std::error::Error) -> JoinRefusal {
    JoinRefusal::Signing(error_chain(&error))
}

fn join_refusal(error: ProposeError) -> JoinRefusal {
    use membership::Refused::{NameTaken, TokenUsed, UnknownToken};
    match error {
        ProposeError::Refused(Refused::Membership(NameTaken(name))) => JoinRefusal::NameTaken(name),
        ProposeError::Refused(Refused::Membership(TokenUsed)) => JoinRefusal::Token(TokenError::Used),
        ProposeError::Refused(Refused::Membership(UnknownToken)) => JoinRefusal::Token(TokenError::Unknown),
        ProposeError::NoQuorum { .. } => JoinRefusal::NoQuorum(error.to_string()),
        other => JoinRefusal::Signing(other.to_string()),
    }
}

/// Serves join requests, each in its own task, once this node has a CA key.
pub(crate) async fn serve_joins(
    endpoint: Arc<AgentEndpoint>,
    admitter: JoinAuthority,
    events: mpsc::Sender<Event>,
) {
    admitter.ca_keys.wait_for_any().await;
    let mut joins = endpoint.listen_for_joins();
    while let Some(connection) = joins.recv().await {
        let (admitter, events) = (admitter.clone(), events.clone());
        tokio::spawn(async move {
            let from = connection.remote_address();
            let (mut name, mut granted, mut is_renewal) = (String::new(), false, false);
            let exchange = serve_request(connection, async |request| {
                name.clone_from(&request.name);
                is_renewal = request.token.is_for_renewal();
                let decision = admitter.handle_join(&request).await;
                granted = decision.is_ok();
                decision
            });
            let reason = match exchange.await {
                Ok(JoinReply::Refused(refusal)) => Some(refusal.to_string()),
                Err(error) => Some(error_chain(&error)),
                Ok(JoinReply::Granted(_)) => None,
            };
            // A node that was granted a certificate is a member, even if the exchange failed afterwards.
            let refusal = reason.filter(|_| !granted).map(Text::from);
            Event::JoinHandled { name, is_renewal, from, refusal }.send_to(&events).await;
        });
    }
}

fn token_id_to_hex(id: [u8; 4]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests;
