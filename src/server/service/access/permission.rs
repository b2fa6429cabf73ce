//! The permissions that operations require.

use crate::broker::namespace_or_default;
use crate::machine::meta::Resource;
use crate::wire::access::Consumers;
use crate::wire::v1::Action;

/// Any of these actions makes a stream visible.
const STREAM_ACTIONS: &[Action] = &[
    Action::Observe,
    Action::Publish,
    Action::Read,
    Action::Consume,
    Action::Manage,
];

/// A requirement that a closed cluster places on the caller of an operation.
///
/// A permission on a stream applies to the stream as a whole, so a grant that names consumers does not satisfy it. A
/// handler accepts such grants with [`for_consumer`](Self::for_consumer).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission<'a> {
    /// Any valid credential, or none if the user `anonymous` exists.
    Connect,
    /// The role `admin`.
    Admin,
    /// The action on all streams of all namespaces.
    Cluster(Action),
    /// The action on subjects of one stream.
    Stream {
        action: Action,
        namespace: &'a str,
        stream: &'a str,
        consumers: Consumers<&'a str>,
        subjects: Subjects<'a>,
    },
    /// The action on core NATS subjects. They belong to no stream, so the grant must have the stream pattern `*`.
    Core {
        action: Action,
        namespace: &'a str,
        subjects: Subjects<'a>,
    },
    /// One of the actions on any subject of one stream. A denial suggests the first action.
    AnyAction {
        actions: &'static [Action],
        namespace: &'a str,
        stream: &'a str,
        consumers: Consumers<&'a str>,
    },
}

/// The subjects that a permission applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subjects<'a> {
    /// At least one subject, no matter which.
    Any,
    /// Every possible subject. A stream can hold messages on subjects that it no longer accepts, so only a grant for
    /// `>` covers them all.
    All,
    /// One subject or filter.
    One(&'a str),
    /// Each of the filters. An empty list means [`Subjects::All`], as it does in requests.
    Filters(&'a [String]),
}

impl<'a> Subjects<'a> {
    /// Returns the filters that must each be covered by a grant.
    pub(super) fn filters(self) -> impl Iterator<Item = &'a str> {
        let (one, several): (_, &[String]) = match self {
            Subjects::Any => (None, &[]),
            Subjects::All | Subjects::Filters([]) => (Some(">"), &[]),
            Subjects::One(filter) => (Some(filter), &[]),
            Subjects::Filters(filters) => (None, filters),
        };
        one.into_iter().chain(several.iter().map(String::as_str))
    }
}

impl<'a> Permission<'a> {
    /// Viewing nodes, links, events, metrics and reports on all streams.
    pub const OBSERVE_CLUSTER: Self = Self::Cluster(Action::Observe);
    /// Changing nodes, replicas, links and settings.
    pub const OPERATE: Self = Self::Cluster(Action::Operate);
    /// Exporting the users, and recording the runs of backups.
    pub const BACKUP: Self = Self::Cluster(Action::Backup);

    /// Requires the action on the given subjects. An empty namespace means the default one.
    pub fn on(action: Action, namespace: &'a str, stream: &'a str, subjects: Subjects<'a>) -> Self {
        Self::Stream {
            action,
            namespace: namespace_or_default(namespace),
            stream,
            consumers: Consumers::All,
            subjects,
        }
    }

    /// Requires the action on a core NATS subject or filter.
    pub fn core(action: Action, namespace: &'a str, subject: &'a str) -> Self {
        Self::Core {
            action,
            namespace: namespace_or_default(namespace),
            subjects: Subjects::One(subject),
        }
    }

    /// Requires the action on at least one subject of the stream.
    pub fn stream(action: Action, namespace: &'a str, stream: &'a str) -> Self {
        Self::on(action, namespace, stream, Subjects::Any)
    }

    /// Requires one of the actions on at least one subject of the stream.
    pub fn any_of(actions: &'static [Action], namespace: &'a str, stream: &'a str) -> Self {
        Self::AnyAction {
            actions,
            namespace: namespace_or_default(namespace),
            stream,
            consumers: Consumers::All,
        }
    }

    /// Requires any grant on the stream, which allows seeing the stream and its settings.
    pub fn visible(namespace: &'a str, stream: &'a str) -> Self {
        Self::any_of(STREAM_ACTIONS, namespace, stream).for_any_consumer()
    }

    /// Limits the permission to one consumer or Kafka group of its stream.
    pub fn for_consumer(self, name: &'a str) -> Self {
        self.with_consumers(Consumers::One(name))
    }

    /// Limits the permission to at least one consumer of its stream, no matter which.
    pub fn for_any_consumer(self) -> Self {
        self.with_consumers(Consumers::Any)
    }

    pub(super) fn with_consumers(mut self, other: Consumers<&'a str>) -> Self {
        if let Self::Stream { consumers, .. } | Self::AnyAction { consumers, .. } = &mut self {
            *consumers = other;
        }
        self
    }

    pub(super) fn consumers(self) -> Consumers<&'a str> {
        match self {
            Self::Stream { consumers, .. } | Self::AnyAction { consumers, .. } => consumers,
            Self::Connect | Self::Admin | Self::Cluster(_) | Self::Core { .. } => Consumers::All,
        }
    }

    /// Splits the permission into its scope and its subjects.
    pub(super) fn split(self) -> (Scope, Subjects<'a>) {
        let name = |namespace: &str, stream: &str| (namespace.to_owned(), stream.to_owned());
        match self {
            Self::Connect => (Scope::Connect, Subjects::Any),
            Self::Admin => (Scope::Admin, Subjects::Any),
            Self::Cluster(action) => (Scope::Cluster(action), Subjects::Any),
            Self::Core {
                action,
                namespace,
                subjects,
            } => (Scope::Core(action, namespace.to_owned()), subjects),
            Self::Stream {
                action,
                namespace,
                stream,
                consumers,
                subjects,
            } => (
                Scope::Stream(action, name(namespace, stream), consumers.into_owned()),
                subjects,
            ),
            Self::AnyAction {
                actions,
                namespace,
                stream,
                consumers,
            } => (
                Scope::AnyAction(actions, name(namespace, stream), consumers.into_owned()),
                Subjects::Any,
            ),
        }
    }

    /// Returns the action that a denial suggests granting, or `None` if no grant can satisfy the permission.
    pub(super) fn action(self) -> Option<Action> {
        match self {
            Self::Connect | Self::Admin => None,
            Self::Cluster(action) | Self::Stream { action, .. } | Self::Core { action, .. } => Some(action),
            Self::AnyAction { actions, .. } => actions.first().copied(),
        }
    }

    /// Returns the namespace and the stream that a grant must apply to.
    pub(super) fn stream_name(self) -> Option<(&'a str, &'a str)> {
        match self {
            Self::Connect | Self::Admin | Self::Cluster(_) => None,
            Self::Core { namespace, .. } => Some((namespace, "*")),
            Self::Stream { namespace, stream, .. } | Self::AnyAction { namespace, stream, .. } => {
                Some((namespace, stream))
            }
        }
    }

    pub(super) fn resource(self) -> Resource<'a> {
        match self {
            Self::Connect | Self::Admin | Self::Cluster(_) => Resource::Cluster,
            Self::Core { namespace, .. } => Resource::Core(namespace),
            Self::Stream { namespace, stream, .. } | Self::AnyAction { namespace, stream, .. } => {
                Resource::Stream(namespace, stream)
            }
        }
    }

    pub(super) fn subjects(self) -> Subjects<'a> {
        match self {
            Self::Stream { subjects, .. } | Self::Core { subjects, .. } => subjects,
            Self::Connect | Self::Admin | Self::Cluster(_) | Self::AnyAction { .. } => Subjects::Any,
        }
    }

    /// Returns the same permission for other subjects.
    pub(super) fn with_subjects(mut self, other: Subjects<'a>) -> Self {
        if let Self::Stream { subjects, .. } | Self::Core { subjects, .. } = &mut self {
            *subjects = other;
        }
        self
    }
}

/// An owned [`Permission`] without its subjects. Streams are identified by namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Scope {
    Connect,
    Admin,
    Cluster(Action),
    Stream(Action, (String, String), Consumers<String>),
    Core(Action, String),
    AnyAction(&'static [Action], (String, String), Consumers<String>),
}

impl Scope {
    pub fn permission<'a>(&'a self, subjects: Subjects<'a>) -> Permission<'a> {
        match self {
            Scope::Connect => Permission::Connect,
            Scope::Admin => Permission::Admin,
            Scope::Cluster(action) => Permission::Cluster(*action),
            Scope::Core(action, namespace) => Permission::Core {
                action: *action,
                namespace,
                subjects,
            },
            Scope::Stream(action, (namespace, stream), consumers) => {
                Permission::on(*action, namespace, stream, subjects).with_consumers(consumers.as_deref())
            }
            Scope::AnyAction(actions, (namespace, stream), consumers) => {
                Permission::any_of(actions, namespace, stream).with_consumers(consumers.as_deref())
            }
        }
    }
}
