//! Connections that are ready to be served: with TLS, those with a finished handshake. The reason of a failed handshake
//! is logged here and, if possible, sent to the client.

use std::collections::HashMap;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use futures_util::{Stream, stream};
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::task::JoinSet;
use tokio_rustls::server::TlsStream;
use tonic::transport::server::Connected;

use super::tls::Acceptor;
use crate::base::net::{BoundedListener, Connection};

/// Clients that take longer for the handshake are dropped.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// The same failure of the same machine is logged again after this time.
const LOG_AGAIN: Duration = Duration::from_secs(600);
const LOGGED_MAX: usize = 256;
/// How long and how much is read from a client that is turned away, so that the answer arrives before the connection is
/// closed.
const TURN_AWAY_MAX: Duration = Duration::from_secs(1);
const TURN_AWAY_BYTES: usize = 64 << 10;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE: u8 = 0x16;

const SPEAK_TLS: &str = "this port speaks TLS, and this connection does not";
/// HTTP/2: the client preface; the type of the frame with which a request and its answer start; an empty SETTINGS
/// frame.
const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// Its length is written as one byte.
const _: () = assert!(SPEAK_TLS.len() < 127);

/// The connections of a listener.
pub struct Incoming {
    listener: Arc<BoundedListener>,
    tls: Option<Acceptor>,
    handshakes: JoinSet<Option<Accepted>>,
    failures: Arc<FailureLog>,
}

impl Incoming {
    /// `tls`: clients must use it.
    pub fn new(listener: Arc<BoundedListener>, tls: Option<Acceptor>) -> Self {
        Self {
            listener,
            tls,
            handshakes: JoinSet::new(),
            failures: Arc::default(),
        }
    }

    /// Also reports each failed handshake: with whom, and why.
    pub fn reporting(mut self, report: impl Fn(IpAddr, &str) + Send + Sync + 'static) -> Self {
        self.failures = Arc::new(FailureLog {
            logged: Mutex::default(),
            report: Some(Box::new(report)),
        });
        self
    }

    /// The connections as a stream for a server.
    pub fn stream(self) -> impl Stream<Item = Result<Accepted, Infallible>> {
        stream::unfold(self, |mut incoming| async move {
            let accepted = incoming.next().await;
            Some((Ok(accepted), incoming))
        })
    }

    async fn next(&mut self) -> Accepted {
        loop {
            let (connection, peer) = tokio::select! {
                came = self.listener.accept() => came,
                Some(done) = self.handshakes.join_next() => match done {
                    Ok(Some(accepted)) => return accepted,
                    // The reason was logged.
                    Ok(None) | Err(_) => continue,
                },
            };
            let failures = self.failures.clone();
            match self.tls.clone() {
                None => return Accepted::Plain(connection, Some((peer, failures))),
                Some(tls) => drop(self.handshakes.spawn(shake_hands(tls, connection, peer, failures))),
            }
        }
    }
}

async fn shake_hands(
    tls: Acceptor,
    mut connection: Connection,
    peer: SocketAddr,
    failures: Arc<FailureLog>,
) -> Option<Accepted> {
    let shaken = async {
        let mut first = [0; 3];
        let read = connection.peek(&mut first).await.map_err(|error| error.to_string())?;
        if read == 0 {
            // A port scan or health check that sends nothing is not an error.
            return Ok(None);
        }
        if first[0].is_ascii_uppercase() {
            // The client may do with this what it wants.
            let _ = tokio::time::timeout(TURN_AWAY_MAX, turn_away(&mut connection, &first)).await;
            return Err("it speaks no TLS, and this port does".to_owned());
        }
        let stream = tls.accept(connection).await?;
        Ok(Some(Accepted::Tls(Box::new(stream))))
    };
    let shaken = tokio::time::timeout(HANDSHAKE_MAX, shaken).await;
    shaken
        .unwrap_or_else(|_| Err(format!("its TLS handshake was not done after {HANDSHAKE_MAX:?}")))
        .unwrap_or_else(|reason| {
            failures.warn_once(peer, &reason);
            None
        })
}

/// Answers a request without TLS, in the HTTP version with which it has started.
async fn turn_away(connection: &mut Connection, first: &[u8]) -> io::Result<()> {
    if first == b"PRI" {
        connection.write_all(&SETTINGS).await?;
        let mut seen = Vec::new();
        // It may not have sent a request yet; an answer before the request would not reach the caller.
        let stream = loop {
            if let Some(stream) = requested(&seen) {
                break stream;
            }
            if seen.len() > TURN_AWAY_BYTES || connection.read_buf(&mut seen).await? == 0 {
                return Ok(());
            }
        };
        connection.write_all(&refusal(stream)).await?;
    } else {
        let length = SPEAK_TLS.len() + 1;
        let head = "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close";
        let answer = format!("{head}\r\ncontent-length: {length}\r\n\r\n{SPEAK_TLS}\n");
        connection.write_all(answer.as_bytes()).await?;
    }
    connection.shutdown().await?;
    let mut rest = connection.take(TURN_AWAY_BYTES as u64);
    tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    Ok(())
}

/// The stream id of the first request in the bytes from an HTTP/2 client: its preface, then frames.
fn requested(sent: &[u8]) -> Option<[u8; 4]> {
    let mut rest = sent.get(PREFACE_BYTES..)?;
    loop {
        let [a, b, c, kind, _, stream @ ..] = *rest.first_chunk::<9>()?;
        if kind == HEADERS {
            return Some(stream);
        }
        rest = rest.get(9 + u32::from_be_bytes([0, a, b, c]) as usize..)?;
    }
}

/// A gRPC status as the complete response.
fn refusal(stream: [u8; 4]) -> Vec<u8> {
    // ":status: 200" has a number of its own in HTTP/2; the other headers are written out.
    let mut headers = vec![0x88];
    let text = |text: &str| [&[text.len() as u8][..], text.as_bytes()].concat();
    for (name, value) in [
        ("content-type", "application/grpc"),
        // FAILED_PRECONDITION: a retry is useless.
        ("grpc-status", "9"),
        ("grpc-message", SPEAK_TLS),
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

/// Remembers logged failures, so that a client that retries again and again does not fill the log.
#[derive(Default)]
pub struct FailureLog {
    logged: Mutex<HashMap<(IpAddr, String), Instant>>,
    report: Option<Report>,
}

type Report = Box<dyn Fn(IpAddr, &str) + Send + Sync>;

impl FailureLog {
    fn warn_once(&self, peer: SocketAddr, reason: &str) {
        if let Some(report) = &self.report {
            report(peer.ip(), reason);
        }
        let mut logged = self.logged.lock();
        logged.retain(|_, at| at.elapsed() < LOG_AGAIN);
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
    /// Without TLS. Until the first bytes arrive, it has the client's address and the log for the case that it uses
    /// TLS.
    Plain(Connection, Option<(SocketAddr, Arc<FailureLog>)>),
    Tls(Box<TlsStream<Connection>>),
}

/// Information about the connection for its requests.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The client's verified certificates, its own first.
    pub certificates: Option<Arc<[CertificateDer<'static>]>>,
    /// The number of other connections, if there was no place for this one.
    pub surplus_to: Option<u32>,
}

impl Connected for Accepted {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        let (connection, certificates) = match self {
            Accepted::Plain(connection, _) => (connection, None),
            Accepted::Tls(stream) => {
                let (connection, session) = stream.get_ref();
                (connection, session.peer_certificates().map(Arc::from))
            }
        };
        Caller {
            certificates,
            surplus_to: connection
                .surplus_to()
                .map(|max| u32::try_from(max).unwrap_or(u32::MAX)),
        }
    }
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut *self {
            Accepted::Tls(stream) => Pin::new(stream).poll_read(cx, buf),
            Accepted::Plain(connection, unheard) => {
                let before = buf.filled().len();
                let polled = Pin::new(connection).poll_read(cx, buf);
                if polled.is_ready()
                    && let Some((peer, failures)) = unheard.take()
                    && buf.filled().get(before) == Some(&TLS_HANDSHAKE)
                {
                    failures.warn_once(peer, "it speaks TLS, and this port does not");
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
