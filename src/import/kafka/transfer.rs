//! Imports one topic through the calls that restore a backup.
//!
//! The end of a shard is the only state that a repeated run needs. The stream's ID contains a digest of the topic's ID
//! and settings, so a run cannot continue the copy of another topic. The term of each stored batch holds its leader
//! epoch, with which a run detects that the source has truncated its log.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::Client;
use mainstem_client::proto::import_kafka_request::Content;
use mainstem_client::proto::{
    BeginRestoreRequest, BeginRestoreResponse, ConvertKafkaTopicRequest, ImportKafkaResponse, KafkaGroupOffset,
    KafkaGroups, KafkaRecords, RestoredShard, Stream, StreamSpec,
};
use mainstem_protocol::wire::topics::{IMPORTED_ENDS, imported_end, imported_ends};
use tokio::sync::Semaphore;

use super::fetch::Log;
use super::groups::{Commits, Groups};
use super::settings::Settings;
use super::source::{Offsets, Topic};
use super::{Error, Event, Outcome, Progress, Source};
use crate::Options;

/// Number of a topic's partitions that are processed concurrently.
const PARTITIONS: usize = 4;
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of offsets at the end of the copy that are compared with the source.
const COMPARED_OFFSETS: u64 = 16;
/// Number of reasons that a dry run reports for the records of a topic.
const PROBLEMS_MAX: usize = 20;

/// The state that the topics of a run share.
pub struct Context<'a> {
    pub client: &'a Client,
    pub source: &'a Source,
    pub options: &'a Options,
    pub on_event: &'a dyn Fn(&str, Event),
    /// Has a permit for each partition that may be copied.
    pub copies: Semaphore,
}

/// How much of a topic its stream has.
#[derive(Clone, Copy, PartialEq)]
pub enum Copied {
    /// The source may still be in use.
    Partly,
    /// The stream has all records, and the source seems to be stopped.
    Completely,
    /// An earlier run has finished the import.
    Earlier,
}

fn offsets_in(commits: &Commits, partition: u32) -> KafkaGroups {
    let groups = commits.iter().map(|(id, offsets)| {
        let (offset, metadata) = offsets.get(&partition).cloned().unzip();
        KafkaGroupOffset {
            group: id.clone(),
            offset,
            metadata: metadata.unwrap_or_default(),
        }
    });
    KafkaGroups {
        groups: groups.collect(),
    }
}

/// The results of the calls of a dry run.
#[derive(Default)]
struct Checked {
    records: u64,
    /// The size of each partition.
    bytes: BTreeMap<u32, u64>,
    rejected: u64,
    problems: Vec<String>,
}

impl Checked {
    fn outcome(self, mut problems: Vec<String>, groups: usize) -> Result<Outcome, Error> {
        let unnamed = self.rejected - self.problems.len() as u64;
        problems.extend(self.problems);
        problems.extend((unnamed > 0).then(|| format!("{unnamed} further records cannot be imported")));
        if !problems.is_empty() {
            return Err(Error::Unsupported(problems));
        }
        Ok(Outcome::Supported {
            records: self.records,
            groups,
        })
    }
}

pub struct Transfer<'a> {
    context: &'a Context<'a>,
    topic: Topic,
    described: ConvertKafkaTopicRequest,
    may_end_with_gap: bool,
    /// The range of each partition that this run copies.
    offsets: Vec<Offsets>,
    /// The converted settings.
    spec: Option<StreamSpec>,
    /// Has no ID in a dry run.
    target: Stream,
    /// The offset up to which each partition has been copied.
    ends: Vec<Cell<u64>>,
    checked: RefCell<Checked>,
    reported: Cell<Instant>,
}

impl<'a> Transfer<'a> {
    pub async fn new(context: &'a Context<'a>, topic: Topic, settings: &Settings) -> Result<Self, Error> {
        let mut transfer = Self {
            context,
            described: settings.request(&topic, context.options),
            may_end_with_gap: settings.is_compacted_and_local(),
            offsets: Vec::new(),
            spec: None,
            target: Stream::default(),
            ends: topic.partitions().map(|_| Cell::new(0)).collect(),
            topic,
            checked: RefCell::default(),
            reported: Cell::new(Instant::now()),
        };
        transfer.offsets = transfer.current_offsets().await?;
        Ok(transfer)
    }

    /// Converts the settings, and returns the obstacles to the import.
    async fn convert(&mut self, groups: &Groups) -> Result<Vec<String>, Error> {
        let (name, options) = (&self.topic.name, self.context.options);
        let request = ConvertKafkaTopicRequest {
            groups: groups.commits(name).keys().cloned().collect(),
            ..self.described.clone()
        };
        let mut converted = self.context.client.convert_kafka_topic(request).await?;
        if let (Some(spec), Some(1)) = (&mut converted.spec, options.replicas) {
            spec.fix_replicas(1);
        }
        self.spec = converted.spec;
        let stored_name = name.replace('.', "_");
        let collides = |other: &&String| *other != name && other.replace('.', "_") == stored_name;
        let collisions = options.streams.iter().filter(collides);
        let collisions =
            collisions.map(|other| format!("it collides with topic {other:?}, because '.' is stored as '_'"));
        Ok(converted.problems.into_iter().chain(collisions).collect())
    }

    /// Runs a dry run.
    pub async fn check(&mut self, groups: &Groups) -> Result<Outcome, Error> {
        let mut problems = self.convert(groups).await?;
        self.target.spec.clone_from(&self.spec);
        self.catch_up().await?;
        let checked = self.checked.take();
        problems.extend(self.excess(checked.bytes.clone()));
        checked.outcome(problems, groups.commits(&self.topic.name).len())
    }

    /// Creates the stream unless it exists, and stores the ends of the source's partitions in it unless its import has finished.
    async fn begin(&self) -> Result<BeginRestoreResponse, Error> {
        let mut spec = self.spec.clone().unwrap_or_default();
        let ends = Vec::from_iter(self.offsets.iter().map(|at| at.end));
        spec.kafka_config.insert(IMPORTED_ENDS.to_owned(), imported_ends(&ends));
        let request = BeginRestoreRequest {
            spec: Some(spec),
            restore_key: self.described.restore_key.clone(),
            keep_settings: true,
            original: None,
        };
        Ok(self.context.client.begin_restore(request).await?)
    }

    /// Copies the records. Fails afterwards if the run should finish the import, and the source is in use.
    pub async fn copy(&mut self, groups: &Groups) -> Result<Copied, Error> {
        let problems = self.convert(groups).await?;
        if !problems.is_empty() {
            return Err(Error::Unsupported(problems));
        }
        let begun = self.begin().await?;
        self.target = begun.stream.unwrap_or_default();
        self.ends = begun.tails.iter().map(|tail| Cell::new(tail - 1)).collect();
        if begun.finished {
            let spec = self.target.spec.get_or_insert_default();
            if (0..)
                .zip(&self.offsets)
                .any(|(partition, at)| at.end > imported_end(spec, partition))
            {
                return Err(Error::AlreadyFinished);
            }
            return Ok(Copied::Earlier);
        }
        self.catch_up().await?;
        if self.context.options.no_finish {
            self.check_size().await?;
            return Ok(Copied::Partly);
        }
        groups.check_stopped(&self.topic.name)?;
        if let Some(partition) = self.offsets.iter().position(|at| at.stable < at.end) {
            return Err(Error::InUse(format!("partition {partition} has an open transaction")));
        }
        self.delete_compacted().await?;
        self.check_size().await?;
        Ok(Copied::Completely)
    }

    /// Stores the groups and makes the stream available, unless the source has changed since the groups were read `before` the copy.
    pub async fn finish(&self, before: &Groups, after: &Groups) -> Result<(), Error> {
        let Context {
            client,
            source,
            options,
            ..
        } = self.context;
        let commits = after.commits(&self.topic.name);
        after.check_stopped(&self.topic.name)?;
        if commits != before.commits(&self.topic.name) {
            return Err(Error::InUse("a group is committing offsets".to_owned()));
        }
        let store = async |partition| {
            let groups = Content::Groups(offsets_in(commits, partition));
            Ok(client.import_kafka(&self.target, partition, groups).await?)
        };
        self.each_partition(store).await?;
        // An overlapping run may have stored other ends.
        self.begin().await?;
        source.retry(async || source.refresh(&self.topic).await).await?;
        let current = Settings::new(source.settings(&self.topic).await?).request(&self.topic, options);
        if current != self.described {
            return Err(Error::InUse("its settings have changed during the import".to_owned()));
        }
        if let Some(partition) = self.changed_partition().await? {
            return Err(Error::InUse(format!("partition {partition} is receiving records")));
        }
        let expected = self.offsets.iter().map(|at| RestoredShard {
            tail: at.end + 1,
            messages: None,
        });
        client.finish_restore(&self.target, expected.collect()).await?;
        Ok(())
    }

    /// Returns a partition that has received records since this run began.
    async fn changed_partition(&self) -> Result<Option<usize>, Error> {
        let mut current = self.current_offsets().await?.into_iter().zip(&self.offsets);
        Ok(current.position(|(now, before)| now.end != before.end))
    }

    /// Fails if a group still uses the topic in the source, or if the source has records or commits that the finished stream is
    /// missing.
    pub async fn verify(&self, groups: &Groups) -> Result<(), Error> {
        if self.changed_partition().await?.is_some() {
            return Err(Error::AlreadyFinished);
        }
        if let Some(user) = groups.user(&self.topic.name) {
            return Err(Error::GroupDiffers(format!("{user} in Kafka")));
        }
        let commits = groups.commits(&self.topic.name);
        if commits.is_empty() {
            return Ok(());
        }
        let verify = async |partition| {
            let expected = Content::ExpectedGroups(offsets_in(commits, partition));
            let mut response = self
                .context
                .client
                .import_kafka(&self.target, partition, expected)
                .await?;
            response
                .problems
                .pop()
                .map_or(Ok(()), |why| Err(Error::GroupDiffers(why)))
        };
        self.each_partition(verify).await.map(drop)
    }

    async fn each_partition<T>(&self, work: impl AsyncFn(u32) -> Result<T, Error>) -> Result<Vec<T>, Error> {
        let started = stream::iter(self.topic.partitions()).map(|partition| work(partition));
        started.buffered(PARTITIONS).try_collect().await
    }

    async fn current_offsets(&self) -> Result<Vec<Offsets>, Error> {
        self.each_partition(async |partition| self.context.source.offsets(&self.topic, partition).await)
            .await
    }

    async fn catch_up(&self) -> Result<(), Error> {
        // Partitions differ in size, so each worker takes the next one when it is done.
        let remaining = RefCell::new(self.topic.partitions());
        let next = || remaining.borrow_mut().next();
        let worker = async |_| {
            while let Some(partition) = next() {
                self.copy_partition(partition).await?;
            }
            Ok::<_, Error>(())
        };
        try_join_all((0..PARTITIONS).map(worker)).await.map(drop)
    }

    fn log(&self, partition: u32) -> Log<'_> {
        Log {
            topic: &self.topic,
            partition,
            stable: self.offsets[partition as usize].stable,
            may_end_with_gap: self.may_end_with_gap,
        }
    }

    /// Copies a partition up to its stable offset.
    async fn copy_partition(&self, partition: u32) -> Result<(), Error> {
        let _permit = self.context.copies.acquire().await;
        let (mut at, end) = (self.offsets[partition as usize], &self.ends[partition as usize]);
        loop {
            if at.end < end.get() {
                return Err(Error::Source(format!(
                    "partition {partition} ends at offset {}, but was copied up to {}; remove the stream, and import it again",
                    at.end,
                    end.get()
                )));
            }
            self.trim(partition, at.start).await?;
            let fetch = async |offset| self.context.source.fetch(self.log(partition), offset).await;
            let mut fetched = if end.get() < at.stable {
                fetch(end.get()).await?
            } else {
                None
            };
            self.compare_end(partition, at.start).await?;
            let mut epoch = None;
            while let Some(records) = fetched {
                // Only a new leader can have replaced records.
                if epoch
                    .replace(records.leader_epoch)
                    .is_some_and(|previous| previous != records.leader_epoch)
                {
                    self.compare_end(partition, at.start).await?;
                }
                let next = records.end_offset;
                let prefetch = async { if next < at.stable { fetch(next).await } else { Ok(None) } };
                let (stored, prefetched) = join(self.store(partition, records.parts), prefetch).await;
                stored?;
                fetched = prefetched?;
                self.checked.borrow_mut().records += records.count;
                self.report();
            }
            if end.get() >= at.stable {
                return Ok(());
            }
            // Retention has overtaken the copy.
            at.start = self.context.source.offsets(&self.topic, partition).await?.start;
            if at.start <= end.get() {
                return Err(Error::Source(format!(
                    "partition {partition} no longer has offset {}",
                    end.get()
                )));
            }
        }
    }

    /// Fails if the source has replaced copied records, as it does after an unclean leader election. The server compares the
    /// last records, and returns the leader epoch in which they were written.
    async fn compare_end(&self, partition: u32, start: u64) -> Result<(), Error> {
        let end = self.ends[partition as usize].get();
        let mut offset = end.saturating_sub(COMPARED_OFFSETS).max(start);
        // The copy can end beyond the stable offset that this run has read.
        let log = Log {
            stable: end,
            ..self.log(partition)
        };
        let mut copied = ImportKafkaResponse::default();
        while offset < end && !self.context.options.dry_run {
            let Some(records) = self.context.source.fetch(log, offset).await? else {
                break;
            };
            offset = records.end_offset;
            for mut part in records.parts.into_iter().filter(|part| part.first_offset < end) {
                part.end_offset = part.end_offset.min(end);
                copied = self.send(partition, part).await?;
            }
        }
        if let Some(epoch) = copied.leader_epoch
            && self
                .context
                .source
                .has_truncated(&self.topic, partition, epoch, copied.end_offset)
                .await?
        {
            return Err(Error::Source(format!(
                "an unclean leader election has replaced records of partition {partition} that were already copied; remove the \
                 stream, and import it again"
            )));
        }
        Ok(())
    }

    async fn send(&self, partition: u32, records: KafkaRecords) -> Result<ImportKafkaResponse, Error> {
        let content = Content::Records(records);
        match self.context.client.import_kafka(&self.target, partition, content).await {
            Err(error) if error.reason == "BAD_REQUEST" => {
                Err(Error::Unsupported(vec![format!("partition {partition}: {error}")]))
            }
            stored => Ok(stored?),
        }
    }

    async fn trim(&self, partition: u32, start: u64) -> Result<(), Error> {
        if start > 0 && !self.target.stream_id.is_empty() {
            self.context
                .client
                .import_kafka(&self.target, partition, Content::StartOffset(start))
                .await?;
        }
        let end = &self.ends[partition as usize];
        end.set(end.get().max(start));
        Ok(())
    }

    async fn store(&self, partition: u32, parts: Vec<KafkaRecords>) -> Result<(), Error> {
        for records in parts {
            self.store_part(partition, records).await?;
        }
        Ok(())
    }

    async fn store_part(&self, partition: u32, records: KafkaRecords) -> Result<(), Error> {
        let end = &self.ends[partition as usize];
        while end.get() < records.end_offset {
            let stored = self.send(partition, records.clone()).await?;
            end.set(stored.end_offset.min(records.end_offset));
            let mut checked = self.checked.borrow_mut();
            *checked.bytes.entry(partition).or_default() += stored.bytes;
            checked.rejected += stored.rejected;
            let problems = stored
                .problems
                .iter()
                .map(|why| format!("partition {partition}: {why}"));
            checked.problems.extend(problems);
            checked.problems.truncate(PROBLEMS_MAX);
        }
        Ok(())
    }

    /// Describes the first partition from which `retention.bytes` would delete records, given their sizes.
    fn excess(&self, sizes: impl IntoIterator<Item = (u32, u64)>) -> Option<String> {
        let max = self
            .target
            .spec
            .as_ref()?
            .limits?
            .max_bytes
            .filter(|_| !self.context.options.trim)?;
        let (partition, bytes) = sizes.into_iter().find(|(_, bytes)| *bytes > max)?;
        Some(format!(
            "partition {partition} has {bytes} bytes before compression, so retention.bytes={max} would delete its oldest records; \
             accept that with --trim, or import it with --drop-setting retention.bytes"
        ))
    }

    async fn check_size(&self) -> Result<(), Error> {
        let name = self.target.spec.as_ref().map_or("", |spec| &spec.name);
        let shards = self.context.client.get_stream(name).await?.shards;
        let excess = self.excess(shards.iter().map(|shard| (shard.index, shard.bytes)));
        excess.map_or(Ok(()), |why| Err(Error::Unsupported(vec![why])))
    }

    fn report(&self) {
        if self.reported.get().elapsed() < REPORT_INTERVAL {
            return;
        }
        self.reported.set(Instant::now());
        let all = &self.offsets;
        let copied = all
            .iter()
            .zip(&self.ends)
            .map(|(at, end)| end.get().min(at.stable).saturating_sub(at.start));
        let progress = Progress {
            copied: copied.sum(),
            total: all.iter().map(|at| at.stable.saturating_sub(at.start)).sum(),
        };
        (self.context.on_event)(&self.topic.name, Event::Progress(progress));
    }

    /// Deletes the copied records that Kafka has removed by compaction, because the copy may have missed their tombstones.
    ///
    /// Each replica compacts on its own schedule, so the age of the copy proves nothing. A pass can delete a tombstone
    /// after it has kept the value, so the last pass must delete nothing.
    async fn delete_compacted(&self) -> Result<(), Error> {
        let Some(spec) = self.target.spec.as_ref().filter(|spec| spec.compact_after_us.is_some()) else {
            return Ok(());
        };
        let count = async || {
            let shards = self.context.client.get_stream(&spec.name).await?.shards;
            Ok::<u64, Error>(shards.iter().map(|shard| shard.messages).sum())
        };
        loop {
            let before = count().await?;
            self.ends.iter().for_each(|end| end.set(0));
            self.catch_up().await?;
            if count().await? == before {
                return Ok(());
            }
        }
    }
}
