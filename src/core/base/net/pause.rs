//! Closes a listener's connections after a process pause.
//!
//! A request that was sent during a pause can overwrite what its client has since written through another node. Such a
//! request can be read at any time after the pause, because it may wait behind other input or for a TCP retransmission.
//! Only a connection that was opened after the pause is known to have none.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::task::Context;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::is_per_connection_error;
use crate::base::clock::{CHECK_INTERVAL, Clock};

/// Exceeds the length of any accept queue, and ends the discarding if clients keep connecting.
const DISCARDED_MAX: usize = 1 << 16;

/// The state of a listener.
pub(super) struct PauseWatch {
    clock: Clock,
    /// When the accept queue was last discarded, and the token that closes the connections accepted since then.
    current: Mutex<(Instant, CancellationToken)>,
}

impl PauseWatch {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            current: Mutex::new((Instant::now(), CancellationToken::new())),
        }
    }

    /// Accepts a connection, and checks for pauses while it waits. This method is cancel safe.
    pub(super) async fn accept(&self, listener: &TcpListener) -> io::Result<(TcpStream, SocketAddr)> {
        loop {
            self.close_stale(listener)?;
            if let Ok(accepted) = tokio::time::timeout(CHECK_INTERVAL, listener.accept()).await {
                return accepted;
            }
        }
    }

    fn close_stale(&self, listener: &TcpListener) -> io::Result<()> {
        let mut current = self.current.lock();
        if !self.clock.paused_since(current.0) {
            return Ok(());
        }
        current.1.cancel();
        let started = Instant::now();
        // Tokio's readiness can lag behind the accept queue. The duplicate is non-blocking too.
        let queue = std::net::TcpListener::from(listener.as_fd().try_clone_to_owned()?);
        for _ in 0..DISCARDED_MAX {
            match queue.accept() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if !is_per_connection_error(&error) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        *current = (started, CancellationToken::new());
        let address = listener.local_addr()?;
        tracing::warn!(%address, "closed the listener's connections and discarded their input, because the process was paused");
        Ok(())
    }

    /// Returns the guard for the connection that was just accepted.
    pub(super) fn guard(&self) -> PauseGuard {
        let current = self.current.lock();
        // With a child token, the reads of different connections share no lock.
        let token = current.1.child_token();
        PauseGuard {
            clock: self.clock.clone(),
            since: current.0,
            closed: Box::pin(token.clone().cancelled_owned()),
            token,
        }
    }
}

/// The state of a connection.
#[derive(Debug)]
pub(super) struct PauseGuard {
    clock: Clock,
    since: Instant,
    token: CancellationToken,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl PauseGuard {
    pub(super) fn token(&self) -> CancellationToken {
        self.token.clone()
    }

    /// Returns whether a read must fail. A pending read is woken after a pause, because an idle client would otherwise
    /// lose the next message that it sends.
    pub(super) fn is_stale(&mut self, cx: &mut Context<'_>, has_read: bool) -> bool {
        if has_read {
            self.clock.paused_since(self.since)
        } else {
            self.closed.as_mut().poll(cx).is_ready()
        }
    }
}
