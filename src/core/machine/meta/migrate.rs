//! Converts the records that a catalog stored below [`MIGRATED_VERSION`].

use std::sync::Arc;

use super::commit::{Applied, Commit};
use super::stream_table::StreamTable;
use super::{MetaMachine, MetaOutcome, spec_of};
use crate::machine::migrate::{FrozenRule, MIGRATED_VERSION};
use crate::machine::port::ShardSink;
use crate::wire::internal::v1 as pb;
use crate::wire::jetstream;
use crate::wire::v1::StreamState;

impl MetaMachine {
    /// Activates [`MIGRATED_VERSION`], whatever the nodes' records advertise. The command is repeated if its outcome is
    /// unknown, so it has no effect at that version or above.
    pub(super) fn migrate(&mut self, sink: &mut dyn ShardSink) -> Applied {
        if self.cluster.version() >= MIGRATED_VERSION {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(
                self.cluster.initialised()?.clone(),
            )));
        }
        let mut cluster = self.cluster.edit()?;
        self.convert_old_records(sink, MIGRATED_VERSION);
        cluster.cluster_version = MIGRATED_VERSION;
        Ok(Commit::Cluster(cluster))
    }

    /// Runs the conversions that the activation of `version` requires. That version must not be active yet.
    pub(super) fn convert_old_records(&mut self, sink: &mut dyn ShardSink, version: u32) {
        if !self.cluster.has(FrozenRule::RevisionChecks) && FrozenRule::RevisionChecks.is_active(version) {
            self.streams.close_removed(sink);
        }
        if !self.cluster.has(FrozenRule::Republish) && FrozenRule::Republish.is_active(version) {
            self.streams.remove_unchecked_republish(sink);
        }
    }
}

impl StreamTable {
    /// Raises the revision of streams that were removed at cluster version 1, so that their shards are notified of the
    /// removal.
    fn close_removed(&mut self, sink: &mut dyn ShardSink) {
        let is_removed = |stream: &&Arc<pb::StreamRecord>| stream.state() == StreamState::Removed && !stream.doomed;
        let removed: Vec<_> = self.iter().filter(is_removed).cloned().collect();
        for stream in removed {
            let revision = stream.next_revision();
            self.put(
                sink,
                pb::StreamRecord {
                    revision,
                    publish_revision: revision,
                    ..pb::StreamRecord::clone(&stream)
                },
            );
        }
    }

    /// Removes the NATS settings that contain `republish` before cluster version 4 gives it an effect. Earlier releases
    /// stored it only as a client's own metadata, without checking the client's rights on the destination.
    fn remove_unchecked_republish(&mut self, sink: &mut dyn ShardSink) {
        let has_republish =
            |stream: &&Arc<pb::StreamRecord>| jetstream::config_with_republish(spec_of(stream)).is_some();
        let streams: Vec<_> = self.iter().filter(has_republish).cloned().collect();
        for stream in streams {
            let mut changed = pb::StreamRecord::clone(&stream);
            changed.revision = stream.next_revision();
            changed
                .spec
                .get_or_insert_default()
                .metadata
                .remove(jetstream::CONFIG_KEY);
            self.put(sink, changed);
        }
    }
}
