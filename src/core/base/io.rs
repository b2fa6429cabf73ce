//! Network connections, with or without TLS.

use tokio::io::{AsyncRead, AsyncWrite};

/// A connection to a peer or a client.
pub trait PeerStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> PeerStream for S {}
