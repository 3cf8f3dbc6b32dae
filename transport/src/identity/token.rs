//! Join tokens, which an administrator copies from a cluster member to a new node.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

use super::CaPin;
use crate::addr::{from_hex, to_hex};

/// A single-use permission to join: `HM1-<id>-<CA pin>-<secret>`, all in hexadecimal.
///
/// The ID identifies the token, the pin authenticates the cluster to the joining node, and the secret authenticates the
/// joining node to the cluster. The `Debug` output omits the secret.
#[derive(Clone, derive_more::Debug, derive_more::Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("{TOKEN_PREFIX}-{}-{pin}-{}", to_hex(id), to_hex(secret))]
#[debug("JoinToken({})", to_hex(id))]
pub struct JoinToken {
    id: [u8; 4],
    pin: CaPin,
    secret: [u8; 16],
}

/// An error from creating, parsing or checking a join token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum TokenError {
    /// The string is not a token.
    #[error("not a join token: a token starts with {TOKEN_PREFIX} and must be copied in full")]
    Malformed,
    /// This cluster did not issue the token, or the secret is wrong.
    #[error("this cluster did not issue the join token")]
    Unknown,
    /// The token has expired.
    #[error("the join token has expired: make a new one on a node of the cluster")]
    Expired,
    /// A node has already joined with the token.
    #[error("the join token was used already: make a new one on a node of the cluster")]
    Used,
    /// Too many tokens are outstanding. No node sends this, but the variants are encoded by position.
    #[error("the limit of {TOKENS_MAX} join tokens is reached: wait for some to expire")]
    TooMany,
    /// The system's random number generator failed.
    #[error("cannot get random bytes from the operating system")]
    NoRandomness,
}

/// The cluster's record of a token. It does not contain the secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// ID of the token.
    pub id: [u8; 4],
    /// HMAC-SHA-256 of the secret, keyed by the ID. It cannot be used to join.
    pub tag: [u8; 32],
    /// Expiry time as a Unix timestamp in seconds.
    pub expires_s: u64,
    /// Whether a node has joined with the token.
    pub used: bool,
}

impl JoinToken {
    /// Creates a token that expires after `ttl`, and the record that the cluster must store for it.
    ///
    /// # Errors
    /// [`TokenError::NoRandomness`].
    pub fn create(
        pin: CaPin,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<(JoinToken, TokenRecord), TokenError> {
        let mut token = JoinToken { id: random_bytes()?, pin, secret: random_bytes()? };
        while token.is_for_renewal() {
            token.id = random_bytes()?;
        }
        let mut tag = [0; 32];
        tag.copy_from_slice(hmac::sign(&token.hmac_key(), &token.secret).as_ref());
        let expires_s = unix_seconds(now).saturating_add(ttl.as_secs());
        let record = TokenRecord { id: token.id, tag, expires_s, used: false };
        Ok((token, record))
    }

    /// Checks that the token is known, unused and not expired, given the cluster's record with its ID. The record must be
    /// committed as used before the certificate is given out, so that a crash does not make the token valid twice.
    ///
    /// # Errors
    /// [`TokenError::Unknown`] if the secret is wrong; otherwise [`TokenError::Used`] or [`TokenError::Expired`].
    pub fn check(&self, record: Option<&TokenRecord>, now: SystemTime) -> Result<(), TokenError> {
        let record = record.ok_or(TokenError::Unknown)?;
        // The comparison takes constant time, so a peer without the secret learns nothing about the token.
        hmac::verify(&self.hmac_key(), &self.secret, &record.tag).map_err(|_| TokenError::Unknown)?;
        if record.used {
            return Err(TokenError::Used);
        }
        if unix_seconds(now) >= record.expires_s {
            return Err(TokenError::Expired);
        }
        Ok(())
    }

    /// Returns the placeholder token that a member presents when its certificate has expired. It grants nothing: the
    /// node's key identifies it, and the cluster checks that it is still a member.
    #[must_use]
    pub fn for_renewal(pin: CaPin) -> JoinToken {
        JoinToken { id: RENEWAL_TOKEN_ID, pin, secret: [0; 16] }
    }

    /// Returns whether this is the placeholder token with which a member asks to renew its expired certificate.
    #[must_use]
    pub fn is_for_renewal(&self) -> bool {
        self.id == RENEWAL_TOKEN_ID
    }

    /// Returns the truncated hash of the cluster's CA certificate, by which the joining node authenticates the cluster.
    #[must_use]
    pub fn ca_pin(&self) -> CaPin {
        self.pin
    }

    /// Returns the token's ID, which is not secret.
    #[must_use]
    pub fn id(&self) -> [u8; 4] {
        self.id
    }

    fn hmac_key(&self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.id)
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<JoinToken, TokenError> {
        let parts: Vec<_> = text.trim().splitn(5, '-').collect();
        let [TOKEN_PREFIX, id, pin, secret] = parts[..] else { return Err(TokenError::Malformed) };
        match (from_hex(id), from_hex(pin), from_hex(secret)) {
            (Some(id), Some(pin), Some(secret)) => Ok(JoinToken { id, pin: CaPin(pin), secret }),
            _ => Err(TokenError::Malformed),
        }
    }
}

/// Converts a time to the Unix timestamp in which expiry times are stored.
#[must_use]
pub fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

fn random_bytes<const N: usize>() -> Result<[u8; N], TokenError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| TokenError::NoRandomness)?;
    Ok(bytes)
}

/// Prefix of every token. The digit is the format version.
const TOKEN_PREFIX: &str = "HM1";

/// ID of the placeholder token with which a member renews its expired certificate. No issued token has it.
const RENEWAL_TOKEN_ID: [u8; 4] = [0; 4];

/// Maximum number of token records per cluster.
pub const TOKENS_MAX: usize = 1024;
