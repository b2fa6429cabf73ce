//! Keeps an edit of a bucket from deleting a lock that is held.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstem_protocol::kv::format::LockValue;
use mainstem_protocol::wire::losses::{Loss, of_edit};

use super::streams::StreamHandler;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::publish::buckets::is_bucket;
use crate::broker::read::reader::Step;
use crate::broker::{Consistency, ShardAccess};
use crate::model::{Sequence, micros};
use crate::wire::spec;
use crate::wire::v1::StreamSpec;

/// Number of each shard's newest sequences that are searched. A holder renews its lock five times per lease.
const SEARCHED_SEQUENCES: u64 = 200_000;
const STEP_MESSAGES: u64 = 4_096;
const STEP_BYTES: u64 = 1 << 20;

/// Returns whether a loss can delete the value of a lock before its lease ends.
fn endangers(loss: Loss, lease: Duration) -> bool {
    match loss {
        Loss::OlderThan(age_us) => age_us < micros(lease),
        Loss::BeyondBytes(_) | Loss::BeyondMessages(_) => true,
        Loss::Scheduled | Loss::BeyondHistory(_) | Loss::Compacted | Loss::Expired => false,
    }
}

impl StreamHandler {
    /// Rejects an update that could give a held lock a second holder. The update itself reports all other errors.
    pub(super) async fn check_held_locks(&self, wanted: &StreamSpec, paths: &[String]) -> Result<(), ServiceError> {
        let stream = self.broker.stream(&wanted.namespace, &wanted.name).ok();
        let Some(stream) = stream.filter(|stream| is_bucket(&stream.spec) && stream.written_elsewhere().is_none())
        else {
            return Ok(());
        };
        let new = spec::apply_mask(&stream.spec, wanted, paths);
        let losses = new.map_or(Vec::new(), |new| of_edit(&stream.spec, &new));
        let is_endangered = |lease: Duration| losses.iter().any(|loss| endangers(*loss, lease));
        if !is_endangered(Duration::MAX) {
            return Ok(());
        }
        for shard in self.broker.shards_of(&stream, &[])? {
            if let Some(lease) = self.held_leases(&shard).await?.find(|lease| is_endangered(*lease)) {
                let why = format!(
                    "limits: they could delete a lock that is held with a lease of {lease:?}; keep a maximum age of at least \
                     that lease and no size limit, or wait until the lock is released"
                );
                return Err(ServiceError::new(reason::BAD_SPEC, why));
            }
        }
        Ok(())
    }

    /// Returns the leases of the locks that are held in a shard.
    async fn held_leases(&self, shard: &ShardAccess) -> Result<impl Iterator<Item = Duration>, ServiceError> {
        let replicas = self.broker.replicas();
        let shard = replicas.ready(shard, Consistency::Linearizable).await?;
        let at = shard.positions();
        let first = Sequence::new(at.tail.get().saturating_sub(SEARCHED_SEQUENCES)).max(at.floor);
        let mut reader = replicas.reader(&shard, first, None);
        let (mut held, now_us) = (BTreeMap::new(), self.broker.clock().now_us());
        while reader.next() < at.tail {
            let delivery = match reader.step(STEP_MESSAGES, STEP_BYTES).await? {
                Step::Deliver(delivery) => delivery,
                Step::Skipped | Step::Truncated { .. } => continue,
                Step::AtTail(_) => break,
            };
            let age_us = now_us.saturating_sub(delivery.append_time.get());
            delivery.visit(|_, record| {
                match LockValue::decode(record.payload).filter(|lock| age_us < micros(lock.lease)) {
                    Some(lock) => held.insert(record.subject.to_owned(), lock.lease),
                    None => held.remove(record.subject),
                };
            })?;
        }
        Ok(held.into_values())
    }
}
