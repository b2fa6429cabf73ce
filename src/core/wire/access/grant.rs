//! A validated grant.

use std::fmt;

use crate::model::Filter;
use crate::model::access::{NameError, NamePattern, StreamPattern, contains_key};
use crate::model::limits::{GRANT_SUBJECTS_MAX, GRANTS_BYTES_MAX, GRANTS_MAX, SHORT_SUBJECT_BYTES_MAX};
use crate::model::subject::SubjectError;
use crate::wire::spec::DEFAULT_NAMESPACE;
use crate::wire::v1::{self, Action};

/// All actions, in the order of their numbers.
const ACTIONS: [Action; 7] = [
    Action::Publish,
    Action::Read,
    Action::Consume,
    Action::Observe,
    Action::Manage,
    Action::Operate,
    Action::Backup,
];
/// The actions that apply only to the whole cluster. Each includes `observe`.
pub const CLUSTER_ACTIONS: [Action; 2] = [Action::Operate, Action::Backup];
/// The actions that a grant can limit to consumers.
const CONSUMER_ACTIONS: [Action; 3] = [Action::Consume, Action::Observe, Action::Manage];

/// The consumers of a stream on which a request needs an action.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Consumers<Name> {
    /// The stream itself, with all its consumers.
    All,
    /// At least one consumer, no matter which.
    Any,
    /// The consumer with this [`name_in_grants`].
    One(Name),
}

impl Consumers<&str> {
    pub fn into_owned(self) -> Consumers<String> {
        match self {
            Self::All => Consumers::All,
            Self::Any => Consumers::Any,
            Self::One(name) => Consumers::One(name.to_owned()),
        }
    }
}

impl Consumers<String> {
    pub fn as_deref(&self) -> Consumers<&str> {
        match self {
            Self::All => Consumers::All,
            Self::Any => Consumers::Any,
            Self::One(name) => Consumers::One(name.as_str()),
        }
    }
}

/// Returns the name by which grants match a consumer: the ID of its Kafka group, or else its own name.
pub fn name_in_grants<'a>(name: &'a str, kafka_group: &'a str) -> &'a str {
    if kafka_group.is_empty() { name } else { kafka_group }
}

/// Returns whether a grant has the form `STREAM/CONSUMER`.
pub fn names_consumers(grant: &v1::Grant) -> bool {
    grant.stream.contains('/')
}

/// Returns whether a grant requires [`Feature::NarrowGrants`](mainstem_protocol::feature::Feature::NarrowGrants).
pub fn is_narrow(grant: &v1::Grant) -> bool {
    names_consumers(grant) || grant.actions().any(|action| action == Action::Backup)
}

/// Returns the name of an action, as the command line accepts it.
pub fn action_name(action: Action) -> &'static str {
    match action {
        Action::Unspecified => "unspecified",
        Action::Publish => "publish",
        Action::Read => "read",
        Action::Consume => "consume",
        Action::Observe => "observe",
        Action::Manage => "manage",
        Action::Operate => "operate",
        Action::Backup => "backup",
    }
}

/// A set of actions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Actions(u8);

impl Actions {
    pub fn contains(self, action: Action) -> bool {
        self.0 & (1 << action as u8) != 0
    }

    pub fn insert(&mut self, action: Action) {
        self.0 |= 1 << action as u8;
    }

    /// Returns the actions in the order of their numbers.
    pub fn iter(self) -> impl Iterator<Item = Action> {
        ACTIONS.into_iter().filter(move |action| self.contains(*action))
    }
}

impl FromIterator<Action> for Actions {
    fn from_iter<I: IntoIterator<Item = Action>>(actions: I) -> Self {
        let mut set = Self::default();
        actions.into_iter().for_each(|action| set.insert(action));
        set
    }
}

impl fmt::Display for Actions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.iter().map(action_name).collect::<Vec<_>>().join(","))
    }
}

/// The reason why a grant, or the list of grants of a user or role, is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    #[error("the grant has no action")]
    NoAction,
    #[error("the grant has the unknown action {0}")]
    UnknownAction(i32),
    #[error("the grant's namespace is invalid: {0}")]
    Namespace(NameError),
    #[error("the grant's stream is invalid: {0}; use a name, `PREFIX*` or `*`, or two of these as `STREAM/CONSUMER`")]
    Stream(NameError),
    #[error("the grant has no subject filter; use `>` for all subjects")]
    NoSubject,
    #[error("subject filter {position} of the grant is invalid: {error}")]
    Subject { position: usize, error: SubjectError },
    #[error("an API key was given in place of a subject filter")]
    SubjectIsKey,
    #[error("a subject filter of a grant can have at most {SHORT_SUBJECT_BYTES_MAX} bytes; use a wildcard")]
    SubjectTooLong,
    #[error("a grant can have at most {GRANT_SUBJECTS_MAX} subject filters; use wildcards to combine them")]
    TooManySubjects,
    #[error("`{0}` applies to the whole cluster, so it requires namespace `*`, stream `*` and subject `>`")]
    NotClusterWide(&'static str),
    #[error("a grant that names consumers can have only the actions consume, observe and manage")]
    NotForConsumers,
    #[error("a user or role can have at most {GRANTS_MAX} grants; use `PREFIX*` patterns or more roles")]
    TooManyGrants,
    #[error("the grants of a user or role can have at most {GRANTS_BYTES_MAX} bytes; use wildcards or more roles")]
    TooLarge,
}

/// A grant with its patterns and subject filters parsed.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Grant {
    pub actions: Actions,
    pub namespace: NamePattern,
    pub stream: StreamPattern,
    /// Sorted and not empty. No filter covers another.
    pub subjects: Vec<Filter>,
}

/// Adds a filter to a sorted list in which no filter covers another.
pub(super) fn add_filter(filters: &mut Vec<Filter>, filter: &Filter) {
    if filters.iter().any(|held| held.covers(filter)) {
        return;
    }
    filters.retain(|held| !filter.covers(held));
    let at = filters.partition_point(|held| held < filter);
    filters.insert(at, filter.clone());
}

fn parse_subjects(texts: &[String]) -> Result<Vec<Filter>, GrantError> {
    if texts.is_empty() {
        return Err(GrantError::NoSubject);
    }
    if texts.len() > GRANT_SUBJECTS_MAX {
        return Err(GrantError::TooManySubjects);
    }
    let mut subjects = Vec::new();
    for (text, position) in texts.iter().zip(1..) {
        if text.len() > SHORT_SUBJECT_BYTES_MAX {
            return Err(GrantError::SubjectTooLong);
        }
        let filter = Filter::parse(text).map_err(|error| GrantError::Subject { position, error })?;
        if contains_key(text) {
            return Err(GrantError::SubjectIsKey);
        }
        add_filter(&mut subjects, &filter);
    }
    Ok(subjects)
}

impl Grant {
    /// Validates a grant and fills in the default namespace.
    pub fn parse(grant: &v1::Grant) -> Result<Self, GrantError> {
        if grant.actions.is_empty() {
            return Err(GrantError::NoAction);
        }
        let known = |number: &i32| match Action::try_from(*number) {
            Ok(Action::Unspecified) | Err(_) => Err(GrantError::UnknownAction(*number)),
            Ok(action) => Ok(action),
        };
        let namespace = match grant.namespace.as_str() {
            "" => DEFAULT_NAMESPACE,
            namespace => namespace,
        };
        let parsed = Self {
            actions: grant.actions.iter().map(known).collect::<Result<_, _>>()?,
            namespace: NamePattern::parse_namespace(namespace).map_err(GrantError::Namespace)?,
            stream: StreamPattern::parse(&grant.stream).map_err(GrantError::Stream)?,
            subjects: parse_subjects(&grant.subjects)?,
        };
        for action in parsed.actions.iter() {
            if CLUSTER_ACTIONS.contains(&action) && !parsed.is_cluster_wide() {
                return Err(GrantError::NotClusterWide(action_name(action)));
            }
            if parsed.stream.consumers.is_some() && !CONSUMER_ACTIONS.contains(&action) {
                return Err(GrantError::NotForConsumers);
            }
        }
        Ok(parsed)
    }

    pub fn to_proto(&self) -> v1::Grant {
        v1::Grant {
            actions: self.actions.iter().map(i32::from).collect(),
            namespace: self.namespace.to_string(),
            stream: self.stream.to_string(),
            subjects: self.subjects.iter().map(ToString::to_string).collect(),
        }
    }

    /// Returns whether the grant's patterns match a stream. The grant may cover only some of its consumers.
    pub fn applies_to(&self, namespace: &str, stream: &str) -> bool {
        self.namespace.matches(namespace) && self.stream.streams.matches(stream)
    }

    /// Returns whether the grant covers these consumers of its streams.
    pub fn covers_consumers(&self, wanted: Consumers<&str>) -> bool {
        self.stream.consumers.as_ref().is_none_or(|pattern| match wanted {
            Consumers::All => false,
            Consumers::Any => true,
            Consumers::One(name) => pattern.matches(name),
        })
    }

    /// Returns whether the grant allows an action on at least some subjects of a stream.
    pub fn allows(&self, action: Action, namespace: &str, stream: &str) -> bool {
        self.actions.contains(action) && self.applies_to(namespace, stream) && self.covers_consumers(Consumers::All)
    }

    /// Returns whether one of the grant's filters matches every subject that `filter` matches.
    pub fn covers_subject(&self, filter: &Filter) -> bool {
        self.subjects.iter().any(|subject| subject.covers(filter))
    }

    /// Returns whether the grant has no restriction on subjects.
    pub fn all_subjects(&self) -> bool {
        self.subjects.iter().any(Filter::is_all)
    }

    /// Returns whether the grant has no restriction on namespaces, streams, consumers or subjects.
    pub fn is_cluster_wide(&self) -> bool {
        self.namespace.is_any()
            && self.stream.streams.is_any()
            && self.stream.consumers.is_none()
            && self.all_subjects()
    }
}

/// Formats the grant as in "publish,read on default/orders (subjects orders.eu.>)".
impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}/{}", self.actions, self.namespace, self.stream)?;
        if !self.all_subjects() {
            let subjects: Vec<&str> = self.subjects.iter().map(Filter::as_str).collect();
            write!(f, " (subjects {})", subjects.join(" "))?;
        }
        Ok(())
    }
}

/// Validates a grant, fills in the default namespace, and sorts its lists and removes their redundant entries.
pub fn normalise_grant(grant: &v1::Grant) -> Result<v1::Grant, GrantError> {
    Grant::parse(grant).map(|grant| grant.to_proto())
}
