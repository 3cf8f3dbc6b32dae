//! Keys and certificates on disk, in PEM.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rcgen::KeyPair;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::IdentityError;

/// Permission bits of a key or certificate file.
#[derive(Clone, Copy)]
pub(super) enum FileMode {
    /// Readable only by the owner; used for private keys.
    OwnerOnly = 0o600,
    /// World-readable; used for certificates.
    WorldReadable = 0o644,
}

/// Atomically writes `dir/name`, creating `dir` if it is missing. A crash leaves either the old or the new file.
pub(super) fn write(dir: &Path, name: &str, text: &str, mode: FileMode) -> Result<(), IdentityError> {
    let path = dir.join(name);
    replace_file(dir, &path, text, mode).map_err(|source| IdentityError::Write { path, source })
}

fn replace_file(dir: &Path, path: &Path, text: &str, mode: FileMode) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let temp_path = path.with_extension("new");
    // A temporary file left by a crash may have different permissions.
    remove_if_exists(&temp_path)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode as u32).open(&temp_path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    // Sync the directory, so that the file survives a power failure once peers rely on it.
    File::open(dir)?.sync_all()
}

pub(super) fn remove_if_exists(path: &Path) -> io::Result<()> {
    fs::remove_file(path)
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Reads a PEM file. Returns its text and the first certificate in it.
pub(super) fn read_certificate(
    dir: &Path,
    name: &str,
) -> Result<(String, CertificateDer<'static>), IdentityError> {
    let path = dir.join(name);
    let text = File::open(&path).and_then(read_text);
    let text = text.map_err(|source| IdentityError::Read { path: path.clone(), source })?;
    let der =
        CertificateDer::from_pem_slice(text.as_bytes()).map_err(|_| IdentityError::NoCertificate(path))?;
    Ok((text, der))
}

/// Reads a private key, and fails if anyone but its owner has access to the file.
pub(super) fn read_key(dir: &Path, name: &str) -> Result<KeyPair, IdentityError> {
    let path = dir.join(name);
    let read_error = |source| IdentityError::Read { path: path.clone(), source };
    let file = File::open(&path).map_err(read_error)?;
    let mode = file.metadata().map_err(read_error)?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(IdentityError::InsecureKeyFile { path, mode });
    }
    let text = read_text(file).map_err(read_error)?;
    KeyPair::from_pem(&text).map_err(|source| IdentityError::NoKey { path, source })
}

fn read_text(file: File) -> io::Result<String> {
    io::read_to_string(file.take(PEM_FILE_BYTES_MAX))
}

/// Longest key or certificate file that is read.
const PEM_FILE_BYTES_MAX: u64 = 64 * 1024;
