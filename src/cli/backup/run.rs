//! `mainstem backup run`.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;

use super::export::{ExportError, Exporter};
use super::lease::{Lease, Purpose};
use super::list::RunSummary;
use super::manifest::{Manifest, RunId, ShardBackup, StreamBackup, backup_name};
use super::object::{Inventory, ObjectBuffer};
use super::progress::Progress;
use super::store::{Location, Store, location};
use super::{CONCURRENCY, qualified, rate};
use crate::client::Client;
use crate::client::model::access::{NamePattern, SYSTEM_NAMESPACE};
use crate::client::proto::{BackupRecord, DiscardPolicy, RetentionPolicy, Stream, StreamSpec, StreamState};
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_count, show_quantity, show_size, show_time_ms};

#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Backup name, such as `nightly`
    #[arg(value_parser = backup_name)]
    name: String,
    /// Directory or s3://BUCKET/PREFIX to write to
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    to: Location,
    /// Back up only the streams and buckets with this name, or with a prefix such as `orders*`; repeatable [default: all]
    #[arg(long, value_name = "PATTERN", value_parser = NamePattern::parse)]
    stream: Vec<NamePattern>,
    /// Back up every namespace, not only the current one
    #[arg(long)]
    all_namespaces: bool,
    /// Also back up users, roles, quotas and the hashes of API keys; needs the role `admin`
    #[arg(long)]
    users: bool,
    /// Copy all messages again, without relying on earlier runs
    #[arg(long)]
    full: bool,
    /// Read at most this many bytes per second from the cluster, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    /// Expected time between runs, after which the cluster reports the backup as overdue; 0 disables the report. This
    /// does not schedule runs [default: as in the previous run]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    every: Option<Duration>,
    #[command(flatten)]
    format: FormatArg,
}

fn name_of(stream: &Stream) -> String {
    let spec = stream.spec.as_ref();
    spec.map_or_else(String::new, |spec| qualified(&spec.namespace, &spec.name))
}

/// Returns the namespaces that have streams, except for `current` and the namespace of the audit log.
async fn other_namespaces(client: &Client, current: &str) -> Result<BTreeSet<String>, Failure> {
    let shards = client.cluster_report(None, Vec::new()).await?.shards;
    let names = shards.into_iter().map(|shard| shard.namespace);
    Ok(names
        .filter(|name| !name.is_empty() && name != current && name != SYSTEM_NAMESPACE)
        .collect())
}

impl RunArgs {
    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        let client = connect.client(globals)?;
        // This call also detects a cluster that does not support backups before anything is written.
        let recorded = match client.backups().await {
            Ok(response) => response.backups,
            Err(e) if e.is_access_denied() && self.every.is_some() => Vec::new(),
            Err(e) => return Err(e.into()),
        };
        let recorded_us = recorded.iter().find(|r| r.name == self.name).map(|r| r.interval_us);
        let every_us = self
            .every
            .map(|every| u64::try_from(every.as_micros()).unwrap_or(u64::MAX));

        let store = Store::create(&self.to)?;
        let lease = Lease::new(&store, Purpose::Run);
        let copied = lease.hold(self.copy(connect, globals, &client, &store, &lease)).await;
        let (id, manifest) = copied.map_err(|mut failure| {
            failure.outcome = "this run is incomplete; earlier runs are not affected".into();
            failure
        })?;

        let summary = RunSummary::new(&id, &manifest);
        let record = BackupRecord {
            name: id.name.clone(),
            target: self.to.absolute().to_string(),
            run: id.run.clone(),
            interval_us: every_us.or(recorded_us).unwrap_or(0),
            streams: u32::try_from(manifest.streams.len()).unwrap_or(u32::MAX),
            bytes: summary.bytes,
            finished_us: 0,
        };
        client.record_backup(record).await.map_err(|e| {
            let mut failure = Failure::from(e).context("cannot record the run in the cluster");
            failure.outcome = format!("{id} is complete, but the cluster may report it as overdue").into();
            failure
        })?;
        if self.format.format == Format::Json {
            return output::json(&summary);
        }
        if !summary.streams.is_empty() {
            output::line(summary.stream_table())?;
        }
        output::line(format_args!(
            "{id} is complete: {}{}, {}, {} new",
            show_quantity(summary.streams.len() as u64, "stream"),
            if summary.users { " and the users" } else { "" },
            show_size(summary.bytes),
            show_size(summary.new_bytes),
        ))
    }

    /// Writes the objects of a run, and then its manifest.
    async fn copy(
        &self,
        connect: &Connect,
        globals: &Globals,
        client: &Client,
        store: &Store,
        lease: &Lease<'_>,
    ) -> Result<(RunId, Manifest), Failure> {
        let info = client.server_info().await?;
        let streams = self.select_streams(connect, globals, client).await?;
        let previous = self.previous_run(store).await?;
        let mut access = None;
        if self.users {
            let mut buffer = ObjectBuffer::default();
            buffer.push(&client.export_access().await?);
            access = Some(buffer.write(store, "access/users").await?);
        }
        let base = previous.as_ref().filter(|_| !self.full);
        let streams = self.copy_streams(client, store, &streams, base).await?;

        // The ID must sort after the previous one, even if the clock was set back.
        let earliest_us = previous.map_or(0, |previous| previous.finished_us.saturating_add(1_000));
        let id_us = info.time_us.max(earliest_us);
        let id = RunId {
            name: self.name.clone(),
            run: show_time_ms(id_us).replace(['-', ':'], ""),
        };
        let manifest = Manifest {
            cluster: info.cluster,
            cluster_id: info.cluster_id,
            started_us: info.time_us,
            finished_us: client.server_info().await?.time_us.max(id_us),
            streams,
            access,
        };
        lease.check()?;
        id.write(store, &manifest).await?;
        Ok((id, manifest))
    }

    async fn select_streams(
        &self,
        connect: &Connect,
        globals: &Globals,
        client: &Client,
    ) -> Result<Vec<Stream>, Failure> {
        let current = connect.namespace(globals)?;
        let mut streams = client.list_streams("").await?;
        if self.all_namespaces {
            for namespace in other_namespaces(client, &current).await? {
                streams.extend(connect.client_in(globals, &namespace)?.list_streams("").await?);
            }
        } else if self.stream.is_empty()
            && !connect.has_namespace_flag()
            && let Ok(others) = other_namespaces(client, &current).await
            && !others.is_empty()
        {
            output::warning(format_args!(
                "this run covers only namespace {current}; pass --all-namespaces to include {}",
                Vec::from_iter(others).join(", ")
            ));
        }

        let matches = |pattern: &NamePattern, stream: &Stream| {
            let name = stream.spec.as_ref().map_or("", |spec| &spec.name);
            pattern.matches(name) || name.strip_prefix("KV_").is_some_and(|bucket| pattern.matches(bucket))
        };
        streams.retain(|stream| {
            let is_selected = self.stream.is_empty() || self.stream.iter().any(|pattern| matches(pattern, stream));
            let is_ready = stream.state() == StreamState::Active && !stream.restoring;
            if is_selected && !is_ready {
                output::warning(format_args!(
                    "skipping {}: it is being created or restored",
                    name_of(stream)
                ));
            }
            is_selected && is_ready
        });
        let is_unmatched = |pattern: &&NamePattern| !streams.iter().any(|stream| matches(pattern, stream));
        let message = match self.stream.iter().find(is_unmatched) {
            Some(pattern) => format!("no stream or bucket matches {}", pattern.as_str()),
            None if streams.is_empty() && !self.users => format!("namespace {current} has no streams to back up"),
            None => return Ok(streams),
        };
        Err(Failure::new(Exit::NotFound, message).hint("`mainstem stream ls` lists the streams"))
    }

    async fn previous_run(&self, store: &Store) -> Result<Option<Manifest>, Failure> {
        let runs = RunId::list(store).await?;
        let Some(id) = runs.iter().rfind(|id| id.name == self.name) else {
            return Ok(None);
        };
        let manifest = id.inspect(store).await?;
        if let Err(damage) = &manifest {
            output::warning(format_args!(
                "copying all messages, because the previous run is damaged: {damage}"
            ));
        }
        Ok(manifest.ok())
    }

    async fn copy_streams(
        &self,
        client: &Client,
        store: &Store,
        streams: &[Stream],
        previous: Option<&Manifest>,
    ) -> Result<Vec<StreamBackup>, Failure> {
        let inventory = Inventory::list(store).await?;
        let progress = Progress::new("read", self.rate);
        let exporter = Exporter {
            client,
            store,
            progress: &progress,
            is_throttled: self.rate.is_some(),
        };
        let shard_count = |stream: &Stream| stream.spec.as_ref().map_or(0, |spec| spec.shards);
        let jobs = streams.iter().enumerate();
        let jobs = jobs.flat_map(|(position, stream)| (0..shard_count(stream)).map(move |i| (position, stream, i)));
        let (exporter, inventory) = (&exporter, &inventory);
        let mut copied: Vec<_> = stream::iter(jobs)
            .map(|(position, stream, index)| async move {
                let base = previous.and_then(|previous| usable_base(previous, inventory, stream, index));
                let shard = copy_shard(exporter, stream, index, base).await?;
                Ok::<_, Failure>(((position, index), shard))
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
                output::warning(format_args!(
                    "skipping {}: it was removed during the run",
                    name_of(stream)
                ));
                continue;
            };
            backups.push(StreamBackup {
                spec: BASE64.encode(spec.encode_to_vec()),
                namespace: spec.namespace,
                name: spec.name,
                stream_id: stream.stream_id.clone(),
                created_us: stream.created_us,
                shards,
            });
        }
        Ok(backups)
    }
}

/// Returns the previous run's copy of a shard, unless one of its segments is missing or truncated.
fn usable_base<'a>(
    previous: &'a Manifest,
    inventory: &Inventory,
    stream: &Stream,
    index: u32,
) -> Option<&'a ShardBackup> {
    let backup = previous.streams.iter().find(|s| s.stream_id == stream.stream_id)?;
    let base = backup.shards.get(index as usize)?;
    if let Err(damage) = base.segments.iter().try_for_each(|s| inventory.check(&s.object)) {
        let name = name_of(stream);
        output::warning(format_args!(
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
) -> Result<Option<ShardBackup>, Failure> {
    let name = format!("shard {index} of {}", name_of(stream));
    match exporter.shard(stream, index, base).await {
        Ok((shard, overtaken)) => {
            if overtaken > 0 && stream.spec.as_ref().is_none_or(can_remove_unconsumed) {
                let count = show_count(overtaken);
                output::warning(format_args!(
                    "{name}: retention removed {count} messages before they were copied"
                ));
            }
            Ok(Some(shard))
        }
        Err(ExportError::StreamRemoved) => Ok(None),
        Err(ExportError::Other(failure)) => Err(failure.context(name)),
    }
}
