//! Client configuration: addresses, timeouts and TLS.

use std::sync::LazyLock;
use std::time::Duration;

use mainstem_protocol::text::Pem;
use rustls::RootCertStore;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::error::{ClientError, reason};

/// The address a server listens on by default.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7411";

/// Maximum gRPC message size in bytes, in both directions. It is well above the maximum batch size of 8 MiB.
pub(crate) const GRPC_MESSAGE_BYTES_MAX: usize = 16 << 20;

/// HTTP/2 flow control windows, in bytes. With the protocol's default of 64 KiB, a reader would wait for a round trip
/// every few hundred messages.
const STREAM_WINDOW_BYTES: u32 = 8 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;
/// Maximum HTTP/2 frame size that the client accepts, in bytes.
const FRAME_BYTES: u32 = 1 << 20;

/// The system's root certificates, loaded on first use.
static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let loaded = rustls_native_certs::load_native_certs();
    for error in &loaded.errors {
        tracing::warn!(%error, "cannot load some of the system's root certificates");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(loaded.certs);
    roots
});

/// Connection settings for a [`Client`](crate::Client).
///
/// ```no_run
/// use std::time::Duration;
/// use mainstem_client::{Client, ClientConfig};
///
/// # fn example() -> Result<(), mainstem_client::ClientError> {
/// let mut config = ClientConfig::new(["10.0.0.1:7411", "10.0.0.2:7411"]);
/// config.call_timeout = Duration::from_secs(5);
/// let client = Client::new(config)?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct ClientConfig {
    /// The `host:port` addresses of one or more nodes, tried in order. An `https://` address enables TLS.
    ///
    /// The nodes can be in several regions. The client changes nodes only after a failure, and skips a node unless its
    /// cluster has served the client before or is linked to one that has. Once the key has been accepted, the client
    /// skips the nodes that reject it. An open session checks the stream's ID, but a new session or a single call uses
    /// whichever stream of that name the node has.
    pub addresses: Vec<String>,
    /// Whether to discover the other nodes of the cluster and use their advertised addresses. Defaults to `true`.
    pub learn_nodes: bool,
    /// The namespace of all streams that this client refers to. Empty means `default`.
    pub namespace: String,
    /// Enables TLS with these settings.
    pub tls: Option<TlsConfig>,
    /// Timeout for one connection attempt, and for its TLS handshake.
    pub connect_timeout: Duration,
    /// Timeout for one attempt of a unary call, including connecting.
    pub call_timeout: Duration,
    /// How long to keep retrying a call that is idempotent or is known to have had no effect.
    pub retry_for: Duration,
}

/// TLS settings. Certificates and keys are PEM-encoded.
#[derive(Clone, Default)]
pub struct TlsConfig {
    /// The certificate authorities to trust. `None`: the system's root certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`
    /// if either is set.
    pub ca_pem: Option<Vec<u8>>,
    /// The client's certificate chain and private key, for mutual TLS.
    pub identity_pem: Option<(Vec<u8>, Vec<u8>)>,
    /// The name to verify in the server's certificate, if it differs from the host in the address.
    pub server_name: Option<String>,
}

impl std::fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TlsConfig")
            .field("ca", &self.ca_pem.is_some())
            .field("identity", &self.identity_pem.is_some())
            .field("server_name", &self.server_name)
            .finish()
    }
}

/// An effectively infinite duration that can still be added to an `Instant` without overflow.
pub(crate) const FOREVER: Duration = Duration::from_hours(100 * 365 * 24);

impl ClientConfig {
    /// Creates a configuration with the defaults: no TLS, a 5 s connect timeout, a 30 s call timeout and 10 s of
    /// retries.
    pub fn new<I, A>(addresses: I) -> Self
    where
        I: IntoIterator<Item = A>,
        A: Into<String>,
    {
        ClientConfig {
            addresses: addresses.into_iter().map(Into::into).collect(),
            learn_nodes: true,
            namespace: String::new(),
            tls: None,
            connect_timeout: Duration::from_secs(5),
            call_timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(10),
        }
    }

    /// Caps all durations at [`FOREVER`], so that deadlines cannot overflow.
    pub(crate) fn bounded(mut self) -> Self {
        for time in [&mut self.connect_timeout, &mut self.call_timeout, &mut self.retry_for] {
            *time = (*time).min(FOREVER);
        }
        self
    }

    /// Validates the addresses and certificates without connecting.
    pub fn check(&self) -> Result<(), ClientError> {
        if self.addresses.is_empty() {
            return Err(ClientError::invalid(
                reason::BAD_CONFIG,
                "no server address is configured",
            ));
        }
        self.addresses
            .iter()
            .try_for_each(|a| self.endpoint(a, self.tls.clone()).map(drop))
    }

    /// Returns the time limit for connecting, which is part of a call.
    pub(crate) fn connect_limit(&self) -> Duration {
        self.connect_timeout.min(self.call_timeout)
    }

    pub(crate) fn endpoint(&self, address: &str, tls: Option<TlsConfig>) -> Result<Endpoint, ClientError> {
        let bad = |why: String| {
            ClientError::invalid(
                reason::BAD_CONFIG,
                format!("`{address}` is not a valid server address: {why}; use host:port, e.g. {DEFAULT_ADDRESS}"),
            )
        };
        let bare = address
            .strip_prefix("http://")
            .or_else(|| address.strip_prefix("https://"))
            .unwrap_or(address)
            .trim_end_matches('/');
        if let Some((scheme, _)) = bare.split_once("://") {
            return Err(bad(format!("the scheme {scheme}:// is not supported")));
        }
        let (host, port) = bare.rsplit_once(':').unwrap_or((bare, ""));
        if port.is_empty() || port.ends_with(']') {
            return Err(bad("the port is missing".to_owned()));
        }
        if port.parse::<u16>().is_err() {
            return Err(bad("the port must be a number up to 65535".to_owned()));
        }
        if host.is_empty() {
            return Err(bad("the host is missing".to_owned()));
        }
        let scheme = if tls.is_some() || address.starts_with("https://") {
            "https"
        } else {
            "http"
        };
        let mut endpoint = Endpoint::from_shared(format!("{scheme}://{bare}"))
            .map_err(|e| bad(e.to_string()))?
            .connect_timeout(self.connect_limit())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES)
            .http2_adaptive_window(false)
            .tcp_nodelay(true)
            .tcp_keepalive(Some(Duration::from_secs(30)))
            // Do not ping more often, because servers and proxies may then close the connection (gRFC A8). While calls
            // are in flight, the `liveness` module detects an unresponsive server sooner than these pings do.
            .http2_keep_alive_interval(Duration::from_secs(10))
            .keep_alive_timeout(Duration::from_secs(5))
            .user_agent(concat!("mainstem-rust/", env!("CARGO_PKG_VERSION")))
            .map_err(|e| bad(e.to_string()))?;
        if scheme == "https" {
            let given = tls.unwrap_or_default();
            let decode = |kind: Pem, field: &str, pem: &[u8]| {
                let invalid =
                    |e| ClientError::invalid(reason::BAD_CONFIG, format!("invalid TLS settings: {field}: {e}"));
                kind.decode(pem).map_err(invalid)
            };
            let mut tls = match &given.ca_pem {
                Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(decode(
                    Pem::Certificates,
                    "ca_pem",
                    ca,
                )?)),
                None => ClientTlsConfig::new().trust_anchors(SYSTEM_ROOTS.roots.iter().cloned()),
            };
            if let Some((certificate, key)) = &given.identity_pem {
                tls = tls.identity(Identity::from_pem(
                    decode(Pem::Certificates, "identity_pem", certificate)?,
                    decode(Pem::PrivateKey, "identity_pem", key)?,
                ));
            }
            if let Some(name) = &given.server_name {
                tls = tls.domain_name(name);
            }
            endpoint = endpoint
                .tls_config(tls.timeout(self.connect_limit()))
                .map_err(|e| ClientError::invalid(reason::BAD_CONFIG, format!("invalid TLS settings: {e}")))?;
        }
        Ok(endpoint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_checked_before_use() {
        for good in [
            "127.0.0.1:7411",
            "http://localhost:1",
            "https://a.example:443/",
            "[::1]:7411",
        ] {
            ClientConfig::new([good]).check().expect(good);
        }
        for bad in ["", "localhost", "localhost:", "host:port", ":7411", "host:70000"] {
            let e = ClientConfig::new([bad]).check().expect_err(bad);
            assert!(e.message.contains("host:port"), "{e}");
        }
        let e = ClientConfig::new(["localhost:141111"])
            .check()
            .expect_err("the port is out of range");
        assert!(e.message.contains("up to 65535"), "{e}");
        assert!(ClientConfig::new([""; 0]).check().is_err());
    }

    #[test]
    fn ca_without_a_certificate_is_rejected() {
        let mut config = ClientConfig::new([DEFAULT_ADDRESS]);
        config.tls = Some(TlsConfig {
            ca_pem: Some(b"\x30\x82\x01\x00".to_vec()),
            ..TlsConfig::default()
        });
        let error = config.check().expect_err("DER is not PEM");
        assert!(
            error.message.contains("ca_pem: it has no usable certificate"),
            "{error}"
        );
    }
}
