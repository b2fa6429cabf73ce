//! Imports one stream through the calls that restore a backup.

use std::collections::HashSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use mainstem_client::Client;
use mainstem_client::proto::import_nats_request::Content;
use mainstem_client::proto::{
    BeginRestoreRequest, NatsConsumers, NatsDryRun, NatsRange, RestoredShard, Stream, StreamSpec,
};
use prost::Message as _;
use serde_json::{Value, json};

use super::Error;
use super::origins::{self, Position};
use super::restore_key;
use super::settings::{drop_settings, redelivery_warning};
use super::source::{Source, StreamState};
use super::{Options, Outcome, Progress};

/// Maximum size of the messages in one call, and the maximum number of sequences that it covers.
const RANGE_BYTES: usize = 1 << 20;
const RANGE_SEQUENCES: u64 = 200_000;
/// Maximum number of sequences that are requested without knowing that they have messages.
const WINDOW_MAX: u64 = 256;
/// Number of times that the import catches up before it reports that the source is still in use.
const ATTEMPTS: usize = 4;
/// Time for which the source must receive no message before the import finishes.
const QUIET_PERIOD: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Number of failed calls after which a dry run stops.
const PROBLEMS_MAX: usize = 100;

pub(super) struct Transfer<'a> {
    client: &'a Client,
    source: &'a Source,
    name: &'a str,
    options: &'a Options,
    config: Value,
    restore_key: String,
    target: Stream,
    tail: u64,
    /// Replaces `target` in a dry run.
    dry_run: Option<NatsDryRun>,
    /// The errors of a dry run.
    problems: Vec<String>,
    reported: Instant,
    on_progress: &'a dyn Fn(Progress),
    on_warning: &'a dyn Fn(String),
}

impl<'a> Transfer<'a> {
    pub async fn run(
        client: &'a Client,
        source: &'a Source,
        name: &'a str,
        options: &'a Options,
        on_progress: &'a dyn Fn(Progress),
        on_warning: &'a dyn Fn(String),
    ) -> Result<Outcome, Error> {
        let mut info = source.stream(name).await?;
        for setting in drop_settings(&mut info.config, options) {
            on_warning(format!("the setting {setting} is dropped"));
        }
        let mut transfer = Self {
            client,
            source,
            name,
            options,
            config: info.config,
            restore_key: String::new(),
            target: Stream::default(),
            tail: 1,
            dry_run: None,
            problems: Vec::new(),
            reported: Instant::now(),
            on_progress,
            on_warning,
        };
        let (infos, warnings) = transfer.consumers(info.state).await?;
        let listed = origins::listed(&transfer.config);
        let spec = match transfer.convert(&listed, infos.clone()).await {
            // The messages can still be checked if only consumers are unsupported.
            Err(error) if options.dry_run => {
                transfer.problems.push(error.to_string());
                transfer.convert(&listed, Vec::new()).await.map_err(|_| error)?
            }
            converted => converted?,
        };
        transfer.restore_key = restore_key::of_nats_stream(&info.created, &spec);
        transfer.warn_about_sources(&listed).await;
        if options.dry_run || options.no_finish {
            warnings.into_iter().for_each(on_warning);
        }
        if options.dry_run {
            return transfer.check(spec, infos, info.state).await;
        }
        let is_finished = transfer.begin(spec).await?;
        if is_finished && info.state.last_seq < transfer.tail {
            return Ok(Outcome::AlreadyImported);
        }
        if is_finished {
            return Err(Error::AlreadyFinished);
        }
        transfer.catch_up(info.state).await?;
        if options.no_finish {
            return Ok(Outcome::Copied {
                last_sequence: transfer.tail - 1,
            });
        }
        transfer.finish().await
    }

    async fn convert(&mut self, positions: &[Position], consumers: Vec<String>) -> Result<StreamSpec, Error> {
        if !positions.is_empty() {
            self.config["source_positions"] = json!(positions);
        }
        let mut spec = self
            .client
            .convert_nats_stream(self.config.to_string(), consumers)
            .await?;
        spec.replicas = self.options.replicas.unwrap_or(spec.replicas);
        Ok(spec)
    }

    /// Creates the stream, or updates the positions of its sources. Returns `true` if its import has finished.
    async fn begin(&mut self, mut spec: StreamSpec) -> Result<bool, Error> {
        // The restore key depends on the converted spec, so only this copy records the choice.
        if let Some(replicas) = self.options.replicas {
            spec.fix_replicas(replicas);
        }
        let request = BeginRestoreRequest {
            spec: Some(spec),
            restore_key: self.restore_key.clone(),
            keep_settings: true,
            original: None,
        };
        let begun = self.client.begin_restore(request).await?;
        self.tail = begun.tails.first().copied().unwrap_or(1);
        self.target = begun.stream.unwrap_or_default();
        Ok(begun.finished)
    }

    /// Returns the infos of the consumers, and the warnings about them.
    async fn consumers(&self, state: StreamState) -> Result<(Vec<String>, Vec<String>), Error> {
        let (mut infos, mut warnings) = (Vec::new(), Vec::new());
        for mut info in self.source.consumers(self.name).await? {
            for setting in drop_settings(&mut info["config"], self.options) {
                warnings.push(format!("consumer {}: the setting {setting} is dropped", info["name"]));
            }
            warnings.extend(redelivery_warning(&self.config, state, &info));
            infos.push(info.to_string());
        }
        Ok((infos, warnings))
    }

    async fn warn_about_sources(&self, sources: &[Position]) {
        for Position { name, domain, .. } in sources {
            if !domain.is_empty()
                || (!self.options.streams.contains(name) && self.client.get_stream(name).await.is_err())
            {
                (self.on_warning)(format!(
                    "its source {name:?} is not part of this import; import it too, because copying continues at its \
                     sequence in NATS"
                ));
            }
        }
        let has_limit = ["max_msgs", "max_bytes"]
            .iter()
            .any(|limit| self.config[limit].as_i64() > Some(0));
        if self.config["sources"].is_array() && self.config["discard"] == "new" && has_limit {
            (self.on_warning)(
                "if the stream is full, the sourced messages that it has rejected are not copied later".to_owned(),
            );
        }
    }

    /// Sends everything that an import would send, for the cluster to check.
    async fn check(&mut self, spec: StreamSpec, mut infos: Vec<String>, state: StreamState) -> Result<Outcome, Error> {
        let run = NatsDryRun {
            config: self.config.to_string(),
            replicas: spec.replicas,
            restore_key: self.restore_key.clone(),
        };
        self.dry_run = Some(run.clone());
        if self.config["retention"] == "interest" && state.messages > 0 && infos.is_empty() {
            self.problems
                .push("it has interest retention and messages, but no consumer to import".to_owned());
        }
        if !self.problems.is_empty() {
            infos.clear();
        }
        let checked = self
            .client
            .check_nats_import(self.name, run, Content::Consumers(NatsConsumers { infos }))
            .await;
        self.problems.extend(checked.err().map(|error| error.to_string()));
        self.copy(state.first_seq.max(1)..state.last_seq + 1).await?;
        let positions = origins::current(self.source, &self.config).await?;
        let online = origins::confirm(self.source, self.name, &positions, u64::MAX).await;
        self.problems.extend(online.err().map(|error| error.to_string()));
        if self.problems.is_empty() {
            return Ok(Outcome::Supported {
                messages: state.messages,
            });
        }
        Err(Error::Unsupported(std::mem::take(&mut self.problems)))
    }

    async fn store(&mut self, content: Content) -> Result<(), Error> {
        let Some(run) = self.dry_run.clone() else {
            self.tail = self.client.import_nats(&self.target, content).await?.tail;
            return Ok(());
        };
        match self.client.check_nats_import(self.name, run, content).await {
            Err(error) if error.reason == "BAD_REQUEST" => self.problems.push(error.to_string()),
            checked => checked?,
        }
        if self.problems.len() >= PROBLEMS_MAX {
            self.problems.push("the remaining messages were not checked".to_owned());
            return Err(Error::Unsupported(std::mem::take(&mut self.problems)));
        }
        Ok(())
    }

    async fn catch_up(&mut self, state: StreamState) -> Result<(), Error> {
        let end = state.last_seq + 1;
        self.store(Content::Floor(if state.messages == 0 { end } else { state.first_seq }))
            .await?;
        self.copy(self.tail..end).await
    }

    /// Makes the stream available once it has the source's last sequence and number of messages.
    async fn finish(&mut self) -> Result<Outcome, Error> {
        let (mut failure, mut warned) = (Error::StillReceiving, HashSet::new());
        for _ in 0..ATTEMPTS {
            let positions = origins::current(self.source, &self.config).await?;
            origins::confirm(self.source, self.name, &positions, 0).await?;
            let (infos, warnings) = self.consumers(self.source.stream(self.name).await?.state).await?;
            let consumers = infos.len();
            self.store(Content::Consumers(NatsConsumers { infos })).await?;
            tokio::time::sleep(QUIET_PERIOD).await;
            let state = self.source.stream(self.name).await?.state;
            let is_quiet = state.last_seq < self.tail;
            self.catch_up(state).await?;
            if !is_quiet || origins::current(self.source, &self.config).await? != positions {
                continue;
            }
            if !positions.is_empty() {
                let spec = self.convert(&positions, Vec::new()).await?;
                self.begin(spec).await?;
            }
            // The stream can become available even if the call fails.
            for warning in warnings {
                if warned.insert(warning.clone()) {
                    (self.on_warning)(warning);
                }
            }
            let expected = RestoredShard {
                tail: state.last_seq + 1,
                messages: Some(state.messages),
            };
            match self.client.finish_restore(&self.target, vec![expected]).await {
                Ok(_) => {
                    return Ok(Outcome::Imported {
                        last_sequence: state.last_seq,
                        messages: state.messages,
                        consumers,
                    });
                }
                // The source has deleted messages since they were copied.
                Err(error) if error.reason == "RESTORE_INCOMPLETE" => {
                    failure = Error::StillDeleting(error);
                    self.copy(state.first_seq.max(1)..self.tail).await?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(failure)
    }

    /// Makes a range of sequences equal to the source.
    async fn copy(&mut self, range: Range<u64>) -> Result<(), Error> {
        let mut pending = NatsRange {
            first: range.start,
            ..NatsRange::default()
        };
        let (mut next, mut window, mut bytes) = (range.start, 1, 0);
        while next < range.end
            && let Some(first) = self.source.next_message(self.name, next).await?
            && first.sequence < range.end
        {
            next = range.end.min(first.sequence + 1 + window);
            let following = self.source.messages(self.name, first.sequence + 1..next).await?;
            window = (4 * following.len() as u64).clamp(1, WINDOW_MAX);
            for message in std::iter::once(first).chain(following) {
                bytes += message.encoded_len();
                if bytes > RANGE_BYTES || message.sequence >= pending.first + RANGE_SEQUENCES {
                    self.flush(&mut pending, message.sequence).await?;
                    bytes = message.encoded_len();
                }
                pending.messages.push(message);
            }
            if self.reported.elapsed() >= REPORT_INTERVAL {
                self.reported = Instant::now();
                (self.on_progress)(Progress {
                    sequence: next - 1,
                    last_sequence: range.end - 1,
                });
            }
        }
        self.flush(&mut pending, range.end).await
    }

    /// Stores the pending messages, and the gap between them and `end`.
    async fn flush(&mut self, pending: &mut NatsRange, end: u64) -> Result<(), Error> {
        while pending.first < end {
            pending.end = end.min(pending.first + RANGE_SEQUENCES);
            let next = NatsRange {
                first: pending.end,
                ..NatsRange::default()
            };
            self.store(Content::Range(std::mem::replace(pending, next))).await?;
        }
        Ok(())
    }
}
