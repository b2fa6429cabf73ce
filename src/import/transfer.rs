//! Imports one stream through the calls that restore a backup.

use std::ops::Range;
use std::time::{Duration, Instant};

use mainstem_client::Client;
use mainstem_client::proto::import_nats_request::Content;
use mainstem_client::proto::{BeginRestoreRequest, NatsConsumers, NatsRange, RestoredShard, Stream};
use prost::Message as _;

use super::Error;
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

pub(super) struct Transfer<'a> {
    client: &'a Client,
    source: &'a Source,
    name: &'a str,
    target: Stream,
    tail: u64,
    reported: Instant,
    on_progress: &'a dyn Fn(Progress),
}

impl<'a> Transfer<'a> {
    pub async fn run(
        client: &'a Client,
        source: &'a Source,
        name: &'a str,
        options: &Options,
        on_progress: &'a dyn Fn(Progress),
    ) -> Result<Outcome, Error> {
        let info = source.stream(name).await?;
        let mut spec = client
            .convert_nats_stream(info.config.to_string(), source.consumers(name).await?)
            .await?;
        if options.dry_run {
            return Ok(Outcome::Supported {
                messages: info.state.messages,
            });
        }
        spec.replicas = options.replicas.unwrap_or(spec.replicas);
        // A run does not resume if the source stream was recreated or edited.
        let restore_key = format!(
            "nats {} {:x}",
            info.created,
            <sha2::Sha256 as sha2::Digest>::digest(spec.encode_to_vec())
        );
        let begun = client
            .begin_restore(BeginRestoreRequest {
                spec: Some(spec),
                restore_key,
                keep_settings: true,
            })
            .await?;
        let tail = begun.tails.first().copied().unwrap_or(1);
        if begun.finished && info.state.last_seq < tail {
            return Ok(Outcome::AlreadyImported);
        }
        if begun.finished {
            return Err(Error::AlreadyFinished);
        }
        let mut transfer = Self {
            client,
            source,
            name,
            target: begun.stream.unwrap_or_default(),
            tail,
            reported: Instant::now(),
            on_progress,
        };
        transfer.catch_up(info.state).await?;
        if options.no_finish {
            return Ok(Outcome::Copied {
                last_sequence: transfer.tail - 1,
            });
        }
        transfer.finish().await
    }

    async fn store(&mut self, content: Content) -> Result<(), Error> {
        self.tail = self.client.import_nats(&self.target, content).await?.tail;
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
        let mut failure = Error::StillReceiving;
        for _ in 0..ATTEMPTS {
            let infos = self.source.consumers(self.name).await?;
            let consumers = infos.len();
            self.store(Content::Consumers(NatsConsumers { infos })).await?;
            tokio::time::sleep(QUIET_PERIOD).await;
            let state = self.source.stream(self.name).await?.state;
            let is_quiet = state.last_seq < self.tail;
            self.catch_up(state).await?;
            if !is_quiet {
                continue;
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
