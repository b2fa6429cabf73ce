//! `mainstem stream successor`.
//!
//! The successor's metadata records the move until it is complete, so a repeated command can undo it and start again.

use std::time::{Duration, Instant};

use clap::Args;
use mainstem_protocol::feature::Feature;
use mainstem_protocol::model::instruction::VIA;
use mainstem_protocol::wire::jetstream_keys::CONFIG_KEY;
use mainstem_protocol::wire::successor::{RETURN_SUBJECTS, SUCCESSOR_KEY, TAKE_SUBJECTS, is_unfinished};
use mainstem_protocol::wire::topics::{IMPORTED_ENDS, has_keyed_subjects, is_retired, key_prefix, retired_subject};

use super::show::unreachable_shards;
use super::spec::partitioning;
use crate::client::proto::start_position::At;
use crate::client::proto::{ConsumerSpec, Partitioning, RetentionPolicy, Stream, StreamSource, StreamSpec};
use crate::client::{BucketName, Client, Start};
use crate::confirm::{can_ask, confirm};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::{self, show_count};

/// The metadata key of a successor that a later run is about to remove.
const ABANDONED_KEY: &str = "mainstem.abandoned";
/// Number of uncopied sequences at which the subjects move.
const SWITCH_BACKLOG_MAX: u64 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Time without progress after which the command stops waiting for the copy.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct SuccessorArgs {
    /// The existing stream
    name: String,
    /// Name of the new stream
    successor: String,
    /// Number of shards [default: that of the existing stream]
    #[arg(long, alias = "partitions", value_name = "N", value_parser = units::shards())]
    shards: Option<u32>,
    /// How a message's shard is chosen, as in `stream create` [default: as in the existing stream]
    #[arg(long, value_name = "MODE", value_parser = partitioning)]
    partition_by: Option<Partitioning>,
    /// Accept that a size limit removes the oldest copies
    #[arg(long)]
    trim: bool,
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

/// The consumers are copied before the messages, and again once the old stream accepts no more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    First,
    Last,
}

/// Returns why a stream cannot have a successor.
fn obstacle(stream: &Stream, spec: &StreamSpec) -> Option<&'static str> {
    let obstacles = [
        (!stream.written_in.is_empty(), "another cluster writes it"),
        (BucketName::of_stream(&spec.name).is_some(), "it stores a bucket"),
        (is_unfinished(spec), "it is an unfinished successor itself"),
        (spec.sealed, "it is sealed"),
        (spec.allow_rollup, "its rollups would not apply to the copies"),
        (spec.counters, "its counters would restart"),
        (spec.transform.is_some(), "its subject transform needs its subjects"),
        (!spec.sources.is_empty(), "its sources would be copied again"),
        (
            spec.explicit_shards,
            "its producers choose the shards; use `stream edit --shards`",
        ),
    ];
    obstacles.into_iter().find(|(applies, _)| *applies).map(|(_, why)| why)
}

/// Returns the subject of a message whose key is not that of its subject. The subject selects the shard of a successor, so
/// the values of such a key could be in different shards, and would not replace each other.
async fn find_stray_key(client: &Client, spec: &StreamSpec) -> Result<Option<String>, Failure> {
    let prefix = format!("{}.", key_prefix(spec));
    let mut reader = client
        .reader(&spec.name)
        .from(Start::Beginning)
        .stop_at_tail()
        .open()
        .await?;
    while let Some(batch) = reader.next_batch().await? {
        for (_, message) in &batch {
            let implied = message.subject.strip_prefix(&prefix).map(str::as_bytes);
            if message.key.is_some() && message.key != implied {
                return Ok(Some(message.subject.to_owned()));
            }
        }
    }
    Ok(None)
}

/// A successor that an earlier run has left, and the subjects that it was to take over.
struct Unfinished {
    stream: Stream,
    subjects: Vec<String>,
}

/// Returns whether a stream has a message that is no copy, and that its removal would therefore lose.
async fn has_own_messages(client: &Client, name: &str) -> Result<bool, Failure> {
    let mut reader = client.reader(name).from(Start::Beginning).stop_at_tail().open().await?;
    while let Some(batch) = reader.next_batch().await? {
        if batch.iter().any(|(_, message)| message.headers.get(VIA).is_none()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lets a successor accept publishes, unless it has changed since the state `taken`.
async fn go_live(successor: &Client, old_spec: &StreamSpec, taken: Stream) -> Result<(), Failure> {
    let mut spec = taken.spec.unwrap_or_default();
    spec.sources.clear();
    spec.metadata.remove(SUCCESSOR_KEY);
    spec.metadata.remove(ABANDONED_KEY);
    spec.limits = old_spec.limits;
    spec.delete_marker_ttl_us = old_spec.delete_marker_ttl_us;
    let paths = [
        "sources",
        "limits.max_message_bytes",
        "delete_marker_ttl_us",
        "metadata",
    ];
    let paths = Vec::from(paths.map(str::to_owned));
    successor.update_stream(spec, paths, Some(taken.revision)).await?;
    Ok(())
}

impl SuccessorArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let (old_name, new_name) = (&self.name, &self.successor);
        let old = client.get_stream(old_name).await?;
        let old_spec = old.spec.clone().unwrap_or_default();
        if let Some(why) = obstacle(&old, &old_spec) {
            return Err(Failure::usage(format!(
                "stream {old_name} cannot have a successor: {why}"
            )));
        }
        let version = Feature::Successors.version();
        if client.server_info().await?.cluster_version < version {
            let message = format!("a successor needs cluster version {version}; see `mainstem cluster upgrade`");
            return Err(Failure::new(Exit::Failed, message));
        }
        if old_spec.shards == 1 && self.spec(&old, &old_spec).shards > 1 {
            if old_spec.compact_by_key
                && let Some(subject) = find_stray_key(client, &old_spec).await?
            {
                return Err(Failure::usage(format!(
                    "stream {old_name} cannot have a successor: a message on {subject:?} has a key that is not in its \
                     subject, so the values of a key could be in different shards"
                )));
            }
            let consumers = client.list_consumers(old_name).await?;
            let mut specs = consumers.into_iter().filter_map(|consumer| consumer.spec);
            if let Some(spec) = specs.find(|spec| spec.metadata.contains_key(CONFIG_KEY)) {
                let name = spec.name;
                let why = format!("NATS clients can read only one shard, so first remove their consumer {name:?}");
                return Err(Failure::usage(why));
            }
        }
        if can_ask() {
            let question = format!("Move the subjects of stream {old_name} to a new stream {new_name}?");
            confirm(self.yes, &question)?;
        }
        let old_spec = match self.find_unfinished(client, &old.stream_id).await? {
            None => old_spec,
            Some(earlier) if has_own_messages(client, new_name).await? => {
                self.finish_lost_switch(client, &old_spec, earlier).await?;
                return self.report();
            }
            Some(earlier) => self.undo_earlier_run(client, old_spec, earlier).await?,
        };
        if is_retired(&old_spec) {
            let failure = Failure::usage(format!("stream {old_name} already has a successor"));
            return Err(failure.hint(format!(
                "if you have removed it, return the subjects with `mainstem stream edit {old_name} --subjects`"
            )));
        }
        let created = client.create_stream(self.spec(&old, &old_spec)).await?.0;
        self.switch(client, &old_spec, &created).await.map_err(|mut failure| {
            failure.outcome =
                format!("the move is unfinished, and publishes to the subjects of {old_name} may be waiting").into();
            failure.hint("repeat the command")
        })?;
        self.report()
    }

    fn report(&self) -> Result<(), Failure> {
        let (old_name, new_name) = (&self.name, &self.successor);
        output::line(format!(
            "{new_name} has the subjects and consumers of {old_name}; remove {old_name} once its consumers have finished"
        ))
    }

    /// Returns the successor that an earlier run has left, if the name is in use.
    async fn find_unfinished(&self, client: &Client, old_id: &str) -> Result<Option<Unfinished>, Failure> {
        let (old_name, new_name) = (&self.name, &self.successor);
        let stream = match client.get_stream(new_name).await {
            Err(error) if error.is_not_found() => return Ok(None),
            found => found?,
        };
        let recorded = stream.spec.as_ref().and_then(|spec| spec.metadata.get(SUCCESSOR_KEY));
        let Some(subjects) = recorded.and_then(|recorded| recorded.strip_prefix(&format!("{old_id} "))) else {
            let message = format!("stream {new_name} exists, and is not an unfinished successor of {old_name}");
            return Err(Failure::new(Exit::Failed, message));
        };
        let subjects = subjects.split(' ').map(str::to_owned).collect();
        Ok(Some(Unfinished { stream, subjects }))
    }

    /// Makes a successor live again. It was live before a forced promotion or a rescue lost that change.
    async fn finish_lost_switch(
        &self,
        client: &Client,
        old_spec: &StreamSpec,
        earlier: Unfinished,
    ) -> Result<(), Failure> {
        let successor = client.meaning(&earlier.stream);
        let mut spec = earlier.stream.spec.unwrap_or_default();
        let copies = !spec.sources.is_empty();
        let taken = if is_retired(old_spec) && is_retired(&spec) {
            spec.subjects = earlier.subjects;
            successor.update_stream(spec, vec!["subjects".into()], None).await?
        } else {
            self.move_subjects(&successor, TAKE_SUBJECTS, None).await?
        };
        if copies {
            self.await_copy(client, 0).await?;
        }
        go_live(&successor, old_spec, taken).await
    }

    /// Returns its subjects to the old stream, and removes an unfinished successor. The copy could have skipped messages, and
    /// misses later edits and deletions. Returns the old stream's settings.
    async fn undo_earlier_run(
        &self,
        client: &Client,
        mut spec: StreamSpec,
        earlier: Unfinished,
    ) -> Result<StreamSpec, Failure> {
        let (old_name, new_name) = (&self.name, &self.successor);
        let found = earlier.stream;
        let mut unfinished = found.spec.clone().unwrap_or_default();
        // The earlier run may still be running. This changes the revision on which its next step depends.
        unfinished
            .metadata
            .insert(ABANDONED_KEY.to_owned(), rand::random::<u64>().to_string());
        let of_unfinished = client.meaning(&found);
        of_unfinished
            .update_stream(unfinished, vec!["metadata".into()], Some(found.revision))
            .await?;
        if !is_retired(&spec) || !found.spec.as_ref().is_some_and(is_retired) {
            self.move_subjects(&of_unfinished, RETURN_SUBJECTS, None).await?;
            spec = client.get_stream(old_name).await?.spec.unwrap_or_default();
        } else {
            spec.subjects = earlier.subjects;
            client
                .update_stream(spec.clone(), vec!["subjects".into()], None)
                .await?;
        }
        of_unfinished.delete_stream(new_name, None).await?;
        Ok(spec)
    }

    /// Moves the subjects in the direction of the update mask `path`. `successor` is pinned to the successor's ID.
    async fn move_subjects(&self, successor: &Client, path: &str, revision: Option<u64>) -> Result<Stream, Failure> {
        let spec = StreamSpec {
            name: self.successor.clone(),
            ..StreamSpec::default()
        };
        Ok(successor.update_stream(spec, vec![path.to_owned()], revision).await?)
    }

    /// Returns the settings that the successor has until the switch.
    fn spec(&self, old: &Stream, old_spec: &StreamSpec) -> StreamSpec {
        let mut spec = StreamSpec {
            name: self.successor.clone(),
            subjects: vec![retired_subject(&self.successor)],
            shards: self.shards.unwrap_or(old_spec.shards),
            partitioning: self.partition_by.clone().or(old_spec.partitioning.clone()),
            kafka_topic: String::new(),
            // The old stream writes the markers until the switch, and they are copied.
            delete_marker_ttl_us: None,
            ..old_spec.clone()
        };
        // The offsets of an import refer to the old stream.
        spec.kafka_config.remove(IMPORTED_ENDS);
        if has_keyed_subjects(old_spec) {
            key_prefix(old_spec).clone_into(&mut spec.key_prefix);
        }
        // A copy has further headers.
        if let Some(limits) = &mut spec.limits {
            limits.max_message_bytes = None;
        }
        // Where acks delete messages, the stored ones are the unfinished work of the old stream's consumers.
        if !matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue) {
            spec.sources.push(StreamSource {
                stream: self.name.clone(),
                ..StreamSource::default()
            });
        }
        let record = format!("{} {}", old.stream_id, old_spec.subjects.join(" "));
        spec.metadata.insert(SUCCESSOR_KEY.to_owned(), record);
        spec
    }

    /// Gives the successor its consumers, and then the subjects. Publishes wait until it is live.
    async fn switch(&self, client: &Client, old_spec: &StreamSpec, created: &Stream) -> Result<(), Failure> {
        let copies = created.spec.as_ref().is_some_and(|spec| !spec.sources.is_empty());
        // This reports a consumer that cannot be moved before the old stream is changed.
        self.copy_consumers(client, Pass::First).await?;
        if copies {
            self.await_copy(client, SWITCH_BACKLOG_MAX).await?;
        }
        let successor = client.meaning(created);
        let taken = async {
            let taken = self
                .move_subjects(&successor, TAKE_SUBJECTS, Some(created.revision))
                .await?;
            let subjects = taken.spec.clone().unwrap_or_default().subjects;
            self.check_unchanged(client, old_spec, subjects).await?;
            self.complete_copy(client, old_spec, &created.stream_id, copies).await?;
            Ok::<_, Failure>(taken)
        };
        match taken.await {
            Ok(taken) => go_live(&successor, old_spec, taken).await,
            Err(failure) => {
                self.move_subjects(&successor, RETURN_SUBJECTS, None).await?;
                Err(failure)
            }
        }
    }

    /// Fails if the old stream was edited during the copy. `subjects` are those that the successor has taken from it.
    async fn check_unchanged(
        &self,
        client: &Client,
        old_spec: &StreamSpec,
        subjects: Vec<String>,
    ) -> Result<(), Failure> {
        let before_move = StreamSpec {
            subjects,
            key_prefix: old_spec.key_prefix.clone(),
            ..client.get_stream(&self.name).await?.spec.unwrap_or_default()
        };
        if before_move == *old_spec {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Failed,
            format!("{} was edited during the copy", self.name),
        ))
    }

    /// Copies the remaining consumers, and the remaining messages if `copies` is set. The old stream must accept no more.
    async fn complete_copy(
        &self,
        client: &Client,
        old_spec: &StreamSpec,
        id: &str,
        copies: bool,
    ) -> Result<(), Failure> {
        // Consumers can have been created during the copy.
        let consumers = self.copy_consumers(client, Pass::Last).await?;
        if !copies {
            return Ok(());
        }
        self.await_copy(client, 0).await?;
        self.check_count(client, old_spec).await?;
        self.check_size(client, old_spec).await?;
        let end = self.end_of_copies(client, id).await?;
        for name in &consumers {
            client.reset_consumer(&self.successor, name, Some(end.clone())).await?;
        }
        Ok(())
    }

    /// Returns the position after the last copy. Unlike `Start::New`, it does not apply to the successor of a later run.
    async fn end_of_copies(&self, client: &Client, id: &str) -> Result<Start, Failure> {
        let mut reader = client
            .reader(&self.successor)
            .from(Start::New)
            .stop_at_tail()
            .open()
            .await?;
        while reader.next_batch().await?.is_some() {}
        if client.get_stream(&self.successor).await?.stream_id != id {
            let message = format!("another run has replaced {}", self.successor);
            return Err(Failure::new(Exit::Failed, message));
        }
        Ok(reader.cursor().cloned().map_or(Start::New, Start::Cursor))
    }

    /// Fails if a size limit has removed copies. Each copy has a further header, and the shards can be filled differently.
    async fn check_size(&self, client: &Client, old_spec: &StreamSpec) -> Result<(), Failure> {
        let limits = old_spec.limits.unwrap_or_default();
        if self.trim || limits.max_bytes.or(limits.max_messages).is_none() {
            return Ok(());
        }
        let count = |stream: &Stream| stream.shards.iter().map(|shard| shard.messages).sum::<u64>();
        // The age limit removes messages from both streams, so the old one is read last.
        let new = client.get_stream(&self.successor).await?;
        let old = client.get_stream(&self.name).await?;
        let is_trimmed = new
            .shards
            .iter()
            .any(|shard| shard.floor > old_spec.first_sequence.max(1));
        if !is_trimmed || count(&new) >= count(&old) {
            return Ok(());
        }
        let message = format!(
            "the size limit of {} has removed {} of the copies; raise the limit of {} first, or pass --trim",
            self.successor,
            count(&old) - count(&new),
            self.name
        );
        Err(Failure::new(Exit::Failed, message))
    }

    /// Fails if the successor has received fewer messages than the old stream has. A node forgets what it has skipped when it
    /// restarts.
    async fn check_count(&self, client: &Client, old_spec: &StreamSpec) -> Result<(), Failure> {
        if old_spec.allow_schedules {
            output::warning(format!(
                "scheduled and recurring messages stay in {}, so the number of copies is not checked; compare the streams \
                 before you remove it",
                self.name
            ));
            return Ok(());
        }
        let deadline = Instant::now() + REPORT_INTERVAL;
        loop {
            let old = client.get_stream(&self.name).await?;
            let new = client.get_stream(&self.successor).await?;
            let is_counted = unreachable_shards(&old) + unreachable_shards(&new) == 0;
            let kept: u64 = old.shards.iter().map(|shard| shard.messages).sum();
            let first = old_spec.first_sequence.max(1);
            let copied: u64 = new.shards.iter().map(|shard| shard.tail.saturating_sub(first)).sum();
            if is_counted && copied >= kept {
                return Ok(());
            }
            // The shards may not have reported their last messages yet.
            if Instant::now() >= deadline {
                let message = if is_counted {
                    format!(
                        "{} cannot accept {} of the messages; the log of its leader says why",
                        self.successor,
                        kept - copied
                    )
                } else {
                    "the copies cannot be counted while a shard is unreachable; run the command again".to_owned()
                };
                return Err(Failure::new(Exit::Failed, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates the durable consumers in the successor, and returns the names of those that must skip the copies.
    async fn copy_consumers(&self, client: &Client, pass: Pass) -> Result<Vec<String>, Failure> {
        let warn = |warning: String| {
            if pass == Pass::Last {
                output::warning(warning);
            }
        };
        let mut names = Vec::new();
        for consumer in client.list_consumers(&self.name).await? {
            let mut spec: ConsumerSpec = consumer.spec.unwrap_or_default();
            if !spec.kafka_group.is_empty() {
                warn(format!("the Kafka group {:?} is not moved", spec.kafka_group));
                continue;
            }
            // The sequences of the old stream do not apply.
            spec.start
                .take_if(|start| !matches!(start.at, Some(At::Beginning(_) | At::New(_))));
            if spec.inactive_us.is_some() {
                warn(format!(
                    "consumer {} expires when it is inactive, and is not moved",
                    spec.name
                ));
            } else if !spec.last_per_subject {
                names.push(spec.name.clone());
                client.create_consumer(&self.successor, spec).await?;
            } else if pass == Pass::Last {
                // It selects the last messages when it is created, and accepts no other position.
                client.create_consumer(&self.successor, spec).await?;
            }
        }
        Ok(names)
    }

    /// Waits until the successor is missing at most `backlog_max` of the old stream's sequences.
    async fn await_copy(&self, client: &Client, backlog_max: u64) -> Result<(), Failure> {
        let (mut advanced, mut reported, mut position) = (Instant::now(), Instant::now(), 0);
        loop {
            let shards = client.get_stream(&self.name).await?.shards;
            let status = client.mirrors(Some(&self.successor)).await?.sources.pop();
            let status = status.unwrap_or_default();
            if status.skipped > 0 {
                let message = format!(
                    "{} cannot accept {} of the messages; the log of its leader says why",
                    self.successor, status.skipped
                );
                return Err(Failure::new(Exit::Failed, message));
            }
            // A shard that has not reported its state has the tail 0.
            let backlogs = shards.iter().map(|shard| {
                let processed = status.processed_below.get(&shard.index)?;
                (shard.tail > 0).then(|| shard.tail.saturating_sub(*processed))
            });
            match backlogs.sum::<Option<u64>>() {
                Some(backlog) if backlog <= backlog_max => return Ok(()),
                Some(backlog) if reported.elapsed() >= REPORT_INTERVAL => {
                    reported = Instant::now();
                    let missing = show_count(status.missing.unwrap_or(backlog));
                    output::status(format!("{missing} messages remain to be copied"));
                }
                Some(_) | None => {}
            }
            let processed: u64 = status.processed_below.values().sum();
            if std::mem::replace(&mut position, processed) < processed {
                advanced = Instant::now();
            } else if advanced.elapsed() >= STALL_TIMEOUT {
                let message = format!(
                    "the copy makes no progress; see `mainstem mirror status {}`",
                    self.successor
                );
                return Err(Failure::new(Exit::Unavailable, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
