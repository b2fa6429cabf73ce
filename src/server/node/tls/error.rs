//! Errors of loading certificates and of TLS handshakes.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use super::fault;

/// A PEM file cannot be read. These errors are comparable, so that the certificate reload task can tell whether a
/// failure has changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error("{key} is not set")]
    NotSet { key: &'static str },
    #[error("{key}: cannot read {}: {cause}", path.display())]
    Unreadable {
        key: &'static str,
        path: PathBuf,
        cause: String,
    },
}

/// The configured certificates cannot be loaded or used. `key` is the name of the setting.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{key}: {error}")]
    Pem {
        key: &'static str,
        error: rustls::pki_types::pem::Error,
    },
    #[error("{key}: the file contains no certificate")]
    NoCertificate { key: &'static str },
    #[error("{key}: the file contains no usable CA certificate")]
    NoCa { key: &'static str },
    #[error("tls.cert cannot be read: {0}")]
    Malformed(x509_parser::nom::Err<x509_parser::error::X509Error>),
    #[error("tls.cert cannot be read: {0}")]
    MalformedKeyUsage(x509_parser::error::X509Error),
    #[error("tls.cert and tls.key cannot be used: {0}")]
    UnusablePair(rustls::Error),
    #[error(transparent)]
    ClientVerifier(rustls::server::VerifierBuilderError),
    #[error("tls.peer_ca: {0}")]
    PeerVerifier(rustls::server::VerifierBuilderError),
    #[error("{reason}")]
    WouldBeRejected { reason: String },
}

/// The server side of a TLS handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("TLS is not configured")]
    NotConfigured,
    #[error("the client speaks no TLS, but this port requires it")]
    Plaintext,
    #[error("the TLS handshake timed out after {0:?}")]
    Timeout(Duration),
    #[error("{}", fault::explain(error, trust))]
    Tls { error: io::Error, trust: &'static str },
}
