//! Chooses the runs and objects that a restore reads.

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
    /// Before the first batch that was appended after this time.
    Time(u64),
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

    /// Combines the runs before and after `at_us`. The state always comes from the earlier run, because the later one
    /// includes deletions and acks from after that time. Also returns what the result is missing.
    fn at(at_us: u64, earlier: Option<&ShardBackup>, later: &ShardBackup, origin: u64) -> (Self, Option<String>) {
        let ancestor = earlier.filter(|earlier| earlier.lineage == later.lineage);
        let plan = |segments| ShardPlan {
            segments,
            state: ancestor.map(|ancestor| ancestor.state.clone()).unwrap_or_default(),
            end: End::Time(at_us),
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
                return (plan(ancestor.segments.iter().chain(newer()).cloned().collect()), None);
            }
        }
        let first_time_us = later.segments.iter().find_map(|segment| segment.first_time_us);
        if let Some(earlier) = earlier
            && first_time_us.is_none_or(|us| us > at_us)
        {
            let gap = format!(
                "the backup has no messages between sequence {} and that time",
                earlier.tail
            );
            return (Self::whole(earlier), (later.tail > earlier.tail).then_some(gap));
        }
        let first = later.segments.first().map_or(later.tail, |segment| segment.first);
        let gap = format!("messages before sequence {first} were removed before the next run and are not restored");
        (plan(later.segments.clone()), (first > origin).then_some(gap))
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
            let earlier = earlier.and_then(|(_, stream)| stream.shards.get(index));
            let (shard, gap) = ShardPlan::at(at_us, earlier, later, plan.spec.first_sequence.max(1));
            plan.warnings.extend(gap.map(|gap| format!("shard {index}: {gap}")));
            plan.shards.push(shard);
        }
        let is_stateless = |shard: &ShardPlan| matches!(shard.end, End::Time(_)) && shard.state.is_empty();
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
