//! NATS over WebSocket: the HTTP upgrade, and a byte stream on top of the frames.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};
use http::StatusCode;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio_websockets::{Limits, Message, ServerBuilder, WebSocketStream};

use super::handshake::close;
use crate::base::io::PeerStream;

const REQUEST_BYTES_MAX: usize = 32 << 10;
const HEADERS_MAX: usize = 100;
/// Maximum size of a WebSocket message before and after authentication. Clients send many operations in one message.
const LOGIN_BYTES_MAX: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 16 << 20;
const WRITE_BYTES_MAX: usize = 256 << 10;
/// From RFC 6455.
const ACCEPT_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

#[derive(Debug, thiserror::Error)]
enum UpgradeError {
    #[error("this port accepts only NATS clients over WebSocket version 13")]
    Malformed,
    #[error("the request has more than {REQUEST_BYTES_MAX} bytes")]
    TooLarge,
    #[error("the origin {0:?} is not listed in nats.websocket_origins")]
    Origin(String),
    #[error("leaf nodes and MQTT are not supported")]
    OtherProtocol,
}

/// Validates a request, and returns the value of `Sec-WebSocket-Accept`. Returns `None` if the request is incomplete.
///
/// The crate's own handshake neither limits the request's size nor lets the server reject an origin.
fn check_request(input: &[u8], origins: &[String]) -> Result<Option<String>, UpgradeError> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    match request.parse(input) {
        _ if input.len() > REQUEST_BYTES_MAX => return Err(UpgradeError::TooLarge),
        Ok(httparse::Status::Partial) => return Ok(None),
        Ok(httparse::Status::Complete(length)) if length == input.len() => {}
        Ok(httparse::Status::Complete(_)) | Err(_) => return Err(UpgradeError::Malformed),
    }
    let headers = &*request.headers;
    let values = |name: &'static str| {
        let named = headers
            .iter()
            .filter(move |header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| String::from_utf8_lossy(header.value))
    };
    let has = |name: &'static str, token: &str| {
        values(name).any(|list| list.split(',').any(|item| item.trim().eq_ignore_ascii_case(token)))
    };
    let key = values("Sec-WebSocket-Key").next().ok_or(UpgradeError::Malformed)?;
    let is_upgrade = has("Connection", "upgrade") && has("Upgrade", "websocket") && has("Sec-WebSocket-Version", "13");
    if request.method != Some("GET") || !is_upgrade {
        return Err(UpgradeError::Malformed);
    }
    // An origin that equals the `Host` header is not trusted, because DNS rebinding lets any site produce one.
    let is_listed = |origin: &str| {
        origins
            .iter()
            .any(|listed| listed == "*" || listed.eq_ignore_ascii_case(origin))
    };
    if let Some(origin) = values("Origin").find(|origin| !is_listed(origin)) {
        return Err(UpgradeError::Origin(origin.into_owned()));
    }
    if request
        .path
        .is_some_and(|path| path.ends_with("/leafnode") || path.ends_with("/mqtt"))
    {
        return Err(UpgradeError::OtherProtocol);
    }
    let accept = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key.as_bytes(), ACCEPT_GUID].concat());
    Ok(Some(STANDARD.encode(accept)))
}

async fn reject(mut socket: Box<dyn PeerStream>, error: UpgradeError) {
    tracing::debug!(%error, "rejected a WebSocket client");
    let status = match error {
        UpgradeError::Malformed | UpgradeError::OtherProtocol => StatusCode::BAD_REQUEST,
        UpgradeError::TooLarge => StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        UpgradeError::Origin(_) => StatusCode::FORBIDDEN,
    };
    let response = format!(
        "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Type: text/plain\r\nSec-WebSocket-Version: 13\r\n\r\n{error}\n"
    );
    if socket.write_all(response.as_bytes()).await.is_ok() {
        close(socket).await;
    }
}

pub(super) struct WebSocket {
    frames: WebSocketStream<Box<dyn PeerStream>>,
    /// The unread part of the last message.
    input: Bytes,
    /// Reading pauses until the pong is sent, so that a client that does not read cannot grow the send queue.
    has_unsent_pong: bool,
}

impl WebSocket {
    /// Performs the HTTP upgrade. Returns `None` if the client has disconnected or was rejected.
    pub async fn accept(mut socket: Box<dyn PeerStream>, origins: &[String]) -> Option<Self> {
        let mut request = Vec::with_capacity(1_024);
        let accept = loop {
            if socket.read_buf(&mut request).await.ok()? == 0 {
                return None;
            }
            match check_request(&request, origins) {
                Ok(None) => {}
                Ok(Some(accept)) => break accept,
                Err(error) => {
                    reject(socket, error).await;
                    return None;
                }
            }
        };
        let response = format!(
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Accept: {accept}\r\n\r\n"
        );
        socket.write_all(response.as_bytes()).await.ok()?;
        let limits = Limits::default().max_payload_len(Some(LOGIN_BYTES_MAX));
        Some(Self {
            frames: ServerBuilder::new().limits(limits).serve(socket),
            input: Bytes::new(),
            has_unsent_pong: false,
        })
    }

    pub fn allow_large_messages(&mut self) {
        self.frames.limits_mut().set_max_payload_len(Some(MESSAGE_BYTES_MAX));
    }
}

impl AsyncRead for WebSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        while self.input.is_empty() {
            if self.has_unsent_pong {
                ready!(self.as_mut().poll_flush(cx))?;
                self.has_unsent_pong = false;
            }
            let Some(message) = ready!(self.frames.poll_next_unpin(cx)) else {
                return Poll::Ready(Ok(()));
            };
            let message = message.map_err(io::Error::other)?;
            self.has_unsent_pong = message.is_ping();
            if message.is_binary() || message.is_text() {
                self.input = message.into_payload().into();
            }
        }
        let length = self.input.len().min(out.remaining());
        out.put_slice(&self.input.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WebSocket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.frames.poll_ready_unpin(cx)).map_err(io::Error::other)?;
        let length = data.len().min(WRITE_BYTES_MAX);
        let message = Message::binary(Bytes::copy_from_slice(&data[..length]));
        self.frames.start_send_unpin(message).map_err(io::Error::other)?;
        Poll::Ready(Ok(length))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.frames.poll_flush_unpin(cx).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Closing reads and discards messages, also those of a client whose login has failed.
        self.frames.limits_mut().set_max_payload_len(Some(LOGIN_BYTES_MAX));
        self.frames.poll_close_unpin(cx).map_err(io::Error::other)
    }
}
