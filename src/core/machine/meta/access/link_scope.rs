//! The limits that a link and its region policy place on the users of another cluster.

use mainstem_protocol::kv::BucketName;

use crate::model::access::{NamePattern, SYSTEM_NAMESPACE};
use crate::wire::access::{Actions, Grant};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{self, Action, RemoteRight};

/// The resource to which an action applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resource<'a> {
    Cluster,
    /// The core NATS subjects of a namespace.
    Core(&'a str),
    /// A namespace and a stream name.
    Stream(&'a str, &'a str),
}

impl Resource<'_> {
    pub(super) fn is_in(self, grant: &Grant) -> bool {
        match self {
            Self::Cluster => grant.is_cluster_wide(),
            Self::Core(namespace) => grant.applies_to(namespace, "*"),
            Self::Stream(namespace, stream) => grant.applies_to(namespace, stream),
        }
    }
}

/// Pairs of a namespace pattern and a stream pattern.
type Patterns = Vec<(NamePattern, NamePattern)>;

/// Converts the stored patterns of a policy to those of grants, which do not match a bucket by its own name.
fn grant_patterns(texts: &[String]) -> Patterns {
    let mut patterns = Patterns::new();
    for (namespace, stream) in texts.iter().filter_map(|text| text.split_once('/')) {
        let bucket = (stream != "*").then(|| BucketName::new(stream).stream());
        for stream in [stream].into_iter().chain(bucket.as_deref()) {
            let namespace = NamePattern::parse_namespace(namespace).ok();
            patterns.extend(namespace.zip(NamePattern::parse(stream).ok()));
        }
    }
    patterns
}

fn any_matches(patterns: &Patterns, namespace: &str, stream: &str) -> bool {
    let mut patterns = patterns.iter();
    patterns.any(|pattern| pattern.0.matches(namespace) && pattern.1.matches(stream))
}

fn intersection<'a>(one: &'a NamePattern, other: &'a NamePattern) -> Option<&'a NamePattern> {
    if one.covers(other) {
        Some(other)
    } else {
        other.covers(one).then_some(one)
    }
}

/// The rights of a link, and the streams that its policy protects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkScope {
    pub cluster: String,
    /// Empty until the linked cluster has been reached.
    pub cluster_id: String,
    rights: Vec<RemoteRight>,
    patterns: Patterns,
    exclusions: Patterns,
}

impl LinkScope {
    pub fn new(record: &pb::ClusterRecord, remote: &v1::Remote) -> Self {
        let policy = record.effective_policy(&remote.name).cloned().unwrap_or_default();
        Self {
            cluster: remote.name.clone(),
            cluster_id: remote.cluster_id.clone(),
            rights: remote.rights().collect(),
            patterns: grant_patterns(&policy.patterns),
            exclusions: grant_patterns(&policy.exclusions),
        }
    }

    pub fn has(&self, right: RemoteRight) -> bool {
        self.rights.contains(&right) || (right == RemoteRight::Read && self.has(RemoteRight::Mirror))
    }

    /// Returns the right that a link needs for an action, or `None` if no link allows the action.
    pub fn right_for(action: Action, resource: Resource<'_>) -> Option<RemoteRight> {
        match resource {
            Resource::Cluster | Resource::Core(SYSTEM_NAMESPACE) | Resource::Stream(SYSTEM_NAMESPACE, _) => None,
            Resource::Core(_) => Some(RemoteRight::Messages),
            Resource::Stream(..) => match action {
                Action::Publish => Some(RemoteRight::Publish),
                Action::Read | Action::Consume | Action::Observe => Some(RemoteRight::Read),
                // A cluster that can become the writer already controls the settings, messages and consumers.
                Action::Manage => Some(RemoteRight::TakeOver),
                Action::Operate | Action::Backup | Action::Unspecified => None,
            },
        }
    }

    /// Returns whether the link's rights allow an action.
    pub fn allows(&self, action: Action, resource: Resource<'_>) -> bool {
        Self::right_for(action, resource)
            .is_some_and(|right| self.has(right) || (right == RemoteRight::TakeOver && self.has(RemoteRight::Admin)))
    }

    /// Returns whether the policy covers a resource. The stream name `*`, or an empty one, stands for all streams.
    pub fn protects(&self, resource: Resource<'_>) -> bool {
        let in_namespace = |patterns: &Patterns, namespace: &str| patterns.iter().any(|p| p.0.matches(namespace));
        match resource {
            Resource::Cluster => false,
            Resource::Core(namespace) => {
                in_namespace(&self.patterns, namespace) && !any_matches(&self.exclusions, namespace, "*")
            }
            Resource::Stream(namespace, "" | "*") => {
                any_matches(&self.patterns, namespace, "*") && !in_namespace(&self.exclusions, namespace)
            }
            Resource::Stream(namespace, stream) => {
                any_matches(&self.patterns, namespace, stream) && !any_matches(&self.exclusions, namespace, stream)
            }
        }
    }

    /// Returns the parts of a grant's patterns that the policy covers. An exclusion may still apply within a part.
    pub(super) fn protected_parts<'a>(
        &'a self,
        grant: &'a Grant,
    ) -> impl Iterator<Item = (&'a NamePattern, &'a NamePattern)> {
        self.patterns.iter().filter_map(move |(namespace, stream)| {
            let namespace = intersection(namespace, &grant.namespace)?;
            let stream = intersection(stream, &grant.stream.streams)?;
            (!any_matches(&self.exclusions, namespace.as_str(), stream.as_str())).then_some((namespace, stream))
        })
    }

    /// Narrows a grant for display. Grants cannot express exclusions, so do not use the result to authorise a request.
    pub(super) fn narrow(&self, grant: &Grant) -> Vec<v1::Grant> {
        let is_allowed = |action: &Action| self.allows(*action, Resource::Stream("", ""));
        let actions: Actions = grant.actions.iter().filter(is_allowed).collect();
        if actions == Actions::default() {
            return Vec::new();
        }
        let parts = self.protected_parts(grant).map(|(namespace, streams)| {
            let mut part = grant.clone();
            (part.actions, part.namespace, part.stream.streams) = (actions, namespace.clone(), streams.clone());
            part.to_proto()
        });
        parts.collect()
    }
}
