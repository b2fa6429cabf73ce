//! `mainstem cluster tier restore`.

use std::cell::Cell;

use clap::Args;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_backup::{RestoreOptions, RestoreTarget, with_qualified_owners};

use super::retrying;
use super::stored::{Source, StoredStream};
use crate::backup::restored::{adapt, stream_names, warn_of_paused_settings, warn_of_settings};
use crate::client::Client;
use crate::client::proto::{
    DiscardPolicy, Limits, RestoreStoredShardRequest, RestoredShard, RetentionPolicy, Shard, StoredShard, Stream,
    StreamSpec,
};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::{self, show_size, show_time_s};

const CONCURRENT_SHARDS: usize = 2;

#[derive(Debug, Args)]
pub(in crate::cluster) struct RestoreArgs {
    /// Name or ID of the stream, as shown by `mainstem cluster tier ls`
    stream: String,
    #[command(flatten)]
    source: Source,
    /// Restore the stream under another name. It does not take over the original subjects
    #[arg(long = "as", value_name = "NAME")]
    new_name: Option<String>,
    /// Number of replicas [default: as in the original]
    #[arg(long, value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,
    /// Drop the placement constraints, for a cluster with other zones or tags
    #[arg(long)]
    no_placement: bool,
    /// Keep all messages on the disks, for a cluster without a tier
    #[arg(long)]
    no_tier: bool,
    /// Keep the maximum age, TTLs, schedules and sources, even if they would delete or add messages immediately
    #[arg(long)]
    keep_settings: bool,
    /// Skip the messages whose objects are missing or damaged, and accept those that a copy of the cluster has written
    #[arg(long)]
    accept_loss: bool,
}

impl RestoreArgs {
    pub(super) async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        let stored = self.source.find(client, namespace, &stream_names(&self.stream)).await?;
        let mut spec = self.restorable_spec(&stored)?;
        let original_limits = spec.limits.unwrap_or_default();
        let is_sealed = spec.sealed;
        // A message whose deletion is missing must not displace a retained one.
        if let Some(limits) = spec
            .limits
            .as_mut()
            .filter(|limits| !is_sealed && limits.discard() != DiscardPolicy::New)
        {
            (limits.max_messages, limits.max_bytes) = (None, None);
        }
        let key = format!("tier {} {}", stored.cluster_id, stored.shards[0].first_shard_id);
        let original = with_qualified_owners(client, &stored.original, &stored.shards[0].cluster_name).await?;
        let mut target = RestoreTarget::begin(client, &self.options(), (&spec, original), key).await?;
        let name = self.new_name.as_ref().unwrap_or(&spec.name);
        if target.is_finished() {
            check_complete(target.tails(), &stored)?;
            output::status(format_args!("{name} is already restored"));
            // The limit may have been removed deliberately.
            if has_lost_size_limit(&target.stream, original_limits) {
                warn_of_missing_limit(name, original_limits, "unlike the original; to set it");
            }
            return Ok(());
        }
        let tails = target.tails().iter().map(|tail| RestoredShard {
            tail: *tail,
            messages: None,
        });
        let mut expected = Vec::from_iter(tails);
        let bytes = Cell::new(0);
        let copies = stream::iter(&stored.shards).map(|shard| self.copy(client, &target.stream, shard, &bytes));
        let tails: Result<Vec<u64>, Failure> = copies.buffered(CONCURRENT_SHARDS).try_collect().await;
        let tails = tails.map_err(|mut failure| {
            failure.outcome = "the restore is unfinished".into();
            failure.hint("repeat the command to continue, or remove the unfinished stream")
        })?;
        for (shard, tail) in stored.shards.iter().zip(&tails) {
            if let Some(expected) = expected.get_mut(shard.index as usize) {
                expected.tail = *tail;
            }
        }
        target.finish(expected, &output::warning).await?;
        output::line(format_args!(
            "restored {name} from {} of objects",
            show_size(bytes.get())
        ))?;
        for (shard, tail) in stored.shards.iter().zip(tails) {
            // An earlier run may have copied messages before that sweep.
            let is_outdated = target.is_resumed() && shard.deletions_known_us > target.stream.created_us;
            output::line(describe(
                shard,
                tail,
                if is_outdated { 0 } else { shard.deletions_known_us },
            ))?;
        }
        output::warning("the tier has no consumers and no messages that were only on the disks");
        if spec.replaces_messages() {
            output::warning("a key or subject whose latest message was only on the disks has an older one, or none");
            output::warning("a message whose deletion is missing can replace a retained message of its key or subject");
        }
        let restored = target.into_report(Vec::new());
        adapt(client, &spec, &restored)
            .await
            .into_iter()
            .for_each(output::warning);
        warn_of_settings(&spec, &restored);
        warn_of_paused_settings(client, &restored).await;
        restore_limits(client, name, original_limits).await
    }

    fn options(&self) -> RestoreOptions {
        let mut options = RestoreOptions::default();
        options.new_name.clone_from(&self.new_name);
        options.replicas = self.replicas;
        options.no_placement = self.no_placement;
        options.no_tier = self.no_tier;
        options.keep_settings = self.keep_settings;
        options
    }

    /// Checks that the tier has the whole stream, and returns the settings that work without its consumers.
    fn restorable_spec(&self, stored: &StoredStream) -> Result<StreamSpec, Failure> {
        if stored.spec.name.is_empty() {
            return Err(Failure::new(
                Exit::Unhealthy,
                "the description of the stream is damaged",
            ));
        }
        let mut spec = stored.spec.clone();
        let is_described = |index: &u32| stored.shards.iter().any(|shard| shard.index == *index);
        for index in (0..spec.shards).filter(|index| !is_described(index)) {
            let problem = format!("the description of shard {index} is missing or damaged");
            if !self.accept_loss {
                return Err(Failure::new(Exit::Unhealthy, problem).hint("pass --accept-loss to leave that shard empty"));
            }
            output::warning(format_args!("{problem}, so it stays empty"));
        }
        if spec.retention() == RetentionPolicy::Interest {
            spec.set_retention(RetentionPolicy::Limits);
            output::warning(
                "the stream is restored with limits retention, because it has no consumers to keep its messages",
            );
        }
        if stored.shards.iter().any(|shard| shard.is_shared) {
            let problem = "several copies of the cluster have used the location, so their messages can be mixed";
            if !self.accept_loss {
                return Err(Failure::new(Exit::Unhealthy, problem).hint("pass --accept-loss to restore them anyway"));
            }
            output::warning(problem);
        }
        Ok(spec)
    }

    /// Copies one shard, and returns its next sequence.
    async fn copy(
        &self,
        client: &Client,
        target: &Stream,
        shard: &StoredShard,
        bytes: &Cell<u64>,
    ) -> Result<u64, Failure> {
        let spec = target.spec.clone().unwrap_or_default();
        let mut request = RestoreStoredShardRequest::default();
        request.source.clone_from(&shard.id);
        request.namespace = spec.namespace;
        request.name = spec.name;
        request.stream_id.clone_from(&target.stream_id);
        request.shard = shard.index;
        request.accept_loss = self.accept_loss;
        loop {
            let part = retrying(async || client.restore_stored_shard(request.clone()).await).await?;
            bytes.set(bytes.get() + part.bytes);
            for range in part.skipped {
                let index = shard.index;
                output::warning(format_args!(
                    "shard {index}: skipped sequences {} to {}",
                    range.first, range.last
                ));
            }
            if part.done {
                return Ok(part.tail);
            }
            request.after = part.after;
            output::status(format_args!("restoring: {}", show_size(bytes.get())));
        }
    }
}

/// Fails if the store has messages beyond the end of a stream that an earlier command has restored.
fn check_complete(tails: &[u64], stored: &StoredStream) -> Result<(), Failure> {
    for shard in &stored.shards {
        let tail = tails.get(shard.index as usize).copied().unwrap_or(0);
        if tail < shard.end {
            let problem = format!(
                "an earlier restore ended shard {} at sequence {}, but the store has messages up to {}",
                shard.index,
                tail.saturating_sub(1),
                shard.end - 1
            );
            let hint = "restore the stream under another name with --as, or remove it first";
            return Err(Failure::new(Exit::Failed, problem).hint(hint));
        }
    }
    Ok(())
}

/// Gives a restored stream without size limits the `original` ones, unless a shard exceeds them.
async fn restore_limits(client: &Client, name: &str, original: Limits) -> Result<(), Failure> {
    let stream = client.get_stream(name).await?;
    if !has_lost_size_limit(&stream, original) {
        return Ok(());
    }
    let exceeds = |shard: &Shard| {
        original.max_messages.is_some_and(|max| shard.messages > max)
            || original.max_bytes.is_some_and(|max| shard.bytes > max)
    };
    if stream.shards.iter().any(exceeds) {
        let why = "because it would delete the oldest restored messages; to accept that";
        warn_of_missing_limit(name, original, why);
        return Ok(());
    }
    let mut spec = stream.spec.unwrap_or_default();
    spec.limits = Some(original);
    let paths = ["limits.max_messages", "limits.max_bytes"].map(str::to_owned);
    client.update_stream(spec, paths.to_vec(), None).await?;
    Ok(())
}

fn has_lost_size_limit(stream: &Stream, original: Limits) -> bool {
    let has_size_limit = |limits: Limits| limits.max_messages.or(limits.max_bytes).is_some();
    let limits = stream.spec.as_ref().and_then(|spec| spec.limits);
    has_size_limit(original) && !limits.is_some_and(has_size_limit)
}

fn warn_of_missing_limit(name: &str, original: Limits, why: &str) {
    let flags = [("messages", original.max_messages), ("bytes", original.max_bytes)];
    let flags = flags
        .into_iter()
        .filter_map(|(unit, max)| Some(format!(" --max-{unit} {}", max?)));
    output::warning(format_args!(
        "{name} has no size limit, {why}, run `mainstem stream edit {name}{}`",
        String::from_iter(flags)
    ));
}

/// Says where a restored shard ends, and which deletions it may be missing.
fn describe(shard: &StoredShard, tail: u64, deletions_known_us: u64) -> String {
    let mut text = format!("shard {} ends at sequence {}", shard.index, tail.saturating_sub(1));
    if shard.known_tail > tail {
        text += &format!(" (the original had reached at least {})", shard.known_tail - 1);
    }
    match deletions_known_us {
        0 => text + "; any deletion of an offloaded message may be missing",
        time_us => text + &format!("; deletions after {} may be missing", show_time_s(time_us)),
    }
}
