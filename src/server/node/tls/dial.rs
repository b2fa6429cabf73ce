//! Connects to other nodes over TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::files::host;
use super::{Callers, Certificates, fault, principal};
use crate::base::Principal;
use crate::raft::transport::{Dial, PeerStream};

/// Connect timeout for each IP address that a host name resolves to, except the last address.
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(400);
/// Buffer size for the bytes that a server sends before it receives a request.
const FIRST_BYTES: usize = 1_024;

/// Dials peers with the most recently loaded certificates.
#[derive(Debug)]
pub struct TlsDial(pub Arc<Certificates>);

impl Dial for TlsDial {
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let (certificates, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            let stream = connect(&address).await?;
            handshake_boxed(&certificates, &address, stream).await
        })
    }

    fn dial_at(&self, address: &str, at: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let (certificates, address) = (self.0.clone(), address.to_owned());
        Box::pin(async move {
            let stream = TcpStream::connect(at).await?;
            handshake_boxed(&certificates, &address, stream).await
        })
    }
}

/// Resolves `address` and connects to the first result that accepts.
async fn connect(address: &str) -> io::Result<TcpStream> {
    let mut all: Vec<_> = lookup_host(address).await?.collect();
    let last = all.pop();
    let last = last.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address"))?;
    for at in all {
        if let Ok(Ok(stream)) = tokio::time::timeout(ADDRESS_TIMEOUT, TcpStream::connect(at)).await {
            return Ok(stream);
        }
    }
    TcpStream::connect(last).await
}

/// Connects to a node of another cluster, and checks that its certificate contains `uri`.
pub async fn dial_cluster(certificates: &Certificates, address: &str, uri: &str) -> io::Result<Box<dyn PeerStream>> {
    let stream = connect(address).await?;
    let stream = handshake(certificates, address, stream).await.map_err(|error| {
        if !fault::is_plaintext(&error) {
            return explained(error);
        }
        let advice = "check that the address is the other cluster's `gateway.listen`, not its client port, and that \
            `gateway.cert` is set there";
        io::Error::new(error.kind(), format!("{}: {advice}", explained(error)))
    })?;
    let shown = stream.stream.get_ref().1.peer_certificates();
    let shown = shown.and_then(|chain| principal(chain.first()?));
    let names = match shown {
        Some(Principal::Certificate { names, .. }) => names,
        Some(Principal::Anonymous | Principal::Cluster { .. }) | None => Vec::new(),
    };
    if names.iter().any(|name| name == uri) {
        Ok(Box::new(stream))
    } else {
        // Use the same error kind as a failed handshake.
        Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!(
                "the remote certificate is for {}, and does not contain the URI {uri}",
                names.join(", ")
            ),
        ))
    }
}

fn explained(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), fault::explain(&error, Callers::Peers.trust()))
}

async fn handshake_boxed(
    certificates: &Certificates,
    address: &str,
    stream: TcpStream,
) -> io::Result<Box<dyn PeerStream>> {
    Ok(Box::new(
        handshake(certificates, address, stream).await.map_err(explained)?,
    ))
}

async fn handshake(certificates: &Certificates, address: &str, stream: TcpStream) -> io::Result<PrefixedStream> {
    stream.set_nodelay(true)?;
    let name = ServerName::try_from(host(address).to_owned()).map_err(io::Error::other)?;
    let config = certificates.client();
    let config = config.ok_or_else(|| io::Error::other("TLS between nodes is not configured"))?;
    let mut stream = TlsConnector::from(config).connect(name, stream).await?;
    // In TLS 1.3, the client's handshake finishes before the server has verified the client certificate. Wait for the
    // server's first bytes to confirm that it accepted the certificate.
    let mut first = Vec::with_capacity(FIRST_BYTES);
    if stream.read_buf(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(PrefixedStream { first, at: 0, stream })
}

/// A TLS stream that first replays the bytes that were already read from it.
struct PrefixedStream {
    first: Vec<u8>,
    at: usize,
    stream: TlsStream<TcpStream>,
}

impl AsyncRead for PrefixedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let left = &self.first[self.at..];
        if left.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let taken = left.len().min(buf.remaining());
        buf.put_slice(&left[..taken]);
        self.at += taken;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for PrefixedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
