//! Creates and finishes a restored stream, whether its messages come from a backup or from the tier.
//!
//! The settings that could delete or add messages are disabled first. They are enabled again if they are harmless for the
//! messages that were actually stored.

use mainstem_client::model::access::former_owner;
use mainstem_client::proto::{BeginRestoreRequest, BeginRestoreResponse, RestoredShard, Stream, StreamSpec};
use mainstem_client::{Client, ClientError};
use mainstem_protocol::wire::successor::SUCCESSOR_KEY;
use mainstem_protocol::wire::topics::key_prefix;
use serde::Serialize;

use super::plan::RestoreWarning;
use super::retrying_with;

/// Settings of a restore.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Another name for the stream, which then does not take over the original subjects.
    pub new_name: Option<String>,
    pub replicas: Option<u32>,
    /// Whether to drop the placement constraints.
    pub no_placement: bool,
    /// Whether to drop the local limits.
    pub no_tier: bool,
    /// Whether to keep the settings that delete or add messages as soon as the restore finishes.
    pub keep_settings: bool,
    /// Maximum number of bytes per second to send to the cluster.
    pub rate: Option<u64>,
}

impl RestoreOptions {
    /// Returns the settings with which a stream is restored.
    pub(super) fn target_spec(&self, original: &StreamSpec) -> StreamSpec {
        let mut spec = original.clone();
        // The predecessor gets another ID too, so the move could never be finished.
        spec.metadata.remove(SUCCESSOR_KEY);
        if let Some(name) = self.new_name.as_ref().filter(|name| **name != spec.name) {
            // The original stream may still exist, and the subjects of two streams must not overlap.
            spec.name.clone_from(name);
            spec.subjects.clear();
            spec.transform = None;
            spec.kafka_topic.clear();
            // The stored subjects must still stand for their keys. Other streams derive new subjects from the prefix.
            let kept_prefix = if spec.compact_by_key { key_prefix(original) } else { "" };
            kept_prefix.clone_into(&mut spec.key_prefix);
        }
        if let Some(replicas) = self.replicas {
            spec.fix_replicas(replicas);
        }
        if self.no_tier {
            (spec.local_age_us, spec.local_bytes) = (None, None);
        }
        if self.no_placement {
            spec.placement = None;
        }
        spec
    }
}

/// The result of restoring one stream.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RestoredStream {
    pub namespace: String,
    pub stream: String,
    pub stream_id: String,
    pub messages: u64,
    /// The next sequence of each shard.
    pub tails: Vec<u64>,
    pub resumed: bool,
    pub already_restored: bool,
    pub disabled_settings: Vec<String>,
    /// The streams for which a queue keeps its finished messages, until they have it as a source again.
    pub awaited_copies: Vec<String>,
    /// Whether a source or `republish` was paused when the stream was finished. Restoring its owner resumes it.
    #[serde(skip)]
    pub has_paused_settings: bool,
    #[serde(skip)]
    pub warnings: Vec<RestoreWarning>,
}

/// Returns `original`, which the cluster `origin` has described, with the owners as the cluster of `client` must name them.
/// Otherwise their settings would run with the rights of unrelated users that have the same names.
pub async fn with_qualified_owners(client: &Client, original: &Stream, origin: &str) -> Result<Stream, ClientError> {
    let mut original = original.clone();
    if original.owners.is_empty() {
        return Ok(original);
    }
    let own = client.server_info().await?.cluster;
    if own != origin {
        for owner in &mut original.owners {
            if let Some(former) = former_owner(&owner.user, &own) {
                owner.user = former;
            } else if !owner.user.contains('/') {
                owner.user = format!("{origin}/{}", owner.user);
            }
        }
    }
    Ok(original)
}

/// A stream that is being restored. The caller stores its messages between [`begin`](Self::begin) and
/// [`finish`](Self::finish).
pub struct RestoreTarget<'a> {
    client: &'a Client,
    request: BeginRestoreRequest,
    begun: BeginRestoreResponse,
    /// The stream as the restore has found or created it.
    pub stream: Stream,
}

impl<'a> RestoreTarget<'a> {
    /// Creates the stream, or resumes the restore that has the same `restore_key`.
    pub async fn begin(
        client: &'a Client,
        options: &RestoreOptions,
        (spec, mut original): (&StreamSpec, Stream),
        restore_key: String,
    ) -> Result<Self, ClientError> {
        let target_spec = options.target_spec(spec);
        if target_spec.name != spec.name {
            // Sources use the other name.
            (original.copied_by, original.awaited_copies) = Default::default();
        }
        let request = BeginRestoreRequest {
            spec: Some(target_spec),
            restore_key,
            keep_settings: options.keep_settings,
            original: Some(original),
        };
        let mut begun = client.begin_restore(request.clone()).await?;
        Ok(Self {
            stream: begun.stream.take().unwrap_or_default(),
            client,
            request,
            begun,
        })
    }

    /// Returns whether an earlier command has finished the restore.
    pub fn is_finished(&self) -> bool {
        self.begun.finished
    }

    pub fn is_resumed(&self) -> bool {
        self.begun.resumed
    }

    /// Returns the next sequence of each shard when the restore began or resumed.
    pub fn tails(&self) -> &[u64] {
        &self.begun.tails
    }

    /// Enables the settings that are harmless for the stored messages, and makes the stream available. `warn` receives the
    /// errors that are retried.
    pub async fn finish(
        &mut self,
        expected: Vec<RestoredShard>,
        warn: &(dyn Fn(String) + Sync),
    ) -> Result<(), ClientError> {
        let client = self.client;
        // The settings are enabled first, because a repeated command does not change a finished stream.
        if !self.begun.disabled_settings.is_empty() {
            let mut request = self.request.clone();
            // Without `original`, the call only describes the stream.
            let query = BeginRestoreRequest {
                original: None,
                ..request.clone()
            };
            let filled = retrying_with(warn, async || client.begin_restore(query.clone()).await).await?;
            let (spec, now_us) = (
                request.spec.clone().unwrap_or_default(),
                client.server_info().await?.time_us,
            );
            if are_harmless_settings(&spec, oldest_message_us(&filled), now_us) {
                request.keep_settings = true;
                let enabled = retrying_with(warn, async || client.begin_restore(request.clone()).await).await?;
                self.begun.disabled_settings = enabled.disabled_settings;
            }
        }
        let stream = &self.stream;
        self.stream = retrying_with(warn, async || client.finish_restore(stream, expected.clone()).await).await?;
        Ok(())
    }

    pub fn into_report(self, warnings: Vec<RestoreWarning>) -> RestoredStream {
        let (spec, stream) = (self.request.spec.unwrap_or_default(), self.stream);
        RestoredStream {
            namespace: spec.namespace,
            stream: spec.name,
            messages: stream.shards.iter().map(|shard| shard.messages).sum(),
            tails: stream.shards.iter().map(|shard| shard.tail).collect(),
            awaited_copies: stream.awaited_copies,
            has_paused_settings: stream.owners.iter().any(|owner| owner.paused),
            stream_id: stream.stream_id,
            resumed: self.begun.resumed,
            already_restored: self.begun.finished,
            disabled_settings: self.begun.disabled_settings,
            warnings,
        }
    }
}

/// Returns the time of a stream's oldest message, or `None` if it is empty. An unknown time counts as 0.
fn oldest_message_us(response: &BeginRestoreResponse) -> Option<u64> {
    let shards = response.stream.as_ref().map_or(&[][..], |stream| &stream.shards);
    let times = response.tails.iter().enumerate().filter_map(|(index, tail)| {
        match shards.get(index).filter(|shard| shard.tail == *tail) {
            Some(shard) if shard.messages == 0 => None,
            shard => Some(shard.and_then(|shard| shard.first_time_us).unwrap_or(0)),
        }
    });
    times.min()
}

/// Returns whether a stream's settings are known to neither delete nor add messages soon after `now_us`. `oldest_us` is the
/// time of its first message.
fn are_harmless_settings(spec: &StreamSpec, oldest_us: Option<u64>, now_us: u64) -> bool {
    /// The oldest message must have this long to live, or half of the maximum age if that is shorter.
    const MARGIN_US: u64 = 3_600_000_000;

    let keeps_messages = oldest_us.is_none_or(|oldest_us| {
        let age_us = now_us.saturating_sub(oldest_us);
        let max_age_us = spec.limits.and_then(|limits| limits.max_age_us);
        !spec.allow_ttl && !spec.allow_schedules && max_age_us.is_none_or(|max| age_us < max - MARGIN_US.min(max / 2))
    });
    keeps_messages && spec.sources.is_empty()
}
