//! State of streams that only the NATS frontend reports.

use std::sync::Arc;

use super::stream_access::is_visible;
use crate::control::view::StreamView;
use crate::wire::{jetstream, v1};
use crate::{RequestContext, Service};

impl Service {
    /// Returns `true` if streams can have the settings in [`jetstream`].
    pub fn supports_jetstream_rules(&self) -> bool {
        self.broker.view().feature_level() >= jetstream::SINCE_VERSION
    }

    /// Describes a stream that the caller has looked up. Also returns when its first shard's leader was elected.
    pub async fn describe_with_election(&self, stream: &StreamView) -> (v1::Stream, Option<u64>) {
        let (mut described, groups) = self.streams.describe_with_groups(&[stream]).await;
        let group = stream.shards.first().and_then(|place| groups.get(&place.group));
        (
            described.pop().unwrap_or_default(),
            group.and_then(|group| group.leader_since_us),
        )
    }

    /// Returns the streams of this cluster that mirror `origin` and that the caller may see.
    pub fn local_mirrors(&self, context: &RequestContext, origin: &v1::StreamSpec) -> Vec<Arc<StreamView>> {
        let is_origin = |source: &v1::StreamSource| source.cluster.is_empty() && source.stream == origin.name;
        let mut streams = self.broker.view().streams_with_sources();
        streams.retain(|stream| {
            stream.spec.sources.first().is_some_and(is_origin)
                && stream.spec.namespace == origin.namespace
                && stream.state == v1::StreamState::Active
                && jetstream::is_mirror(&stream.spec)
                && is_visible(context, stream)
        });
        streams
    }
}
