//! Applies the settings of mirrored streams to their shards.
//!
//! A region failover changes the roles of many streams together. Each stream rejects publishes until its shards have
//! applied the change. These streams are updated concurrently, so that their log entries share fsyncs.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::join_all;

use super::{is_reconciled, report_updated_shards, update};
use crate::control::Control;
use crate::control::view::StreamView;
use crate::model::StreamId;

/// Maximum number of streams that are updated concurrently.
const CONCURRENT_UPDATES_MAX: usize = 64;

/// Updates the shards of active streams, and removes the streams that need no more work from `queue`.
pub(super) async fn update_copies(control: &Control, streams: &[Arc<StreamView>], queue: &mut BTreeSet<StreamId>) {
    for batch in streams.chunks(CONCURRENT_UPDATES_MAX) {
        join_all(batch.iter().map(|stream| update_copy(control, stream))).await;
    }
    for stream in streams.iter().filter(|stream| is_reconciled(control, stream)) {
        queue.remove(&stream.id);
    }
}

async fn update_copy(control: &Control, stream: &StreamView) {
    let updated = update(control, stream).await;
    if let Err(error) = updated.and(report_updated_shards(control, stream).await) {
        tracing::debug!(stream = %stream.spec.name, %error, "cannot reconcile the stream; retrying");
    }
}
