//! Chooses the runs and objects that a restore reads.

use std::ops::Range;

use super::manifest::{Manifest, RunId, Segment, ShardBackup, StreamBackup};
use super::object::{Damage, ObjectRef};
use super::store::Store;
use crate::client::proto::{RestoredShard, StreamSpec};
use crate::failure::Failure;
use crate::units::show_time_s;

#[derive(Debug)]
pub(super) struct Run {
    pub(super) id: RunId,
    pub(super) manifest: Manifest,
}

#[derive(Debug)]
pub(super) struct ShardPlan {
    pub(super) segments: Vec<Segment>,
    pub(super) state: Vec<ObjectRef>,
    pub(super) end: End,
}

/// Where the restore of a shard ends.
#[derive(Debug)]
pub(super) enum End {
    /// At the state that a run recorded.
    Exact(RestoredShard),
    /// Before the first batch that was appended after `at_us`. The sequences from `later_from` come from the later run.
    Time { at_us: u64, later_from: u64 },
}

impl ShardPlan {
    fn whole(shard: &ShardBackup) -> Self {
        ShardPlan {
            segments: shard.segments.clone(),
            state: shard.state.clone(),
            end: End::Exact(RestoredShard {
                tail: shard.tail,
                messages: shard.messages,
            }),
        }
    }

    /// Combines the runs before and after `at_us`, and keeps every message of the earlier run. The state always comes
    /// from the earlier run, because the later one includes deletions and acks from after that time.
    fn at(at_us: u64, earlier: Option<&ShardBackup>, later: &ShardBackup, origin: u64) -> (Self, Option<Missing>) {
        let ancestor = earlier.filter(|earlier| earlier.lineage == later.lineage);
        let later_from = ancestor.map_or(origin, |ancestor| ancestor.tail);
        let combine = |segments| {
            let plan = ShardPlan {
                segments,
                state: ancestor.map(|ancestor| ancestor.state.clone()).unwrap_or_default(),
                end: End::Time { at_us, later_from },
            };
            let removed = later_from..later.floor;
            (plan, (!removed.is_empty()).then_some(Missing::Removed(removed)))
        };
        if let Some(ancestor) = ancestor {
            if later.tail == ancestor.tail {
                return (Self::whole(ancestor), None);
            }
            let newer = || later.segments.iter().filter(|segment| segment.end > ancestor.tail);
            if let Some(next) = newer().next().filter(|next| next.first <= ancestor.tail) {
                if next.first_time_us.is_some_and(|us| us > at_us) {
                    return (Self::whole(ancestor), None);
                }
                return combine(ancestor.segments.iter().chain(newer()).cloned().collect());
            }
        }
        let Some(earlier) = earlier else {
            return combine(later.segments.clone());
        };
        let first_time_us = later.segments.iter().find_map(|segment| segment.first_time_us);
        if first_time_us.is_none_or(|us| us > at_us) {
            let removed = earlier.tail..later.floor;
            let missing = (!removed.is_empty()).then_some(Missing::Removed(removed));
            return (Self::whole(earlier), missing);
        }
        let later_has_all = later.floor <= earlier.floor
            && later.tail >= earlier.tail
            && later.messages == Some(later.tail.saturating_sub(later.floor));
        if earlier.floor == earlier.tail || later_has_all {
            let (plan, _) = combine(later.segments.clone());
            let removed = earlier.tail..later.floor;
            return (plan, (!removed.is_empty()).then_some(Missing::Removed(removed)));
        }
        // A shard cannot have a gap between its batches, and runs of different lineages cannot be combined.
        let missing = Missing::LaterRun {
            from: earlier.tail,
            later_floor: later.floor,
        };
        (Self::whole(earlier), (later.tail != earlier.tail).then_some(missing))
    }
}

/// The messages that may have existed at the selected time and are not restored.
#[derive(Debug)]
enum Missing {
    /// Neither run has these sequences.
    Removed(Range<u64>),
    /// All sequences from `from`, because the later run cannot be appended to the earlier one.
    LaterRun { from: u64, later_floor: u64 },
}

impl Missing {
    fn describe(&self, earlier: Option<&Run>, later: &Run) -> String {
        let removed = |range: Range<u64>| match range.end - range.start {
            1 => format!("sequence {} was removed before the next run", range.start),
            _ => format!(
                "sequences {} to {} were removed before the next run",
                range.start,
                range.end - 1
            ),
        };
        match *self {
            Missing::Removed(ref range) => format!("{} and cannot be restored", removed(range.clone())),
            Missing::LaterRun { from, later_floor } => {
                let reason = if later_floor > from {
                    format!("{}, and a shard cannot have a gap", removed(from..later_floor))
                } else {
                    "the next run is a full copy that may lack some of these messages".to_owned()
                };
                format!(
                    "restored only up to {}, before sequence {from}, because {reason}. To restore the later messages \
                     as another stream, replace --at with `--run {}`",
                    show_time_s(earlier.unwrap_or(later).manifest.started_us),
                    later.id.run,
                )
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct StreamPlan {
    pub(super) spec: StreamSpec,
    /// The newest run that is read.
    pub(super) run: RunId,
    /// Identifies the data, so that only a command that restores the same data can resume the restore.
    pub(super) restore_key: String,
    pub(super) shards: Vec<ShardPlan>,
    pub(super) warnings: Vec<String>,
}

impl StreamPlan {
    fn whole(run: &Run, stream: &StreamBackup) -> Result<Self, Damage> {
        Ok(StreamPlan {
            spec: stream.decode_spec()?,
            run: run.id.clone(),
            restore_key: format!("{} {}", stream.stream_id, run.id.key()),
            shards: stream.shards.iter().map(ShardPlan::whole).collect(),
            warnings: Vec::new(),
        })
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        let shards = self.shards.iter();
        shards.flat_map(|shard| shard.segments.iter().map(|segment| &segment.object).chain(&shard.state))
    }
}

/// The runs that a restore reads.
#[derive(Debug)]
pub(super) struct Source {
    /// The newest run, or with `--at` the newest run that finished by that time.
    pub(super) earlier: Option<Run>,
    /// The time of `--at`, and the first run that started after it. If there is none, a run that was in progress then.
    later: Option<(u64, Run)>,
    at_us: Option<u64>,
}

impl Source {
    /// Selects from `ids`, which are the runs of one backup from oldest to newest.
    pub(super) async fn select(store: &Store, ids: &[RunId], at_us: Option<u64>) -> Result<Self, Failure> {
        let (mut earlier, mut later) = (None, None);
        for id in ids.iter().rev() {
            let (id, manifest) = (id.clone(), id.read(store).await?);
            let Some(at_us) = at_us.filter(|at_us| manifest.finished_us > *at_us) else {
                earlier = Some(Run { id, manifest });
                break;
            };
            if manifest.started_us >= at_us || later.is_none() {
                later = Some((at_us, Run { id, manifest }));
            }
        }
        Ok(Source { earlier, later, at_us })
    }

    /// Returns the streams that existed at the selected time. A name can occur twice.
    pub(super) fn streams(&self) -> impl Iterator<Item = &StreamBackup> {
        let later = self.later.iter().flat_map(|(at_us, run)| {
            let streams = run.manifest.streams.iter();
            streams.filter(move |stream| stream.created_us <= *at_us)
        });
        self.earlier.iter().flat_map(|run| &run.manifest.streams).chain(later)
    }

    /// Returns `None` if the runs do not have the stream.
    pub(super) fn plan(&self, namespace: &str, name: &str) -> Result<Option<StreamPlan>, Damage> {
        let earlier = self.earlier.as_ref();
        let earlier = earlier.and_then(|run| Some((run, run.manifest.stream(namespace, name)?)));
        let later = self.later.as_ref().and_then(|(at_us, run)| {
            let stream = run.manifest.stream(namespace, name)?;
            (stream.created_us <= *at_us).then_some((*at_us, run, stream))
        });
        let Some((at_us, run, stream)) = later else {
            let Some((run, stream)) = earlier else { return Ok(None) };
            let mut plan = StreamPlan::whole(run, stream)?;
            if self.at_us.is_some() {
                let time = show_time_s(run.manifest.started_us);
                let warning = format!("no later run has this stream, so it is restored as of {time}");
                plan.warnings.push(warning);
            }
            return Ok(Some(plan));
        };

        let earlier = earlier.filter(|(_, earlier)| earlier.stream_id == stream.stream_id);
        let mut plan = StreamPlan {
            spec: earlier.map_or(stream, |(_, earlier)| earlier).decode_spec()?,
            run: run.id.clone(),
            restore_key: format!(
                "{} {} {} {at_us}",
                stream.stream_id,
                run.id.key(),
                earlier.map_or("-", |(run, _)| &run.id.run),
            ),
            shards: Vec::new(),
            warnings: Vec::new(),
        };
        for (index, later) in stream.shards.iter().enumerate() {
            let base = earlier.and_then(|(_, stream)| stream.shards.get(index));
            let (shard, missing) = ShardPlan::at(at_us, base, later, plan.spec.first_sequence.max(1));
            let gap = missing.map(|missing| missing.describe(earlier.map(|(run, _)| run), run));
            plan.warnings.extend(gap.map(|gap| format!("shard {index}: {gap}")));
            plan.shards.push(shard);
        }
        let is_stateless = |shard: &ShardPlan| matches!(shard.end, End::Time { .. }) && shard.state.is_empty();
        if stream.shards.iter().any(|shard| shard.consumers > 0) && plan.shards.iter().any(is_stateless) {
            let warning = "consumers are not restored, because no matching run from before that time has them";
            plan.warnings.push(warning.to_owned());
        }
        if run.manifest.started_us < at_us {
            let warning = "the newest run was in progress at that time, so the last messages may be missing";
            plan.warnings.push(warning.to_owned());
        }
        Ok(Some(plan))
    }
}
