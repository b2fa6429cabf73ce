//! Region policies, which select the streams of a linked cluster that this cluster mirrors. There is at most one policy
//! per link, so they are stored in the cluster record.
//!
//! The entry that removes a mirror also records its stream ID in the policy, so the catalog leader cannot recreate the
//! mirror in between. A new stream with the same name has another ID, and is mirrored.

use std::fmt;

use mainstem_protocol::kv::BucketName;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::{MetaOutcome, MetaRejection, spec_of};
use crate::model::access::{NameError, NamePattern, SYSTEM_NAMESPACE};
use crate::model::limits::REPLICAS_MAX;
use crate::wire::internal::v1::{self as pb, update_region_policy::Change};
use crate::wire::spec::DEFAULT_NAMESPACE;
use crate::wire::v1;

/// Maximum number of patterns and exclusions in one policy or request.
const PATTERNS_MAX: usize = 64;
/// Maximum number of removed mirrors that a policy remembers.
const REMOVED_MIRRORS_MAX: usize = 256;

/// The reason why a pattern, or a change to a region policy, is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    #[error("a pattern is invalid: {0}; use a name, `PREFIX*` or `*`, optionally preceded by `NAMESPACE/`")]
    Pattern(#[from] NameError),
    #[error("the streams of namespace {SYSTEM_NAMESPACE:?} cannot be mirrored")]
    SystemNamespace,
    #[error("specify at least one pattern; `*/*` matches all streams")]
    NoPattern,
    #[error("specify either patterns or the whole policy")]
    PatternsOrAll,
    #[error("at most {PATTERNS_MAX} patterns and exclusions are allowed; use `PREFIX*` to combine them")]
    TooManyPatterns,
    #[error("a mirror can have at most {REPLICAS_MAX} replicas")]
    TooManyReplicas,
    #[error("the exclusion {exclusion} overrides the pattern {pattern}; protect {exclusion} to remove the exclusion")]
    Excluded { pattern: String, exclusion: String },
    #[error("there is no link to cluster {0:?}; `mainstem gateway ls` lists the linked clusters")]
    NoLink(String),
}

impl From<PolicyError> for MetaRejection {
    fn from(error: PolicyError) -> Self {
        Self::BadSettings { why: error.to_string() }
    }
}

/// A pattern for streams, written `NAMESPACE/STREAM`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct StreamPattern {
    namespace: NamePattern,
    stream: NamePattern,
}

impl StreamPattern {
    fn parse(text: &str) -> Result<Self, PolicyError> {
        let (namespace, stream) = text.split_once('/').unwrap_or((DEFAULT_NAMESPACE, text));
        if namespace == SYSTEM_NAMESPACE {
            return Err(PolicyError::SystemNamespace);
        }
        Ok(Self {
            namespace: NamePattern::parse_namespace(namespace)?,
            stream: NamePattern::parse(stream)?,
        })
    }

    fn matches(&self, namespace: &str, name: &str) -> bool {
        let bucket = BucketName::of_stream(name);
        self.namespace.matches(namespace)
            && (self.stream.matches(name) || bucket.is_some_and(|bucket| self.stream.matches(bucket.as_str())))
    }

    fn covers(&self, other: &Self) -> bool {
        self.matches(other.namespace.as_str(), other.stream.as_str())
    }
}

impl fmt::Display for StreamPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.stream)
    }
}

/// The streams that match at least one pattern and no exclusion. The default matches no stream.
#[derive(Debug, Clone, Default)]
pub struct StreamSelector {
    patterns: Vec<StreamPattern>,
    exclusions: Vec<StreamPattern>,
}

impl StreamSelector {
    pub fn parse(patterns: &[String], exclusions: &[String]) -> Result<Self, PolicyError> {
        if patterns.len() + exclusions.len() > PATTERNS_MAX {
            return Err(PolicyError::TooManyPatterns);
        }
        let parse = |texts: &[String]| -> Result<Vec<_>, _> { texts.iter().map(|t| StreamPattern::parse(t)).collect() };
        Ok(Self {
            patterns: parse(patterns)?,
            exclusions: parse(exclusions)?,
        })
    }

    /// Returns the selector of a stored policy, which was validated when it was changed.
    pub fn of(policy: &v1::RegionPolicy) -> Self {
        Self::parse(&policy.patterns, &policy.exclusions).unwrap_or_default()
    }

    pub fn matches(&self, namespace: &str, name: &str) -> bool {
        self.patterns.iter().any(|pattern| pattern.matches(namespace, name)) && !self.excludes(namespace, name)
    }

    pub fn excludes(&self, namespace: &str, name: &str) -> bool {
        self.exclusions.iter().any(|pattern| pattern.matches(namespace, name))
    }

    /// Returns whether a stream can match both selectors.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        // Two prefixes have only the longer one in common, so the patterns themselves supply the names to try.
        let is_shared = |one: &StreamPattern, two: &StreamPattern| {
            let namespace = [&one.namespace, &two.namespace].map(NamePattern::as_str);
            let name = [&one.stream, &two.stream].map(NamePattern::as_str);
            let is_match = |namespace, name| self.matches(namespace, name) && other.matches(namespace, name);
            namespace
                .into_iter()
                .any(|namespace| name.into_iter().any(|name| is_match(namespace, name)))
        };
        self.patterns
            .iter()
            .any(|one| other.patterns.iter().any(|two| is_shared(one, two)))
    }

    fn protect(&mut self, added: Self) -> Result<(), PolicyError> {
        self.exclusions.retain(|exclusion| !added.patterns.contains(exclusion));
        self.exclusions.extend(added.exclusions);
        for pattern in added.patterns {
            if let Some(exclusion) = self.exclusions.iter().find(|exclusion| exclusion.covers(&pattern)) {
                return Err(PolicyError::Excluded {
                    pattern: pattern.to_string(),
                    exclusion: exclusion.to_string(),
                });
            }
            self.patterns.push(pattern);
        }
        Ok(())
    }

    fn unprotect(&mut self, removed: Vec<StreamPattern>) {
        for pattern in removed {
            let was_listed = self.patterns.contains(&pattern);
            self.patterns.retain(|other| *other != pattern);
            if !was_listed || self.patterns.iter().any(|other| other.covers(&pattern)) {
                self.exclusions.push(pattern);
            }
        }
    }

    /// Stores the selector in a policy, sorted and without duplicates.
    fn store(self, policy: &mut v1::RegionPolicy) -> Result<(), PolicyError> {
        let texts = |mut patterns: Vec<StreamPattern>| -> Vec<String> {
            patterns.sort_unstable();
            patterns.dedup();
            patterns.iter().map(ToString::to_string).collect()
        };
        policy.patterns = texts(self.patterns);
        policy.exclusions = texts(self.exclusions);
        policy
            .mirrored_patterns
            .retain(|pattern| policy.patterns.contains(pattern));
        policy.mirrored_patterns.sort_unstable();
        if policy.patterns.len() + policy.exclusions.len() > PATTERNS_MAX {
            return Err(PolicyError::TooManyPatterns);
        }
        Ok(())
    }
}

impl pb::RegionPolicyRecord {
    /// Returns the name of the linked cluster.
    pub fn cluster(&self) -> &str {
        self.policy.as_ref().map_or("", |policy| &policy.cluster)
    }
}

impl pb::ClusterRecord {
    /// Returns the policy for a linked cluster.
    pub fn region_policy(&self, cluster: &str) -> Option<&pb::RegionPolicyRecord> {
        self.region_policies.iter().find(|record| record.cluster() == cluster)
    }

    /// Returns the last known policy with which a linked cluster protects this cluster.
    pub fn remote_policy(&self, cluster: &str) -> Option<&v1::RegionPolicy> {
        self.link(cluster)?.protection.as_ref()?.policy.as_ref()
    }

    /// Returns the policy for a linked cluster. Without one, returns that cluster's policy for this cluster, provided
    /// that it may take over.
    pub fn effective_policy(&self, cluster: &str) -> Option<&v1::RegionPolicy> {
        match self.region_policy(cluster) {
            Some(record) => record.policy.as_ref(),
            None if self.allows_takeover_by(cluster) => self.remote_policy(cluster),
            None => None,
        }
    }

    /// Returns whether a linked cluster has the `take-over` right in this cluster.
    pub fn allows_takeover_by(&self, cluster: &str) -> bool {
        let remote = self.remotes.iter().find(|remote| remote.name == cluster);
        remote.is_some_and(|remote| remote.rights().any(|right| right == v1::RemoteRight::TakeOver))
    }
}

/// Returns the name of the cluster whose policy is changed.
pub(super) fn cluster_of(change: &Change) -> &str {
    match change {
        Change::Protect(request) => &request.cluster,
        Change::Unprotect(request) => &request.cluster,
    }
}

/// Returns a policy after a change, or `None` if no policy remains.
pub fn changed_policy(
    cluster: &pb::ClusterRecord,
    change: &Change,
) -> Result<Option<pb::RegionPolicyRecord>, PolicyError> {
    let name = cluster_of(change);
    if !cluster.remotes.iter().any(|remote| remote.name == name) {
        return Err(PolicyError::NoLink(name.to_owned()));
    }
    let mut record = cluster.region_policy(name).cloned().unwrap_or_default();
    let policy = record.policy.get_or_insert_default();
    name.clone_into(&mut policy.cluster);
    let mut selector = StreamSelector::of(policy);
    match change {
        Change::Protect(request) => {
            if request.patterns.is_empty() {
                return Err(PolicyError::NoPattern);
            }
            policy.replicas = request.replicas.unwrap_or(policy.replicas);
            if policy.replicas > REPLICAS_MAX {
                return Err(PolicyError::TooManyReplicas);
            }
            let added = StreamSelector::parse(&request.patterns, &request.exclusions)?;
            if let Some(is_mirrored) = request.mirrored {
                for pattern in added.patterns.iter().map(ToString::to_string) {
                    policy.mirrored_patterns.retain(|other| *other != pattern);
                    policy.mirrored_patterns.extend(is_mirrored.then_some(pattern));
                }
            }
            selector.protect(added)?;
        }
        Change::Unprotect(request) => {
            if request.all != request.patterns.is_empty() {
                return Err(PolicyError::PatternsOrAll);
            }
            selector.unprotect(StreamSelector::parse(&request.patterns, &[])?.patterns);
            if request.all || selector.patterns.is_empty() {
                return Ok(None);
            }
        }
    }
    selector.store(policy)?;
    Ok(Some(record))
}

pub(super) fn apply_policy_change(cluster: &mut pb::ClusterRecord, change: &Change) -> Result<(), PolicyError> {
    let record = changed_policy(cluster, change)?;
    let policies = &mut cluster.region_policies;
    policies.retain(|other| other.cluster() != cluster_of(change));
    policies.extend(record);
    policies.sort_by(|one, other| one.cluster().cmp(other.cluster()));
    Ok(())
}

impl ClusterState {
    pub fn update_region_policy(&self, update: &pb::UpdateRegionPolicy) -> Applied {
        let known = self.initialised()?.clone();
        let Some(change) = &update.change else {
            let why = "the command contains no change".into();
            return Err(MetaRejection::BadSettings { why });
        };
        let mut cluster = pb::ClusterRecord::clone(&known);
        apply_policy_change(&mut cluster, change)?;
        if cluster == *known {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known)));
        }
        Ok(Commit::Cluster(cluster))
    }

    /// Records that an operator has removed a mirror or a fenced copy, so that a policy does not create it again.
    /// Returns the cluster record to store, if it has changed.
    pub fn remember_removed_mirror(&self, stream: &pb::StreamRecord) -> Option<pb::ClusterRecord> {
        let follows = |copy: &&pb::StreamCopy| matches!(copy.role(), pb::CopyRole::Mirror | pb::CopyRole::Fenced);
        let (known, copy) = (self.get()?, stream.copy.as_ref().filter(follows)?);
        let spec = spec_of(stream);
        let is_affected = |record: &pb::RegionPolicyRecord| {
            let selects = |policy: &v1::RegionPolicy| StreamSelector::of(policy).matches(&spec.namespace, &spec.name);
            record.cluster() == copy.cluster && record.policy.as_ref().is_some_and(selects)
        };
        let mut cluster = pb::ClusterRecord::clone(known);
        let removed = match known.region_policies.iter().position(is_affected) {
            Some(at) => &mut cluster.region_policies[at].removed_mirrors,
            // A failover also creates mirrors outside the policy.
            None if known.link(&copy.cluster).is_some() => &mut cluster.link_mut(&copy.cluster).removed_mirrors,
            None => return None,
        };
        if removed.contains(&stream.stream_id) {
            return None;
        }
        removed.drain(..removed.len().saturating_sub(REMOVED_MIRRORS_MAX - 1));
        removed.push(stream.stream_id.clone());
        Some(cluster)
    }
}
