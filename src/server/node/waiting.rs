//! Tells clients and supervisors why a node is waiting to join its cluster, or for its migration. During an ordinary
//! start, connections queue until the node serves them. A wait for other nodes has no upper bound, so clients are
//! rejected instead.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;

use super::engine::Context;
use super::systemd;
use crate::base::net::BoundedListener;
use crate::control::membership::WaitReason;
use crate::frontend::http::Monitor;

/// Maximum time to send an error to a NATS client.
const REJECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes each new reason to the readiness probe and to systemd. A waiting node counts as started, because the operator
/// may start its peers only after `systemctl start` has returned.
pub(super) async fn report(reason: &WaitReason, monitor: &Monitor) -> ! {
    let mut known = None::<String>;
    loop {
        let text = reason.next(known.as_deref()).await;
        monitor.set_start_status(&text);
        systemd::notify_started(&text);
        known = Some(text);
    }
}

/// Runs `join`, and rejects NATS clients while it waits.
pub(super) async fn reject_nats_during<T>(context: &Context, join: impl Future<Output = T>) -> T {
    let listeners = std::mem::take(&mut *context.nats.listeners.lock());
    let [clients, _, websocket] = &listeners;
    let http_status = "HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n\r\n";
    let joined = tokio::select! {
        joined = join => joined,
        never = reject_nats(clients.as_ref(), "", &context.wait_reason) => match never {},
        never = reject_nats(websocket.as_ref(), http_status, &context.wait_reason) => match never {},
    };
    *context.nats.listeners.lock() = listeners;
    joined
}

async fn reject_nats(listener: Option<&BoundedListener>, preamble: &str, reason: &WaitReason) -> ! {
    let Some(listener) = listener else {
        std::future::pending().await
    };
    reason.next(None).await;
    loop {
        let (mut connection, _) = listener.accept().await;
        // There is no INFO line, so that the client does not send its credentials on a connection without TLS.
        let error = format!("{preamble}-ERR '{}'\r\n", reason.get().unwrap_or_default());
        let _ = tokio::time::timeout(REJECT_TIMEOUT, connection.write_all(error.as_bytes())).await;
    }
}
