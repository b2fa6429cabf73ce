//! TLS of a node: its certificate for clients and other nodes, and the authorities that it trusts. They are read again
//! while it runs; open connections stay as they are.

mod dial;
mod fault;
mod files;
mod principal;
mod renewal;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::RwLock;
use rustls::{ClientConfig, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::server::TlsStream;

use super::config::TlsSection;
use crate::raft::transport::Dial;
pub use dial::dial_cluster;
pub use files::CalledAt;
use files::{Files, Loaded};
pub use principal::principal;
pub use renewal::{Watched, watch};

/// The kind of clients of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Callers {
    Clients,
    Peers,
}

impl Callers {
    /// The setting with the authorities that are trusted for them.
    fn trust(self) -> &'static str {
        match self {
            Callers::Clients => "tls.client_ca",
            Callers::Peers => "tls.peer_ca",
        }
    }
}

/// The node's certificate and trusted authorities.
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
    /// Reads certificates and key; none if TLS is not configured. The text of an error names the file.
    pub fn load(section: &TlsSection) -> Result<Option<Arc<Self>>, String> {
        if section.cert.is_none() || section.key.is_none() {
            return Ok(None);
        }
        // One process-wide choice, so that no other crate's default interferes. If it is already set, it is the same
        // one.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let loaded = Loaded::new(section, Files::read(section)?)?;
        Ok(Some(Arc::new(Self {
            section: section.clone(),
            current: RwLock::new(Arc::new(loaded)),
        })))
    }

    fn current(&self) -> Arc<Loaded> {
        self.current.read().clone()
    }

    /// Uses the present files for new connections. An error leaves everything unchanged, also if other sides would
    /// refuse the new certificate but accept the one in use.
    fn renew(&self, files: Files, called: &CalledAt) -> Result<(), String> {
        let loaded = Loaded::new(&self.section, files)?;
        if let Some(refused) = loaded.refused(called)
            && self.current().refused(called).is_none()
        {
            return Err(refused);
        }
        *self.current.write() = Arc::new(loaded);
        Ok(())
    }

    /// The start and end of the validity of the node's own certificate.
    pub fn validity(&self) -> (SystemTime, SystemTime) {
        self.current().own.validity
    }

    /// A permanent fault of the node's own certificate, if other nodes connect to it at `address`, HOST:PORT.
    pub fn unfit_for_peers(&self, address: &str) -> Option<String> {
        self.current().own.unfit_for_peers(address)
    }

    fn server(&self, callers: Callers) -> Option<Arc<ServerConfig>> {
        let current = self.current();
        match callers {
            Callers::Clients => Some(current.for_clients.clone()),
            Callers::Peers => current.for_peers.as_ref().map(|peers| peers.called.clone()),
        }
    }

    fn client(&self) -> Option<Arc<ClientConfig>> {
        self.current().for_peers.as_ref().map(|peers| peers.calling.clone())
    }

    /// How to connect to peers, if nodes use TLS with each other.
    pub fn dial(self: &Arc<Self>) -> Option<Arc<dyn Dial>> {
        self.client()?;
        Some(Arc::new(dial::TlsDial(self.clone())))
    }

    /// The acceptor for a listener; none if its clients do not use TLS.
    pub fn acceptor(self: &Arc<Self>, callers: Callers) -> Option<Acceptor> {
        self.server(callers)?;
        Some(Acceptor {
            certificates: self.clone(),
            callers,
        })
    }
}

/// Performs handshakes with the clients of a listener.
#[derive(Debug, Clone)]
pub struct Acceptor {
    certificates: Arc<Certificates>,
    callers: Callers,
}

impl Acceptor {
    /// The text of an error names the fault of the client or of this node.
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> Result<TlsStream<S>, String> {
        let config = self.certificates.server(self.callers);
        let config = config.ok_or("TLS is not configured")?;
        let accepted = tokio_rustls::TlsAcceptor::from(config).accept(stream).await;
        accepted.map_err(|error: io::Error| fault::explain(&error, self.callers.trust()))
    }
}
