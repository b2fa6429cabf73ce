//! The life cycle of a stream in the catalog: creation, activation, updates, removal, restoration and permanent
//! deletion.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;

use super::place::Unavailable;
use super::{LOST, MetaMachine, MetaOutcome, MetaRejection, accepts_publishes, filters_of, id_of, is_live, spec_of};
use crate::machine::placement::wanted_replicas;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::limits::STREAMS_MAX;
use crate::model::{GroupId, Revision, ShardMap, StreamId};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{StreamSpec, StreamState};
use crate::wire::{jetstream, spec};

type Outcome = Result<MetaOutcome, MetaRejection>;

impl MetaMachine {
    pub(super) fn create_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        create: &pb::CreateStream,
    ) -> Outcome {
        let bad = |why: &str| MetaRejection::BadSpec { why: why.to_string() };
        let mut cluster = pb::ClusterRecord::clone(self.cluster.as_ref().ok_or(MetaRejection::NotInitialised)?);
        let spec = create
            .spec
            .as_ref()
            .ok_or_else(|| bad("the command contains no spec"))?;
        if let Some(stream) = self.stream_by_name(&spec.namespace, &spec.name) {
            // A mirror and a regular stream never count as the same stream, even if their specs are equal.
            let is_mirror =
                |copy: &Option<pb::StreamCopy>| copy.as_ref().is_some_and(|c| c.role() == pb::CopyRole::Mirror);
            let is_same = create.copy.is_none() || stream.stream_id == create.stream_id;
            if is_mirror(&create.copy) != is_mirror(&stream.copy) || !is_same {
                return Err(MetaRejection::NameTaken {
                    name: spec.name.clone(),
                });
            }
            let current = spec_of(stream);
            let requested = if create.copy.is_some() {
                // Compare only the replica count and placement, because a mirror takes all other settings from its
                // origin.
                StreamSpec {
                    replicas: spec.replicas,
                    placement: spec.placement.clone(),
                    ..current.clone()
                }
            } else {
                spec::keeping_ids_max(spec, current)
            };
            return match spec::difference(current, &requested) {
                None => Ok(MetaOutcome::StreamExisted(stream.clone())),
                Some(difference) => Err(MetaRejection::Differs {
                    name: spec.name.clone(),
                    difference,
                }),
            };
        }
        let id = StreamId::parse(&create.stream_id).ok_or_else(|| bad("its id is not 32 hex digits"))?;
        if self.streams.contains_key(&id) {
            return Err(bad(
                "this cluster already has the stream, either removed or under another name. List it with `mainstem \
                 stream ls --removed`. To delete it permanently, run `mainstem stream undelete` and then `stream rm \
                 --now`",
            ));
        }
        if self.streams.len() >= STREAMS_MAX {
            return Err(MetaRejection::TooMany {
                what: "streams",
                max: STREAMS_MAX as u64,
            });
        }
        self.check_stream_quota(&spec.namespace)?;
        self.check_overlap(spec, None)?;
        let map = ShardMap::even(spec.shards).map_err(|error| bad(&error.to_string()))?;
        if spec.replicas == 0 {
            return Err(bad("it has no replicas"));
        }
        let shards = self.place_shards(
            sink,
            &mut cluster,
            spec,
            Unavailable {
                nodes: &create.unreachable_nodes,
                replicas: &create.ended_replicas,
            },
        )?;
        let failover_id = self.failover_of_new_stream(&mut cluster, create);
        let stream = self.put_stream(
            sink,
            pb::StreamRecord {
                failover_id,
                // Store the ID in its canonical form.
                stream_id: id.to_string(),
                epoch: 1,
                revision: 1,
                created_us: time_us,
                state: StreamState::Creating as i32,
                spec: Some(spec.clone()),
                map: Some((&map).into()),
                shards,
                copy: create.copy.clone(),
                shared_with: self.shared_with(create.copy.as_ref()),
                ..pb::StreamRecord::default()
            },
        );
        self.put_cluster(sink, cluster);
        Ok(MetaOutcome::StreamCreated(stream))
    }

    pub(super) fn activate_stream(&mut self, sink: &mut dyn ShardSink, activate: &pb::ActivateStream) -> Outcome {
        let stream = self.by_id(&activate.stream_id)?;
        match stream.state() {
            StreamState::Active => return Ok(MetaOutcome::StreamActivated(stream)),
            StreamState::Creating => {}
            StreamState::Removed | StreamState::Unspecified => return Err(wrong_state(&stream)),
        }
        let is_seen = |place: &pb::ShardPlacement| place.shard_id == activate.shard_id;
        if activate.shard_id != 0 && !stream.shards.first().is_some_and(is_seen) {
            return Err(wrong_state(&stream));
        }
        self.check_activation(&stream)?;
        let stream = self.put_stream(
            sink,
            pb::StreamRecord {
                state: StreamState::Active as i32,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        self.raise_revision(sink);
        Ok(MetaOutcome::StreamActivated(stream))
    }

    pub(super) fn update_stream(&mut self, sink: &mut dyn ShardSink, update: &pb::UpdateStream) -> Outcome {
        let stream = self.by_name(&update.namespace, &update.name)?;
        let name = || update.name.clone();
        let is_other = !update.stream_id.is_empty() && update.stream_id != stream.stream_id;
        if stream.revision != update.base_revision
            || (is_other && Feature::StreamIdChecks.is_active(self.cluster_version()))
        {
            return Err(MetaRejection::RevisionMismatch {
                name: name(),
                actual: Revision::new(stream.revision),
            });
        }
        let new = update.spec.as_ref().ok_or_else(|| MetaRejection::BadSpec {
            why: "the command contains no spec".into(),
        })?;
        let old = spec_of(&stream);
        if let Some(fields) = spec::fixed_difference(old, new, self.cluster_version()) {
            return Err(MetaRejection::Fixed { name: name(), fields });
        }
        // After a rescue, the shards may have different settings, so even an unchanged spec is applied.
        if spec::difference(old, new).is_none() && stream.rescued_revision == 0 {
            return Ok(MetaOutcome::StreamUpdated(stream));
        }
        // Only the writer checks for reverted permanent settings. A mirror accepts any change that its origin made.
        if accepts_publishes(stream.copy.as_ref())
            && let Some(fault) = spec::permanent_setting_error(old, new)
        {
            let why = fault.to_string();
            return Err(MetaRejection::BadSpec { why });
        }
        self.check_overlap(new, Some(id_of(&stream)))?;
        self.check_added(&stream, new)?;
        if new.replicas == 0 {
            return Err(MetaRejection::BadSpec {
                why: "it has no replicas".into(),
            });
        }
        if new.replicas > old.replicas || new.placement != old.placement {
            self.check_nodes(new, &update.unreachable_nodes, false)?;
        }
        self.check_dedicated_groups(&stream, new)?;
        self.retarget_groups(sink, &stream, new);
        let (publish_revision, former_subjects) = self.lose_subjects(&stream, new);
        let loosened_revision = self.next_loosened_revision(&stream, old, new);
        let stream = self.put_stream(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision,
                former_subjects,
                loosened_revision,
                rescued_revision: 0,
                spec: Some(new.clone()),
                ..pb::StreamRecord::clone(&stream)
            },
        );
        self.raise_revision(sink);
        Ok(MetaOutcome::StreamUpdated(stream))
    }

    /// Removes the NATS settings that contain `republish` before cluster version 4 gives it an effect. Earlier releases
    /// stored it only as a client's own metadata, without checking the client's rights on the destination.
    pub(super) fn remove_unchecked_republish(&mut self, sink: &mut dyn ShardSink) {
        let has_republish =
            |stream: &&Arc<pb::StreamRecord>| jetstream::config_with_republish(spec_of(stream)).is_some();
        let streams: Vec<_> = self.streams.values().filter(has_republish).cloned().collect();
        for stream in streams {
            let mut changed = pb::StreamRecord::clone(&stream);
            changed.revision = stream.next_revision();
            changed
                .spec
                .get_or_insert_default()
                .metadata
                .remove(jetstream::CONFIG_KEY);
            self.put_stream(sink, changed);
        }
    }

    /// Updates the desired replica count and placement of the stream's dedicated groups. Shared groups are left
    /// unchanged, because the planner moves the stream's shards out of them instead.
    fn retarget_groups(&mut self, sink: &mut dyn ShardSink, stream: &pb::StreamRecord, spec: &StreamSpec) {
        for place in &stream.shards {
            let group_id = place.moving.as_ref().map_or(place.group_id, |moving| moving.to_group);
            let Some(group) = self.groups.get(&GroupId::new(group_id)) else {
                continue;
            };
            let differs = wanted_replicas(group) != spec.replicas || group.placement != spec.placement;
            if group.pooled || !differs {
                continue;
            }
            let group = pb::GroupRecord {
                replica_count: spec.replicas,
                placement: spec.placement.clone(),
                ..pb::GroupRecord::clone(group)
            };
            self.put_group(sink, group);
        }
    }

    pub(super) fn remove_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        remove: &pb::RemoveStream,
    ) -> Outcome {
        let stream = self.by_name(&remove.namespace, &remove.name)?;
        let is_other = !remove.stream_id.is_empty() && remove.stream_id != stream.stream_id;
        if is_other && Feature::StreamIdChecks.is_active(self.cluster_version()) {
            return Err(MetaRejection::NotFound {
                name: remove.name.clone(),
            });
        }
        if let Some(expected) = remove.expected_revision
            && expected != stream.revision
        {
            return Err(MetaRejection::RevisionMismatch {
                name: remove.name.clone(),
                actual: Revision::new(stream.revision),
            });
        }
        let stream = self.put_stream(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision: self.next_publish_revision(&stream),
                state: StreamState::Removed as i32,
                removed_us: Some(time_us),
                removed_until_us: time_us.saturating_add(remove.grace_us),
                doomed: remove.grace_us == 0,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        self.raise_revision(sink);
        Ok(MetaOutcome::StreamRemoved(stream))
    }

    pub(super) fn undelete_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        undelete: &pb::UndeleteStream,
    ) -> Outcome {
        let stream = self.find_removed(time_us, undelete)?;
        let name = || undelete.name.clone();
        if !self.can_restore(&stream, time_us) {
            return Err(MetaRejection::GraceEnded { name: name() });
        }
        if self.stream_by_name(&undelete.namespace, &undelete.name).is_some() {
            return Err(MetaRejection::NameTaken { name: name() });
        }
        self.check_stream_quota(&undelete.namespace)?;
        self.check_overlap(spec_of(&stream), None)?;
        let is_lost = |place: &pb::ShardPlacement| !self.can_apply(GroupId::new(place.group_id));
        if Feature::RevisionChecks.is_active(self.cluster_version()) && stream.shards.iter().any(is_lost) {
            return Err(MetaRejection::WrongState {
                name: name(),
                state: LOST,
            });
        }
        // The stream returns to the "creating" state, because it may have been removed before all its shards existed.
        // The proposing node checks the shards and then activates the stream.
        let stream = self.put_stream(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision: self.next_publish_revision(&stream),
                state: StreamState::Creating as i32,
                shared_with: self.shared_with(stream.copy.as_ref()),
                removed_us: None,
                removed_until_us: 0,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        self.raise_revision(sink);
        Ok(MetaOutcome::StreamUndeleted(stream))
    }

    /// Finds the removed stream with the given ID, or the most recently removed stream with the given name. From
    /// cluster version 2, a stream that can be restored takes precedence.
    fn find_removed(
        &self,
        time_us: u64,
        undelete: &pb::UndeleteStream,
    ) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let not_found = || MetaRejection::NotFound {
            name: undelete.name.clone(),
        };
        let is_meant = |stream: &&Arc<pb::StreamRecord>| {
            let spec = spec_of(stream);
            spec.namespace == undelete.namespace && spec.name == undelete.name
        };
        let is_better = |stream: &pb::StreamRecord| {
            Feature::RestorableUndelete.is_active(self.cluster_version()) && self.can_restore(stream, time_us)
        };
        let stream = match &undelete.stream_id {
            Some(id) => self.by_id(id).ok().filter(|stream| is_meant(&stream)),
            None => self
                .streams
                .values()
                .filter(|stream| !is_live(stream))
                .filter(is_meant)
                .max_by_key(|stream| (is_better(stream), stream.removed_us, stream.created_us))
                .cloned(),
        };
        let stream = stream.ok_or_else(not_found)?;
        if is_live(&stream) {
            return Err(wrong_state(&stream));
        }
        Ok(stream)
    }

    pub(super) fn forget_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        forget: &pb::ForgetStream,
    ) -> Outcome {
        let stream = self.by_id(&forget.stream_id)?;
        if is_live(&stream) {
            return Err(wrong_state(&stream));
        }
        if !stream.doomed && (forget.dropped || stream.removed_until_us > time_us) {
            return Err(MetaRejection::GraceNotEnded {
                name: spec_of(&stream).name.clone(),
                removed_until_us: stream.removed_until_us,
            });
        }
        if !forget.dropped {
            if stream.doomed {
                return Ok(MetaOutcome::StreamDoomed(stream));
            }
            let stream = self.put_stream(
                sink,
                pb::StreamRecord {
                    doomed: true,
                    ..pb::StreamRecord::clone(&stream)
                },
            );
            self.raise_revision(sink);
            return Ok(MetaOutcome::StreamDoomed(stream));
        }
        let stream = self.end_lost_moves(sink, stream, &forget.left_shards)?;
        self.drop_stream(sink, &stream);
        for place in stream
            .shards
            .iter()
            .filter(|place| forget.left_shards.contains(&place.shard_id))
        {
            if let Some(group) = self.groups.get(&GroupId::new(place.group_id)) {
                let mut group = pb::GroupRecord::clone(group);
                group.forgotten_shards.push(place.shard_id);
                self.put_group(sink, group);
            }
        }
        if let Some(cluster) = &self.cluster {
            // The deleted shards may have been the last in shared groups that have permanently lost their quorum. Those
            // groups can now be replaced.
            let mut cluster = pb::ClusterRecord::clone(cluster);
            self.replace_lost_pool(sink, &mut cluster, &[], Some(&stream.shards));
            self.put_cluster(sink, cluster);
        }
        Ok(MetaOutcome::StreamForgotten(stream))
    }

    /// Deletes a stream's record and releases its shards. The caller must already have removed its name and subjects
    /// from the index.
    pub(super) fn drop_stream(&mut self, sink: &mut dyn ShardSink, stream: &pb::StreamRecord) {
        let id = id_of(stream);
        self.streams.remove(&id);
        self.updating.remove(&id);
        sink.drop_meta(MetaKind::Stream, &id.get().to_be_bytes());
        self.release_shards(sink, &stream.shards);
    }

    /// Returns whether a removed stream can still be restored.
    ///
    /// From cluster version 2, the stream can be restored until a separate command marks it as permanently deleted
    /// (`doomed`), so that one node's fast clock cannot end the grace period. At version 1, the end of the grace period
    /// is compared with `time_us`.
    fn can_restore(&self, stream: &pb::StreamRecord, time_us: u64) -> bool {
        !stream.doomed
            && (Feature::ExplicitGraceEnd.is_active(self.cluster_version()) || stream.removed_until_us > time_us)
    }

    fn by_name(&self, namespace: &str, name: &str) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let stream = self.stream_by_name(namespace, name).cloned();
        stream.ok_or_else(|| MetaRejection::NotFound { name: name.to_string() })
    }

    pub(super) fn by_id(&self, id: &str) -> Result<Arc<pb::StreamRecord>, MetaRejection> {
        let stream = StreamId::parse(id).and_then(|id| self.streams.get(&id)).cloned();
        stream.ok_or_else(|| MetaRejection::NotFound { name: id.to_string() })
    }

    /// Checks that no subject would belong to two live streams of a namespace.
    fn check_overlap(&self, spec: &StreamSpec, except: Option<StreamId>) -> Result<(), MetaRejection> {
        let filters = filters_of(spec)?;
        let Some(index) = self.names.subjects(&spec.namespace) else {
            return Ok(());
        };
        for ours in &filters {
            let Some(id) = index.find_overlap(ours, except) else {
                continue;
            };
            let other = spec_of(&self.streams[&id]);
            let theirs = filters_of(other)?.into_iter().find(|theirs| theirs.overlaps(ours));
            return Err(MetaRejection::SubjectsOverlap {
                ours: ours.to_string(),
                theirs: theirs.map(|theirs| theirs.to_string()).unwrap_or_default(),
                stream: other.name.clone(),
            });
        }
        Ok(())
    }
}

fn wrong_state(stream: &pb::StreamRecord) -> MetaRejection {
    MetaRejection::WrongState {
        name: spec_of(stream).name.clone(),
        state: match stream.state() {
            StreamState::Unspecified => "in no known state",
            StreamState::Creating => "still being created",
            StreamState::Active => "active",
            StreamState::Removed => "removed",
        },
    }
}
