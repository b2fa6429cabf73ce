//! Structured details of a [`ClientError`](crate::ClientError).

use std::collections::HashMap;
use std::error::Error;
use std::io;

use tonic::Status;

use crate::retry::cause;
use crate::wire::TLS_REQUIRED_HEADER;

/// Structured details of an error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ErrorDetails {
    /// The metadata of the server's `google.rpc.ErrorInfo`. The keys are listed in `docs/reference/errors.md`.
    pub metadata: HashMap<String, String>,
    /// Set if the TLS settings of the client and the server do not match.
    pub tls: Option<TlsMismatch>,
}

/// A mismatch between the TLS settings of a client and a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum TlsMismatch {
    /// The server requires TLS, and the client does not use it.
    Required,
    /// The client uses TLS, and the server does not.
    NotOffered,
    /// The client does not trust the server's certificate.
    ServerCertificate,
    /// The server requires a valid client certificate.
    ClientCertificate,
}

impl TlsMismatch {
    pub(crate) fn of(status: &Status) -> Option<Self> {
        // A proxy sends a TLS alert instead of the header. HTTP/2 parses it as an oversized frame.
        if status.metadata().contains_key(TLS_REQUIRED_HEADER)
            || cause::<h2::Error>(status).and_then(h2::Error::reason) == Some(h2::Reason::FRAME_SIZE_ERROR)
        {
            return Some(Self::Required);
        }
        let failed = cause::<io::Error>(cause::<tonic::ConnectError>(status)?)?;
        // `io::Error::source` skips the error that it wraps.
        let wrapped: &(dyn Error + 'static) = failed.get_ref()?;
        match wrapped.downcast_ref() {
            Some(rustls::Error::InvalidMessage(_)) => Some(Self::NotOffered),
            Some(rustls::Error::InvalidCertificate(_)) => Some(Self::ServerCertificate),
            Some(rustls::Error::AlertReceived(rustls::AlertDescription::CertificateRequired)) => {
                Some(Self::ClientCertificate)
            }
            Some(_) => None,
            // With TLS 1.3, a server rejects a client after the handshake. h2 keeps the kind of that error but not its type.
            None => (failed.kind() == io::ErrorKind::InvalidData).then_some(Self::ClientCertificate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ClientError;

    fn connect_error(cause: io::Error) -> ClientError {
        Status::from_error(Box::new(tonic::ConnectError(Box::new(cause)))).into()
    }

    #[test]
    fn tls_mismatches_are_classified_by_type() {
        let tls_error = |cause: rustls::Error| connect_error(io::Error::new(io::ErrorKind::InvalidData, cause));
        let untrusted = tls_error(rustls::CertificateError::UnknownIssuer.into());
        assert_eq!(untrusted.details.tls, Some(TlsMismatch::ServerCertificate));
        let plaintext = tls_error(rustls::InvalidMessage::InvalidContentType.into());
        assert_eq!(plaintext.details.tls, Some(TlsMismatch::NotOffered));
        let other = connect_error(io::Error::other("invalid peer certificate"));
        assert_eq!(other.details.tls, None);
    }
}
