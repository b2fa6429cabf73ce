//! The life cycle of a stream in the catalog: creation, activation, updates, removal, restoration and permanent
//! deletion.

use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::successor::is_unfinished;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::group_table::GroupTable;
use super::node_table::NodeTable;
use super::place::Unavailable;
use super::reuse::{lose_subjects, next_publish_revision};
use super::shard_settings::next_loosened_revision;
use super::stream_table::StreamTable;
use super::{LOST, MetaMachine, MetaOutcome, MetaRejection, accepts_publishes, id_of, is_live, spec_of};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::limits::STREAMS_MAX;
use crate::model::{GroupId, Revision, ShardMap, StreamId};
use crate::wire::internal::v1 as pb;
use crate::wire::spec;
use crate::wire::v1::{StreamSpec, StreamState};

impl MetaMachine {
    pub(super) fn create_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        create: &pb::CreateStream,
    ) -> Applied {
        let bad = |why: &str| MetaRejection::BadSpec { why: why.to_string() };
        let mut cluster = self.cluster.edit()?;
        let spec = create
            .spec
            .as_ref()
            .ok_or_else(|| bad("the command contains no spec"))?;
        let spec = &*self.fitted(spec);
        if let Some(stream) = self.streams.named(&spec.namespace, &spec.name) {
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
                spec::as_declared(spec, current)
            };
            return match spec::difference(current, &requested) {
                None => Ok(Commit::Done(MetaOutcome::StreamExisted(stream.clone()))),
                Some(difference) => Err(MetaRejection::Differs {
                    name: spec.name.clone(),
                    difference,
                }),
            };
        }
        let id = StreamId::parse(&create.stream_id).ok_or_else(|| bad("its id is not 32 hex digits"))?;
        let is_recreated = self.cluster.has(FrozenRule::RecreatedBuckets)
            && create.copy.is_none()
            && cluster.had_bucket(&self.streams, spec);
        let id = if is_recreated {
            crate::wire::fencing::mark(id)
        } else {
            id
        };
        if self.streams.get(id).is_some() {
            return Err(bad(
                "this cluster already has the stream, either removed or under another name. List it with `mainstem \
                 stream ls --removed`. To delete it permanently, run `mainstem stream undelete` and then `stream rm \
                 --now`",
            ));
        }
        if self.streams.count() >= STREAMS_MAX {
            return Err(MetaRejection::TooMany {
                what: "streams",
                max: STREAMS_MAX as u64,
            });
        }
        self.access.check_stream_quota(&self.streams, &spec.namespace)?;
        self.streams.check_overlap(spec, None)?;
        self.cluster.check_tiered(spec)?;
        let map = ShardMap::even(spec.original_shards()).map_err(|error| bad(&error.to_string()))?;
        if spec.replicas == 0 {
            return Err(bad("it has no replicas"));
        }
        self.nodes
            .check_creatable(&self.cluster, spec, &create.unreachable_nodes)?;
        let shards = self.placer().place_shards(
            sink,
            &mut cluster,
            (spec, 0),
            Unavailable {
                nodes: &create.unreachable_nodes,
                replicas: &create.ended_replicas,
            },
        )?;
        let failover_id = self.streams.failover_of_new_stream(&mut cluster, create);
        if self.cluster.has(FrozenRule::RecreatedBuckets) {
            self.streams.mark_replaced_buckets(sink, spec);
        }
        let unconfirmed_sources = self.unconfirmed_sources(None, spec, create.copy.as_ref());
        let holds = self.initial_holds(spec, &create.holds);
        let stream = self.streams.put(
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
                inherited: create.inherited.clone(),
                declaration: create.declaration.clone(),
                owners: create.owners.clone(),
                holds,
                unconfirmed_sources,
                shared_with: self.cluster.shared_with(create.copy.as_ref()),
                ..pb::StreamRecord::default()
            },
        );
        Ok(Commit::Record(cluster, MetaOutcome::StreamCreated(stream)))
    }

    /// Returns the holds of a stream that takes its name. A permanently deleted queue passes on none, because its record
    /// can disappear at any time.
    fn initial_holds(&self, spec: &StreamSpec, own: &[pb::SourceHold]) -> Vec<pb::SourceHold> {
        if !spec.is_queue() || !Feature::SourceRetention.is_active(self.cluster.version()) {
            return own.to_vec();
        }
        let removed = self.streams.removed_namesakes(spec).into_iter();
        let namesakes = removed.filter(|stream| !stream.doomed && spec_of(stream).is_queue());
        match namesakes.max_by_key(|stream| (stream.removed_us, stream.created_us)) {
            Some(last) => crate::wire::holds::inherited(own, &last.holds),
            None => own.to_vec(),
        }
    }

    /// Replaces the holds of a removed queue. Its shards receive them if it is undeleted.
    fn update_removed_holds(
        &mut self,
        sink: &mut dyn ShardSink,
        update: &pb::UpdateStream,
        holds: &pb::SourceHolds,
    ) -> Applied {
        let stream = self.streams.by_id(&update.stream_id)?;
        if is_live(&stream) || stream.doomed || stream.revision != update.base_revision {
            return Err(MetaRejection::RevisionMismatch {
                name: update.name.clone(),
                actual: Revision::new(stream.revision),
            });
        }
        let changed = pb::StreamRecord {
            revision: stream.next_revision(),
            holds: holds.holds.clone(),
            ..pb::StreamRecord::clone(&stream)
        };
        let stream = self.streams.put(sink, changed);
        Ok(Commit::Revision(MetaOutcome::StreamUpdated(stream)))
    }

    fn unconfirmed_sources(
        &self,
        old: Option<&pb::StreamRecord>,
        new: &StreamSpec,
        copy: Option<&pb::StreamCopy>,
    ) -> Vec<crate::wire::v1::StreamSource> {
        if Feature::SourceRetention.is_active(self.cluster.version()) {
            crate::wire::holds::unconfirmed(old, new, copy)
        } else {
            Vec::new()
        }
    }

    pub(super) fn update_stream(&mut self, sink: &mut dyn ShardSink, update: &pb::UpdateStream) -> Applied {
        if let (None, Some(holds)) = (&update.spec, &update.holds)
            && Feature::SourceRetention.is_active(self.cluster.version())
        {
            return self.update_removed_holds(sink, update, holds);
        }
        let stream = self.streams.by_name(&update.namespace, &update.name)?;
        let name = || update.name.clone();
        let is_other = !update.stream_id.is_empty() && update.stream_id != stream.stream_id;
        if stream.revision != update.base_revision || (is_other && self.cluster.has(FrozenRule::StreamIdChecks)) {
            return Err(MetaRejection::RevisionMismatch {
                name: name(),
                actual: Revision::new(stream.revision),
            });
        }
        if !update.confirmed_sources.is_empty() {
            // A new revision would restart the sources, and fail an edit that expects the revision of the creation.
            let mut confirmed = pb::StreamRecord::clone(&stream);
            confirmed
                .unconfirmed_sources
                .retain(|source| !crate::wire::holds::includes(&update.confirmed_sources, source));
            let stream = self.streams.put(sink, confirmed);
            return Ok(Commit::Revision(MetaOutcome::StreamUpdated(stream)));
        }
        let new = update.spec.as_ref().ok_or_else(|| MetaRejection::BadSpec {
            why: "the command contains no spec".into(),
        })?;
        let new = &*self.fitted(new);
        let old = spec_of(&stream);
        if let Some(fields) = crate::machine::migrate::fixed_difference(old, new, self.cluster.version()) {
            return Err(MetaRejection::Fixed { name: name(), fields });
        }
        let lowered_until_us = super::durability::lowered_after(&stream, new, update);
        let standby_change = super::durability::change_after(&stream, new, update);
        let changes_level = lowered_until_us != stream.lowered_until_us
            || standby_change != stream.standby_change
            || old.is_mirrored() != new.is_mirrored();
        let inherited = update.inherited.clone().or_else(|| stream.inherited.clone());
        let declaration = update.declaration.clone().or_else(|| stream.declaration.clone());
        let goes_live =
            Feature::Successors.is_active(self.cluster.version()) && is_unfinished(old) && !is_unfinished(new);
        let holds = update.holds.as_ref().map_or(&stream.holds, |new| &new.holds).clone();
        let adds_holds = Feature::SourceRetention.is_active(self.cluster.version())
            && accepts_publishes(stream.copy.as_ref())
            && crate::wire::holds::expects_more(&stream.holds, &holds);
        let awaits_standby = self.cluster.has(FrozenRule::CompleteCopies)
            && new.is_mirrored()
            && (goes_live || adds_holds || spec::changes_confirmed(old, new));
        let settings_revision = match update.settings_revision {
            Some(theirs) => theirs,
            None if awaits_standby => stream.settings_revision.wrapping_add(1),
            None => stream.settings_revision,
        };
        let owners = update.owners.clone().or_else(|| stream.owners.clone());
        // After a rescue, the shards may have different settings, so even an unchanged spec is applied.
        if spec::difference(old, new).is_none()
            && stream.rescued_revision == 0
            && !changes_level
            && inherited == stream.inherited
            && declaration == stream.declaration
            && owners == stream.owners
            && holds == stream.holds
            && settings_revision == stream.settings_revision
        {
            return Ok(Commit::Done(MetaOutcome::StreamUpdated(stream)));
        }
        // Only the writer checks for reverted permanent settings. A mirror accepts any change that its origin made.
        if accepts_publishes(stream.copy.as_ref())
            && let Some(fault) = spec::permanent_setting_error(old, new)
        {
            let why = fault.to_string();
            return Err(MetaRejection::BadSpec { why });
        }
        let predecessor = match &update.predecessor {
            Some(predecessor) => Some(self.exchange_subjects(&stream, new, predecessor)?),
            None => {
                self.streams.check_overlap(new, Some(id_of(&stream)))?;
                None
            }
        };
        self.cluster.check_tiered(new)?;
        if predecessor.is_none() {
            self.streams
                .check_added(&self.cluster, &self.nodes, &self.groups, &stream, new)?;
        }
        if new.replicas == 0 {
            return Err(MetaRejection::BadSpec {
                why: "it has no replicas".into(),
            });
        }
        if new.replicas > old.replicas || new.placement != old.placement {
            self.nodes.check_enough(new, &update.unreachable_nodes, false)?;
        }
        self.placer().check_dedicated_groups(&stream, new)?;
        let (mut shards, mut cluster) = (stream.shards.clone(), None);
        if new.shards > old.shards {
            // A mirror cannot refuse its origin's shards. Their missing replicas are added when it has further nodes.
            let replicas = if accepts_publishes(stream.copy.as_ref()) {
                new.replicas
            } else {
                1
            };
            let needed = StreamSpec {
                replicas,
                ..new.clone()
            };
            self.nodes
                .check_creatable(&self.cluster, &needed, &update.unreachable_nodes)?;
            let cluster = cluster.insert(self.cluster.edit()?);
            let absent = Unavailable {
                nodes: &update.unreachable_nodes,
                replicas: &[],
            };
            shards.extend(self.placer().place_shards(sink, cluster, (new, old.shards), absent)?);
        }
        if let Some(predecessor) = predecessor {
            self.streams.put(sink, predecessor);
        }
        self.groups.retarget(sink, &stream, new);
        let (publish_revision, former_subjects) = lose_subjects(&self.cluster, &stream, new);
        let unconfirmed_sources = self.unconfirmed_sources(Some(&stream), new, stream.copy.as_ref());
        let loosened_revision = if changes_level || cluster.is_some() || holds != stream.holds {
            stream.next_revision()
        } else {
            next_loosened_revision(&self.cluster, &stream, old, new)
        };
        let stream = self.streams.put(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision,
                former_subjects,
                loosened_revision,
                rescued_revision: 0,
                was_tiered: stream.uses_tier(),
                lowered_until_us,
                standby_change,
                inherited,
                declaration,
                owners,
                holds,
                unconfirmed_sources,
                settings_revision,
                spec: Some(new.clone()),
                shards,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        let outcome = MetaOutcome::StreamUpdated(stream);
        Ok(match cluster {
            Some(cluster) => Commit::Record(cluster, outcome),
            None => Commit::Revision(outcome),
        })
    }

    pub(super) fn undelete_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        undelete: &pb::UndeleteStream,
    ) -> Applied {
        let stream = self.streams.find_removed(&self.cluster, time_us, undelete)?;
        let name = || undelete.name.clone();
        if !can_restore(&self.cluster, &stream, time_us) {
            return Err(MetaRejection::GraceEnded { name: name() });
        }
        if self.streams.named(&undelete.namespace, &undelete.name).is_some() {
            return Err(MetaRejection::NameTaken { name: name() });
        }
        self.access.check_stream_quota(&self.streams, &undelete.namespace)?;
        self.streams.check_overlap(spec_of(&stream), None)?;
        let is_lost = |place: &pb::ShardPlacement| !self.groups.can_apply(&self.nodes, GroupId::new(place.group_id));
        if self.cluster.has(FrozenRule::RevisionChecks) && stream.shards.iter().any(is_lost) {
            return Err(MetaRejection::WrongState {
                name: name(),
                state: LOST,
            });
        }
        // Acks wait until the standby has the next revision, from which it knows that a delayed removal notice is outdated.
        let awaits_standby = self.cluster.has(FrozenRule::CompleteCopies)
            && spec_of(&stream).is_mirrored()
            && accepts_publishes(stream.copy.as_ref());
        let unconfirmed_sources = self.unconfirmed_sources(None, spec_of(&stream), stream.copy.as_ref());
        let holds = self.initial_holds(spec_of(&stream), &stream.holds);
        // The stream returns to the "creating" state, because it may have been removed before all its shards existed.
        // The proposing node checks the shards and then activates the stream.
        let stream = self.streams.put(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision: next_publish_revision(&self.cluster, &stream),
                state: StreamState::Creating as i32,
                shared_with: self.cluster.shared_with(stream.copy.as_ref()),
                removed_us: None,
                removed_until_us: 0,
                was_replaced: false,
                holds,
                unconfirmed_sources,
                fenced_from_us: if stream.was_replaced {
                    time_us
                } else {
                    stream.fenced_from_us
                },
                settings_revision: stream.settings_revision.wrapping_add(u64::from(awaits_standby)),
                ..pb::StreamRecord::clone(&stream)
            },
        );
        Ok(Commit::Revision(MetaOutcome::StreamUndeleted(stream)))
    }

    pub(super) fn forget_stream(
        &mut self,
        sink: &mut dyn ShardSink,
        time_us: u64,
        forget: &pb::ForgetStream,
    ) -> Applied {
        let stream = self.streams.by_id(&forget.stream_id)?;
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
                return Ok(Commit::Done(MetaOutcome::StreamDoomed(stream)));
            }
            let stream = self.streams.put(
                sink,
                pb::StreamRecord {
                    doomed: true,
                    ..pb::StreamRecord::clone(&stream)
                },
            );
            return Ok(Commit::Revision(MetaOutcome::StreamDoomed(stream)));
        }
        let stream = self.mover().end_lost_moves(sink, stream, &forget.left_shards)?;
        let is_lost = |place: &pb::ShardPlacement| {
            let group = self.groups.get(GroupId::new(place.group_id));
            forget.left_shards.contains(&place.shard_id) || group.is_none_or(|group| self.nodes.has_lost(group))
        };
        let has_lost_shard = stream.shards.iter().any(is_lost);
        self.streams.delete(sink, &stream);
        self.groups.release_shards(sink, &stream.shards);
        for place in stream
            .shards
            .iter()
            .filter(|place| forget.left_shards.contains(&place.shard_id))
        {
            if let Some(group) = self.groups.get(GroupId::new(place.group_id)) {
                let mut group = pb::GroupRecord::clone(group);
                group.forgotten_shards.push(place.shard_id);
                self.groups.put(sink, group);
            }
        }
        let Ok(mut cluster) = self.cluster.edit() else {
            return Ok(Commit::Done(MetaOutcome::StreamForgotten(stream)));
        };
        if self.cluster.has(FrozenRule::RecreatedBuckets) {
            cluster.remember_deleted_bucket(spec_of(&stream));
        }
        // The tier may have the last copy of a lost shard, whose recovery also needs the stream's other shards.
        if !has_lost_shard || !self.cluster.has(FrozenRule::TierRecovery) {
            cluster.add_tier_tombstones(&stream);
        }
        // The deleted shards may have been the last in shared groups that have permanently lost their quorum. Those
        // groups can now be replaced.
        self.placer()
            .replace_lost_pool(sink, &mut cluster, &[], Some(&stream.shards));
        Ok(Commit::Record(cluster, MetaOutcome::StreamForgotten(stream)))
    }
}

impl StreamTable {
    pub fn activate(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        nodes: &NodeTable,
        groups: &GroupTable,
        activate: &pb::ActivateStream,
    ) -> Applied {
        let stream = self.by_id(&activate.stream_id)?;
        match stream.state() {
            StreamState::Active => return Ok(Commit::Done(MetaOutcome::StreamActivated(stream))),
            StreamState::Creating => {}
            StreamState::Removed | StreamState::Unspecified => return Err(wrong_state(&stream)),
        }
        let is_seen = |place: &pb::ShardPlacement| place.shard_id == activate.shard_id;
        if activate.shard_id != 0 && !stream.shards.first().is_some_and(is_seen) {
            return Err(wrong_state(&stream));
        }
        self.check_activation(cluster, nodes, groups, &stream)?;
        let stream = self.put(
            sink,
            pb::StreamRecord {
                state: StreamState::Active as i32,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        Ok(Commit::Revision(MetaOutcome::StreamActivated(stream)))
    }

    pub fn remove(
        &mut self,
        sink: &mut dyn ShardSink,
        cluster: &ClusterState,
        time_us: u64,
        remove: &pb::RemoveStream,
    ) -> Applied {
        let stream = self.by_name(&remove.namespace, &remove.name)?;
        let is_other = !remove.stream_id.is_empty() && remove.stream_id != stream.stream_id;
        if is_other && cluster.has(FrozenRule::StreamIdChecks) {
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
        let stream = self.put(
            sink,
            pb::StreamRecord {
                revision: stream.next_revision(),
                publish_revision: next_publish_revision(cluster, &stream),
                state: StreamState::Removed as i32,
                removed_us: Some(time_us),
                removed_until_us: time_us.saturating_add(remove.grace_us),
                doomed: remove.grace_us == 0,
                ..pb::StreamRecord::clone(&stream)
            },
        );
        Ok(Commit::Revision(MetaOutcome::StreamRemoved(stream)))
    }

    /// Finds the removed stream with the given ID, or the most recently removed stream with the given name. From
    /// cluster version 2, a stream that can be restored takes precedence.
    fn find_removed(
        &self,
        cluster: &ClusterState,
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
            cluster.has(FrozenRule::RestorableUndelete) && can_restore(cluster, stream, time_us)
        };
        let stream = match &undelete.stream_id {
            Some(id) => self.by_id(id).ok().filter(|stream| is_meant(&stream)),
            None => self
                .iter()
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
}

/// Returns whether a removed stream can still be restored.
///
/// From cluster version 2, the stream can be restored until a separate command marks it as permanently deleted
/// (`doomed`), so that one node's fast clock cannot end the grace period. At version 1, the end of the grace period
/// is compared with `time_us`.
fn can_restore(cluster: &ClusterState, stream: &pb::StreamRecord, time_us: u64) -> bool {
    !stream.doomed && (cluster.has(FrozenRule::ExplicitGraceEnd) || stream.removed_until_us > time_us)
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
