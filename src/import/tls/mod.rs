//! TLS for the connections to a source.

mod verifier;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mainstem_protocol::text::Pem;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, InconsistentKeys, RootCertStore};
use x509_parser::parse_x509_certificate;

use self::verifier::PrivateCaVerifier;

/// The file that cannot be used, and the cause.
type FileError = (PathBuf, io::Error);

fn in_file(path: &Path, error: impl Into<Box<dyn Error + Send + Sync>>) -> FileError {
    (path.to_owned(), io::Error::other(error))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, FileError> {
    let pem = Pem::Certificates.read(path).map_err(|error| in_file(path, error))?;
    let all: Result<_, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    all.map_err(|error| in_file(path, error))
}

/// Loads a client certificate. rustls's own loader rejects version 1 of X.509.
fn identity(chain_path: &Path, key_path: &Path) -> Result<CertifiedKey, FileError> {
    let pem = Pem::PrivateKey
        .read(key_path)
        .map_err(|error| in_file(key_path, error))?;
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| in_file(key_path, error))?;
    let key = mainstem_tls::provider().key_provider.load_private_key(key);
    let identity = CertifiedKey::new(
        certificates(chain_path)?,
        key.map_err(|error| in_file(key_path, error))?,
    );
    let own = identity.end_entity_cert().map_err(|error| in_file(chain_path, error))?;
    let (_, own) = parse_x509_certificate(own).map_err(|error| in_file(chain_path, error))?;
    if identity
        .key
        .public_key()
        .is_some_and(|key| *key != *own.public_key().raw)
    {
        return Err(in_file(key_path, rustls::Error::from(InconsistentKeys::KeyMismatch)));
    }
    Ok(identity)
}

/// Trusts `ca`, or else the system's CAs. `client` is a client certificate and its key.
pub(crate) fn config(ca: Option<&Path>, client: Option<&(PathBuf, PathBuf)>) -> Result<ClientConfig, FileError> {
    let config = if let Some(path) = ca {
        let verifier = Arc::new(PrivateCaVerifier::new(certificates(path)?));
        mainstem_tls::client()
            .dangerous()
            .with_custom_certificate_verifier(verifier)
    } else {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        mainstem_tls::client().with_root_certificates(roots)
    };
    let Some((chain, key)) = client else {
        return Ok(config.with_no_client_auth());
    };
    Ok(config.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity(chain, key)?))))
}
