//! Keeps a finished session open until the client closes its side.
//!
//! A client that is still reading keeps sending credit, and that write fails once the call has ended. Some gRPC
//! libraries then drop the frames that the application has not read yet.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::ReadHandler;
use super::{Out, Output, end_if_stalled, response};
use crate::wire::v1;
use crate::{Input, drained};

/// The call ends after this long without a frame from the client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time that a stopping node waits for the client.
const STOPPING_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the `go_away` frame, if `away` is set, and discards the client's frames until the client closes its side.
pub(super) async fn until_closed(
    handler: &ReadHandler,
    input: &mut Input<v1::ReadSessionRequest>,
    output: &Output,
    away: Option<v1::ReadGoAway>,
) {
    let mut unsent = away.map(|away| response(Out::GoAway(away)));
    let closed = async {
        if let Some(frame) = unsent.clone() {
            let Ok(Ok(())) = timeout(IDLE_TIMEOUT, output.send(Ok(frame), None)).await else {
                return;
            };
            unsent = None;
        }
        while let Ok(Ok(Some(_))) = timeout(IDLE_TIMEOUT, input.message()).await {}
    };
    let mut draining = handler.admission.draining.clone();
    let stopping = async {
        drained(&mut draining).await;
        sleep(STOPPING_TIMEOUT).await;
    };
    let stalled = async {
        loop {
            sleep(super::IDLE_TIMEOUT).await;
            if let Err(end) = end_if_stalled(output) {
                return end;
            }
        }
    };
    tokio::select! {
        () = closed => {}
        () = stopping => {}
        () = output.closed() => {}
        end = stalled => if let super::End::Rejected(error) = end {
            // Queued frames were dropped, so the call must not end as if it were complete.
            return output.send_last(Err(*error));
        }
    }
    if let Some(frame) = unsent {
        output.send_last(Ok(frame));
    }
}
