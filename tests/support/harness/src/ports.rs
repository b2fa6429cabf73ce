//! Reserves loopback ports against all other processes.
//!
//! A port that a stopped node has released could be assigned to another test. The node could then not restart, and its
//! clients and peers would reach the wrong cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;

use tokio::net::TcpSocket;

/// Requests any free port.
pub const ANY_PORT: &str = "127.0.0.1:0";

/// A socket that is bound but does not listen. Until it is dropped, the kernel assigns its port to no other socket. A
/// server can still bind the port explicitly, and connections are refused while none does.
pub struct ReservedPort(TcpSocket);

impl ReservedPort {
    pub fn any() -> Self {
        Self::bind(0).expect("a port is free")
    }

    /// Reserves `count` consecutive ports in `range`, which should be below the ephemeral ports.
    pub fn consecutive(range: Range<u16>, count: u16) -> Vec<Self> {
        (range.start..=range.end - count)
            .step_by(count.into())
            .find_map(|first| (first..first + count).map(Self::bind).collect())
            .expect("enough ports are free")
    }

    fn bind(port: u16) -> Option<Self> {
        let socket = TcpSocket::new_v4().unwrap();
        // Bind before allowing reuse, so that two reservations of one port conflict.
        socket.bind((Ipv4Addr::LOCALHOST, port).into()).ok()?;
        socket.set_reuseaddr(true).unwrap();
        Some(Self(socket))
    }

    pub fn address(&self) -> SocketAddr {
        self.0.local_addr().unwrap()
    }
}
