//! The cluster record, which has the catalog's revision, the cluster version, the settings and the ID counters.

use std::sync::Arc;

use prost::Message;

use super::commit::{Applied, Commit};
use super::{MetaOutcome, MetaRejection, decode};
use crate::machine::LoadError;
use crate::machine::migrate::{FrozenRule, Rule};
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::Revision;
use crate::model::limits::{META_VOTERS_MAX, REPLICAS_MAX};
use crate::wire::internal::v1 as pb;

/// Bounds of `replace_after`. The minimum leaves time for a restart. A node that will be offline for longer than the
/// maximum of 30 days can be put into maintenance.
const REPLACE_AFTER_MIN_US: u64 = 1_000_000;
const REPLACE_AFTER_MAX_US: u64 = 30 * 24 * 3_600 * 1_000_000;
/// Upper bound for the number of replicas that may move to or from one node concurrently.
const MOVES_PER_NODE_MAX: u32 = 64;

/// Converts a stored cluster version to the effective version. Records written before cluster versions existed store 0,
/// which means version 1.
pub(super) fn version(recorded: u32) -> u32 {
    recorded.max(1)
}

/// The stored cluster record. A command edits a copy, which is stored when the command is [committed](Commit).
#[derive(Debug, Default)]
pub(super) struct ClusterState {
    /// `None` before the cluster is initialised.
    record: Option<Arc<pb::ClusterRecord>>,
}

impl ClusterState {
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        self.record = Some(decode("the cluster", bytes)?);
        Ok(())
    }

    pub fn get(&self) -> Option<&Arc<pb::ClusterRecord>> {
        self.record.as_ref()
    }

    pub fn initialised(&self) -> Result<&Arc<pb::ClusterRecord>, MetaRejection> {
        self.get().ok_or(MetaRejection::NotInitialised)
    }

    /// Returns a copy of the record for a command to change.
    pub fn edit(&self) -> Result<pb::ClusterRecord, MetaRejection> {
        Ok(pb::ClusterRecord::clone(self.initialised()?))
    }

    pub fn revision(&self) -> Revision {
        Revision::new(self.get().map_or(0, |cluster| cluster.revision))
    }

    pub fn version(&self) -> u32 {
        version(self.get().map_or(0, |cluster| cluster.cluster_version))
    }

    pub fn has(&self, rule: impl Rule) -> bool {
        self.version() >= rule.since()
    }

    /// Rejects a command whose rule is not active.
    pub fn require(&self, rule: impl Rule) -> Result<(), MetaRejection> {
        if self.has(rule) {
            return Ok(());
        }
        Err(MetaRejection::UpgradeNeeded {
            needed: rule.since(),
            active: self.version(),
        })
    }

    /// Stores a record as the next revision.
    pub fn put(&mut self, sink: &mut dyn ShardSink, mut cluster: pb::ClusterRecord) -> Arc<pb::ClusterRecord> {
        cluster.revision += 1;
        sink.put_meta(MetaKind::Cluster, b"", &cluster.encode_to_vec());
        self.record.insert(Arc::new(cluster)).clone()
    }

    pub fn update_settings(&self, update: &pb::UpdateSettings) -> Applied {
        let known = self.initialised()?;
        let bad = |why: String| Err(MetaRejection::BadSettings { why });
        let mut cluster = pb::ClusterRecord::clone(known);
        let settings = cluster.settings.get_or_insert_default();
        if let Some(voters) = update.meta_voters_max {
            if voters % 2 == 0 || voters > META_VOTERS_MAX {
                return bad(format!(
                    "meta_voters_max is {voters}; 1, 3 or {META_VOTERS_MAX} is allowed"
                ));
            }
            settings.meta_voters_max = voters;
        }
        if let Some(us) = update.replace_after_us {
            if !(REPLACE_AFTER_MIN_US..=REPLACE_AFTER_MAX_US).contains(&us) {
                let time = crate::model::duration::show(us);
                return bad(format!("replace_after is {time}; 1s to 30days is allowed"));
            }
            settings.replace_after_us = us;
        }
        if let Some(moves) = update.moves_per_node_max {
            if moves == 0 || moves > MOVES_PER_NODE_MAX {
                return bad(format!(
                    "moves_per_node_max is {moves}; 1-{MOVES_PER_NODE_MAX} is allowed"
                ));
            }
            settings.moves_per_node_max = moves;
        }
        // At an earlier version, some replicas may not know the field, so all of them must ignore it.
        if let Some(replicas) = update.default_replicas
            && self.has(FrozenRule::DefaultReplicas)
        {
            if !(1..=REPLICAS_MAX).contains(&replicas) {
                return bad(format!("default_replicas is {replicas}; 1-{REPLICAS_MAX} is allowed"));
            }
            settings.default_replicas = replicas;
        }
        if known.settings.unwrap_or_default() == *settings {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
        }
        Ok(Commit::Cluster(cluster))
    }

    pub fn set_meta_voters(&self, set: &pb::SetMetaVoters) -> Applied {
        let mut cluster = self.edit()?;
        let meta = cluster.meta.get_or_insert_default();
        if meta.epoch != set.base_epoch {
            return Err(MetaRejection::StaleEpoch {
                what: "the catalog's membership".into(),
                actual: meta.epoch,
            });
        }
        let bad = |why: String| Err(MetaRejection::BadChange { why });
        let mut voters = set.voters.clone();
        voters.sort_unstable();
        voters.dedup();
        if voters.is_empty() || voters.len() > META_VOTERS_MAX as usize {
            return bad(format!(
                "the catalog would have {} voters; 1-{META_VOTERS_MAX} are allowed",
                voters.len()
            ));
        }
        let mut all: Vec<u64> = meta.voters.iter().chain(&meta.learners).copied().collect();
        all.sort_unstable();
        if let Some(unknown) = voters.iter().find(|id| !all.contains(id)) {
            return bad(format!("r{unknown} is not a replica of the catalog"));
        }
        let learners = all.into_iter().filter(|id| !voters.contains(id)).collect();
        if meta.voters != voters {
            meta.voters = voters;
            meta.learners = learners;
            meta.epoch += 1;
            return Ok(Commit::Cluster(cluster));
        }
        Ok(Commit::Done(MetaOutcome::ClusterChanged(self.initialised()?.clone())))
    }
}
