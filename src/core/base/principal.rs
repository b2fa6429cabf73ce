//! The authenticated identity of a caller.

use std::fmt;

/// The identity of a request's caller. Every request has one, even if authentication is not required.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Principal {
    /// The caller did not authenticate.
    Anonymous,
    /// The caller presented a client certificate signed by the configured CA.
    Certificate {
        /// The subject's common name or, failing that, the first subject alternative name. A certificate with neither
        /// is rejected.
        subject: String,
        /// The subject alternative names (DNS names, e-mail addresses, URIs), as written in the certificate.
        names: Vec<String>,
    },
    /// A linked cluster that forwarded the request through the gateway.
    Cluster { name: String },
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Anonymous => f.write_str("anonymous"),
            Principal::Certificate { subject, .. } => write!(f, "certificate:{subject}"),
            Principal::Cluster { name } => write!(f, "cluster:{name}"),
        }
    }
}
