//! The ports file, which tells scripts the addresses that a node has bound.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::config::Config;

/// Returns the URL at which a browser on this machine reaches the web console of a client listener.
pub(super) fn console_url(mut client: SocketAddr, has_tls: bool) -> String {
    if client.ip().is_unspecified() {
        client.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let scheme = if has_tls { "https" } else { "http" };
    format!("{scheme}://{client}/")
}

/// The bound addresses of a node, and its process id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    pub client: SocketAddr,
    pub monitor: SocketAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nats: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nats_monitor: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nats_websocket: Option<SocketAddr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kafka: Option<SocketAddr>,
    pub pid: u32,
}

impl Ports {
    /// Returns the URL of the web console, or `None` if the console is disabled.
    pub(super) fn console_url(&self, config: &Config) -> Option<String> {
        let url = || console_url(self.client, config.tls.cert.is_some());
        config.console.enabled.then(url)
    }

    /// Returns whether the node that wrote these ports is still running. `ours` are the ports that this process has
    /// bound.
    fn is_in_use(self, ours: Ports) -> bool {
        let is_bound = |address| {
            std::net::TcpListener::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        };
        self.client != ours.client && is_bound(self.client)
    }
}

fn read(path: &Path) -> Option<Ports> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

/// The ports file cannot be updated.
#[derive(Debug, thiserror::Error)]
pub enum PortsFileError {
    #[error("cannot remove the old ports file {}: {error}", path.display())]
    Remove { path: PathBuf, error: std::io::Error },
    #[error("cannot write the ports file {}: {error}", path.display())]
    Write { path: PathBuf, error: std::io::Error },
}

/// A ports file, which is removed on drop.
#[derive(Debug)]
pub struct PortsFile {
    path: PathBuf,
    ports: Ports,
}

impl PortsFile {
    /// Removes a stale ports file, so that scripts do not mistake its ports for the ports that this process has bound
    /// (`ours`). Keeps the file if the node that wrote it is still running. This node then either fails to start or
    /// overwrites the file when it is ready.
    pub fn clear(path: &Path, ours: Ports) -> Result<(), PortsFileError> {
        if read(path).is_some_and(|theirs| theirs.is_in_use(ours)) {
            return Ok(());
        }
        match std::fs::remove_file(path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(PortsFileError::Remove {
                path: path.to_owned(),
                error,
            }),
        }
    }

    /// Writes the file atomically, so that readers always find it complete.
    pub fn write(path: &Path, ports: Ports) -> Result<Self, PortsFileError> {
        let failed = |error: std::io::Error| PortsFileError::Write {
            path: path.to_owned(),
            error,
        };
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".{}.new", ports.pid));
        let new = path.with_file_name(name);
        let mut text = serde_json::to_vec(&ports).map_err(|error| failed(error.into()))?;
        text.push(b'\n');
        let written = std::fs::File::create(&new)
            .and_then(|mut file| file.write_all(&text))
            .and_then(|()| std::fs::rename(&new, path));
        if let Err(error) = written {
            let _ = std::fs::remove_file(&new);
            return Err(failed(error));
        }
        Ok(Self {
            path: path.to_owned(),
            ports,
        })
    }
}

impl Drop for PortsFile {
    fn drop(&mut self) {
        // Another node may have overwritten the file since.
        if read(&self.path).is_some_and(|now| now != self.ports) {
            return;
        }
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(%error, path = %self.path.display(), "cannot remove the ports file");
        }
    }
}
