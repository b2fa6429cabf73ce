//! `mainstem stream successor`.
//!
//! The successor's metadata records the move until it is complete, so every step can be repeated.

use std::time::{Duration, Instant};

use clap::Args;

use super::spec::partitioning;
use crate::client::proto::start_position::At;
use crate::client::proto::{ConsumerSpec, Partitioning, RetentionPolicy, Stream, StreamSource, StreamSpec};
use crate::client::{BucketName, Client, Start};
use crate::confirm::{can_ask, confirm};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::{self, show_count};

/// The metadata key whose value is the predecessor's ID and its subjects, separated by spaces.
const MOVE_KEY: &str = "mainstem.successor-of";
/// Number of uncopied sequences at which the subjects are released.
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
    /// Do not ask for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

/// Returns why a stream cannot have a successor.
fn obstacle(stream: &Stream, spec: &StreamSpec) -> Option<&'static str> {
    let obstacles = [
        (!stream.written_in.is_empty(), "another cluster writes it"),
        (BucketName::of_stream(&spec.name).is_some(), "it stores a bucket"),
        (spec.sealed, "it is sealed"),
        (spec.compact_by_key, "the values of a key could be in different shards"),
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
        if can_ask() {
            let question = format!("Move the subjects of stream {old_name} to a new stream {new_name}?");
            confirm(self.yes, &question)?;
        }
        let new = match client.get_stream(new_name).await {
            Err(error) if error.is_not_found() => client.create_stream(self.spec(&old, &old_spec)).await?.0,
            found => found?,
        };
        let mut spec = new.spec.unwrap_or_default();
        let recorded = spec.metadata.remove(MOVE_KEY).unwrap_or_default();
        let Some(subjects) = recorded.strip_prefix(&format!("{} ", old.stream_id)) else {
            let message = format!("stream {new_name} exists, and is not an unfinished successor of {old_name}");
            return Err(Failure::new(Exit::Failed, message));
        };
        spec.subjects = subjects.split(' ').map(str::to_owned).collect();
        self.switch(client, spec).await.map_err(|mut failure| {
            failure.outcome = format!("the move is unfinished, and {old_name} may have released its subjects").into();
            failure.hint("repeat the command")
        })?;
        output::line(format!(
            "{new_name} has the subjects and consumers of {old_name}; remove {old_name} once its consumers have finished"
        ))
    }

    /// Returns the settings that the successor has until the switch.
    fn spec(&self, old: &Stream, old_spec: &StreamSpec) -> StreamSpec {
        let mut spec = StreamSpec {
            name: self.successor.clone(),
            subjects: vec![format!("{}-pending", self.successor)],
            shards: self.shards.unwrap_or(old_spec.shards),
            partitioning: self.partition_by.clone().or(old_spec.partitioning.clone()),
            kafka_topic: String::new(),
            ..old_spec.clone()
        };
        // Where acks delete messages, the stored ones are the unfinished work of the old stream's consumers.
        if !matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue) {
            spec.sources.push(StreamSource {
                stream: self.name.clone(),
                ..StreamSource::default()
            });
        }
        let record = format!("{} {}", old.stream_id, old_spec.subjects.join(" "));
        spec.metadata.insert(MOVE_KEY.to_owned(), record);
        spec
    }

    /// Gives the successor its consumers, and then the subjects and the metadata of `spec`.
    async fn switch(&self, client: &Client, mut spec: StreamSpec) -> Result<(), Failure> {
        let copies = !std::mem::take(&mut spec.sources).is_empty();
        let consumers = self.copy_consumers(client).await?;
        if copies {
            self.await_copy(client, SWITCH_BACKLOG_MAX).await?;
        }
        let retired = StreamSpec {
            name: self.name.clone(),
            subjects: vec![mainstem_protocol::wire::topics::retired_subject(&self.name)],
            ..StreamSpec::default()
        };
        client.update_stream(retired, vec!["subjects".into()], None).await?;
        if copies {
            self.await_copy(client, 0).await?;
            for name in &consumers {
                client.reset_consumer(&self.successor, name, Some(Start::New)).await?;
            }
        }
        let paths = ["subjects", "sources", "metadata"].map(str::to_owned);
        client.update_stream(spec, paths.to_vec(), None).await?;
        Ok(())
    }

    /// Creates the durable consumers in the successor, and returns their names.
    async fn copy_consumers(&self, client: &Client) -> Result<Vec<String>, Failure> {
        let mut names = Vec::new();
        for consumer in client.list_consumers(&self.name).await? {
            let mut spec: ConsumerSpec = consumer.spec.unwrap_or_default();
            if !spec.kafka_group.is_empty() {
                output::warning(format!("the Kafka group {:?} is not moved", spec.kafka_group));
                continue;
            }
            // The sequences of the old stream do not apply.
            spec.start
                .take_if(|start| !matches!(start.at, Some(At::Beginning(_) | At::New(_))));
            if spec.inactive_us.is_none() {
                names.push(spec.name.clone());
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
                let message = format!("{} cannot accept {} of the messages", self.successor, status.skipped);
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
                    output::status(format!("{} messages remain to be copied", show_count(backlog)));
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
