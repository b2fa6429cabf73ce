//! Detection of unresponsive servers.
//!
//! TCP is slow to detect a dead connection, and a paused process keeps its connections open. If a response is overdue,
//! the client therefore sends a small probe request to check that the server is alive.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::{Code, Status, Streaming};

use super::renewal::Renewer;
use super::{Channel, Connection};
use crate::error::{ClientError, reason};
use crate::wire::v1;
use crate::wire::v1::server_service_client::ServerServiceClient;

/// How long a retryable call waits before probing the server. The probe has the same timeout.
pub(crate) const CALL_PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long a call or a publish session waits for a response before it probes the server. Together with
/// [`BUSY_PROBE_TIMEOUT`], it leaves time to reach another node within 6 s of a freeze.
pub(crate) const BUSY_PROBE_DELAY: Duration = Duration::from_millis(1_500);
/// How long a read session may be idle before the server is probed.
pub(crate) const READER_PROBE_DELAY: Duration = Duration::from_secs(2);
/// A read session that receives no frame for this long is considered stalled, for example on a hung disk, even if its
/// server responds to probes.
pub(crate) const SESSION_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a busy server may take to respond to a probe.
const BUSY_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a probe may wait behind other data on its connection, if the server responds on a new connection.
const CONGESTED_PROBE_TIMEOUT: Duration = Duration::from_secs(7);

/// The probes of one server, which all calls and sessions of a client share.
#[derive(Debug, Default)]
pub(super) struct Probes {
    last_response: Mutex<Option<Instant>>,
    in_flight: tokio::sync::Mutex<()>,
}

impl Probes {
    fn response_after(&self, since: Instant) -> Option<Instant> {
        self.last_response.lock().filter(|at| *at > since)
    }
}

/// Sends a probe. Returns `false` if the connection fails. A rejection is a response.
fn probe(channel: Channel) -> BoxFuture<'static, bool> {
    Box::pin(async move {
        let mut client = ServerServiceClient::new(channel);
        match client.get_server_info(v1::GetServerInfoRequest::default()).await {
            Ok(_) => true,
            Err(status) => std::error::Error::source(&status).is_none(),
        }
    })
}

/// Returns `false` if the server is silent. A broken connection does not count, because it fails its calls itself.
async fn is_responsive(channel: Channel) -> bool {
    let started = Instant::now();
    let has_responded = || channel.probes.response_after(started).is_some();
    let response = async {
        // Wait for a probe in flight, but not for long, because its connection may be congested or dead.
        let _in_flight = timeout(CALL_PROBE_DELAY, channel.probes.in_flight.lock()).await;
        if !has_responded() && probe(channel.clone()).await {
            *channel.probes.last_response.lock() = Some(Instant::now());
        }
    };
    let silent = async {
        sleep(CALL_PROBE_DELAY).await;
        let deadline = Instant::now() + (BUSY_PROBE_TIMEOUT - CALL_PROBE_DELAY);
        if timeout_at(deadline, probe(channel.reconnected())).await == Ok(true) || has_responded() {
            sleep(CONGESTED_PROBE_TIMEOUT).await;
        }
        sleep_until(deadline).await;
    };
    tokio::select! {
        biased;
        () = response => true,
        () = silent => false,
    }
}

/// Waits until `delay` has passed since `since` and since the server's last response to a probe. The delay has jitter,
/// so that one probe serves all the calls and sessions that wait for a server.
async fn probe_due(channel: &Channel, mut since: Instant, delay: Duration) {
    loop {
        sleep_until(since + delay.mul_f64(rand::random_range(0.8..1.0))).await;
        let Some(at) = channel.probes.response_after(since) else {
            return;
        };
        since = at;
    }
}

/// Probes the server repeatedly, and completes when it is silent. Boxed, to keep the futures of all calls small.
fn silence(channel: &Channel, mut delay: Duration) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        loop {
            probe_due(channel, Instant::now(), delay).await;
            if !is_responsive(channel.clone()).await {
                return;
            }
            delay = BUSY_PROBE_DELAY;
        }
    })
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

/// Runs a call, aborting it if the server is silent. If the call `can_move` to another server, a mistake is cheap, so
/// the first probe has a short timeout.
pub(super) async fn with_liveness_check<T>(
    channel: &Channel,
    can_move: bool,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let silent = async {
        if can_move {
            sleep(CALL_PROBE_DELAY).await;
            if timeout(CALL_PROBE_DELAY, probe(channel.clone())).await.is_err() {
                return 2 * CALL_PROBE_DELAY;
            }
        }
        silence(channel, BUSY_PROBE_DELAY).await;
        BUSY_PROBE_TIMEOUT
    };
    tokio::select! {
        biased;
        response = call => response,
        time = silent => Err(unresponsive(time)),
    }
}

impl Connection {
    /// Probes a server that is not known to work, before it gets a request that cannot be retried. The kernel of a
    /// frozen server still accepts connections, and the outcome of the request would be unknown.
    pub(super) async fn check_before_sending(&self, index: usize, channel: &Channel) -> Result<(), ClientError> {
        let address = self.address(index);
        let has_failed = address.failed.lock().is_some();
        if !has_failed && self.accepted.lock().contains(&address.name) {
            return Ok(());
        }
        let limit = BUSY_PROBE_TIMEOUT.min(self.config.connect_limit());
        timeout(limit, probe(channel.clone())).await.map(drop).map_err(|_| {
            let message = format!("{} did not respond within {limit:?}", address.name);
            ClientError::local(Code::Unavailable, reason::UNREACHABLE, message)
        })
    }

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
        tokio::select! {
            biased;
            opened = opening => opened,
            () = silence(&channel, CALL_PROBE_DELAY) => {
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
    _renewer: Option<Renewer>,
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
            _renewer: Renewer::start(&channel),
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
            let frame = self.frames.message().await;
            return frame.map_err(|status| self.channel.retryable_if_rotated(status));
        };
        loop {
            let since = *self.waiting_since.get_or_insert_with(Instant::now);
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
                    return frame.map_err(|status| self.channel.retryable_if_rotated(status));
                }
                responded = probe_result => {
                    (self.waiting_since, self.probe) = (None, None);
                    if !responded.unwrap_or(false) {
                        return Err(unresponsive(timeout + BUSY_PROBE_TIMEOUT));
                    }
                }
                () = probe_due(&self.channel, since, timeout), if !is_probing => {
                    self.probe = Some(tokio::spawn(is_responsive(self.channel.clone())));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::MockServer;

    #[tokio::test]
    async fn sessions_that_are_due_together_share_one_probe() {
        let server = MockServer::start(1).await;
        let client = server.client();
        let started = Instant::now();
        let checks = (0..20).map(|_| is_responsive(client.connection.channel(0).expect("a good address")));
        let results = futures_util::future::join_all(checks).await;
        // On a stalled machine, each session rightly probes its own connection.
        if started.elapsed() < CALL_PROBE_DELAY {
            assert_eq!(results, [true; 20]);
            assert_eq!(server.state.lock().info_requests, 1);
        }
    }
}
