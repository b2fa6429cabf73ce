//! Sends a delivery together with the small batches that follow it.
//!
//! Each batch needs its own frame, because a frame has one append time. The frames share everything else: the checks of
//! the session, the memory reservation and the wake-up of the transport.

use futures_util::future::try_join_all;
use prost::Message as _;
use tokio::time::Instant;

use super::{End, Out, Output, Session, frame_of, response, unless_stalled};
use crate::ServiceError;
use crate::access::Rate;
use crate::broker::read::reader::Delivery;
use crate::outgoing::{FramePermit, Gate};
use crate::wire::v1;

/// Maximum memory of the frames that are queued together.
const GROUP_BYTES_MAX: u64 = 512 << 10;
/// Approximate memory of a queued frame without its batch and cursor.
const FRAME_BYTES: usize = 256;

impl Session {
    /// Returns the gate for a frame with the current cursor, which covers every shard.
    async fn gate(&mut self) -> Option<Gate<Result<v1::ReadSessionResponse, ServiceError>>> {
        let mut confirmations = Vec::new();
        for (_, reader) in &mut self.readers {
            confirmations.extend(reader.confirmation().await);
        }
        if confirmations.is_empty() {
            return None;
        }
        Some(Box::pin(async {
            Some(Err(try_join_all(confirmations).await.err()?.into()))
        }))
    }

    /// Sends a frame that has the current cursor, but no messages.
    pub(super) async fn send_position(&mut self, frame: Out, output: &Output) -> Result<(), End> {
        let gate = self.gate().await;
        unless_stalled(output, output.send_after(gate, vec![Ok(response(frame))], None)).await
    }

    /// Sends `first`, which the reader at `index` has just returned, and as many of that reader's prefetched batches as
    /// the credit, the rate limit's `burst` and `permit` allow. Returns the size of the batches.
    pub(super) async fn deliver(
        &mut self,
        index: usize,
        first: Delivery,
        burst: u64,
        permit: FramePermit,
        output: &Output,
    ) -> Result<u64, End> {
        let mut cursor = self.position();
        let (shard, reader) = &mut self.readers[index];
        let (mut messages, mut bytes) = (first.messages, first.batch.len() as u64);
        let first = frame_of(*shard, first, cursor.encode());
        let overhead = FRAME_BYTES + first.cursor.len();
        let first = response(Out::Batch(first));
        let mut memory = first.encoded_len();
        // Half of the remaining memory is for the batches, and half for their frames.
        let half = permit.bytes().min(GROUP_BYTES_MAX).saturating_sub(memory as u64) / 2;
        let rest = reader.take_prefetched(
            half as usize / overhead,
            self.credit.messages().saturating_sub(messages),
            self.credit.bytes().min(burst).saturating_sub(bytes).min(half),
        );
        let mut frames = Vec::with_capacity(1 + rest.len());
        frames.push(Ok(first));
        for (delivery, next) in rest {
            messages += delivery.messages;
            bytes += delivery.batch.len() as u64;
            memory += overhead + delivery.batch.len();
            (cursor.next[index].1, cursor.marks[index]) = (next, reader.epoch_token_at(next));
            frames.push(Ok(response(Out::Batch(frame_of(*shard, delivery, cursor.encode())))));
        }
        let gate = self.gate().await;
        self.credit.spend(messages, bytes);
        self.context.charge_session(Rate::Read, bytes);
        self.handler.broker.metrics().record_read(messages, bytes);
        self.account_ahead();
        let permit = unless_stalled(output, output.fit(permit, memory)).await?;
        output
            .send_after(gate, frames, Some(permit))
            .await
            .map_err(|_| End::Done)?;
        self.last_sent = Instant::now();
        Ok(bytes)
    }
}
