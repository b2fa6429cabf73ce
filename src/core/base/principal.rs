//! The authenticated identity of a caller.

use std::fmt;
use std::net::IpAddr;

/// The identity that the transport has established for a request. `service::access` maps it to a user.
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
    Cluster { name: String, caller: ForwardedCaller },
}

/// The origin of a request from a linked cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum ForwardedCaller {
    /// The cluster itself, for example one of its mirrors. Only the link's rights apply.
    Link,
    /// A client of that cluster. `name` is its user name there, without the cluster's name.
    User { name: String, mode: ForwardedMode },
}

/// The access mode of the cluster that forwarded a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ForwardedMode {
    Open,
    Watched,
    Closed,
}

/// The IP address of the connection that carried a request. The listener stores it in the request's extensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddress(pub IpAddr);

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Principal::Anonymous => f.write_str("anonymous"),
            Principal::Certificate { subject, .. } => write!(f, "certificate:{subject}"),
            Principal::Cluster { name, .. } => write!(f, "cluster:{name}"),
        }
    }
}
