//! Closes the connections that an administrator disconnects, and idle ones that do not use HTTP/2.
//!
//! HTTP/2 connections have keepalive pings, and may be idle for any time. The HTTP library limits the time for an
//! HTTP/1 request's headers, but not for a client that sends nothing at all or does not read its response.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};
use tonic::transport::server::Connected;

use crate::accept::{Accepted, Caller};
use crate::service::ClientConnection;

const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
/// A closing HTTP/1 connection discards input until the client pauses for the first time, and for at most the second.
pub(super) const LINGER_PAUSE: Duration = Duration::from_millis(500);
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection that fails after a time without traffic, unless it starts with the HTTP/2 preface.
pub(super) struct IdleLimited<T> {
    inner: T,
    client: Arc<ClientConnection>,
    /// The part of the preface that has not been received yet. `None` once the client has sent something else.
    expected: Option<&'static [u8]>,
    timeout: Duration,
    /// `None` for an HTTP/2 connection.
    timer: Option<Pin<Box<Sleep>>>,
    /// Set once the write side is closed.
    linger_until: Option<Instant>,
}

impl IdleLimited<Accepted> {
    pub fn new(inner: Accepted) -> Self {
        let client = ClientConnection::new(inner.connect_info().peer);
        Self::with_timeout(inner, client, IDLE_TIMEOUT)
    }
}

impl<T> Drop for IdleLimited<T> {
    fn drop(&mut self) {
        self.client.close();
    }
}

impl<T> IdleLimited<T> {
    fn with_timeout(inner: T, client: Arc<ClientConnection>, timeout: Duration) -> Self {
        Self {
            inner,
            client,
            expected: Some(HTTP2_PREFACE),
            linger_until: None,
            timeout,
            timer: Some(Box::pin(tokio::time::sleep(timeout))),
        }
    }

    fn detect_http2(&mut self, received: &[u8]) {
        let Some(expected) = self.expected.take() else { return };
        if received.starts_with(expected) {
            self.timer = None;
        } else {
            self.expected = expected.strip_prefix(received);
        }
    }

    fn watch<R>(&mut self, cx: &mut Context<'_>, polled: Poll<io::Result<R>>) -> Poll<io::Result<R>> {
        if self.client.poll_closed(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let Some(timer) = &mut self.timer else { return polled };
        if polled.is_ready() {
            timer.as_mut().reset(Instant::now() + self.timeout);
            return polled;
        }
        timer.as_mut().poll(cx).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl Connected for IdleLimited<Accepted> {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        let mut caller = self.inner.connect_info();
        caller.client = Some(self.client.clone());
        caller
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for IdleLimited<T> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buf);
        self.detect_http2(&buf.filled()[before..]);
        if self.timer.is_none() && polled.is_ready() {
            self.client.record_read();
        }
        self.watch(cx, polled)
    }
}

impl<T: AsyncRead + AsyncWrite + Unpin> AsyncWrite for IdleLimited<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(cx, buf);
        self.watch(cx, polled)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write_vectored(cx, bufs);
        self.watch(cx, polled)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    /// Closing a socket with unread input resets it, which can destroy an early error response (RFC 9112, section 9.6).
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.linger_until.is_none() {
            let closed = ready!(Pin::new(&mut self.inner).poll_shutdown(cx));
            (self.timeout, self.linger_until) = (LINGER_PAUSE, Some(Instant::now() + LINGER_TIMEOUT));
            ready!(self.watch(cx, Poll::Ready(closed)))?;
        }
        let mut discarded = [0; 16 << 10];
        while self.timer.is_some() && self.linger_until > Some(Instant::now()) {
            let mut buffer = ReadBuf::new(&mut discarded);
            if ready!(self.as_mut().poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn only_http2_connections_may_be_idle() {
        let timeout = Duration::from_millis(10);
        let starts: [(&[u8], bool); 4] = [
            (b"", false),
            (b"GET / HTTP/1.1\r\nhost: localhost\r\n", false),
            (&HTTP2_PREFACE[..20], false),
            (HTTP2_PREFACE, true),
        ];
        for (start, stays_open) in starts {
            let (mut client, server) = duplex(64);
            let mut server = IdleLimited::with_timeout(server, Arc::default(), timeout);
            for byte in start {
                client.write_u8(*byte).await.unwrap();
                server.read_u8().await.unwrap();
            }
            let read = tokio::time::timeout(5 * timeout, server.read_u8()).await;
            assert_eq!(read.is_err(), stays_open, "{start:?}");
            // The client reads nothing, so this write blocks.
            let written = tokio::time::timeout(5 * timeout, server.write_all(&[0; 100])).await;
            assert_eq!(written.is_err(), stays_open, "{start:?}");
        }
    }
}
