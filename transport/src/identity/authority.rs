//! The cluster's certificate authority (CA), whose signature makes a node a member.

use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateSigningRequestDer};
use serde::{Deserialize, Serialize};

use super::file::{self, FileMode};
use super::{IdentityError, NodeIdentity, check_name, generate_key};
use crate::addr::{sha256, to_hex};

/// A cluster's CA: the certificate, which every node knows, and the private key, which only some nodes hold.
#[derive(Debug)]
pub struct CertificateAuthority {
    certificate_pem: String,
    certificate: CertificateDer<'static>,
    key: KeyPair,
}

/// The first 128 bits of the SHA-256 of a CA certificate: long enough to resist second preimages, and short enough for
/// a join token.
#[derive(Clone, Copy, Debug, derive_more::Display, PartialEq, Eq, Serialize, Deserialize)]
#[display("{}", to_hex(_0))]
pub struct CaPin(pub [u8; 16]);

impl CaPin {
    pub(crate) fn from_certificate(certificate: &CertificateDer<'_>) -> CaPin {
        let mut pin = [0; 16];
        pin.copy_from_slice(&sha256(certificate)[..16]);
        CaPin(pin)
    }
}

impl CertificateAuthority {
    /// Creates the CA of a new cluster.
    ///
    /// # Errors
    /// [`IdentityError::InvalidName`], [`IdentityError::GenerateKey`] and [`IdentityError::CreateCertificate`].
    pub fn create(cluster_name: &str, now: SystemTime) -> Result<CertificateAuthority, IdentityError> {
        check_name(cluster_name)?;
        let key = generate_key()?;
        let mut params = certificate_params(cluster_name, now, CA_VALIDITY);
        // Make the subject unique, so that a certificate from another cluster of the same name is reported as foreign
        // and not as badly signed.
        let key_id = to_hex(&sha256(&key.subject_public_key_info())[..8]);
        params.distinguished_name.push(DnType::OrganizationalUnitName, key_id);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&key)?;
        Ok(CertificateAuthority { certificate_pem: certificate.pem(), certificate: certificate.into(), key })
    }

    /// Loads the CA's certificate and private key from `ca.crt` and `ca.key` in `dir`.
    ///
    /// # Errors
    /// [`IdentityError::Read`], [`IdentityError::InsecureKeyFile`], [`IdentityError::NoKey`] and
    /// [`IdentityError::NoCertificate`].
    pub fn load(dir: &Path) -> Result<CertificateAuthority, IdentityError> {
        let (certificate_pem, certificate) = file::read_certificate(dir, CA_CERTIFICATE_FILE)?;
        let key = file::read_key(dir, CA_KEY_FILE)?;
        Ok(CertificateAuthority { certificate_pem, certificate, key })
    }

    /// Combines a trusted CA certificate with a private key from another node. Returns `None` if either is malformed,
    /// or if the key is not the certificate's.
    #[must_use]
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Option<CertificateAuthority> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes()).ok()?;
        let key = KeyPair::from_pem(key_pem).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).ok()?;
        if parsed.public_key().raw != key.subject_public_key_info().as_slice() {
            return None;
        }
        let certificate = certificate.clone();
        Some(CertificateAuthority { certificate_pem: certificate_pem.to_owned(), certificate, key })
    }

    /// Returns the private key in PEM, with which any node can be admitted to the cluster.
    #[must_use]
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// Writes `ca.crt` and, readable for its owner only, `ca.key`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        file::write(dir, CA_KEY_FILE, &self.key.serialize_pem(), FileMode::OwnerOnly)?;
        file::write(dir, CA_CERTIFICATE_FILE, &self.certificate_pem, FileMode::WorldReadable)
    }

    /// Deletes the CA's private key and then its certificate from `dir`.
    ///
    /// # Errors
    /// [`IdentityError::Write`].
    pub fn remove(dir: &Path) -> Result<(), IdentityError> {
        for path in [CA_KEY_FILE, CA_CERTIFICATE_FILE].map(|name| dir.join(name)) {
            file::remove_if_exists(&path).map_err(|source| IdentityError::Write { path, source })?;
        }
        Ok(())
    }

    /// Signs a node's certificate request. Returns a PEM certificate for its key and for `name`, valid for 360 days.
    /// Everything else in the request is ignored. The caller must ensure that no other node has the name.
    ///
    /// # Errors
    /// [`IdentityError::InvalidName`], [`IdentityError::BadSigningRequest`] and [`IdentityError::CreateCertificate`].
    pub fn sign(&self, request_der: &[u8], name: &str, now: SystemTime) -> Result<String, IdentityError> {
        check_name(name)?;
        let request = CertificateSigningRequestDer::from(request_der);
        let request =
            CertificateSigningRequestParams::from_der(&request).map_err(IdentityError::BadSigningRequest)?;
        let mut params = certificate_params(name, now, NODE_CERTIFICATE_VALIDITY);
        params.subject_alt_names = CertificateParams::new([name.to_owned()])?.subject_alt_names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let issuer = Issuer::from_ca_cert_der(&self.certificate, &self.key)?;
        Ok(params.signed_by(&request.public_key, &issuer)?.pem())
    }

    /// Creates a node identity directly, without joining. Used for the first node of a cluster.
    ///
    /// # Errors
    /// The errors of [`CertificateAuthority::sign`], and [`IdentityError::GenerateKey`].
    pub fn issue(&self, name: &str, now: SystemTime) -> Result<NodeIdentity, IdentityError> {
        let (key, request) = NodeIdentity::generate_key_and_csr()?;
        key.into_identity(self.sign(&request, name, now)?, &self.certificate_pem)
    }

    /// Returns the CA certificate in PEM. It is not secret.
    #[must_use]
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Returns the truncated hash of the CA certificate, which identifies this CA in a join token.
    #[must_use]
    pub fn pin(&self) -> CaPin {
        CaPin::from_certificate(&self.certificate)
    }
}

fn certificate_params(common_name: &str, now: SystemTime, validity: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = (now - CLOCK_SKEW_MAX).into();
    params.not_after = (now + validity).into();
    params.use_authority_key_identifier_extension = true;
    params
}

pub(super) const CA_CERTIFICATE_FILE: &str = "ca.crt";
const CA_KEY_FILE: &str = "ca.key";

/// Validity period of a CA certificate.
const CA_VALIDITY: Duration = Duration::from_hours(10 * 365 * 24);

/// Validity period of a node certificate. It need not be short, because a removed node is refused by name whatever
/// certificate it presents. It must be long, because a cluster that stays powered off until most certificates have
/// expired cannot commit new ones.
const NODE_CERTIFICATE_VALIDITY: Duration = Duration::from_hours(360 * 24);

/// How far a node's clock may lag behind the clock of the signing node.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(3600);
