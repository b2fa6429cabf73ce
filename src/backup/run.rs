//! Writes one run of a backup.
//!
//! The manifest keeps each shard's continuation, from which the server decides in the next run whether the earlier
//! messages are still a prefix of the shard. If they are, the new manifest inherits the segments and the shard's lineage.
//! Otherwise, the shard is copied in full and starts a new lineage.
//!
//! The cost of a run does not grow with the number of runs: it looks up only the objects that it needs, and lists the
//! manifests only from the run that the cluster has recorded. A restore lists all manifests, which takes one request to
//! S3 per 1,000 runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::BucketName;
use mainstem_client::Client;
use mainstem_client::model::access::{NamePattern, SYSTEM_NAMESPACE};
use mainstem_client::proto::{DiscardPolicy, RetentionPolicy, Stream, StreamSpec, StreamState};
use prost::Message as _;

use super::Error;
use super::checkpoint::{Checkpoint, PartialRun};
use super::export::Exporter;
use super::keyring::prepare_run;
use super::lease::{Lease, Purpose};
use super::manifest::{Manifest, RunId, ShardBackup, StreamBackup, backup_name};
use super::object::{Inventory, ObjectBuffer, REUSED_STATE_BYTES_MIN};
use super::order::copy_order;
use super::progress::Progress;
use super::store::Store;
use super::summary::RunSummary;
use super::{CONCURRENCY, qualified, retrying};

/// Time for writing or deleting the checkpoint at the end of a run.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of times that a run copies a stream whose settings keep changing.
const COPIES_MAX: u32 = 4;

/// The settings of a backup run.
#[derive(Debug)]
#[non_exhaustive]
pub struct Backup {
    name: String,
    namespace: String,
    /// A client for each additional namespace to back up.
    pub other_namespaces: Vec<Client>,
    /// The streams and buckets to back up. Empty selects all.
    pub patterns: Vec<NamePattern>,
    /// Whether to include users, roles, issuers, quotas and the hashes of API keys.
    pub users: bool,
    /// Whether to copy all messages again, without relying on earlier runs.
    pub full: bool,
    /// Maximum number of bytes per second to read from the cluster.
    pub rate: Option<u64>,
    /// The ID of a recent run, which saves listing the runs before it.
    pub recent_run: Option<String>,
}

fn name_of(stream: &Stream) -> String {
    let spec = stream.spec.as_ref();
    spec.map_or_else(String::new, |spec| qualified(&spec.namespace, &spec.name))
}

/// Returns the namespaces that have streams, except for `current` and the namespace of the audit log.
pub async fn other_namespaces(client: &Client, current: &str) -> Result<BTreeSet<String>, Error> {
    let shards = client.cluster_report(None, Vec::new()).await?.shards;
    let names = shards.into_iter().map(|shard| shard.namespace);
    Ok(names
        .filter(|name| !name.is_empty() && name != current && name != SYSTEM_NAMESPACE)
        .collect())
}

/// Returns the part of a stream's description that a restore takes over.
fn description_of(stream: &Stream) -> Stream {
    Stream {
        owners: stream.owners.clone(),
        copied_by: stream.copied_by.clone(),
        awaited_copies: stream.awaited_copies.clone(),
        declared_settings: stream.declared_settings.clone(),
        sources_with_copy: stream.sources_with_copy.clone(),
        ..Stream::default()
    }
}

impl Backup {
    /// Creates an incremental backup of all streams in `namespace`.
    pub fn new(name: &str, namespace: &str) -> Result<Self, Error> {
        Ok(Backup {
            name: backup_name(name)?,
            namespace: namespace.to_owned(),
            other_namespaces: Vec::new(),
            patterns: Vec::new(),
            users: false,
            full: false,
            rate: None,
            recent_run: None,
        })
    }

    /// Writes a run. `client` must use the backup's namespace. Fails with [`Error::Stopped`] if `stop` completes.
    ///
    /// A failed run does not affect earlier runs, and the next run continues it. To have the cluster monitor the backup, call
    /// [`Client::record_backup`] afterwards.
    pub async fn run(
        &self,
        client: &Client,
        store: &Store,
        stop: impl Future<Output = ()>,
    ) -> Result<RunSummary, Error> {
        let lease = Lease::new(store, Purpose::Run);
        let checkpoint = Checkpoint::new(store, &self.name);
        let result = lease
            .hold(Box::pin(self.copy(client, store, &lease, &checkpoint)), stop)
            .await;
        // Neither step is essential: an obsolete checkpoint is ignored, and an older one is still valid.
        if result.is_ok() {
            let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, checkpoint.delete()).await;
        } else {
            let _ = tokio::time::timeout(CHECKPOINT_TIMEOUT, checkpoint.flush()).await;
        }
        result
    }

    /// Writes the objects of a run, and then its manifest.
    async fn copy(
        &self,
        client: &Client,
        store: &Store,
        lease: &Lease<'_>,
        checkpoint: &Checkpoint<'_>,
    ) -> Result<RunSummary, Error> {
        prepare_run(store).await?;
        let info = client.server_info().await?;
        let streams = self.select_streams(client, store).await?;
        if store.is_encrypted() {
            RunId::write_marker(store, &self.name).await?;
        }
        let newest = RunId::newest(store, &self.name, self.recent_run.as_deref()).await?;
        let previous = previous_run(store, newest.as_ref()).await?;
        if let Some(other) = previous.as_ref().filter(|run| run.cluster_id != info.cluster_id) {
            store.warn(format!(
                "the previous run of {} is from another cluster, {} (ID {}). Its runs are kept; unless this cluster \
                 replaces it, choose another name",
                self.name, other.cluster, other.cluster_id
            ));
        }
        let mut partial = match checkpoint.load(newest.as_ref()).await? {
            // A full run reuses nothing, because it is the way to erase deleted messages from a backup.
            Some(interrupted) if !self.full => interrupted,
            Some(_) | None => PartialRun {
                previous: newest.map(|id| id.run),
                full: self.full,
                shards: BTreeMap::new(),
            },
        };
        let base = if partial.full { None } else { previous.as_ref() };
        let shards = base
            .into_iter()
            .flat_map(|base| &base.streams)
            .flat_map(|stream| &stream.shards);
        let state = shards.clone().flat_map(|shard| &shard.state);
        let state = state.filter(|object| object.raw_bytes >= REUSED_STATE_BYTES_MIN);
        let segments = shards.chain(partial.shards.values()).flat_map(|shard| &shard.segments);
        let inventory = Inventory::of(store, segments.map(|segment| &segment.object).chain(state)).await?;
        partial
            .shards
            .retain(|_, shard| shard.segments.iter().all(|s| inventory.check(&s.object).is_ok()));
        checkpoint.start(partial).await?;
        let mut access = None;
        if self.users {
            let mut buffer = ObjectBuffer::default();
            buffer.push(&client.export_access().await?);
            access = Some(buffer.write(store, "access/users").await?);
        }
        let progress = Progress::new(store, "read", self.rate);
        let exporter = Exporter {
            client,
            store,
            progress: &progress,
            checkpoint,
            inventory: &inventory,
        };
        let streams = self.copy_with_settings(&exporter, streams, base).await?;

        // The ID must sort after the previous one, even if the clock was set back.
        let earliest_us = previous.map_or(0, |previous| previous.finished_us.saturating_add(1_000));
        let id_us = info.time_us.max(earliest_us);
        let id = RunId {
            name: self.name.clone(),
            run: RunId::format_time(id_us),
        };
        let manifest = Manifest {
            cluster: info.cluster,
            cluster_id: info.cluster_id,
            cluster_version: info.cluster_version,
            started_us: info.time_us,
            finished_us: client.server_info().await?.time_us.max(id_us),
            streams,
            access,
        };
        lease.check()?;
        id.write(store, &manifest).await?;
        Ok(RunSummary::new(&id, &manifest))
    }

    async fn list_streams(&self, client: &Client, store: &Store) -> Result<Vec<Stream>, Error> {
        let mut streams = Vec::new();
        for client in std::iter::once(client).chain(&self.other_namespaces) {
            streams.extend(retrying(store, async || client.list_streams("").await).await?);
        }
        Ok(streams)
    }

    async fn select_streams(&self, client: &Client, store: &Store) -> Result<Vec<Stream>, Error> {
        let mut streams = self.list_streams(client, store).await?;
        let matches = |pattern: &NamePattern, stream: &Stream| {
            let name = stream.spec.as_ref().map_or("", |spec| &spec.name);
            pattern.matches(name) || BucketName::of_stream(name).is_some_and(|bucket| pattern.matches(bucket.as_str()))
        };
        streams.retain(|stream| {
            let is_selected = self.patterns.is_empty() || self.patterns.iter().any(|pattern| matches(pattern, stream));
            let is_ready = stream.state() == StreamState::Active && !stream.restoring;
            if is_selected && !is_ready {
                store.warn(format!("skipping {}: it is being created or restored", name_of(stream)));
            }
            is_selected && is_ready
        });
        let is_unmatched = |pattern: &&NamePattern| !streams.iter().any(|stream| matches(pattern, stream));
        match self.patterns.iter().find(is_unmatched) {
            Some(pattern) => Err(Error::NoMatch(pattern.as_str().to_owned())),
            None if streams.is_empty() && !self.users => Err(Error::NoStreams(self.namespace.clone())),
            None => Ok(streams),
        }
    }

    /// Copies the streams, and copies a stream again if its settings changed during the copy. A restore with outdated
    /// limits would delete messages.
    async fn copy_with_settings(
        &self,
        exporter: &Exporter<'_>,
        mut streams: Vec<Stream>,
        previous: Option<&Manifest>,
    ) -> Result<Vec<StreamBackup>, Error> {
        let mut backups = Vec::new();
        for _ in 0..COPIES_MAX {
            for group in copy_order(&streams) {
                backups.extend(Self::copy_streams(exporter, &group, previous).await?);
            }
            let copied: BTreeMap<_, _> = streams.into_iter().map(|s| (s.stream_id, s.spec)).collect();
            streams = self.list_streams(exporter.client, exporter.store).await?;
            streams.retain(|now| copied.get(&now.stream_id).is_some_and(|spec| *spec != now.spec));
            if streams.is_empty() {
                return Ok(backups);
            }
            backups.retain(|backup| streams.iter().all(|changed| changed.stream_id != backup.stream_id));
        }
        Err(Error::SettingsChanged(
            Vec::from_iter(streams.iter().map(name_of)).join(", "),
        ))
    }

    async fn copy_streams(
        exporter: &Exporter<'_>,
        streams: &[Stream],
        previous: Option<&Manifest>,
    ) -> Result<Vec<StreamBackup>, Error> {
        let (store, inventory) = (exporter.store, exporter.inventory);
        let shard_count = |stream: &Stream| stream.spec.as_ref().map_or(0, |spec| spec.shards);
        let jobs = streams.iter().enumerate();
        let jobs = jobs.flat_map(|(position, stream)| (0..shard_count(stream)).map(move |i| (position, stream, i)));
        let mut copied: Vec<_> = stream::iter(jobs)
            .map(|(position, stream, index)| async move {
                let base = previous.and_then(|previous| usable_base(store, previous, inventory, stream, index));
                let shard = copy_shard(exporter, stream, index, base).await?;
                Ok::<_, Error>(((position, index), shard))
            })
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;
        copied.sort_by_key(|(order, _)| *order);

        let mut copied = copied.into_iter().map(|(_, shard)| shard);
        let mut backups = Vec::new();
        for stream in streams {
            let spec = stream.spec.clone().unwrap_or_default();
            let shards: Vec<_> = copied.by_ref().take(spec.shards as usize).collect();
            let Some(shards) = shards.into_iter().collect() else {
                store.warn(format!("skipping {}: it was removed during the run", name_of(stream)));
                continue;
            };
            backups.push(StreamBackup {
                spec: BASE64.encode(spec.encode_to_vec()),
                namespace: spec.namespace,
                name: spec.name,
                stream_id: stream.stream_id.clone(),
                created_us: stream.created_us,
                description: BASE64.encode(description_of(stream).encode_to_vec()),
                shards,
            });
        }
        Ok(backups)
    }
}

async fn previous_run(store: &Store, id: Option<&RunId>) -> Result<Option<Manifest>, Error> {
    let Some(id) = id else { return Ok(None) };
    let manifest = id.inspect(store).await?;
    if let Err(damage) = &manifest {
        store.warn(format!(
            "copying all messages, because the previous run is damaged: {damage}"
        ));
    }
    Ok(manifest.ok())
}

/// Returns the previous run's copy of a shard, unless one of its segments is missing or truncated.
fn usable_base<'a>(
    store: &Store,
    previous: &'a Manifest,
    inventory: &Inventory,
    stream: &Stream,
    index: u32,
) -> Option<&'a ShardBackup> {
    let backup = previous.streams.iter().find(|s| s.stream_id == stream.stream_id)?;
    if backup.created_us != stream.created_us {
        // A rebuilt mirror keeps the stream's ID, but can have messages that the previous run found deleted.
        return None;
    }
    let base = backup.shards.get(index as usize)?;
    if let Err(damage) = base.segments.iter().try_for_each(|s| inventory.check(&s.object)) {
        let name = name_of(stream);
        store.warn(format!(
            "copying all of shard {index} of {name} again, because {damage}"
        ));
        return None;
    }
    Some(base)
}

/// Returns whether retention can remove a message that a consumer still needs. Without limits, a work queue or an
/// interest stream removes only completed messages.
fn can_remove_unconsumed(spec: &StreamSpec) -> bool {
    let limits = spec.limits.unwrap_or_default();
    let has_size_limit = limits.max_bytes.is_some() || limits.max_messages.is_some();
    !matches!(spec.retention(), RetentionPolicy::WorkQueue | RetentionPolicy::Interest)
        || (has_size_limit && limits.discard() != DiscardPolicy::New)
        || limits.max_age_us.is_some()
        || spec.allow_ttl
        || spec.max_per_subject > 0
}

/// Returns `None` if the stream was removed.
async fn copy_shard(
    exporter: &Exporter<'_>,
    stream: &Stream,
    index: u32,
    base: Option<&ShardBackup>,
) -> Result<Option<ShardBackup>, Error> {
    let name = format!("shard {index} of {}", name_of(stream));
    match exporter.shard(stream, index, base).await {
        Ok((shard, overtaken)) => {
            if overtaken > 0 && stream.spec.as_ref().is_none_or(can_remove_unconsumed) {
                exporter.store.warn(format!(
                    "{name}: retention removed {overtaken} messages before they were copied"
                ));
            }
            Ok(Some(shard))
        }
        Err(Error::Client(e)) if matches!(e.reason.as_str(), "STREAM_NOT_FOUND" | "STREAM_REMOVED") => Ok(None),
        Err(error) => Err(Error::Export {
            shard: name,
            source: error.into(),
        }),
    }
}
