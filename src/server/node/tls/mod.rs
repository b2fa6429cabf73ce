//! A node's TLS certificate and trusted CAs, for clients and peers. The files are reloaded at run time; a reload does
//! not affect open connections.

mod dial;
mod error;
mod fault;
mod files;
mod principal;
mod renewal;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;

use super::config::TlsSection;
use crate::raft::transport::Dial;
pub use dial::dial_cluster;
pub use error::{FileError, HandshakeError, TlsError};
pub use files::AdvertisedAddresses;
use files::{Files, Loaded};
pub use principal::principal;
pub use renewal::{Watched, watch};

/// The kind of caller that a listener accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    Clients,
    Peers,
}

impl Callers {
    /// Returns the name of the setting that holds the CAs for these callers.
    fn trust(self) -> &'static str {
        match self {
            Callers::Clients => "tls.client_ca",
            Callers::Peers => "tls.peer_ca",
        }
    }
}

/// The node's certificate and trusted CAs.
pub struct Certificates {
    section: TlsSection,
    current: RwLock<Arc<Loaded>>,
}

impl std::fmt::Debug for Certificates {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificates")
            .field("section", &self.section)
            .finish_non_exhaustive()
    }
}

impl Certificates {
    /// Loads the certificates and key. Returns `None` if TLS is not configured. Errors name the offending file.
    pub fn load(section: &TlsSection) -> Result<Option<Arc<Self>>, TlsError> {
        if section.cert.is_none() || section.key.is_none() {
            return Ok(None);
        }
        let loaded = Loaded::new(section, Files::read(section)?)?;
        Ok(Some(Arc::new(Self {
            section: section.clone(),
            current: RwLock::new(Arc::new(loaded)),
        })))
    }

    fn current(&self) -> Arc<Loaded> {
        self.current.read().clone()
    }

    /// Uses `files` for new connections. Keeps the current certificate if the files are invalid, or if peers or clients
    /// would reject the new certificate but accept the current one.
    fn reload(&self, files: Files, called: &AdvertisedAddresses) -> Result<(), TlsError> {
        let loaded = Loaded::new(&self.section, files)?;
        if let Some(refused) = loaded.rejection(called)
            && self.current().rejection(called).is_none()
        {
            return Err(TlsError::WouldBeRejected { reason: refused });
        }
        *self.current.write() = Arc::new(loaded);
        Ok(())
    }

    /// Returns the validity period of the node's certificate.
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        self.current().own.validity
    }

    /// Returns why the node's certificate cannot work for peers that connect to `address` (`HOST:PORT`): a wrong name
    /// or key usage.
    pub fn peer_incompatibility(&self, address: &str) -> Option<String> {
        self.current().own.peer_incompatibility(address)
    }

    fn server(&self, callers: Callers) -> Option<Arc<ServerConfig>> {
        let current = self.current();
        match callers {
            Callers::Clients => Some(current.for_clients.clone()),
            Callers::Peers => current.for_peers.as_ref().map(|peers| peers.server.clone()),
        }
    }

    fn client(&self) -> Option<Arc<ClientConfig>> {
        self.current().for_peers.as_ref().map(|peers| peers.client.clone())
    }

    /// Returns the dialer for peer connections, if they use TLS.
    pub fn dial(self: &Arc<Self>) -> Option<Arc<dyn Dial>> {
        self.client()?;
        Some(Arc::new(dial::TlsDial(self.clone())))
    }

    /// Returns the acceptor for a listener, or `None` if the listener does not use TLS.
    pub fn acceptor(self: &Arc<Self>, callers: Callers) -> Option<Acceptor> {
        self.server(callers)?;
        Some(Acceptor {
            certificates: self.clone(),
            callers,
        })
    }
}

/// Performs the server side of TLS handshakes for a listener.
#[derive(Debug, Clone)]
pub struct Acceptor {
    certificates: Arc<Certificates>,
    callers: Callers,
}

impl Acceptor {
    /// Performs a handshake. An error explains the cause and which side must fix it.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> Result<TlsStream<S>, HandshakeError> {
        let config = self.certificates.server(self.callers);
        let config = config.ok_or(HandshakeError::NotConfigured)?;
        let accepted = tokio_rustls::TlsAcceptor::from(config).accept(stream).await;
        accepted.map_err(|error| HandshakeError::Tls {
            error,
            trust: self.callers.trust(),
        })
    }
}
