//! Status notifications for a systemd service with `Type=notify`; see sd_notify(3).

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets `systemctl start` return, and sets the line that `systemctl status` shows. Does nothing outside systemd.
pub(super) fn notify_started(status: &str) {
    if let Ok(socket) = std::env::var("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, &format!("READY=1\nSTATUS={status}"))
    {
        tracing::warn!(%error, socket, "cannot notify systemd");
    }
}

fn send(socket: &str, message: &str) -> io::Result<usize> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(SEND_TIMEOUT))?;
    sender.send_to_addr(message.as_bytes(), &address)
}
