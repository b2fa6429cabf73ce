//! A node's host and ports.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

const CLIENT_PORT_DEFAULT: u16 = 7411;
const NATS_PORT_DEFAULT: u16 = 4222;
/// Number of consecutive ports that a node uses.
pub(super) const PORTS: u16 = 5;

/// A listener, with its offset from the client port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Client = 0,
    Peer = 1,
    Monitor = 2,
    Gateway = 3,
    Nats = 4,
    /// 9092 for the default client port.
    Kafka = 1_681,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum AddressError {
    #[error("{0:?} is not a host name or IP address; write one host per string, such as \"eu1\" or \"10.0.0.1\"")]
    Host(String),
    #[error("{0:?} is a wildcard address; write the address that other machines connect to")]
    Wildcard(String),
    #[error("{0:?} is not HOST or HOST:PORT, with a port from 1024 to 65531")]
    Port(String),
}

/// Validates a host name or IP address, and returns its canonical form.
pub(super) fn parse_host(text: &str) -> Result<String, AddressError> {
    if let Ok(ip) = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>() {
        if ip.is_unspecified() {
            return Err(AddressError::Wildcard(text.to_owned()));
        }
        return Ok(ip.to_string());
    }
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    };
    // A numeric last label indicates a mistyped IP address.
    let is_numeric = text.chars().rev().take_while(|c| *c != '.').all(|c| c.is_ascii_digit());
    if text.len() > 253 || is_numeric || !text.split('.').all(is_label) {
        return Err(AddressError::Host(text.to_owned()));
    }
    Ok(text.to_ascii_lowercase())
}

pub(super) struct Address {
    pub host: String,
    client_port: u16,
}

impl Address {
    pub fn parse(text: &str) -> Result<Self, AddressError> {
        let is_ipv6 = text.ends_with(']') || text.parse::<Ipv6Addr>().is_ok();
        let (host, client_port) = match text.rsplit_once(':') {
            Some((host, port)) if !is_ipv6 => {
                let port = port
                    .parse::<u16>()
                    .ok()
                    .filter(|port| (1024..=u16::MAX - PORTS + 1).contains(port));
                (host, port.ok_or_else(|| AddressError::Port(text.to_owned()))?)
            }
            _ => (text, CLIENT_PORT_DEFAULT),
        };
        Ok(Self {
            host: parse_host(host)?,
            client_port,
        })
    }

    /// Returns a node name that does not depend on the node's position in the file.
    pub fn default_name(&self) -> String {
        let host = if self.host.contains(':') {
            format!("ip-{}", self.host.replace(':', "-"))
        } else {
            self.host.clone()
        };
        if self.is_loopback() {
            format!("{host}-{}", self.client_port)
        } else {
            host
        }
    }

    fn loopback(&self) -> Option<IpAddr> {
        if self.host == "localhost" {
            return Some(Ipv4Addr::LOCALHOST.into());
        }
        self.host.parse::<IpAddr>().ok().filter(IpAddr::is_loopback)
    }

    pub fn is_loopback(&self) -> bool {
        self.loopback().is_some()
    }

    /// Returns whether two nodes would use the same loopback port, or the same machine's configuration directory.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        if self.is_loopback() {
            self.loopback() == other.loopback() && self.client_port.abs_diff(other.client_port) < PORTS
        } else {
            self.host == other.host
        }
    }

    fn port(&self, listener: Listener) -> u16 {
        if listener == Listener::Nats && self.client_port == CLIENT_PORT_DEFAULT {
            NATS_PORT_DEFAULT
        } else {
            let offset = listener as u16;
            self.client_port
                .checked_add(offset)
                .unwrap_or_else(|| self.client_port - offset)
        }
    }

    pub fn advertised(&self, listener: Listener) -> String {
        let (host, port) = (&self.host, self.port(listener));
        if host.contains(':') {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }

    pub fn bound(&self, listener: Listener) -> String {
        let ip: IpAddr = match self.loopback() {
            Some(ip) => ip,
            // The monitor listener has neither TLS nor authentication.
            None if listener == Listener::Monitor => Ipv4Addr::LOCALHOST.into(),
            None if self.host.contains(':') => Ipv6Addr::UNSPECIFIED.into(),
            None => Ipv4Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, self.port(listener)).to_string()
    }
}
