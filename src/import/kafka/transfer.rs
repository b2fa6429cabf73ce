//! Imports one topic through the calls that restore a backup.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::current::Client;
use mainstem_client::current::proto::import_kafka_request::Content;
use mainstem_client::current::proto::{
    BeginRestoreRequest, ConvertKafkaTopicRequest, ImportKafkaResponse, KafkaGroupOffset, KafkaGroups, KafkaRecords,
    RestoredShard, Stream,
};
use mainstem_protocol::wire::topics::{IMPORTED_ENDS, imported_end, imported_ends};

use super::batches::committed;
use super::groups::Groups;
use super::source::{Offsets, Topic};
use super::{Error, Outcome, Progress, Source};
use crate::Options;
use crate::restore_key::{self, TopicShape};

/// Number of partitions that are copied concurrently. Each holds two fetches in memory.
const PARTITIONS: usize = 4;
/// Time for which the source must not change before the import finishes.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of offsets at the end of the copy that are compared with the source.
const COMPARED_OFFSETS: u64 = 16;
/// Number of reasons that a dry run reports for the records of a topic.
const PROBLEMS_MAX: usize = 20;
/// The `config_source` of a setting that is set on the topic.
const SET_ON_TOPIC: i8 = 1;

pub async fn run(
    client: &Client,
    source: &Source,
    name: &str,
    options: &Options,
    on_progress: &dyn Fn(Progress),
) -> Result<Outcome, Error> {
    let topic = source.topic(name).await?;
    let groups = source.groups(&topic).await?;
    let request = describe(source, &topic, &groups, options).await?;
    let restore_key = request.restore_key.clone();
    let mut converted = client.convert_kafka_topic(request.clone()).await?;
    if let (Some(spec), Some(1)) = (&mut converted.spec, options.replicas) {
        spec.fix_replicas(1);
    }
    let mut problems = converted.problems;
    let collides = |other: &&String| *other != name && other.replace('.', "_") == name.replace('.', "_");
    let collisions = options.streams.iter().filter(collides);
    problems.extend(collisions.map(|other| format!("it collides with topic {other:?}, because '.' is stored as '_'")));
    let mut transfer = Transfer {
        client,
        source,
        target: Stream::default(),
        ends: topic.partitions().map(|_| Cell::new(0)).collect(),
        topic,
        options,
        checked: RefCell::default(),
        reported: Cell::new(Instant::now()),
        on_progress,
    };
    let offsets = transfer.offsets().await?;
    if options.dry_run {
        transfer.target.spec = converted.spec;
        transfer.catch_up(&offsets).await?;
        let checked = transfer.checked.take();
        problems.extend(transfer.excess(checked.bytes.clone()));
        return checked.outcome(problems, groups.len());
    }
    if !problems.is_empty() {
        return Err(Error::Unsupported(problems));
    }
    let described = request;
    let request = BeginRestoreRequest {
        spec: converted.spec,
        restore_key,
        keep_settings: true,
    };
    let begun = client.begin_restore(request.clone()).await?;
    transfer.target = begun.stream.unwrap_or_default();
    transfer.ends = begun.tails.iter().map(|tail| Cell::new(tail - 1)).collect();
    if begun.finished {
        let spec = transfer.target.spec.unwrap_or_default();
        let has_all = (0..)
            .zip(&offsets)
            .all(|(partition, at)| at.end <= imported_end(&spec, partition));
        return has_all
            .then_some(Outcome::AlreadyImported)
            .ok_or(Error::AlreadyFinished);
    }
    transfer.catch_up(&offsets).await?;
    if options.no_finish {
        transfer.check_size().await?;
        return Ok(Outcome::Copied);
    }
    transfer.finish(request, &described).await
}

/// Returns the request that converts a topic.
async fn describe(
    source: &Source,
    topic: &Topic,
    groups: &Groups,
    options: &Options,
) -> Result<ConvertKafkaTopicRequest, Error> {
    let mut request = ConvertKafkaTopicRequest::default();
    request.topic.clone_from(&topic.name);
    request.partitions = topic.partitions().end;
    request.replication_factor = options.replicas.unwrap_or(topic.replication_factor);
    request.groups = groups.keys().cloned().collect();
    let mut own = BTreeMap::new();
    let mut has_dormant_limits = false;
    for setting in source.settings(topic).await? {
        let name = setting.name.to_string();
        if name == "cleanup.policy" && options.drop_settings.contains(&name) {
            has_dormant_limits = setting
                .value
                .as_deref()
                .is_some_and(|policy| !policy.contains("delete"));
        }
        let Some(value) = setting.value.filter(|_| !options.drop_settings.contains(&name)) else {
            continue;
        };
        if setting.config_source == SET_ON_TOPIC {
            own.insert(name, value.to_string());
        } else {
            request.inherited_settings.insert(name, value.to_string());
        }
    }
    if has_dormant_limits {
        // Kafka ignores these limits unless the policy has `delete`, so they must not take effect without the policy.
        own.extend(["retention.ms", "retention.bytes"].map(|name| (name.to_owned(), "-1".to_owned())));
    }
    let shape = TopicShape {
        partitions: request.partitions,
        replication_factor: request.replication_factor,
        own_settings: &own,
        inherited_settings: &request.inherited_settings,
    };
    request.restore_key = restore_key::of_kafka_topic(&topic.identity, &shape);
    request.settings = own.into_iter().collect();
    Ok(request)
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

struct Transfer<'a> {
    client: &'a Client,
    source: &'a Source,
    topic: Topic,
    options: &'a Options,
    /// Has no ID in a dry run.
    target: Stream,
    /// The offset up to which each partition has been copied.
    ends: Vec<Cell<u64>>,
    checked: RefCell<Checked>,
    reported: Cell<Instant>,
    on_progress: &'a dyn Fn(Progress),
}

impl Transfer<'_> {
    async fn each_partition<T>(&self, work: impl AsyncFn(u32) -> Result<T, Error>) -> Result<Vec<T>, Error> {
        let started = stream::iter(self.topic.partitions()).map(|partition| work(partition));
        started.buffered(PARTITIONS).try_collect().await
    }

    async fn offsets(&self) -> Result<Vec<Offsets>, Error> {
        self.each_partition(async |partition| self.source.offsets(&self.topic, partition).await)
            .await
    }

    async fn catch_up(&self, offsets: &[Offsets]) -> Result<(), Error> {
        // Partitions differ in size, so each worker takes the next one when it is done.
        let remaining = RefCell::new(self.topic.partitions());
        let next = || remaining.borrow_mut().next();
        let worker = async |_| {
            while let Some(partition) = next() {
                self.copy(partition, offsets).await?;
            }
            Ok::<_, Error>(())
        };
        try_join_all((0..PARTITIONS).map(worker)).await.map(drop)
    }

    /// Copies a partition up to its stable offset in `all`.
    async fn copy(&self, partition: u32, all: &[Offsets]) -> Result<(), Error> {
        let (mut at, end) = (all[partition as usize], &self.ends[partition as usize]);
        loop {
            if at.end < end.get() {
                return Err(Error::Source(format!(
                    "partition {partition} ends at offset {}, but was copied up to {}; remove the stream, and import it again",
                    at.end,
                    end.get()
                )));
            }
            self.trim(partition, at.start).await?;
            let fetch = async |offset| self.source.fetch(&self.topic, partition, offset).await;
            let mut fetched = if end.get() < at.stable {
                fetch(end.get()).await?
            } else {
                None
            };
            self.compare_end(partition, at.start).await?;
            let mut epoch = None;
            while let Some(data) = fetched {
                let (records, count) = committed(data, end.get())?;
                // Only a new leader can have replaced records.
                if epoch
                    .replace(records.leader_epoch)
                    .is_some_and(|previous| previous != records.leader_epoch)
                {
                    self.compare_end(partition, at.start).await?;
                }
                let next = records.end_offset;
                let prefetch = async { if next < at.stable { fetch(next).await } else { Ok(None) } };
                let (stored, prefetched) = join(self.store(partition, records), prefetch).await;
                stored?;
                fetched = prefetched?;
                self.checked.borrow_mut().records += count;
                self.report(all);
            }
            if end.get() >= at.stable {
                return Ok(());
            }
            // Retention has overtaken the copy.
            at.start = self.source.offsets(&self.topic, partition).await?.start;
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
        let mut copied = ImportKafkaResponse::default();
        while offset < end && !self.options.dry_run {
            let Some(data) = self.source.fetch(&self.topic, partition, offset).await? else {
                break;
            };
            let (mut records, _) = committed(data, offset)?;
            offset = records.end_offset.min(end);
            records.end_offset = offset;
            copied = self.send(partition, records).await?;
        }
        if let Some(epoch) = copied.leader_epoch
            && self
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
        match self.client.import_kafka(&self.target, partition, content).await {
            Err(error) if error.reason == "BAD_REQUEST" => {
                Err(Error::Unsupported(vec![format!("partition {partition}: {error}")]))
            }
            stored => Ok(stored?),
        }
    }

    async fn trim(&self, partition: u32, start: u64) -> Result<(), Error> {
        if start > 0 && !self.target.stream_id.is_empty() {
            self.client
                .import_kafka(&self.target, partition, Content::StartOffset(start))
                .await?;
        }
        let end = &self.ends[partition as usize];
        end.set(end.get().max(start));
        Ok(())
    }

    async fn store(&self, partition: u32, records: KafkaRecords) -> Result<(), Error> {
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
            .filter(|_| !self.options.trim)?;
        let (partition, bytes) = sizes.into_iter().find(|(_, bytes)| *bytes > max)?;
        Some(format!(
            "partition {partition} has {bytes} bytes before compression, so retention.bytes={max} would delete its oldest records; \
             accept that with --trim, or import it with --drop-setting retention.bytes"
        ))
    }

    async fn check_size(&self) -> Result<(), Error> {
        let name = self.target.spec.as_ref().map_or("", |spec| &spec.name);
        let shards = self.client.get_stream(name).await?.shards;
        let excess = self.excess(shards.iter().map(|shard| (shard.index, shard.bytes)));
        excess.map_or(Ok(()), |why| Err(Error::Unsupported(vec![why])))
    }

    fn report(&self, all: &[Offsets]) {
        if self.reported.get().elapsed() < REPORT_INTERVAL {
            return;
        }
        self.reported.set(Instant::now());
        let copied = all
            .iter()
            .zip(&self.ends)
            .map(|(at, end)| end.get().min(at.stable).saturating_sub(at.start));
        (self.on_progress)(Progress {
            copied: copied.sum(),
            total: all.iter().map(|at| at.stable.saturating_sub(at.start)).sum(),
        });
    }

    /// Copies the remaining records and the groups, and makes the stream available unless the source is in use.
    async fn finish(
        &self,
        mut begin: BeginRestoreRequest,
        described: &ConvertKafkaTopicRequest,
    ) -> Result<Outcome, Error> {
        let (groups, offsets) = (self.source.groups(&self.topic).await?, self.offsets().await?);
        if let Some((id, _)) = groups.iter().find(|(_, group)| group.has_members) {
            return Err(Error::InUse(format!("group {id:?} has members")));
        }
        if let Some(partition) = offsets.iter().position(|at| at.stable < at.end) {
            return Err(Error::InUse(format!("partition {partition} has an open transaction")));
        }
        self.catch_up(&offsets).await?;
        self.delete_compacted(&offsets).await?;
        self.check_size().await?;
        self.each_partition(async |partition| self.store_groups(partition, &groups).await)
            .await?;
        tokio::time::sleep(QUIET_PERIOD).await;
        if self.source.groups(&self.topic).await? != groups {
            return Err(Error::InUse("a group is committing offsets".to_owned()));
        }
        let mut current = self.offsets().await?.into_iter().zip(&offsets);
        if let Some(partition) = current.position(|(now, before)| now.end != before.end) {
            return Err(Error::InUse(format!("partition {partition} is receiving records")));
        }
        self.source
            .retry(async || self.source.refresh(&self.topic).await)
            .await?;
        let current = describe(self.source, &self.topic, &groups, self.options).await?;
        if current.settings != described.settings || current.inherited_settings != described.inherited_settings {
            return Err(Error::InUse("its settings have changed during the import".to_owned()));
        }
        let ends = Vec::from_iter(offsets.iter().map(|at| at.end));
        let settings = &mut begin.spec.get_or_insert_default().kafka_config;
        settings.insert(IMPORTED_ENDS.to_owned(), imported_ends(&ends));
        self.client.begin_restore(begin).await?;
        let expected = offsets.iter().map(|at| RestoredShard {
            tail: at.end + 1,
            messages: None,
        });
        self.client.finish_restore(&self.target, expected.collect()).await?;
        Ok(Outcome::Imported {
            partitions: offsets.len(),
            groups: groups.len(),
        })
    }

    /// Deletes the copied records that Kafka has removed by compaction, because the copy may have missed their tombstones.
    ///
    /// Each replica compacts on its own schedule, so the age of the copy proves nothing. A pass can delete a tombstone
    /// after it has kept the value, so the last pass must delete nothing.
    async fn delete_compacted(&self, offsets: &[Offsets]) -> Result<(), Error> {
        let Some(spec) = self.target.spec.as_ref().filter(|spec| spec.compact_after_us.is_some()) else {
            return Ok(());
        };
        let count = async || {
            let shards = self.client.get_stream(&spec.name).await?.shards;
            Ok::<u64, Error>(shards.iter().map(|shard| shard.messages).sum())
        };
        loop {
            let before = count().await?;
            self.ends.iter().for_each(|end| end.set(0));
            self.catch_up(offsets).await?;
            if count().await? == before {
                return Ok(());
            }
        }
    }

    async fn store_groups(&self, partition: u32, groups: &Groups) -> Result<(), Error> {
        let mut all = KafkaGroups::default();
        for (id, group) in groups {
            let mut one = KafkaGroupOffset::default();
            one.group.clone_from(id);
            if let Some((offset, metadata)) = group.offsets.get(&partition) {
                one.offset = Some(*offset);
                one.metadata.clone_from(metadata);
            }
            all.groups.push(one);
        }
        self.client
            .import_kafka(&self.target, partition, Content::Groups(all))
            .await?;
        Ok(())
    }
}
