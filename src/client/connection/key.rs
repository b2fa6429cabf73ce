//! The API key or token of a connection, and the rule for which addresses may receive it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem_protocol::text;
use parking_lot::Mutex;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::{self, Uri};

use super::Connection;
use crate::error::{ClientError, reason};
use crate::model::access::{ApiKey, contains_key};
use crate::wire::is_loopback_host;
use crate::wire::token::is_token;

/// Minimum interval between two reads of the file, unless a server has rejected its contents.
pub(super) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The contents of a credential file.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Secret {
    Key,
    Token,
}

impl Secret {
    /// The error never contains the file's contents.
    fn read(self, path: &Path) -> Result<MetadataValue<Ascii>, ClientError> {
        let kind = match self {
            Self::Key => "key",
            Self::Token => "token",
        };
        let bad = |message: String| ClientError::invalid(reason::BAD_CONFIG, message);
        let name = path.to_string_lossy();
        let contents = text::read(path).map_err(|error| {
            // A file's name can have the form of a token, but not its length.
            if contains_key(&name) || (name.len() > 100 && is_token(&name)) {
                return bad(format!("the path of the {kind} file is itself a key or a token"));
            }
            bad(format!("cannot read the {kind} file {name}: {error}"))
        })?;
        let invalid = |why: &dyn std::fmt::Display| bad(format!("invalid {kind} file {name}: {why}"));
        match self {
            Self::Key => Ok(header(
                ApiKey::parse(&contents).map_err(|error| invalid(&error))?.expose(),
            )),
            Self::Token if is_token(contents.trim()) => Ok(header(contents.trim())),
            Self::Token => Err(invalid(&"it must contain only a JSON Web Token")),
        }
    }
}

/// The value is marked as sensitive, which hides it from `Debug` output and keeps it out of HTTP/2 header compression tables.
fn header(secret: &str) -> MetadataValue<Ascii> {
    let header = format!("Bearer {secret}");
    let mut header: MetadataValue<Ascii> = header.parse().expect("keys and tokens are printable ASCII");
    header.set_sensitive(true);
    header
}

#[derive(Debug)]
struct Loaded {
    header: MetadataValue<Ascii>,
    /// The number of times that the header has changed.
    generation: u64,
    read_at: Instant,
    is_unusable: bool,
}

#[derive(Debug)]
struct Inner {
    /// `None` for a fixed key, and for a pipe, which can be read only once.
    file: Option<(PathBuf, Secret)>,
    loaded: Mutex<Loaded>,
    /// Whether the credential may be sent to other hosts without TLS.
    is_insecure: bool,
}

/// An API key or a token, encoded for the `authorization` header. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Bearer(Arc<Inner>);

impl Bearer {
    pub(crate) fn new(key: &ApiKey, is_insecure: bool) -> Self {
        Self::with_header(header(key.expose()), None, is_insecure)
    }

    pub(crate) fn from_file(path: &Path, secret: Secret, is_insecure: bool) -> Result<Self, ClientError> {
        let header = secret.read(path)?;
        // The program may change its working directory. Symbolic links must stay, because rotation can replace them.
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let file = path.is_file().then_some((path, secret));
        Ok(Self::with_header(header, file, is_insecure))
    }

    fn with_header(header: MetadataValue<Ascii>, file: Option<(PathBuf, Secret)>, is_insecure: bool) -> Self {
        let loaded = Mutex::new(Loaded {
            header,
            generation: 0,
            read_at: Instant::now(),
            is_unusable: false,
        });
        Self(Arc::new(Inner {
            file,
            loaded,
            is_insecure,
        }))
    }

    pub(super) fn can_change(&self) -> bool {
        self.0.file.is_some()
    }

    /// Returns the header that was last read.
    pub(super) fn header(&self) -> MetadataValue<Ascii> {
        self.0.loaded.lock().header.clone()
    }

    /// Reads the file again if the last read is at least `max_age` ago. Returns a number that changes with the header.
    pub(super) fn reload(&self, max_age: Duration) -> u64 {
        let Some((path, secret)) = &self.0.file else {
            return 0;
        };
        let mut loaded = self.0.loaded.lock();
        if loaded.read_at.elapsed() < max_age {
            return loaded.generation;
        }
        let read = secret.read(path);
        let was_unusable = std::mem::replace(&mut loaded.is_unusable, read.is_err());
        loaded.read_at = Instant::now();
        match read {
            Ok(header) if header != loaded.header => {
                loaded.header = header;
                loaded.generation += 1;
            }
            Err(error) if !was_unusable => tracing::warn!(%error, "keeping the previous credential"),
            Ok(_) | Err(_) => {}
        }
        loaded.generation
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
        if self.bearer.as_ref().is_some_and(|bearer| !bearer.0.is_insecure) && !is_private(endpoint.uri()) {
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
    fn file_is_read_again_and_kept_while_it_is_unusable() {
        let path = std::env::temp_dir().join(format!("mainstem-token-{}", uuid::Uuid::new_v4()));
        std::fs::write(&path, "\u{feff}eyJ.one.sig\r\n").unwrap();
        let bearer = Bearer::from_file(&path, Secret::Token, false).unwrap();
        let after = |contents: &str| {
            std::fs::write(&path, contents).unwrap();
            (
                bearer.reload(Duration::ZERO),
                bearer.header().to_str().unwrap().to_owned(),
            )
        };
        assert_eq!(after(""), (0, "Bearer eyJ.one.sig".to_owned()));
        assert_eq!(after("eyJ.two.sig"), (1, "Bearer eyJ.two.sig".to_owned()));
        let error = Bearer::from_file(&path, Secret::Key, false).unwrap_err().to_string();
        assert!(error.contains("invalid key file") && !error.contains("eyJ"), "{error}");
        assert!(!format!("{bearer:?}").contains("eyJ"));
        std::fs::remove_file(&path).unwrap();
        assert_eq!(bearer.reload(Duration::ZERO), 1);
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
