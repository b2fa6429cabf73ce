//! The catalog leader's work for mirrored durability: it raises the streams that a policy selects, restores lowered
//! streams, changes standbys, and removes former copies that are no longer needed. It never lowers a level.
//!
//! A change of the standby has three steps, so that the cluster that the mirrors name has every acknowledged message:
//!
//! 1. Acks wait for the old standby until the new one confirms the acknowledged messages in time.
//! 2. The writer stops accepting the old standby's confirmations, and waits until the new one has all of those
//!    messages.
//! 3. The writer announces the new standby, whose confirmations count once it has received the announcement.
//!
//! Before steps 2 and 3, the old standby must state that it has not taken over, unless it has been unavailable since
//! the request.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::time::timeout;

use super::settings::has_settings;
use super::steps::{self, Level, Step};
use super::{LAG_LIMIT, confirmed_by, reports_request};
use crate::Gateway;
use crate::broker::ShardAccess;
use crate::carried_users::on_behalf_of;
use crate::control::Origin;
use crate::control::operations::{LinkError, Links as _, StandbyNeed};
use crate::control::view::StreamView;
use crate::local::is_shared;
use crate::machine::meta::{RequiredStandbys, StreamSelector};
use crate::model::{Sequence, StreamId};
use crate::wire::{internal as pb, v1};

const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_STEPS_MAX: usize = 64;

enum Work {
    Durability(Step),
    DiscardAside,
    StartTiering,
}

impl Gateway {
    pub(crate) async fn maintain_durability(self: Arc<Self>) {
        // The catalog revision at which there was nothing to do.
        let mut settled = None;
        loop {
            tokio::time::sleep(SCAN_INTERVAL).await;
            let revision = self.local.catalog_revision();
            if !self.local.control.leads_meta() || settled == Some(revision) {
                continue;
            }
            let mut steps = Vec::new();
            for (stream, step) in self.pending_steps() {
                steps.push(timeout(STEP_TIMEOUT, self.run_step(stream, step)));
            }
            settled = steps.is_empty().then_some(revision);
            futures_util::stream::iter(steps)
                .buffer_unordered(CONCURRENT_STEPS_MAX)
                .count()
                .await;
        }
    }

    fn pending_steps(&self) -> Vec<(Arc<StreamView>, Work)> {
        let (view, required) = (self.local.control.view(), RequiredStandbys::of(&self.local.record()));
        let mut streams = if required.is_empty() {
            view.streams_with_standby()
        } else {
            view.all_streams()
        };
        streams.retain(|stream| is_shared(stream) && stream.rescued_revision == 0);
        let mut steps = Vec::new();
        for stream in streams {
            let standby = required.get(&stream.spec.namespace, &stream.spec.name);
            let is_standby_up = self.is_up(&stream.spec.standby);
            let next = steps::steps(Level::of(&stream), &stream.standby_change, standby, is_standby_up);
            steps.extend(next.into_iter().map(|step| (stream.clone(), Work::Durability(step))));
        }
        // The local policy for a region also covers the streams that are created here while that region has failed over.
        let record = self.local.record();
        for link in &record.links {
            let policy = record
                .region_policy(&link.cluster)
                .and_then(|stored| stored.policy.as_ref());
            let Some(Ok(selector)) =
                policy.map(|policy| StreamSelector::parse(&policy.mirrored_patterns, &policy.exclusions))
            else {
                continue;
            };
            for stream in crate::control::region::held_streams(view, &link.cluster) {
                let spec = &stream.spec;
                if !spec.is_mirrored() && stream.rescued_revision == 0 && selector.matches(&spec.namespace, &spec.name)
                {
                    steps.push((stream, Work::Durability(Step::Raise(link.cluster.clone()))));
                }
            }
        }
        for stream in view.copies() {
            if is_shared(&stream) && stream.awaits_tier() && record.tier.is_some() {
                steps.push((stream.clone(), Work::StartTiering));
            }
            if is_shared(&stream)
                && stream
                    .copy
                    .as_ref()
                    .is_some_and(|copy| !copy.discard_aside_at.is_empty())
            {
                steps.push((stream, Work::DiscardAside));
            }
        }
        steps
    }

    async fn run_step(&self, stream: Arc<StreamView>, work: Work) {
        let result = match work {
            Work::Durability(Step::Raise(standby)) => self.raise(&stream, standby).await,
            Work::Durability(Step::Restore) => self.restore(&stream).await,
            Work::Durability(Step::ReadmitStandby) => self.readmit_standby(&stream).await,
            Work::Durability(Step::SwitchStandby) => self.switch_standby(&stream).await,
            Work::Durability(Step::CancelSwitch) => self.cancel_switch(&stream).await,
            Work::Durability(Step::AnnounceStandby) => self.announce_standby(&stream).await,
            Work::StartTiering => self
                .local
                .control
                .streams()
                .apply_inherited(&stream)
                .await
                .map_err(Into::into),
            Work::DiscardAside => self.discard_aside(&stream).await,
        };
        if let Err(error) = result {
            tracing::debug!(stream = %stream.spec.name, %error, "cannot maintain mirrored durability; retrying");
        }
    }

    async fn raise(&self, stream: &StreamView, standby: String) -> Result<(), LinkError> {
        let spec = v1::StreamSpec {
            durability: v1::Durability::Mirrored.into(),
            standby,
            ..stream.spec.clone()
        };
        let (paths, id) = (["durability", "standby"].map(str::to_owned), stream.id.to_string());
        let streams = self.local.control.streams();
        streams
            .update_stream(spec, &paths, (&id, Some(stream.revision.get())), Origin::default())
            .await?;
        Ok(())
    }

    /// Succeeds if the mirror in `cluster` confirms all acknowledged messages and consumers in time.
    pub(super) async fn check_caught_up(&self, stream: &StreamView, cluster: &str) -> Result<(), LinkError> {
        let shards = self.local.broker.shards_of(stream, &[])?;
        let checks = shards.iter().map(|shard| self.check_shard(stream, shard, cluster));
        futures_util::future::try_join_all(checks).await.map(drop)
    }

    async fn check_shard(&self, stream: &StreamView, shard: &ShardAccess, cluster: &str) -> Result<(), LinkError> {
        // The first shard's settings decide after a promotion, but each shard has its own replays of dead letters.
        let consumers = Vec::from_iter(self.retention_check().local_consumers(shard).await?.into_values());
        let request = pb::FollowRequest {
            consumers: true,
            ..reports_request(stream, shard.place.index)
        };
        let mut reports = self.links.open_feed(cluster, request).await?;
        let (epochs, at) = self.local.committed_state(shard).await?;
        // The messages of a source were acknowledged in another stream. Only the current standby receives unconfirmed ones.
        let end = if cluster == stream.spec.standby {
            at.tail
        } else {
            at.visible_tail()
        };
        let caught_up = async {
            loop {
                let report = reports.next().await?;
                if has_settings(&report, stream)
                    && self.has_consumers((stream, shard), &consumers, &report).await?
                    && confirmed_by(report, stream, &epochs, at.tail) >= end
                {
                    return Ok::<_, LinkError>(());
                }
            }
        };
        timeout(LAG_LIMIT / 2, caught_up).await?
    }

    /// Fails if the standby that is being replaced may have taken over since an operator requested the change.
    async fn check_may_replace(&self, stream: &StreamView) -> Result<(), LinkError> {
        if stream.awaits_standby() && !stream.standby_change.replaces_lost {
            self.check_report(stream, StandbyNeed::Role).await?;
        }
        Ok(())
    }

    /// Accepts the confirmations of a lost standby that has returned. The change then needs its statement again.
    async fn readmit_standby(&self, stream: &StreamView) -> Result<(), LinkError> {
        timeout(LAG_LIMIT, self.check_report(stream, StandbyNeed::Role)).await??;
        let change = pb::StandbyChange {
            replaces_lost: false,
            ..stream.standby_change.clone()
        };
        Ok(self.local.control.streams().set_standby_change(stream, change).await?)
    }

    /// Ends a pending change to a standby that a later region policy forbids.
    async fn cancel_switch(&self, stream: &StreamView) -> Result<(), LinkError> {
        let change = pb::StandbyChange {
            next: String::new(),
            ..stream.standby_change.clone()
        };
        Ok(self.local.control.streams().set_standby_change(stream, change).await?)
    }

    /// Makes acks wait for the next standby, which confirms nothing until it is announced. The former standby therefore
    /// has every acknowledged message for as long as the mirrors name it.
    async fn switch_standby(&self, stream: &StreamView) -> Result<(), LinkError> {
        let standby = stream.standby_change.next.clone();
        self.check_caught_up(stream, &standby).await?;
        self.check_may_replace(stream).await?;
        let origin = on_behalf_of(&standby);
        let update = pb::UpdateStream {
            standby_change: Some(pb::StandbyChange {
                next: String::new(),
                former: stream.announced_standby().to_owned(),
                replaces_lost: stream.standby_change.replaces_lost,
                is_unverified: stream.is_lowered(),
            }),
            spec: Some(v1::StreamSpec {
                standby,
                ..stream.spec.clone()
            }),
            ..Default::default()
        };
        Ok(self.local.control.streams().amend(stream, update, origin).await?)
    }

    /// Names the new standby to the mirrors, once it has all messages that the former one has confirmed.
    async fn announce_standby(&self, stream: &StreamView) -> Result<(), LinkError> {
        if !stream.is_applied() {
            return Ok(());
        }
        self.check_caught_up(stream, &stream.spec.standby).await?;
        self.check_may_replace(stream).await?;
        let change = pb::StandbyChange {
            former: String::new(),
            ..stream.standby_change.clone()
        };
        Ok(self.local.control.streams().set_standby_change(stream, change).await?)
    }

    /// Takes the next step of a restoration if the standby has caught up. The first step makes acks wait. Changes that were
    /// acknowledged during its check did not wait, so the level is in force only after a second check.
    async fn restore(&self, stream: &StreamView) -> Result<(), LinkError> {
        let is_first_step = stream.lowered_until_us.is_some();
        if stream.lowered_until_us > Some(self.local.clock.now_us()) || (!is_first_step && !stream.is_applied()) {
            return Ok(());
        }
        self.check_report(stream, StandbyNeed::Role).await?;
        self.check_caught_up(stream, &stream.spec.standby).await?;
        let update = pb::UpdateStream {
            restore_durability: true,
            standby_change: Some(pb::StandbyChange {
                is_unverified: is_first_step,
                ..stream.standby_change.clone()
            }),
            ..Default::default()
        };
        let origin = on_behalf_of(&stream.spec.standby);
        self.local.control.streams().amend(stream, update, origin).await?;
        if !is_first_step {
            tracing::info!(stream = %stream.spec.name, standby = stream.spec.standby, "mirrored durability is in force");
        }
        Ok(())
    }

    /// Removes the former copy of a stream once the new mirror has their common messages.
    async fn discard_aside(&self, stream: &StreamView) -> Result<(), LinkError> {
        let streams = self.local.control.streams();
        let mut copy = stream.copy.clone().unwrap_or_default();
        let tails = std::mem::take(&mut copy.discard_aside_at);
        let aside = StreamId::parse(&copy.aside_id).and_then(|id| self.local.control.view().stream_by_id(id));
        // After a forced promotion, here or in another region, only the former copy may have some of those messages.
        if (copy.role() == pb::CopyRole::Mirror || copy.epoch.is_some_and(|epoch| epoch.granted))
            && let Some(aside) = aside.filter(|aside| aside.state == v1::StreamState::Active)
        {
            let mut is_redundant = true;
            for (index, tail) in (0..).zip(tails.into_iter().map(Sequence::new)) {
                let (epochs, at) = self
                    .local
                    .committed_state(&self.local.broker.shard(stream, index)?)
                    .await?;
                if at.standby.complete_tail < tail {
                    return Ok(());
                }
                let (former, _) = self
                    .local
                    .committed_state(&self.local.broker.shard(&aside, index)?)
                    .await?;
                is_redundant &= former.is_part_of(tail, &epochs);
            }
            if is_redundant {
                let (namespace, name) = aside.key();
                streams
                    .remove_stream(&namespace, &name, None, (aside.id.to_string(), None), Origin::default())
                    .await?;
            }
        }
        streams.replace_copy(Origin::default(), stream, copy).await?;
        Ok(())
    }
}
