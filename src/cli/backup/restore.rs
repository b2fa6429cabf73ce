//! `mainstem backup restore`.

use std::collections::BTreeSet;

use clap::{ArgGroup, Args};
use futures_util::{StreamExt as _, future, stream};
use serde::Serialize;
use tokio::sync::Semaphore;

use super::manifest::{RunId, Selection};
use super::object::Inventory;
use super::plan::{End, ShardPlan, Source, StreamPlan};
use super::progress::Progress;
use super::store::Store;
use super::upload::ShardUpload;
use super::{CONCURRENCY, qualified, rate, retrying};
use crate::client::Client;
use crate::client::proto::{AccessBackup, BeginRestoreRequest, RestoredShard, Stream, StreamSpec};
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, Moment, show_count, show_duration_us, show_quantity, show_time_us};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("content").required(true).multiple(true).args(["streams", "all", "all_namespaces", "users"]))]
pub(super) struct RestoreArgs {
    /// Streams or buckets to restore
    #[arg(value_name = "STREAM", conflicts_with_all = ["all", "all_namespaces"])]
    streams: Vec<String>,
    #[command(flatten)]
    selection: Selection,
    /// Restore all streams and buckets of the current namespace
    #[arg(long)]
    all: bool,
    /// Restore all streams and buckets of every namespace
    #[arg(long)]
    all_namespaces: bool,
    /// Restore users, roles and quotas; existing ones are not changed
    #[arg(long)]
    users: bool,
    /// Restore one stream under another name. It does not take over the original subjects
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Restore only the messages up to this time, such as 2026-01-31T12:00 (UTC) or `2h ago`. Consumers and deletions
    /// come from the last run before that time
    #[arg(long, value_name = "TIME", value_parser = units::moment, conflicts_with = "run")]
    at: Option<Moment>,
    /// Number of replicas [default: as in the backup]
    #[arg(long, value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// Drop the placement constraints, for a cluster with other zones or tags
    #[arg(long)]
    no_placement: bool,
    /// Keep the maximum age, TTLs, schedules and sources. By default they are disabled, because they would delete or add
    /// messages as soon as the restore finishes. A bucket always keeps its maximum age and TTLs
    #[arg(long)]
    keep_settings: bool,
    /// Send at most this many bytes per second to the cluster, such as 20MiB
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
struct RestoredStream {
    namespace: String,
    stream: String,
    stream_id: String,
    #[serde(flatten)]
    source: RunId,
    messages: u64,
    /// The next sequence of each shard.
    tails: Vec<u64>,
    resumed: bool,
    already_restored: bool,
    disabled_settings: Vec<String>,
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct FailedStream {
    namespace: String,
    stream: String,
    error: String,
}

#[derive(Debug, Default, Serialize)]
struct Report {
    streams: Vec<RestoredStream>,
    failed: Vec<FailedStream>,
    /// With `--users`, the users, roles and quotas that were skipped because of a conflict.
    access_conflicts: Option<Vec<String>>,
}

impl RestoreArgs {
    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        if self.new_name.is_some() && self.streams.len() != 1 {
            return Err(Failure::usage("--as needs exactly one STREAM"));
        }
        let client = connect.client(globals)?;
        let (store, ids) = self.selection.open_one_backup().await?;
        let at_us = match self.at {
            Some(at) => Some(at.time_us(&client).await?),
            None => None,
        };
        let source = Source::select(&store, &ids, at_us).await?;
        let plans = self.plans(&source, &connect.namespace(globals)?, at_us)?;
        let access = if self.users {
            self.read_access(&store, &source).await?
        } else {
            Vec::new()
        };
        if let (Some(Moment::Ago(_)), Some(at_us)) = (self.at, at_us) {
            let time = show_time_us(at_us);
            output::status(format_args!(
                "restoring up to {time}; to resume this restore, pass --at {time}"
            ));
        }

        let restorer = Restorer {
            args: &self,
            client: &client,
            store: &store,
            inventory: Inventory::list(&store).await?,
            progress: Progress::new("restored", self.rate),
            transfers: Semaphore::new(CONCURRENCY),
        };
        let (mut report, mut last_failure) = (Report::default(), None::<Failure>);
        let restorer = &restorer;
        let results = stream::iter(&plans).map(|plan| async move { (plan, restorer.stream(plan).await) });
        let mut results = std::pin::pin!(results.buffer_unordered(CONCURRENCY));
        while let Some((plan, result)) = results.next().await {
            match result {
                Ok(restored) => {
                    describe(plan, &restored);
                    report.streams.push(restored);
                }
                Err(failure) => {
                    report.failed.push(FailedStream {
                        namespace: plan.spec.namespace.clone(),
                        stream: plan.spec.name.clone(),
                        error: failure.message.clone(),
                    });
                    let failure = failure.context(qualified(&plan.spec.namespace, &plan.spec.name));
                    if let Some(previous) = last_failure.replace(failure) {
                        previous.report();
                    }
                }
            }
        }
        // Quotas are restored after the streams, so that a stream that had outgrown its quota is still restored.
        for backup in &access {
            match client.restore_access(backup).await {
                Ok(conflicts) => {
                    for conflict in &conflicts {
                        output::warning(format_args!("skipped {conflict}: it conflicts with an existing entry"));
                    }
                    output::status("restored the users, roles and quotas; the access mode was not changed");
                    report.access_conflicts.get_or_insert_default().extend(conflicts);
                }
                Err(e) => {
                    let mut failure = Failure::from(e).context("cannot restore the users");
                    failure.outcome = "some users, roles and quotas may have been restored".into();
                    if let Some(previous) = last_failure.replace(failure) {
                        previous.report();
                    }
                }
            }
        }
        if plans.len() > 1 {
            output::status(format_args!(
                "restored {} of {} streams",
                report.streams.len(),
                plans.len()
            ));
        }
        let printed = match self.format.format {
            Format::Json => output::json(&report),
            Format::Table => Ok(()),
        };
        last_failure.map_or(printed, Err)
    }

    fn not_found(&self, source: &Source, at_us: Option<u64>, what: &str) -> Failure {
        let message = match (at_us, &source.earlier) {
            (Some(at_us), _) => format!("the backup has no {what} as of {}", show_time_us(at_us)),
            (None, Some(run)) => format!("{} has no {what}", run.id),
            (None, None) => format!("the backup has no {what}"),
        };
        let hint = format!("{}; --run selects an older run", self.selection.listing_hint());
        Failure::new(Exit::NotFound, message).hint(hint)
    }

    fn plans(&self, source: &Source, namespace: &str, at_us: Option<u64>) -> Result<Vec<StreamPlan>, Failure> {
        let available: BTreeSet<_> = source.streams().map(|s| (&*s.namespace, &*s.name)).collect();
        let mut selected = BTreeSet::new();
        if self.all || self.all_namespaces {
            selected.extend(
                available
                    .iter()
                    .copied()
                    .filter(|(of, _)| self.all_namespaces || *of == namespace),
            );
            if selected.is_empty() {
                return Err(self.not_found(source, at_us, &format!("stream in namespace {namespace}")));
            }
            if selected.len() < available.len() {
                output::warning("the backup also has streams in other namespaces; --all-namespaces restores them");
            }
        }
        for name in &self.streams {
            let find = |name: &str| available.iter().find(|entry| entry.0 == namespace && entry.1 == name);
            let found = find(name).or_else(|| find(&format!("KV_{name}")));
            let what = format!("stream or bucket {}", qualified(namespace, name));
            selected.insert(*found.ok_or_else(|| self.not_found(source, at_us, &what))?);
        }
        let mut plans = Vec::new();
        for (namespace, name) in selected {
            plans.extend(source.plan(namespace, name)?);
        }
        Ok(plans)
    }

    async fn read_access(&self, store: &Store, source: &Source) -> Result<Vec<AccessBackup>, Failure> {
        match source.earlier.as_ref().and_then(|run| run.manifest.access.as_ref()) {
            Some(object) => object.read(store).await,
            None => Err(Failure::new(Exit::NotFound, "the selected run has no users")
                .hint("users are saved only by `mainstem backup run --users`; --run selects another run")),
        }
    }

    fn target_spec(&self, plan: &StreamPlan) -> StreamSpec {
        let mut spec = plan.spec.clone();
        if let Some(name) = self.new_name.as_ref().filter(|name| **name != spec.name) {
            // The original stream may still exist, and the subjects of two streams must not overlap.
            spec.name.clone_from(name);
            spec.subjects.clear();
            spec.transform = None;
        }
        spec.replicas = self.replicas.unwrap_or(spec.replicas);
        if self.no_placement {
            spec.placement = None;
        }
        spec
    }
}

/// Prints the result for one stream to standard error.
fn describe(plan: &StreamPlan, restored: &RestoredStream) {
    let name = qualified(&restored.namespace, &restored.stream);
    if restored.already_restored {
        return output::status(format_args!("{name} was already restored from {}", restored.source));
    }
    let next = match restored.tails[..] {
        [tail] => format!("; the next sequence is {}", show_count(tail)),
        _ => String::new(),
    };
    let messages = show_quantity(restored.messages, "message");
    output::status(format_args!(
        "restored {name} from {}: {messages}{next}",
        restored.source
    ));
    for warning in &restored.warnings {
        output::warning(format_args!("{name}: {warning}"));
    }
    let spec = &plan.spec;
    let duration = |us: Option<u64>| show_duration_us(us.unwrap_or(0)).replace(' ', "");
    let flags = restored.disabled_settings.iter().map(|path| match path.as_str() {
        "limits.max_age_us" => format!("--max-age {}", duration(spec.limits.and_then(|l| l.max_age_us))),
        "delete_marker_ttl_us" => format!("--delete-marker-ttl {}", duration(spec.delete_marker_ttl_us)),
        "sources" => {
            let sources = spec
                .sources
                .iter()
                .map(|source| output::shell_word(&source.to_string()));
            Vec::from_iter(sources.map(|source| format!("--source {source}"))).join(" ")
        }
        path => format!("--{}", path.replace('_', "-")),
    });
    if !restored.disabled_settings.is_empty() {
        output::warning(format_args!(
            "{name}: settings that would delete or add messages at once are disabled; to enable them, run `mainstem \
             stream edit {} {} --namespace {}`",
            restored.stream,
            Vec::from_iter(flags).join(" "),
            restored.namespace,
        ));
    }
}

struct Restorer<'a> {
    args: &'a RestoreArgs,
    client: &'a Client,
    store: &'a Store,
    inventory: Inventory,
    progress: Progress,
    /// Limits the shards in progress across all streams.
    transfers: Semaphore,
}

impl Restorer<'_> {
    async fn stream(&self, plan: &StreamPlan) -> Result<RestoredStream, Failure> {
        if let Err(damage) = plan.objects().try_for_each(|object| self.inventory.check(object)) {
            let mut failure = Failure::from(damage);
            failure.outcome = "nothing was changed".into();
            return Err(failure);
        }
        let spec = self.args.target_spec(plan);
        let (namespace, name) = (spec.namespace.clone(), spec.name.clone());
        let request = BeginRestoreRequest {
            spec: Some(spec),
            restore_key: plan.restore_key.clone(),
            keep_settings: self.args.keep_settings,
        };
        let begun = self.client.begin_restore(request).await.map_err(|e| {
            let hint = match e.reason.as_str() {
                "NOT_ENOUGH_NODES" => "pass --replicas N or --no-placement",
                _ if e.code == tonic::Code::AlreadyExists => {
                    "restore under another name with --as NAME, or remove the existing stream first. To resume an \
                     interrupted restore, select the same data with --run or --at"
                }
                _ => return Failure::from(e),
            };
            Failure::from(e).hint(hint)
        })?;
        let mut stream = begun.stream.unwrap_or_default();
        let mut warnings = plan.warnings.clone();
        if !begun.finished {
            let filled = self.fill(&stream, plan, &begun.tails, &mut warnings).await;
            stream = filled.map_err(|mut failure| {
                failure.outcome = format!(
                    "{name} may be incomplete, and rejects publishes and reads until it is complete. Repeat the \
                     command to resume, or abandon the restore with `mainstem stream rm {name} --namespace \
                     {namespace}`"
                )
                .into();
                failure
            })?;
        }
        if name != plan.spec.name && plan.spec.name.starts_with("KV_") {
            warnings.push(format!(
                "the keys keep the subjects of the original bucket, so read them with `mainstem sub {name} \
                 --namespace {namespace}`"
            ));
        }
        Ok(RestoredStream {
            namespace,
            stream: name,
            source: plan.run.clone(),
            messages: stream.shards.iter().map(|shard| shard.messages).sum(),
            tails: stream.shards.iter().map(|shard| shard.tail).collect(),
            stream_id: stream.stream_id,
            resumed: begun.resumed,
            already_restored: begun.finished,
            disabled_settings: begun.disabled_settings,
            warnings,
        })
    }

    /// Restores all shards, and makes the stream available.
    async fn fill(
        &self,
        stream: &Stream,
        plan: &StreamPlan,
        tails: &[u64],
        warnings: &mut Vec<String>,
    ) -> Result<Stream, Failure> {
        let shards = (0..).zip(&plan.shards).zip(tails);
        let shards = shards.map(|((index, shard), tail)| self.shard(stream, index, shard, *tail));
        let (expected, missing): (Vec<_>, Vec<_>) = future::try_join_all(shards).await?.into_iter().unzip();
        warnings.extend(missing.into_iter().flatten());
        Ok(retrying(async || self.client.finish_restore(stream, expected.clone()).await).await?)
    }

    /// Restores one shard. Also returns a warning if the later run of a point in time has deleted messages.
    async fn shard(
        &self,
        stream: &Stream,
        index: u32,
        plan: &ShardPlan,
        tail: u64,
    ) -> Result<(RestoredShard, Option<String>), Failure> {
        let _permit = self.transfers.acquire().await;
        let (until_us, later_from) = match plan.end {
            End::Exact(_) => (None, u64::MAX),
            End::Time { at_us, later_from } => (Some(at_us), later_from),
        };
        let mut target = ShardUpload {
            client: self.client,
            store: self.store,
            progress: &self.progress,
            stream,
            index,
            tail,
            until_us,
            reached_until: false,
            later_from,
            deleted: 0,
        };
        let missing = plan.segments.iter().filter(|segment| segment.end > tail);
        target.transfer(missing.map(|segment| &segment.object)).await?;
        (target.until_us, target.reached_until) = (None, false);
        let messages_end = target.tail;
        target.transfer(plan.state.iter()).await?;
        if target.tail > messages_end {
            // The state has moved the tail of an empty shard. The consumers precede that piece, so their positions
            // were capped at the old tail.
            target.transfer(plan.state.iter()).await?;
        }
        let deleted = target.deleted.min(target.tail.saturating_sub(later_from));
        let warning = (deleted > 0).then(|| {
            format!(
                "shard {index}: up to {} of the sequences {later_from} to {} may have existed at that time, but cannot \
                 be restored because of deletions before the next run",
                show_count(deleted),
                target.tail - 1,
            )
        });
        let expected = match plan.end {
            End::Exact(expected) => expected,
            End::Time { .. } => RestoredShard {
                tail: target.tail,
                messages: None,
            },
        };
        Ok((expected, warning))
    }
}
