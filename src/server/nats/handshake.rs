//! The start of a connection: `INFO`, TLS, `CONNECT` and authentication.

use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use super::client::error_frame;
use super::jetstream::API_LEVEL;
use super::protocol::{self, Operation, ProtocolError};
use super::websocket::WebSocket;
use super::{Framing, Nats, VERSION};
use crate::base::Principal;
use crate::base::RetryClass;
use crate::base::io::PeerStream;
use crate::base::net::Connection;
use crate::service::{Credentials, Permission, RequestContext, ServiceError};
use crate::wire::token::is_token;
use crate::wire::v1::AccessMode;

/// Time limit for each of the TLS handshake, the WebSocket upgrade and `CONNECT`.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const AUTHORIZATION_VIOLATION: &str = "Authorization Violation";

/// The fields of `CONNECT` that describe a client. Some clients send `null` for those that are unset.
#[derive(Default, Deserialize)]
pub(super) struct ClientOptions {
    pub verbose: Option<bool>,
    pub pedantic: Option<bool>,
    pub echo: Option<bool>,
    pub headers: Option<bool>,
    pub no_responders: Option<bool>,
    pub protocol: Option<u8>,
    pub name: Option<String>,
    pub lang: Option<String>,
    pub version: Option<String>,
    #[serde(skip)]
    pub framing: Framing,
}

#[derive(Default, Deserialize)]
struct Connect {
    #[serde(flatten)]
    options: ClientOptions,
    auth_token: Option<String>,
    user: Option<String>,
    pass: Option<String>,
    nkey: Option<String>,
    sig: Option<String>,
    jwt: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum HandshakeError {
    #[error(transparent)]
    Protocol(#[from] ProtocolError),
    #[error("Authentication Timeout")]
    Timeout,
    #[error("maximum connections exceeded")]
    TooManyConnections,
    #[error("{AUTHORIZATION_VIOLATION}")]
    Unauthorized,
    #[error("{AUTHORIZATION_VIOLATION}: JWTs are not supported; use a password, an API key or an nkey")]
    Jwt,
    #[error("{AUTHORIZATION_VIOLATION}: {0}")]
    InvalidToken(String),
    /// Clients stop reconnecting after repeated authorization violations, so this text is not one.
    #[error("{0}")]
    RetryToken(String),
    /// The connection is closed without an error, so that the client tries another node.
    #[error("closed")]
    Closed,
}

impl From<ServiceError> for HandshakeError {
    fn from(error: ServiceError) -> Self {
        if error.retry == RetryClass::CannotWork {
            Self::Unauthorized
        } else {
            Self::Closed
        }
    }
}

pub(super) struct Established {
    pub socket: Box<dyn PeerStream>,
    /// The input so far, including `CONNECT`.
    pub input: Vec<u8>,
    pub options: ClientOptions,
    pub context: RequestContext,
}

impl Nats {
    pub(super) fn info_frame(&self, framing: Framing, id: u64, peer: SocketAddr, nonce: Option<&str>) -> Vec<u8> {
        let node = self.bus.hello();
        let address = match framing {
            Framing::Tcp => self.options.address,
            Framing::WebSocket => self.options.websocket_address,
        };
        let mut info = json!({
            "server_id": node.server_id,
            "server_name": node.name,
            "version": VERSION,
            "go": "",
            "proto": 1,
            "host": address.map(|address| address.ip()),
            "port": address.map(|address| address.port()),
            "headers": true,
            "jetstream": true,
            "api_lvl": API_LEVEL,
            "max_payload": self.options.payload_max,
            "client_id": id,
            "client_ip": peer.ip(),
            "cluster": node.cluster,
        });
        // Some clients send their credentials only if they are required, and a watched cluster must see them too.
        let needs_credentials = self.service.access_mode() != AccessMode::Open;
        let urls = self.connect_urls(framing);
        for (field, is_present, value) in [
            ("auth_required", needs_credentials, json!(true)),
            ("nonce", nonce.is_some(), json!(nonce)),
            ("tls_required", self.options.tls.is_some(), json!(true)),
            ("tls_verify", self.options.requires_certificate, json!(true)),
            ("connect_urls", !urls.is_empty(), json!(urls)),
            ("ldm", *self.draining.borrow(), json!(true)),
        ] {
            if is_present {
                info[field] = value;
            }
        }
        format!("INFO {info}\r\n").into_bytes()
    }

    /// Returns `None` if the client has disconnected or was rejected.
    pub(super) async fn handshake(
        &self,
        mut socket: Connection,
        framing: Framing,
        peer: SocketAddr,
        id: u64,
    ) -> Option<Established> {
        let nonce = URL_SAFE_NO_PAD.encode(rand::random::<[u8; 18]>());
        let is_over_limit = socket.exceeded_limit().is_some();
        let info = self.info_frame(framing, id, peer, Some(&nonce));
        if framing == Framing::Tcp {
            socket.write_all(&info).await.ok()?;
        }
        let (mut socket, principal) = match &self.options.tls {
            Some(upgrade) => timeout(CONNECT_TIMEOUT, upgrade(socket, peer)).await.ok()??,
            None => (Box::new(socket) as Box<dyn PeerStream>, Principal::Anonymous),
        };
        let mut input = Vec::with_capacity(512);
        let connect = match framing {
            Framing::Tcp => timeout(CONNECT_TIMEOUT, read_connect(&mut socket, &mut input)).await,
            Framing::WebSocket => {
                let upgrade = async {
                    let mut websocket = WebSocket::accept(socket, &self.options.websocket_origins).await?;
                    websocket.write_all(&info).await.ok()?;
                    websocket.flush().await.ok()?;
                    Some(websocket)
                };
                let mut websocket = timeout(CONNECT_TIMEOUT, upgrade).await.ok()??;
                let connect = timeout(CONNECT_TIMEOUT, read_connect(&mut websocket, &mut input)).await;
                websocket.allow_large_messages();
                socket = Box::new(websocket);
                connect
            }
        };
        let login = async {
            let mut connect = connect.map_err(|_| HandshakeError::Timeout)??;
            connect.options.framing = framing;
            if is_over_limit {
                return Err(HandshakeError::TooManyConnections);
            }
            let context = self.authenticate(&connect, &principal, &nonce, peer).await?;
            context.require(Permission::Connect)?;
            Ok((connect.options, context))
        };
        match login.await {
            Ok((options, context)) => Some(Established {
                socket,
                input,
                options,
                context,
            }),
            Err(HandshakeError::Closed) => None,
            Err(error) => {
                tracing::debug!(%peer, %error, "rejected a NATS client");
                socket.write_all(&error_frame(&error.to_string())).await.ok()?;
                close(socket).await;
                None
            }
        }
    }

    async fn authenticate(
        &self,
        connect: &Connect,
        principal: &Principal,
        nonce: &str,
        peer: SocketAddr,
    ) -> Result<RequestContext, HandshakeError> {
        fn given(field: &Option<String>) -> Option<&str> {
            field.as_deref().filter(|text| !text.is_empty())
        }
        if given(&connect.jwt).is_some() {
            return Err(HandshakeError::Jwt);
        }
        if let Some(nkey) = given(&connect.nkey) {
            // Clients use either Base64 alphabet.
            let signature = given(&connect.sig)
                .unwrap_or_default()
                .replace('+', "-")
                .replace('/', "_");
            let signature = URL_SAFE_NO_PAD
                .decode(signature.trim_end_matches('='))
                .unwrap_or_default();
            return Ok(self
                .service
                .authenticate_nkey(nkey, nonce.as_bytes(), &signature, peer.ip())
                .await?);
        }
        if let (None, Some(user), Some(password)) =
            (given(&connect.auth_token), given(&connect.user), given(&connect.pass))
            && let Some(context) = self.service.authenticate_password(user, password, peer.ip()).await?
        {
            return Ok(context);
        }
        let secret = [&connect.auth_token, &connect.pass, &connect.user]
            .into_iter()
            .find_map(given);
        let authorization = secret.map(|secret| format!("Bearer {secret}"));
        let credentials = Credentials {
            principal,
            authorization: authorization.as_deref().map(str::as_bytes),
            session: None,
            peer: Some(peer.ip()),
        };
        self.service.authenticate(credentials).await.map_err(|error| {
            if !secret.is_some_and(is_token) {
                return error.into();
            }
            // Clients take a single quote for the end of the text.
            let why = error.message.replace('\'', "\"").replace(char::is_control, " ");
            if error.retry == RetryClass::CannotWork {
                HandshakeError::InvalidToken(why)
            } else {
                HandshakeError::RetryToken(why)
            }
        })
    }
}

/// Reads the first control line. As in NATS, a client that omits `CONNECT` is anonymous and has the default options.
async fn read_connect(socket: &mut impl PeerStream, input: &mut Vec<u8>) -> Result<Connect, HandshakeError> {
    loop {
        match protocol::parse(input, 0) {
            Ok(Some((Operation::Connect(text), _))) => {
                return Ok(serde_json::from_str(text).map_err(|_| ProtocolError::Malformed)?);
            }
            Ok(Some(_)) | Err(ProtocolError::PayloadTooLarge) => return Ok(Connect::default()),
            Err(error) => return Err(error.into()),
            Ok(None) => {}
        }
        if socket.read_buf(input).await.unwrap_or(0) == 0 {
            return Err(HandshakeError::Closed);
        }
    }
}

/// Closes a connection. Unread input is discarded first, because it would cause a reset that can lose the last output.
pub(super) async fn close(mut socket: Box<dyn PeerStream>) {
    let close = async {
        socket.shutdown().await?;
        tokio::io::copy(&mut socket.take(8 << 20), &mut tokio::io::sink()).await
    };
    let _ = timeout(Duration::from_secs(1), close).await;
}
