//! State of streams that only the NATS frontend reports.

use std::sync::Arc;

use super::access::VIEW_QUOTA_ACTIONS;
use super::stream_access::is_visible;
use crate::control::reports::ClusterState;
use crate::control::view::StreamView;
use crate::wire::access::name_in_grants;
use crate::wire::v1;
use crate::{ConsumerTarget, Permission, RequestContext, Service};

impl Service {
    /// Describes a stream that the caller has looked up. Also returns when its first shard's leader was elected.
    pub async fn describe_with_election(&self, stream: &StreamView) -> (v1::Stream, Option<u64>) {
        let (mut described, groups) = self.streams.describe_with_groups(&[stream]).await;
        let group = stream.shards.first().and_then(|place| groups.get(&place.group));
        (
            described.pop().unwrap_or_default(),
            group.and_then(|group| group.leader_since_us),
        )
    }

    /// Returns the total size of streams that the caller has looked up, and the number of visible consumers of each,
    /// with one request per node. A number is `None` if the report omits it. Shards without a report count as empty.
    pub async fn measure_streams(
        &self,
        context: &RequestContext,
        streams: &[Arc<StreamView>],
    ) -> (u64, Vec<Option<usize>>) {
        let places: Vec<_> = streams.iter().flat_map(|stream| &stream.shards).copied().collect();
        if places.is_empty() {
            return (0, Vec::new());
        }
        let reports = self.streams.operations.gather_positions(&places, true).await;
        let cluster = ClusterState::new(&reports);
        let states = places
            .iter()
            .filter_map(|place| cluster.shard(place.group, place.shard.get()));
        let bytes: u64 = states.map(|state| state.bytes).sum();
        let count = |stream: &Arc<StreamView>| {
            let (place, spec) = (stream.shards.first()?, &stream.spec);
            let Some(state) = cluster.shard(place.group, place.shard.get()) else {
                return Some(0);
            };
            let visible = state.consumers.iter().filter(|consumer| {
                let (name, filters) = (
                    name_in_grants(&consumer.name, &consumer.kafka_group),
                    &consumer.filters[..],
                );
                context.may_see_consumer(&spec.namespace, &spec.name, ConsumerTarget { name, filters })
            });
            (!state.consumers_omitted).then(|| visible.count())
        };
        (bytes, streams.iter().map(count).collect())
    }

    /// Returns a namespace's quota, if it has one and the caller may see it.
    pub fn visible_quota(&self, context: &RequestContext, namespace: &str) -> Option<v1::NamespaceQuota> {
        let quota = self.broker.view().access().quota(namespace)?.clone();
        context
            .allows(Permission::any_of(VIEW_QUOTA_ACTIONS, namespace, "*"))
            .then_some(quota)
    }

    /// Returns the streams of this cluster that mirror `origin` and that the caller may see.
    pub fn local_mirrors(&self, context: &RequestContext, origin: &v1::StreamSpec) -> Vec<Arc<StreamView>> {
        let is_origin = |source: &v1::StreamSource| source.cluster.is_empty() && source.stream == origin.name;
        let mut streams = self.broker.view().streams_with_sources();
        streams.retain(|stream| {
            stream.spec.sources.first().is_some_and(is_origin)
                && stream.spec.namespace == origin.namespace
                && stream.state == v1::StreamState::Active
                && stream.is_jetstream_mirror()
                && is_visible(context, stream)
        });
        streams
    }
}
