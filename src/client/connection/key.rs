//! The API key of a connection, and the rule for which addresses may receive it.

use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{self, Uri};

use super::Connection;
use crate::error::{ClientError, reason};
use crate::model::access::ApiKey;
use crate::wire::is_loopback_host;

/// An API key, encoded for the `authorization` header.
#[derive(Debug, Clone)]
pub(crate) struct Bearer {
    /// Marked as sensitive, which hides it from `Debug` output and keeps it out of HTTP/2 header compression tables.
    pub(super) header: MetadataValue<Ascii>,
    /// Whether the key may be sent to other hosts without TLS.
    is_insecure: bool,
}

impl Bearer {
    pub(crate) fn new(key: &ApiKey, is_insecure: bool) -> Self {
        let header = format!("Bearer {}", key.expose());
        let mut header: MetadataValue<Ascii> = header.parse().expect("an API key is printable ASCII");
        header.set_sensitive(true);
        Self { header, is_insecure }
    }
}

/// Returns whether other hosts cannot read the traffic to this URI.
fn is_private(uri: &Uri) -> bool {
    uri.scheme_str() == Some("https") || uri.host().is_some_and(is_loopback_host)
}

impl Connection {
    /// Returns the endpoint for an address. Fails if the address is invalid, or if using it would expose the key.
    pub(super) fn endpoint(&self, address: &str) -> Result<transport::Endpoint, ClientError> {
        let endpoint = self.config.endpoint(address, self.tls())?;
        if self.bearer.as_ref().is_some_and(|bearer| !bearer.is_insecure) && !is_private(endpoint.uri()) {
            let message = format!(
                "the API key was not sent to {address}, because the connection does not use TLS and the address is \
                 not a loopback address"
            );
            return Err(ClientError::invalid(reason::INSECURE_KEY, message));
        }
        Ok(endpoint)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::wire::v1;
    use crate::{Client, ClientConfig};

    /// No test here makes a call, so nothing connects to these addresses.
    fn client(addresses: &[&str]) -> Client {
        Client::new(ClientConfig::new(addresses.iter().copied())).unwrap()
    }

    #[test]
    fn key_needs_tls_or_loopback() {
        for private in [
            "127.0.0.1:1",
            "127.8.9.1:1",
            "[::1]:1",
            "[::ffff:127.0.0.1]:1",
            "http://LOCALHOST:1",
            "https://a.invalid:1",
        ] {
            client(&[private]).with_key(ApiKey::generate()).expect(private);
        }
        for exposed in [
            "192.0.2.1:1",
            "localhost.invalid:1",
            "127.0.0.1.invalid:1",
            "localhost:1@a.invalid:1",
        ] {
            let client = client(&["127.0.0.1:1", exposed]);
            let error = client.with_key(ApiKey::generate()).expect_err(exposed);
            assert_eq!(error.reason, reason::INSECURE_KEY);
            client.with_insecure_key(ApiKey::generate()).expect(exposed);
        }
    }

    #[test]
    fn discovered_addresses_follow_the_same_rule() {
        let nodes = ["127.0.0.1:2", "a.invalid:1"].map(|address| v1::ServerNode {
            client_address: address.to_owned(),
            ..v1::ServerNode::default()
        });
        let discovered = |client: Client| {
            client.connection.set_nodes(&nodes);
            client.connection.names()
        };
        let client = client(&["127.0.0.1:1"]);
        assert_eq!(
            discovered(client.with_key(ApiKey::generate()).unwrap()),
            "127.0.0.1:1, 127.0.0.1:2"
        );
        assert_eq!(
            discovered(client.with_insecure_key(ApiKey::generate()).unwrap()),
            "127.0.0.1:1, 127.0.0.1:2, a.invalid:1"
        );
    }

    #[test]
    fn debug_output_hides_the_key() {
        let key = ApiKey::generate();
        let secret = key.expose()[11..].to_owned();
        let client = client(&["127.0.0.1:1"]).with_key(key).unwrap();
        let shown = format!("{client:?} {:?}", client.of_cluster("us").unwrap());
        assert!(!shown.contains(&secret), "{shown}");
    }
}
