//! Selects the consumer checkpoints that a mirror's feed sends with each frame.
//!
//! A checkpoint is normally sent after the messages that it refers to, because the mirror caps positions at its own
//! tail. A lagging mirror receives checkpoints early, so that it has the consumers if it is promoted by force. Those
//! checkpoints are sent again until the mirror has caught up.
//!
//! A consumer passes a message that a later one has replaced. In a stream where that may have happened, positions therefore wait
//! for the replacements, as deletions do, and an early checkpoint has only the settings.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::broker::error::ReadError;
use crate::broker::{Broker, Consistency, ShardAccess, ShardSource};
use crate::control::view::StreamView;
use crate::model::{Sequence, micros};
use crate::pacer::Pacer;
use crate::wire::internal as pb;

/// Minimum interval between exports. All changes within the interval are coalesced into one checkpoint per consumer.
const EXPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Replaces `EXPORT_INTERVAL` while many feeds are active. Slow streams would otherwise send a checkpoint per message.
const BUSY_EXPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Additional delay per exported KiB, which limits a feed's checkpoints to about 4 MiB per second.
const DELAY_PER_KIB: Duration = Duration::from_micros(250);
/// Maximum additional delay after a large export. It must be well below the time that a planned promotion may take.
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Time for which an export waits for a change while the consumers are idle.
const IDLE_WAIT: Duration = Duration::from_secs(2);
/// Maximum time for which checkpoints wait for the messages that they refer to.
const WITHHOLD_TIMEOUT: Duration = Duration::from_secs(1);

/// An export that has not been sent completely.
struct Unsent {
    changes: VecDeque<pb::ConsumerChanges>,
    cursor: pb::ConsumerCursor,
    more: bool,
    /// The checkpoints refer only to sequences below this one.
    tail: Sequence,
    /// The result of [`replaced_below`] after the export.
    replaced_below: Sequence,
    /// When the checkpoints are sent even if the mirror does not have their messages.
    withhold_until: Instant,
}

enum State {
    Exporting(BoxFuture<'static, Result<(pb::ConsumerExport, Sequence), ReadError>>),
    Sending(Unsent),
}

/// Consecutive exports that together cover every consumer that has changed.
#[derive(Default)]
struct Round {
    since: pb::ConsumerCursor,
    started: Option<Instant>,
    bytes: usize,
    /// The feed's first round is never withheld, because the mirror may have missed many acks while it was
    /// disconnected.
    is_first: bool,
    /// Some checkpoints were sent before their messages, so the round must be repeated.
    was_early: bool,
}

/// The consumer state of one feed.
pub(super) struct ConsumerFeed {
    broker: Arc<Broker>,
    access: ShardAccess,
    pacer: Pacer,
    state: State,
    round: Round,
    /// Created before the current round's first export, so that it detects every seal that the round may have missed.
    seal: SealWatch,
    /// The mirror has been sent every change before this time.
    complete_at: Option<Instant>,
    /// The last round found no changes.
    is_idle: bool,
}

/// Detects that the shard was sealed for a planned promotion. The stream is then paused until the mirror has the final
/// checkpoints, so they must not wait for the next export interval.
enum SealWatch {
    Local(watch::Receiver<()>),
    /// Another node holds the shard, so the seal is visible only in the catalog, as a later revision of the stream.
    Remote(Option<Arc<StreamView>>),
}

impl SealWatch {
    fn new(broker: &Broker, access: &ShardAccess) -> Self {
        match &access.source {
            ShardSource::Local { shared, .. } => Self::Local(shared.watch_standby()),
            ShardSource::Remote(_) => Self::Remote(broker.view().stream_of(access.place.shard)),
        }
    }

    /// Waits for `delay`, or until the shard may have been sealed since this watch was created.
    async fn wait(self, broker: &Broker, delay: Duration) {
        match self {
            Self::Local(mut standby) => drop(tokio::time::timeout(delay, standby.changed()).await),
            Self::Remote(Some(before)) => {
                let is_applied = |now: &StreamView| {
                    now.is_copy_settled() && (now.copy_revision > before.copy_revision || !before.is_copy_settled())
                };
                broker.view().stream_when(before.id, delay, is_applied).await;
            }
            Self::Remote(None) => tokio::time::sleep(delay).await,
        }
    }
}

/// Returns the sequence below which a publish may have replaced a message that the mirror must deliver if that publish is
/// lost. Earlier settings count too.
fn replaced_below(broker: &Broker, access: &ShardAccess) -> Sequence {
    let stream = broker.view().stream_of(access.place.shard);
    if stream.is_some_and(|stream| stream.spec.replaces_messages()) {
        Sequence::new(u64::MAX)
    } else {
        access.positions().standby.replaced_below
    }
}

fn has_last_per_subject(export: &pb::ConsumerExport) -> bool {
    let parts = export.changes.iter().flat_map(|changes| &changes.checkpoints);
    let mut specs = parts.filter_map(|part| part.consumer.as_ref()?.spec.as_ref());
    specs.any(|spec| spec.last_per_subject)
}

fn export(
    broker: &Arc<Broker>,
    access: &ShardAccess,
    since: pb::ConsumerCursor,
    delay: Option<(Duration, SealWatch)>,
    wait: Duration,
) -> State {
    let (broker, access) = (broker.clone(), access.clone());
    State::Exporting(Box::pin(async move {
        if let Some((delay, seal)) = delay {
            seal.wait(&broker, delay).await;
        }
        let mut export = broker.consumers().changed_consumers(&access, since, wait).await?;
        let mut replaced = replaced_below(&broker, &access);
        // The start of such a consumer raises that sequence, which this node may not have seen yet.
        if (1..replaced.get()).contains(&export.tail) || has_last_per_subject(&export) {
            let current = broker.replicas().ready(&access, Consistency::Linearizable).await?;
            replaced = replaced.max(replaced_below(&broker, &current));
            export.tail = export.tail.max(current.positions().tail.min(replaced).get());
        }
        Ok((export, replaced))
    }))
}

impl ConsumerFeed {
    pub(super) fn new(broker: Arc<Broker>, access: ShardAccess, pacer: Pacer) -> Self {
        let round = Round {
            is_first: true,
            ..Round::default()
        };
        Self {
            seal: SealWatch::new(&broker, &access),
            state: export(&broker, &access, round.since, None, Duration::ZERO),
            broker,
            access,
            pacer,
            round,
            complete_at: None,
            is_idle: false,
        }
    }

    /// Waits until [`next_update`](Self::next_update) may have something new. Cancel safe.
    pub(super) async fn changed(&mut self) -> Result<(), ReadError> {
        match &mut self.state {
            State::Exporting(export) => {
                let (export, replaced_below) = export.await?;
                let now = Instant::now();
                self.round.started.get_or_insert(now);
                self.round.bytes += export
                    .changes
                    .iter()
                    .map(|changes| changes.encoded_len())
                    .sum::<usize>();
                self.is_idle &= export.changes.is_empty();
                self.state = State::Sending(Unsent {
                    changes: export.changes.into(),
                    cursor: export.cursor.unwrap_or_default(),
                    more: export.more,
                    tail: Sequence::new(export.tail),
                    replaced_below,
                    withhold_until: if self.round.is_first {
                        now
                    } else {
                        now + WITHHOLD_TIMEOUT
                    },
                });
            }
            State::Sending(unsent) => tokio::time::sleep_until(unsent.withhold_until).await,
        }
        Ok(())
    }

    /// Returns the update for a frame after which the mirror has all messages below `sent`, or their replacements.
    pub(super) fn next_update(&mut self, sent: Sequence) -> Result<pb::ConsumerUpdate, ReadError> {
        if matches!(self.state, State::Exporting(_)) {
            self.changed().now_or_never().transpose()?;
        }
        let mut update = pb::ConsumerUpdate::default();
        if let State::Sending(unsent) = &mut self.state {
            let is_early = unsent.tail > sent;
            if (!is_early || Instant::now() >= unsent.withhold_until)
                && let Some(mut changes) = unsent.changes.pop_front()
            {
                changes.settings_only = is_early && sent < unsent.replaced_below;
                update.changes.push(changes);
                update.early = is_early;
                self.round.was_early |= is_early;
            }
            if unsent.changes.is_empty() {
                let (cursor, more) = (unsent.cursor, unsent.more);
                self.start_export(cursor, more);
            }
        }
        update.behind_us = if self.is_idle {
            Some(0)
        } else {
            self.complete_at.map(|at| micros(at.elapsed()))
        };
        Ok(update)
    }

    /// Starts the export that follows the one that ended at `cursor`.
    fn start_export(&mut self, cursor: pb::ConsumerCursor, more: bool) {
        if more {
            self.state = export(&self.broker, &self.access, cursor, None, Duration::ZERO);
            return;
        }
        let round = std::mem::take(&mut self.round);
        if round.was_early {
            self.round.since = round.since;
        } else {
            self.round.since = cursor;
            self.complete_at = round.started;
        }
        self.is_idle = round.bytes == 0 && !round.was_early;
        let kib = u32::try_from(round.bytes >> 10).unwrap_or(u32::MAX);
        let interval = if self.pacer.is_busy() {
            BUSY_EXPORT_INTERVAL
        } else {
            EXPORT_INTERVAL
        };
        let delay = interval + (DELAY_PER_KIB * kib).min(DELAY_MAX);
        let wait = if self.is_idle { IDLE_WAIT } else { Duration::ZERO };
        let seal = std::mem::replace(&mut self.seal, SealWatch::new(&self.broker, &self.access));
        self.state = export(&self.broker, &self.access, self.round.since, Some((delay, seal)), wait);
    }
}
