//! Chooses the runs and objects that a restore reads.
//!
//! For a point in time, each shard combines the last run before that time with the first run after it. The first matching
//! row applies:
//!
//! | Case | Messages | State |
//! |---|---|---|
//! | The later run continues the earlier one without a gap | the earlier run, then the later run up to the time | the earlier run |
//! | There is no earlier run | the later run up to the time | none |
//! | The later run has messages from before the time, and the earlier run is empty or the later run has all its messages | the later run up to the time | the earlier run if it has the same lineage, or else none |
//! | Any other case, such as a purge | the earlier run | the earlier run |
//!
//! The later run's state is never used, because it includes deletions and acks from after the time. For the same reason,
//! the server does not apply the floor of a piece that continues the restored messages. It marks only that piece's
//! messages below the floor as deleted.
//!
//! The restore key consists of the original stream ID, the runs and the point in time. The server resumes a restore only
//! for the same key, so one stream never mixes the data of different restores.

use std::collections::BTreeSet;
use std::ops::Range;

use mainstem_client::proto::{AccessBackup, DiscardPolicy, RestoredShard, Stream, StreamSource, StreamSpec};
use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::jetstream_keys::{self, CONFIG_KEY};

use super::Error;
use super::manifest::{Manifest, RunId, Segment, ShardBackup, StreamBackup};
use super::object::{Damage, ObjectRef};
use super::store::Store;

#[derive(Debug)]
pub(super) struct Run {
    pub(super) id: RunId,
    pub(super) manifest: Manifest,
}

impl Run {
    fn started(&self) -> humantime::Rfc3339Timestamp {
        humantime::format_rfc3339_seconds(super::system_time(self.manifest.started_us))
    }

    /// Returns the settings of a stream of this run. A queue that has the former default policy leaves it to the server.
    fn spec_of(&self, stream: &StreamBackup) -> Result<StreamSpec, Damage> {
        let mut spec = stream.decode_spec()?;
        let is_native_queue = spec.is_queue() && !spec.metadata.contains_key(CONFIG_KEY);
        if is_native_queue
            && !Feature::RejectingQueues.is_active(self.manifest.cluster_version)
            && let Some(limits) = &mut spec.limits
            && limits.discard() == DiscardPolicy::Old
        {
            limits.set_discard(DiscardPolicy::Unspecified);
        }
        Ok(spec)
    }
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
    fn describe(&self, shard: usize, earlier: Option<&Run>, later: &Run) -> RestoreWarning {
        let removed = |range: Range<u64>| match range.end - range.start {
            1 => format!("sequence {} was removed before the next run", range.start),
            _ => format!(
                "sequences {} to {} were removed before the next run",
                range.start,
                range.end - 1
            ),
        };
        match *self {
            Missing::Removed(ref range) => RestoreWarning::new(format!(
                "shard {shard}: {} and cannot be restored",
                removed(range.clone())
            )),
            Missing::LaterRun { from, later_floor } => {
                let reason = if later_floor > from {
                    format!("{}, and a shard cannot have a gap", removed(from..later_floor))
                } else {
                    "the next run is a full copy that may lack some of these messages".to_owned()
                };
                let time = earlier.unwrap_or(later).started();
                RestoreWarning {
                    message: format!(
                        "shard {shard}: restored only up to {time}, before sequence {from}, because {reason}"
                    ),
                    later_run: Some(later.id.clone()),
                }
            }
        }
    }
}

/// Describes data that a restore to a point in time does not include.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RestoreWarning {
    pub message: String,
    /// A run from which the later messages can be restored as another stream.
    pub later_run: Option<RunId>,
}

impl RestoreWarning {
    pub(super) fn new(message: impl Into<String>) -> Self {
        RestoreWarning {
            message: message.into(),
            later_run: None,
        }
    }
}

/// The settings and objects from which one stream is restored.
#[derive(Debug)]
#[non_exhaustive]
pub struct StreamPlan {
    pub spec: StreamSpec,
    pub(super) original: Stream,
    /// The name of the cluster that wrote the runs.
    pub(super) cluster: String,
    /// The newest run that is read.
    pub run: RunId,
    /// Identifies the data, so that only a command that restores the same data can resume the restore.
    pub(super) restore_key: String,
    pub(super) shards: Vec<ShardPlan>,
    pub(super) warnings: Vec<RestoreWarning>,
}

impl StreamPlan {
    /// Makes the streams in `plans` copy from each other. In a standby's backup, their sources name the original cluster.
    pub fn connect_sources(plans: &mut [Self]) {
        let names = plans
            .iter()
            .map(|plan| (plan.spec.namespace.clone(), plan.spec.name.clone()));
        let names = BTreeSet::from_iter(names);
        for plan in plans {
            for source in std::mem::take(&mut plan.original.sources_with_copy) {
                if source.stream != plan.spec.name
                    && names.contains(&(plan.spec.namespace.clone(), source.stream.clone()))
                {
                    plan.make_local(&source);
                }
            }
        }
    }

    /// Removes the cluster from the name of a source, which keeps its owner and its start.
    fn make_local(&mut self, remote: &StreamSource) {
        let mut local = remote.clone();
        local.cluster.clear();
        let is_taken = |other: &StreamSource| {
            other.cluster.is_empty() && other.stream == local.stream && other.filter == local.filter
        };
        if self.spec.sources.iter().any(is_taken) {
            return;
        }
        if let Some(mut settings) = jetstream_keys::decode(&self.spec.metadata)
            && settings.start(remote).is_some()
        {
            settings.start_mut(remote).cluster.clear();
            jetstream_keys::encode(Some(settings), &mut self.spec.metadata);
        }
        let setting = format!("source {remote}");
        if let Some(owner) = self.original.owners.iter_mut().find(|owner| owner.setting == setting) {
            owner.setting = format!("source {local}");
        }
        if let Some(source) = self.spec.sources.iter_mut().find(|source| **source == *remote) {
            *source = local;
        }
    }

    fn whole(run: &Run, stream: &StreamBackup) -> Result<Self, Damage> {
        Ok(StreamPlan {
            spec: run.spec_of(stream)?,
            original: stream.decode_description()?,
            cluster: run.manifest.cluster.clone(),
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
#[non_exhaustive]
pub struct Source {
    /// The newest run, or for a point in time the newest run that finished by that time.
    earlier: Option<Run>,
    /// The point in time, and the first run that started after it. If there is none, a run that was in progress then.
    later: Option<(u64, Run)>,
    at_us: Option<u64>,
}

impl Source {
    /// Selects from `ids`, which are the runs of one backup from oldest to newest.
    pub async fn select(store: &Store, ids: &[RunId], at_us: Option<u64>) -> Result<Self, Error> {
        let (mut earlier, mut later) = (None, None);
        // An ID is the run's start time, unless the clock was set back. One more run is read for that case.
        let time = RunId::format_time(at_us.unwrap_or(u64::MAX));
        let relevant = ids.partition_point(|id| id.run <= time) + 2;
        for id in ids.iter().take(relevant).rev() {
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

    /// Returns the newest run that had finished at the selected time.
    pub fn run(&self) -> Option<&RunId> {
        self.earlier.as_ref().map(|run| &run.id)
    }

    /// Reads the users, roles and quotas of that run, for [`Client::restore_access`](mainstem_client::Client::restore_access).
    pub async fn access(&self, store: &Store) -> Result<Vec<AccessBackup>, Error> {
        let object = self.earlier.as_ref().and_then(|run| run.manifest.access.as_ref());
        object.ok_or(Error::NoUsers)?.read(store).await
    }

    /// Returns the namespace and name of each stream that existed at the selected time.
    pub fn streams(&self) -> BTreeSet<(&str, &str)> {
        let later = self.later.iter().flat_map(|(at_us, run)| {
            let streams = run.manifest.streams.iter();
            streams.filter(move |stream| stream.created_us <= *at_us)
        });
        let streams = self.earlier.iter().flat_map(|run| &run.manifest.streams).chain(later);
        streams.map(|stream| (&*stream.namespace, &*stream.name)).collect()
    }

    /// Returns `None` if the runs do not have the stream.
    pub fn plan(&self, namespace: &str, name: &str) -> Result<Option<StreamPlan>, Error> {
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
                let time = run.started();
                let warning = format!("no later run has this stream, so it is restored as of {time}");
                plan.warnings.push(RestoreWarning::new(warning));
            }
            return Ok(Some(plan));
        };

        let earlier = earlier.filter(|(_, earlier)| earlier.stream_id == stream.stream_id);
        let mut plan = StreamPlan {
            spec: earlier.map_or_else(|| run.spec_of(stream), |(run, earlier)| run.spec_of(earlier))?,
            original: earlier.map_or(stream, |(_, earlier)| earlier).decode_description()?,
            cluster: run.manifest.cluster.clone(),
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
        // Shards may have been added between the runs.
        let (original, latest) = (plan.spec.shards as usize, stream.decode_spec()?);
        (plan.spec.shards, plan.spec.hashed_shards) = (latest.shards, latest.hashed_shards);
        for (index, later) in stream.shards.iter().enumerate() {
            let base = earlier.and_then(|(_, stream)| stream.shards.get(index));
            let (shard, missing) = ShardPlan::at(at_us, base, later, plan.spec.first_sequence.max(1));
            let gap = missing.map(|missing| missing.describe(index, earlier.map(|(run, _)| run), run));
            plan.warnings.extend(gap);
            plan.shards.push(shard);
        }
        let is_stateless = |shard: &ShardPlan| matches!(shard.end, End::Time { .. }) && shard.state.is_empty();
        if stream.shards.iter().any(|shard| shard.consumers > 0) && plan.shards.iter().take(original).any(is_stateless)
        {
            let warning = "consumers are not restored, because no matching run from before that time has them";
            plan.warnings.push(RestoreWarning::new(warning));
        }
        if run.manifest.started_us < at_us {
            let warning = "the newest run was in progress at that time, so the last messages may be missing";
            plan.warnings.push(RestoreWarning::new(warning));
        }
        Ok(Some(plan))
    }
}
