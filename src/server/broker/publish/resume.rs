//! Finds the producer sequences that a resuming producer has already used.
//!
//! Reading the shard's state is not sufficient, because a batch from the producer's previous session may still be in
//! flight. The query therefore goes through the publish queue and the Raft log, behind any such batch.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::Publishes;
use super::item::{Item, Outcome, QUERY_SEQUENCE, ReplyTo};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::control::view::StreamView;
use crate::error::PublishError;
use crate::machine::{ItemOutcome, PublishRejection};
use crate::model::GroupId;
use crate::wire::internal as pb;

/// Time to wait for further shards after the first one has responded, if a partial result is allowed.
const REMAINING_SHARDS_TIMEOUT: Duration = Duration::from_secs(1);

/// The producer sequences that a producer has used under one producer epoch.
#[derive(Debug, Default)]
pub struct UsedSequences {
    /// The last producer sequence used in each shard, by shard index. Shards that the producer has not written to are
    /// omitted.
    pub used: BTreeMap<u32, u64>,
    /// Shards that did not respond.
    pub unanswered: Vec<u32>,
}

impl Publishes {
    /// Returns the last producer sequence that a producer has used in each shard under the producer epoch `epoch`.
    ///
    /// On return, every batch that the producer had in flight on this node or at the shard leaders is either stored or
    /// rejected. Fails if a shard has seen the producer with a higher epoch. Unless `allow_partial` is set, also fails
    /// if a shard does not respond.
    #[boxed]
    pub async fn producer_sequences(
        &self,
        stream: &StreamView,
        producer_id: u64,
        epoch: u64,
        allow_partial: bool,
    ) -> Result<UsedSequences, PublishError> {
        let shards = self.replicas.shards_of(stream, &[])?;
        let (channel, mut responses) = mpsc::channel(shards.len().max(1));
        let submitted = Instant::now();
        for (access, tag) in shards.iter().zip(0..) {
            let permit = self.memory.try_acquire(0).ok_or(PublishError::Overloaded {
                what: "memory for publishes",
            })?;
            let query = pb::PublishItem {
                stream_revision: stream.revision.get(),
                producer: Some(pb::ProducerStamp {
                    producer_id,
                    epoch,
                    sequence: QUERY_SEQUENCE,
                }),
                ..pb::PublishItem::default()
            };
            self.submit(access, Item::new(query, permit, ReplyTo::new(tag, submitted, &channel)));
        }
        drop(channel);
        let mut found = UsedSequences {
            used: BTreeMap::new(),
            unanswered: shards.iter().map(|access| access.place.index).collect(),
        };
        let mut unavailable = None;
        for _ in &shards {
            // Once one shard has responded, do not wait long for shards that have no leader.
            let is_enough = allow_partial && found.unanswered.len() < shards.len();
            let timeout = if is_enough {
                REMAINING_SHARDS_TIMEOUT
            } else {
                Duration::MAX
            };
            let Ok(answer) = tokio::time::timeout(timeout, responses.recv()).await else {
                break;
            };
            let (tag, outcome) = answer.ok_or(PublishError::Stopping)?;
            let access = usize::try_from(tag).ok().and_then(|tag| shards.get(tag));
            let access = access.ok_or(PublishError::Stopping)?;
            let place = access.place;
            match last_used(place.group, submitted, outcome) {
                Ok(last) => {
                    if last.is_some() && stream.spec.is_mirrored() {
                        self.await_standby(access)
                            .await
                            .map_err(|error| PublishError::Standby {
                                why: error.to_string(),
                                may_be_stored: false,
                            })?;
                    }
                    found.used.extend(last.map(|last| (place.index, last)));
                    found.unanswered.retain(|index| *index != place.index);
                }
                Err(error) if allow_partial && is_unavailable(&error) => unavailable = Some(error),
                Err(error) => return Err(error),
            }
        }
        match unavailable {
            Some(error) if found.unanswered.len() == shards.len() => Err(error),
            Some(_) | None => Ok(found),
        }
    }

    /// Waits until the standby has every stored batch, because a producer may treat a used sequence as acknowledged.
    async fn await_standby(&self, access: &crate::ShardAccess) -> Result<(), crate::error::ReadError> {
        let access = self.replicas.ready(access, crate::Consistency::Linearizable).await?;
        self.replicas.confirmed(&access, access.positions().tail).await
    }
}

/// Returns `true` if the shard is temporarily unavailable.
fn is_unavailable(error: &PublishError) -> bool {
    matches!(
        error,
        PublishError::NoLeader { .. } | PublishError::NoQuorum { .. } | PublishError::Propose(_)
    ) && error.retry_class() == RetryClass::DidNotHappen
}

/// Extracts the last used producer sequence from a shard's response to the query. The query changes no state, so it is
/// safe to retry if its outcome is unknown.
fn last_used(group: GroupId, submitted: Instant, outcome: Outcome) -> Result<Option<u64>, PublishError> {
    let no_answer = || PublishError::NoLeader {
        group,
        waited: submitted.elapsed(),
    };
    match outcome {
        Ok(ItemOutcome::Rejected(PublishRejection::OutOfOrder { expected })) => {
            Ok(expected.checked_sub(1).filter(|last| *last > 0))
        }
        Ok(ItemOutcome::Rejected(PublishRejection::UnknownProducer)) => Ok(None),
        Ok(ItemOutcome::Rejected(refusal)) => Err(PublishError::Refused(refusal)),
        Ok(ItemOutcome::Stored(_) | ItemOutcome::AllDuplicates(_)) => Err(no_answer()),
        Err(PublishError::Unconfirmed { group, reach }) => Err(PublishError::NoQuorum { group, reach }),
        Err(e) if e.retry_class() == RetryClass::MayHaveHappened => Err(no_answer()),
        Err(e) => Err(e),
    }
}
