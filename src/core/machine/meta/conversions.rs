//! Gives existing streams the defaults of cluster version 7 when that version is activated.

use std::sync::Arc;

use super::{MetaMachine, accepts_publishes, is_live, spec_of};
use crate::machine::placement::Settings;
use crate::machine::port::ShardSink;
use crate::wire::internal::v1 as pb;
use crate::wire::spec::{self, has_former_default};
use crate::wire::v1::StreamSpec;

/// Returns whether a stream gains replicas, unless the operator exempts it. The system streams have their own rule.
pub fn gains_replicas(spec: &StreamSpec) -> bool {
    has_former_default(spec) && spec.namespace != crate::model::access::SYSTEM_NAMESPACE
}

impl MetaMachine {
    /// Gives a target to the streams that have one replica. `cluster` must still have the previous version.
    pub(super) fn add_replica_targets(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &mut pb::ClusterRecord,
        one_replica: &[String],
    ) {
        let default = Settings::of(cluster).default_replicas;
        cluster.settings.get_or_insert_default().default_replicas = default;
        for stream in self.streams_where(|stream| !stream.doomed && gains_replicas(spec_of(stream))) {
            let is_exempt = one_replica.contains(&stream.stream_id);
            let spec = StreamSpec {
                target_replicas: if is_exempt { 1 } else { default },
                ..spec_of(&stream).clone()
            };
            self.streams.put_spec(sink, &stream, spec);
        }
    }

    /// Makes the queues that this cluster writes reject new messages when they are full. Their mirrors follow.
    pub(super) fn stop_dropping_jobs(&mut self, sink: &mut dyn ShardSink) {
        // An update would confirm the settings that a rescue may have rolled back.
        let is_editable = |stream: &pb::StreamRecord| {
            is_live(stream) && accepts_publishes(stream.copy.as_ref()) && stream.rescued_revision == 0
        };
        for stream in self.streams_where(is_editable) {
            let Some(spec) = spec::converted_queue(spec_of(&stream)) else {
                continue;
            };
            let update = pb::UpdateStream {
                namespace: spec.namespace.clone(),
                name: spec.name.clone(),
                base_revision: stream.revision,
                stream_id: stream.stream_id.clone(),
                spec: Some(spec),
                ..pb::UpdateStream::default()
            };
            // Only a sealed stream rejects this edit, and a queue cannot be sealed. The caller stores the next revision.
            let _ = self.update_stream(sink, &update);
        }
    }

    fn streams_where(&self, is_selected: impl Fn(&pb::StreamRecord) -> bool) -> Vec<Arc<pb::StreamRecord>> {
        self.streams
            .iter()
            .filter(|stream| is_selected(stream))
            .cloned()
            .collect()
    }
}
