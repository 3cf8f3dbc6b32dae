//! A node's private key and the certificate that the cluster's CA issued for it.

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::authority::CA_CERTIFICATE_FILE;
use super::certificate::{NodeCertificate, expiry_time};
use super::file::{self, FileMode};
use super::{CaPin, Credentials, IdentityError, generate_key};
use crate::addr::NodeId;

/// A node's key and certificate, and the CAs that it trusts.
#[derive(Clone, Debug)]
pub struct NodeIdentity {
    subject: NodeCertificate,
    certificate_pem: String,
    pub(crate) certificate: CertificateDer<'static>,
    trusted_cas_pem: String,
    /// The CA certificates with which this node verifies its peers: one, or two during a CA rotation.
    pub(crate) trusted_cas: Vec<CertificateDer<'static>>,
    key: Arc<KeyPair>,
}

/// The key of a joining node that is still waiting for its certificate.
#[derive(Debug)]
pub struct JoinerKey(KeyPair);

impl NodeIdentity {
    /// Parses the node's certificate and the CA certificates, and checks that the node's certificate belongs to `key`.
    fn new(key: Arc<KeyPair>, certificate_pem: String, cas_pem: &str) -> Result<NodeIdentity, IdentityError> {
        let certificate = decode_pem(&certificate_pem)?;
        let trusted_cas: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cas_pem.as_bytes()).collect();
        let trusted_cas = trusted_cas.ok().filter(|certificates| !certificates.is_empty());
        let trusted_cas = trusted_cas.ok_or(IdentityError::NotNodeCertificate("no CA certificate found"))?;
        let subject = NodeCertificate::parse(&certificate)?;
        if subject.id != NodeId::from_public_key(&key.subject_public_key_info()) {
            return Err(IdentityError::KeyMismatch);
        }
        let trusted_cas_pem = cas_pem.to_owned();
        Ok(NodeIdentity { subject, certificate_pem, certificate, trusted_cas_pem, trusted_cas, key })
    }

    /// Generates a key and a signing request (DER) for
    /// [`CertificateAuthority::sign`](super::CertificateAuthority::sign).
    ///
    /// # Errors
    /// [`IdentityError::GenerateKey`] and [`IdentityError::CreateCertificate`].
    pub fn generate_key_and_csr() -> Result<(JoinerKey, Vec<u8>), IdentityError> {
        let key = generate_key()?;
        let request = signing_request(&key)?;
        Ok((JoinerKey(key), request))
    }

    /// Creates a signing request (DER) to renew the certificate for this node's key.
    ///
    /// # Errors
    /// [`IdentityError::CreateCertificate`].
    pub fn renewal_csr(&self) -> Result<Vec<u8>, IdentityError> {
        signing_request(&self.key)
    }

    /// Returns this identity with a new certificate. The CA's signature is not checked here but by the
    /// [endpoint](crate::endpoint::AgentEndpoint::set_identity).
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`], also if the certificate cannot be parsed, and
    /// [`IdentityError::KeyMismatch`].
    pub fn with_certificate(&self, certificate_pem: String) -> Result<NodeIdentity, IdentityError> {
        NodeIdentity::new(Arc::clone(&self.key), certificate_pem, &self.trusted_cas_pem)
    }

    /// Returns this identity with new trusted CAs, given as PEM certificates: one, or two during a CA rotation.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`] if the PEM text contains no certificate.
    pub fn with_trusted_cas(&self, trusted_cas_pem: &str) -> Result<NodeIdentity, IdentityError> {
        NodeIdentity::new(Arc::clone(&self.key), self.certificate_pem.clone(), trusted_cas_pem)
    }

    /// Returns the trusted CA certificates in PEM.
    #[must_use]
    pub fn trusted_cas_pem(&self) -> &str {
        &self.trusted_cas_pem
    }

    /// Returns whether the node's certificate names this CA (a PEM certificate) as its issuer.
    #[must_use]
    pub fn is_issued_by(&self, ca_pem: &str) -> bool {
        self.subject.is_issued_by(ca_pem)
    }

    /// Returns when the node's certificate expires.
    #[must_use]
    pub fn expires_at(&self) -> SystemTime {
        self.subject.valid_period.1
    }

    /// Returns when the certificate is due for renewal, which is when a third of its validity period remains.
    #[must_use]
    pub fn renewal_time(&self) -> SystemTime {
        let (not_before, not_after) = self.subject.valid_period;
        not_after - not_after.duration_since(not_before).unwrap_or_default() / 3
    }

    /// Returns the ID of the node that a PEM certificate belongs to.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`].
    pub fn id_from_certificate(certificate_pem: &str) -> Result<NodeId, IdentityError> {
        Ok(NodeCertificate::parse(&decode_pem(certificate_pem)?)?.id)
    }

    /// Loads a node's identity from `node.crt`, `ca.crt` and `node.key` in `dir`.
    ///
    /// # Errors
    /// [`IdentityError::Read`], [`IdentityError::InsecureKeyFile`], [`IdentityError::NoKey`],
    /// [`IdentityError::NoCertificate`], [`IdentityError::NotNodeCertificate`] and [`IdentityError::KeyMismatch`].
    pub fn load(dir: &Path) -> Result<NodeIdentity, IdentityError> {
        let (certificate_pem, _) = file::read_certificate(dir, NODE_CERTIFICATE_FILE)?;
        let (trusted_cas_pem, _) = file::read_certificate(dir, CA_CERTIFICATE_FILE)?;
        NodeIdentity::new(Arc::new(file::read_key(dir, NODE_KEY_FILE)?), certificate_pem, &trusted_cas_pem)
    }

    /// Writes `node.crt`, `ca.crt` and, readable for its owner only, `node.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        file::write(dir, NODE_KEY_FILE, &self.key.serialize_pem(), FileMode::OwnerOnly)?;
        file::write(dir, CA_CERTIFICATE_FILE, &self.trusted_cas_pem, FileMode::WorldReadable)?;
        file::write(dir, NODE_CERTIFICATE_FILE, &self.certificate_pem, FileMode::WorldReadable)
    }

    /// Returns the node's ID, which is derived from its public key.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.subject.id
    }

    /// Returns the node's name, as its certificate states it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.subject.name
    }

    /// Returns the truncated certificate hash and the expiry time of each trusted CA.
    #[must_use]
    pub fn trusted_cas(&self) -> Vec<(CaPin, SystemTime)> {
        self.trusted_cas.iter().map(|ca| (CaPin::from_certificate(ca), expiry_time(ca))).collect()
    }

    /// Returns the node's certificate chain and private key. The chain includes all trusted CAs, among which a joining
    /// node finds the one that its token pins.
    pub(crate) fn tls_credentials(&self) -> Credentials {
        let chain = [std::slice::from_ref(&self.certificate), &self.trusted_cas].concat();
        (chain, PrivatePkcs8KeyDer::from(self.key.serialize_der()).into())
    }
}

impl JoinerKey {
    /// Builds the node identity from this key and the certificate that the CA has signed.
    ///
    /// # Errors
    /// [`IdentityError::NotNodeCertificate`], also if a certificate cannot be parsed, and
    /// [`IdentityError::KeyMismatch`].
    pub fn into_identity(
        self,
        certificate_pem: String,
        cas_pem: &str,
    ) -> Result<NodeIdentity, IdentityError> {
        NodeIdentity::new(Arc::new(self.0), certificate_pem, cas_pem)
    }
}

fn signing_request(key: &KeyPair) -> Result<Vec<u8>, IdentityError> {
    Ok(CertificateParams::default().serialize_request(key)?.der().to_vec())
}

fn decode_pem(certificate_pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(certificate_pem.as_bytes())
        .map_err(|_| IdentityError::NotNodeCertificate("not in PEM format"))
}

const NODE_CERTIFICATE_FILE: &str = "node.crt";
const NODE_KEY_FILE: &str = "node.key";
