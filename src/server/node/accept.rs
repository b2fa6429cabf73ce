//! Accepts connections and completes their TLS handshakes. The reason for a failed handshake is logged and, if
//! possible, sent to the client.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use super::tls::{self, Acceptor, HandshakeError};
use crate::base::Principal;
use crate::base::net::{BoundedListener, Connection};

/// Clients that do not finish the handshake within this time are disconnected.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum interval between two warnings about the same failure from the same address.
const WARN_INTERVAL: Duration = Duration::from_secs(600);
const LOGGED_MAX: usize = 256;
/// Maximum time and maximum number of bytes for reading from a rejected client. The client's input is drained because
/// closing a socket with unread input could discard the error response.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);
const REJECT_BYTES_MAX: usize = 64 << 10;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

const TLS_REQUIRED_MESSAGE: &str = "this port speaks TLS, and this connection does not";
/// HTTP/2 constants: the length of the client preface, the HEADERS frame type, and an empty SETTINGS frame.
const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// [`tls_required_frame`] encodes the length of [`TLS_REQUIRED_MESSAGE`] in a single byte.
const _: () = assert!(TLS_REQUIRED_MESSAGE.len() < 127);

/// The incoming connections of a listener.
pub struct Incoming {
    listener: Arc<BoundedListener>,
    tls: Option<Acceptor>,
    handshakes: JoinSet<Option<Accepted>>,
    failures: Arc<FailureLog>,
}

impl Incoming {
    /// Wraps a listener. If `tls` is set, clients must use TLS.
    pub fn new(listener: Arc<BoundedListener>, tls: Option<Acceptor>) -> Self {
        Self {
            listener,
            tls,
            handshakes: JoinSet::new(),
            failures: Arc::default(),
        }
    }

    /// Calls `report` with the peer's address and the reason for each failed handshake.
    pub fn reporting(mut self, report: impl Fn(IpAddr, &str) + Send + Sync + 'static) -> Self {
        self.failures = Arc::new(FailureLog {
            logged: Mutex::default(),
            report: Some(Box::new(report)),
        });
        self
    }

    /// Returns the connections as a stream for a tonic server.
    pub fn stream(self) -> impl Stream<Item = Result<Accepted, !>> {
        stream::unfold(self, |mut incoming| async move {
            let accepted = incoming.next().await;
            Some((Ok(accepted), incoming))
        })
    }

    async fn next(&mut self) -> Accepted {
        loop {
            let (connection, peer) = tokio::select! {
                new_connection = self.listener.accept() => new_connection,
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(accepted)) => return accepted,
                    // The handshake failed, and the reason has been logged.
                    Ok(None) | Err(_) => continue,
                },
            };
            let failures = self.failures.clone();
            match self.tls.clone() {
                None => return Accepted::Plain(connection, Some((peer, failures))),
                Some(tls) => drop(self.handshakes.spawn(handshake(tls, connection, peer, failures))),
            }
        }
    }
}

async fn handshake(
    tls: Acceptor,
    mut connection: Connection,
    peer: SocketAddr,
    failures: Arc<FailureLog>,
) -> Option<Accepted> {
    let handshake = async {
        let mut first = [0; 3];
        let read = connection.peek(&mut first).await?;
        if read == 0 {
            // A port scan or health check that sends nothing is not an error.
            return Ok(None);
        }
        if first[0].is_ascii_uppercase() {
            // Best effort: the client may ignore the response.
            let _ = tokio::time::timeout(REJECT_TIMEOUT, reject_plaintext(&mut connection, &first)).await;
            return Err(HandshakeError::Plaintext);
        }
        let stream = tls.accept(connection).await?;
        Ok(Some(Accepted::Tls(Box::new(stream))))
    };
    let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await;
    shaken
        .unwrap_or(Err(HandshakeError::Timeout(HANDSHAKE_TIMEOUT)))
        .unwrap_or_else(|error| {
            failures.warn_once(peer, &error.to_string());
            None
        })
}

/// Sends an error to a plaintext client, in the HTTP version that the client uses.
async fn reject_plaintext(connection: &mut Connection, first: &[u8]) -> io::Result<()> {
    if first == b"PRI" {
        connection.write_all(&SETTINGS).await?;
        let mut seen = Vec::new();
        // Wait for the first request, because the client can only receive the error as the response to a request.
        let stream = loop {
            if let Some(stream) = first_request_stream(&seen) {
                break stream;
            }
            if seen.len() > REJECT_BYTES_MAX || connection.read_buf(&mut seen).await? == 0 {
                return Ok(());
            }
        };
        connection.write_all(&tls_required_frame(stream)).await?;
    } else {
        let length = TLS_REQUIRED_MESSAGE.len() + 1;
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
        let response = format!("{head}\r\ncontent-length: {length}\r\n\r\n{TLS_REQUIRED_MESSAGE}\n");
        connection.write_all(response.as_bytes()).await?;
    }
    connection.shutdown().await?;
    let mut rest = connection.take(REJECT_BYTES_MAX as u64);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Returns the HTTP/2 stream id of the first request in the bytes that a client has sent. `sent` must start with the
/// client preface.
fn first_request_stream(sent: &[u8]) -> Option<[u8; 4]> {
    let mut rest = sent.get(PREFACE_BYTES..)?;
    loop {
        let [a, b, c, kind, _, stream @ ..] = *rest.first_chunk::<9>()?;
        if kind == HEADERS {
            return Some(stream);
        }
        rest = rest.get(9 + u32::from_be_bytes([0, a, b, c]) as usize..)?;
    }
}

/// Encodes a trailers-only gRPC response that says that TLS is required.
fn tls_required_frame(stream: [u8; 4]) -> Vec<u8> {
    // `:status: 200` is in HPACK's static table; the other headers are sent as literals.
    let mut headers = vec![0x88];
    let text = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    for (name, value) in [
        ("content-type", "application/grpc"),
        // FAILED_PRECONDITION, because a retry cannot succeed.
        ("grpc-status", "9"),
        ("grpc-message", TLS_REQUIRED_MESSAGE),
        (crate::wire::TLS_REQUIRED_HEADER, "true"),
    ] {
        headers.push(0);
        headers.extend(text(name));
        headers.extend(text(value));
    }
    // Flags: end of headers and end of stream.
    let mut frame = vec![0, 0, headers.len() as u8, HEADERS, 0x5];
    frame.extend(stream);
    frame.extend(headers);
    frame
}

/// Rate-limits the warnings about failed connections, so that a retrying client does not flood the log.
#[derive(Default)]
pub struct FailureLog {
    logged: Mutex<HashMap<(IpAddr, String), Instant>>,
    report: Option<Report>,
}

type Report = Box<dyn Fn(IpAddr, &str) + Send + Sync>;

impl FailureLog {
    pub(super) fn warn_once(&self, peer: SocketAddr, reason: &str) {
        if let Some(report) = &self.report {
            report(peer.ip(), reason);
        }
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < WARN_INTERVAL);
        let key = (peer.ip(), reason.to_owned());
        if logged.contains_key(&key) || logged.len() >= LOGGED_MAX {
            tracing::debug!(%peer, "a connection failed: {reason}");
            return;
        }
        logged.insert(key, Instant::now());
        tracing::warn!(%peer, "a connection failed: {reason}");
    }
}

/// A connection that is ready to be served.
pub enum Accepted {
    /// A plaintext connection. The client's address and the failure log are kept until the first read, to warn if the
    /// client attempts TLS.
    Plain(Connection, Option<(SocketAddr, Arc<FailureLog>)>),
    Tls(Box<TlsStream<Connection>>),
}

/// Connection information that is attached to each request.
#[derive(Debug, Clone)]
pub struct Caller {
    /// Set to the listener's connection limit if this connection exceeds it. Every request on such a connection is
    /// rejected.
    pub exceeded_limit: Option<u32>,
    pub peer: Option<SocketAddr>,
    pub local: Option<SocketAddr>,
    /// Set only by the client listener.
    pub client: Option<Arc<crate::service::ClientConnection>>,
    /// The identity in the client's certificate. It is parsed once per connection.
    principal: Option<Arc<Principal>>,
}

impl Caller {
    /// Returns the caller's identity, or `None` if its certificate has no name.
    pub(super) fn principal(&self) -> Option<Principal> {
        self.principal.as_deref().cloned()
    }
}

impl Connected for Accepted {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        let (connection, certificates) = match self {
            Accepted::Plain(connection, _) => (connection, None),
            Accepted::Tls(stream) => {
                let (connection, session) = stream.get_ref();
                (connection, session.peer_certificates())
            }
        };
        let principal = match certificates {
            None | Some([]) => Some(Principal::Anonymous),
            Some([own, ..]) => tls::principal(own),
        };
        Caller {
            principal: principal.map(Arc::new),
            peer: connection.peer_addr(),
            local: connection.local_addr(),
            client: None,
            exceeded_limit: connection
                .exceeded_limit()
                .map(|max| u32::try_from(max).unwrap_or(u32::MAX)),
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Accepted::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
            Accepted::Plain(connection, first_read) => {
                let before = buf.filled().len();
                let polled = Pin::new(connection).poll_read(cx, buf);
                if polled.is_ready()
                    && let Some((peer, failures)) = first_read.take()
                    && buf.filled().get(before) == Some(&TLS_HANDSHAKE)
                {
                    failures.warn_once(peer, "the client speaks TLS, but this port does not");
                }
                polled
            }
        }
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        match &mut *self {
            Accepted::Plain(connection, _) => Pin::new(connection).poll_write(cx, buf),
            Accepted::Tls(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Accepted::Plain(connection, _) => Pin::new(connection).poll_write_vectored(cx, bufs),
            Accepted::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Accepted::Plain(connection, _) => connection.is_write_vectored(),
            Accepted::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Accepted::Plain(connection, _) => Pin::new(connection).poll_flush(cx),
            Accepted::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Accepted::Plain(connection, _) => Pin::new(connection).poll_shutdown(cx),
            Accepted::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
