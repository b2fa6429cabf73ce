//! Checks that the owners of due schedules may still publish. Applying an entry never consults the catalog, so the leader
//! puts the result into the expiry command. A schedule whose owner has lost the right skips its deliveries.

use std::collections::{BTreeMap, VecDeque};

use mainstem_protocol::feature::Feature;
use parking_lot::Mutex;
use prost::Message as _;

use crate::base::alarms::AlarmKind;
use crate::base::blocking::run_blocking;
use crate::control::view::StreamView;
use crate::machine::port::{ShardView, TimerKind, ViewError};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::ShardHandle;
use crate::read::get::MessageSelector;
use crate::wire::{internal as pb, v1};
use crate::{Broker, Consistency};

/// Maximum number of timers that are checked for one command. The next command continues with the others.
const CHECKED_TIMERS_MAX: usize = 1_024;
/// Maximum number of paused schedules that are remembered for the alarm of a shard.
const REMEMBERED_MAX: usize = 16;

/// The sequence of a scheduled message, and its owner.
type Owned = (Sequence, pb::ScheduleOwner);

/// Returns the first schedules with an owner that are due between the times `at` and `now`.
fn due_schedules(view: &dyn ShardView, shard: ShardId, mut at: TimeUs, now: TimeUs) -> Result<Vec<Owned>, ViewError> {
    let (mut first, mut owned) = (Sequence::new(0), Vec::new());
    for _ in 0..CHECKED_TIMERS_MAX {
        let timer = view.due_from(shard, TimerKind::Delivery, at, first)?;
        let Some((due, from, raw)) = timer.filter(|(due, ..)| *due <= now) else {
            break;
        };
        (at, first) = (due, from.plus(1));
        // The state machine reports a damaged timer.
        let schedule = pb::WaitingRecord::decode(&raw[..])
            .ok()
            .and_then(|record| record.schedule);
        owned.extend(schedule.and_then(|schedule| schedule.owner).map(|owner| (from, owner)));
    }
    Ok(owned)
}

/// The schedules that this node has paused.
#[derive(Default)]
pub(super) struct ScheduleRights(Mutex<BTreeMap<ShardId, VecDeque<Owned>>>);

impl ScheduleRights {
    /// Returns the value of [`pb::Expire::rights`] for a command with the time `now`.
    pub async fn check(
        &self,
        broker: &Broker,
        shard: &ShardHandle,
        now: TimeUs,
    ) -> Result<Option<pb::ScheduleRights>, ViewError> {
        let view = &broker.view;
        if !Feature::Owners.is_active(view.feature_level()) || view.access().mode() != v1::AccessMode::Closed {
            return Ok(None);
        }
        let mut rights = pb::ScheduleRights::default();
        let (at, shard) = (shard.positions(), shard.shard);
        let earliest = at.due.timed.filter(|due| at.has_schedules && *due <= now);
        let (Some(earliest), Some(stream)) = (earliest, view.stream_of(shard)) else {
            return Ok(Some(rights));
        };
        let state = broker.groups.state().clone();
        let due = run_blocking(move || due_schedules(&state, shard, earliest, now)).await;
        for (sequence, owner) in due.map_err(|error| ViewError(error.to_string()))?? {
            if view.may_deliver(&stream, &owner) {
                rights.allowed.push(sequence.get());
                continue;
            }
            rights.denied.push(sequence.get());
            let mut all = self.0.lock();
            let paused = all.entry(shard).or_default();
            if paused.len() < REMEMBERED_MAX && paused.iter().all(|(known, _)| *known != sequence) {
                paused.push_back((sequence, owner));
            }
        }
        Ok(Some(rights))
    }

    /// Raises an alarm for each shard with a paused schedule, and clears the alarms of the others.
    pub async fn update_alarms(&self, broker: &Broker) {
        let all = std::mem::take(&mut *self.0.lock());
        for (shard, mut paused) in all {
            let (alarms, subject) = (&broker.publishes.alarms, format!("shard {shard}"));
            let stream = broker.view.stream_of(shard);
            let reason = match stream.filter(|_| broker.replicas().local_leader(shard).is_some()) {
                Some(stream) => describe_first(broker, &stream, shard, &mut paused).await,
                None => None,
            };
            match reason {
                Some(reason) => {
                    alarms.raise_for(AlarmKind::SchedulePaused, &subject, reason);
                    self.0.lock().insert(shard, paused);
                }
                None => alarms.clear_for(AlarmKind::SchedulePaused, &subject),
            }
        }
    }
}

/// Describes the first schedule that is still paused, and forgets the earlier ones.
async fn describe_first(
    broker: &Broker,
    stream: &StreamView,
    shard: ShardId,
    paused: &mut VecDeque<Owned>,
) -> Option<String> {
    let place = stream.shards.iter().find(|place| place.shard == shard)?;
    let access = broker.shard(stream, place.index).ok()?;
    while let Some((sequence, owner)) = paused.front() {
        let wanted = MessageSelector::Sequence(*sequence);
        if !broker.view.may_deliver(stream, owner)
            && let Ok(found) = broker
                .point_reads()
                .get(stream, &access, wanted, Consistency::Local)
                .await
        {
            return Some(format!(
                "the schedule {} of stream {} is paused, because its owner {:?} may no longer publish {}; grant that again, \
                 publish the schedule as another user, or purge it",
                found.record.subject, stream.spec.name, owner.user, owner.target
            ));
        }
        paused.pop_front();
    }
    None
}
