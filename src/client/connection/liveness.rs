//! Detection of unresponsive servers.
//!
//! TCP is slow to detect a dead connection, and a paused process keeps its connections open. If a response is overdue,
//! the client therefore sends a small probe request to check that the server is alive.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Code, Response, Status, Streaming};

use super::{Channel, Connection};
use crate::error::{ClientError, reason};
use crate::wire::v1;
use crate::wire::v1::server_service_client::ServerServiceClient;

/// How long a retryable call waits before probing the server. The probe has the same timeout.
pub(crate) const CALL_PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long to wait before probing the server during a call that is known to be slow, or in a publish session with
/// unacknowledged batches. The delay is long enough to ride out a brief stall of the leader, such as a live VM
/// migration.
pub(crate) const BUSY_PROBE_DELAY: Duration = Duration::from_secs(4);
/// How long a read session may be idle before the server is probed. The server sends a heartbeat every 5 s.
pub(crate) const READER_PROBE_DELAY: Duration = Duration::from_secs(6);
/// A read session that receives no frame for this long is considered stalled, for example on a hung disk, even if its
/// server responds to probes.
pub(crate) const SESSION_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a busy server may take to respond to a probe.
const BUSY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether the server responds to a probe on this connection.
async fn is_responsive(channel: Channel, time: Duration) -> bool {
    let mut client = ServerServiceClient::new(channel);
    let request = client.get_server_info(v1::GetServerInfoRequest {});
    tokio::time::timeout(time, request).await.is_ok()
}

fn unresponsive(time: Duration) -> Status {
    Status::unavailable(format!("the server did not respond within {time:?}"))
}

/// Returns the error for a read session that exceeded [`SESSION_STALL_TIMEOUT`].
pub(crate) fn session_stalled() -> Status {
    Status::unavailable(format!(
        "the server is reachable, but the session has received nothing for {SESSION_STALL_TIMEOUT:?}"
    ))
}

/// Runs a call, aborting it early if the server fails a probe so that another server can be tried.
pub(super) async fn with_liveness_check<T>(
    channel: Channel,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<Response<T>, Status> {
    tokio::pin!(call);
    let (mut timeout, mut time) = (CALL_PROBE_DELAY, CALL_PROBE_DELAY);
    loop {
        if let Ok(response) = tokio::time::timeout(timeout, &mut call).await {
            return response;
        }
        tokio::select! {
            biased;
            response = &mut call => return response,
            responded = is_responsive(channel.clone(), time) => if !responded {
                return Err(unresponsive(timeout + time));
            }
        }
        // The server is alive, so the call is merely slow.
        (timeout, time) = (BUSY_PROBE_DELAY, BUSY_PROBE_TIMEOUT);
    }
}

impl Connection {
    /// Runs a step of opening a session. If there are other addresses to try, fails as soon as the server fails a probe,
    /// so that the nodes of a lost region do not each cost a call timeout.
    pub(crate) async fn unless_unresponsive<T>(
        &self,
        channel: Channel,
        opening: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        if self.address_count() == 1 {
            return opening.await;
        }
        let unresponsive = async {
            tokio::time::sleep(CALL_PROBE_DELAY).await;
            while is_responsive(channel.clone(), BUSY_PROBE_TIMEOUT).await {
                tokio::time::sleep(BUSY_PROBE_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            opened = opening => opened,
            () = unresponsive => {
                let message = format!("the server did not respond within {BUSY_PROBE_TIMEOUT:?}");
                Err(ClientError::local(Code::Unavailable, reason::CONNECTION_LOST, message))
            }
        }
    }
}

/// The receiving half of a session, with liveness checks.
pub(crate) struct Inbox<T> {
    frames: Streaming<T>,
    channel: Channel,
    /// When the wait for the next frame started.
    waiting_since: Option<Instant>,
    /// The probe in flight, which yields whether the server responded.
    probe: Option<JoinHandle<bool>>,
}

impl<T> fmt::Debug for Inbox<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inbox")
            .field("due", &self.waiting_since)
            .finish_non_exhaustive()
    }
}

impl<T: Send + 'static> Inbox<T> {
    /// Wraps the frames of a session. Probes are sent on `channel`.
    pub(crate) fn new(frames: Streaming<T>, channel: Channel) -> Self {
        Self {
            frames,
            channel,
            waiting_since: None,
            probe: None,
        }
    }

    /// Returns the next frame, or `None` at the end of the session. If no frame arrives within `timeout`, the server is
    /// probed. This method is cancel safe.
    pub(crate) async fn message(&mut self, timeout: Option<Duration>) -> Result<Option<T>, Status> {
        let Some(timeout) = timeout else {
            (self.waiting_since, self.probe) = (None, None);
            return self.frames.message().await;
        };
        loop {
            let due = *self.waiting_since.get_or_insert_with(Instant::now) + timeout;
            let probe = &mut self.probe;
            let is_probing = probe.is_some();
            let probe_result = async {
                match probe {
                    Some(task) => task.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                frame = self.frames.message() => {
                    (self.waiting_since, self.probe) = (None, None);
                    return frame;
                }
                responded = probe_result => {
                    (self.waiting_since, self.probe) = (None, None);
                    if !responded.unwrap_or(false) {
                        return Err(unresponsive(timeout + BUSY_PROBE_TIMEOUT));
                    }
                }
                () = tokio::time::sleep_until(due), if !is_probing => {
                    self.probe = Some(tokio::spawn(is_responsive(self.channel.clone(), BUSY_PROBE_TIMEOUT)));
                }
            }
        }
    }
}
