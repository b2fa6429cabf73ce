//! Mirrored durability. The leader of each shard follows the tail of the standby's mirror, and commits it to the
//! shard's log, which releases the waiting acks and readers.
//!
//! Every replica therefore knows which messages clients may see. The Raft group never waits for the standby, so its
//! other shards are unaffected.
//!
//! A confirmation counts only as far as the epochs of both copies agree, so a promotion fences the old writer without a
//! lease or a clock. The mirror must also be complete, and have the latest edit of the options that the option table
//! marks as confirmed. For an interest stream, both its shard and its first shard, which decides after a promotion,
//! must have the writer's consumers.

mod changes;
pub(super) mod interest;
mod maintenance;
pub(super) mod report;
pub(super) mod settings;
mod steps;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::Gateway;
use crate::base::Tasks;
use crate::control::operations::LinkError;
use crate::control::view::{ShardPlace, StreamView};
use crate::leadership::Leadership;
use crate::machine::Epochs;
use crate::model::{Sequence, ShardId};
use crate::policy::MAX_REPORTED_FAILURES;
use crate::raft::ShardHandle;
use crate::retry::retry_until_cancelled;
use crate::wire::internal as pb;

/// A standby keeps up if it confirms each message within this time.
const LAG_LIMIT: Duration = Duration::from_secs(2);

/// Returns the sequence below which the standby that sent `frame` has the messages of the local copy. A promotion of the
/// standby starts a new epoch, so nothing that it stores afterwards counts.
pub fn confirmed_by(frame: pb::FollowFrame, stream: &StreamView, epochs: &Epochs, tail: Sequence) -> Sequence {
    if !settings::has_settings(&frame, stream) {
        return Sequence::FIRST;
    }
    let theirs = Sequence::new(frame.complete_tail).max(Sequence::FIRST);
    let common = epochs.common(tail, &Epochs::of(frame.epochs), theirs);
    let confirmed = common.unwrap_or(Sequence::FIRST);
    debug_assert!(
        confirmed <= theirs.min(tail),
        "a confirmation exceeds the tail of a copy"
    );
    confirmed
}

fn reports_request(stream: &StreamView, shard: u32) -> pb::FollowRequest {
    pb::FollowRequest {
        stream_id: stream.id.to_string(),
        shard,
        confirmations: true,
        probe: true,
        ..pb::FollowRequest::default()
    }
}

impl Gateway {
    fn streams_awaiting_standby(&self) -> Vec<Arc<StreamView>> {
        let mut streams = self.local.control.view().streams_with_standby();
        streams.retain(|stream| stream.awaits_standby() && stream.taken_over_by().is_none());
        streams
    }

    /// Runs a task for each shard with mirrored durability that this node leads, until cancelled.
    pub(super) async fn run_confirmations(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut running: BTreeMap<(ShardId, String), DropGuard> = BTreeMap::new();
        while !token.is_cancelled() {
            let (mut leadership, mut previous) = (Leadership::current(&self.local), std::mem::take(&mut running));
            for stream in self.streams_awaiting_standby() {
                for place in stream
                    .shards
                    .iter()
                    .filter(|place| leadership.leads(&self.local, place))
                {
                    let key = (place.shard, stream.spec.standby.clone());
                    let task = previous.remove(&key).unwrap_or_else(|| {
                        let ended = token.child_token();
                        let task = self.clone().confirm(stream.clone(), *place, ended.clone());
                        tasks.spawn(format!("standby {}", place.shard), task);
                        ended.drop_guard()
                    });
                    running.insert(key, task);
                }
            }
            drop(previous);
            token.run_until_cancelled(leadership.changed(&self.local)).await;
        }
    }

    async fn confirm(self: Arc<Self>, stream: Arc<StreamView>, place: ShardPlace, ended: CancellationToken) {
        let shard = || self.local.broker.groups().directory().get(place.shard);
        let failed = |problem| {
            if let Some(shard) = shard() {
                shard.standby.record_problem(problem);
            }
        };
        failed("it has not responded yet".to_owned());
        retry_until_cancelled(
            &self.links,
            &ended,
            |_| true,
            || self.confirm_once(&stream, place),
            failed,
        )
        .await;
        if let Some(shard) = shard() {
            shard.standby.clear();
        }
    }

    async fn confirm_once(&self, stream: &StreamView, place: ShardPlace) -> Result<(), LinkError> {
        let leader = self.local.broker.replicas().local_leader(place.shard);
        let (group, shard) = leader.ok_or("the shard's leader has changed")?;
        group.read_barrier().await?;
        self.await_consumers(stream, place, &shard).await?;
        let mut feed = self
            .links
            .open_feed(&stream.spec.standby, reports_request(stream, place.index))
            .await?;
        let mut interest = interest::MissingInterest::default();
        while shard.moved_to(group.id).is_none() {
            let mut frame = feed.next().await?;
            while let Some(Ok(later)) = feed.next().now_or_never() {
                frame = later;
            }
            let (epochs, tail) = shard.epochs();
            let limit = frame.interest.as_ref().map_or(tail, |theirs| {
                interest.limit(shard.positions().tail, &shard.consumers(), theirs)
            });
            let current = self
                .local
                .broker
                .view()
                .stream_of(place.shard)
                .ok_or("the stream was removed")?;
            // A new leader's catalog can be older than the shard, and name a standby that has been replaced.
            let is_outdated = current.revision < shard.positions().revision && current.rescued_revision == 0;
            if is_outdated || current.spec.standby != stream.spec.standby {
                return Err("the stream's settings have changed".into());
            }
            // A standby that lags can still name itself from an earlier turn.
            let is_announced = !frame.names_other_standby && current.standby_change.former.is_empty();
            let confirmed = if !is_announced || current.is_replacing_lost_standby() {
                Sequence::FIRST
            } else {
                confirmed_by(frame, &current, &epochs, tail).min(limit)
            };
            if shard.age_of(confirmed) < LAG_LIMIT {
                shard.standby.record_success();
            } else {
                shard.standby.record_problem(
                    "its mirror lacks recent messages, settings or consumers; `mainstem region status` there shows why"
                        .to_owned(),
                );
            }
            if confirmed > shard.positions().standby.confirmed {
                // Any node may hold acks.
                group.release_commit(None);
                let op = pb::group_command::Op::Confirm(pb::Confirm {
                    shard_id: place.shard.get(),
                    tail: confirmed.get(),
                    check: None,
                });
                group
                    .submit(self.local.broker.view().feature_level(), op)
                    .await?
                    .wait()
                    .await?;
            }
        }
        Err("the shard has moved".into())
    }

    /// Waits until the standby has the shard's consumers. A mirror that was created again receives them in parts, so it can
    /// have every message first. Comparing IDs is enough, because each part is newer than the edits that the former mirror
    /// has confirmed.
    async fn await_consumers(
        &self,
        stream: &StreamView,
        place: ShardPlace,
        shard: &ShardHandle,
    ) -> Result<(), LinkError> {
        let mut missing = shard.consumers();
        if missing.is_empty() {
            return Ok(());
        }
        let request = pb::FollowRequest {
            consumers: true,
            ..reports_request(stream, place.index)
        };
        let mut reports = self.links.open_feed(&stream.spec.standby, request).await?;
        while !missing.is_empty() {
            let Some(theirs) = reports.next().await?.interest else {
                break;
            };
            missing.retain(|status| {
                let id = status.consumer.id;
                let has_namesake = theirs.conflicts.iter().any(|name| name == status.name());
                shard.consumer(id).is_some() && theirs.ids.binary_search(&id).is_err() && !has_namesake
            });
            if let Some(first) = missing.first() {
                let problem = format!("its mirror is missing consumer {:?}", first.name());
                shard.standby.record_problem(problem);
            }
        }
        Ok(())
    }

    /// Returns the streams for which this node rejects publishes because of their standby.
    pub(super) fn standby_outages(&self) -> Vec<pb::PolicyFailure> {
        let outage = |place: &ShardPlace| {
            self.local
                .broker
                .groups()
                .directory()
                .get(place.shard)?
                .standby
                .outage()
        };
        let failures = self.streams_awaiting_standby().into_iter().filter_map(|stream| {
            let (mut reason, (namespace, name)) = (stream.shards.iter().find_map(outage)?, stream.key());
            let former = stream.announced_standby();
            if former != stream.spec.standby {
                reason +=
                    &format!("; it has not replaced {former} yet, so first make sure that {former} has not taken over");
            }
            let (cluster, cause) = (stream.spec.standby.clone(), pb::PolicyFailureCause::Standby.into());
            Some(pb::PolicyFailure {
                cluster,
                namespace,
                name,
                reason,
                cause,
            })
        });
        failures.take(MAX_REPORTED_FAILURES).collect()
    }
}
