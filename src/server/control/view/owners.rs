//! The *owners* of the settings that copy messages after their request has ended: sources and `republish`. A setting is
//! paused while its owner does not have the rights that were needed to create it.
//!
//! A setting without an owner belongs to the cluster, and is never paused. The owner `NAME/` is the linked cluster itself.
//!
//! An adoption or a restore renames users, but cannot rewrite the headers of their schedules. The stored names therefore stay,
//! and each check resolves them.

use mainstem_protocol::feature::Feature;

use super::{StreamView, View};
use crate::AdminError;
use crate::machine::meta::{AccessView, LinkScope, Resource, Route};
use crate::model::access::{ANONYMOUS, FORMER_OWNER_PREFIX, split_user_name};
use crate::model::subject::Filter;
use crate::model::transform::is_function;
use crate::wire::holds;
use crate::wire::v1::{AccessMode, Action};
use crate::wire::{internal as pb, jetstream, v1};

/// The owner of a setting has lost a right that it needs.
#[derive(Debug, thiserror::Error)]
#[error(
    "it is paused, because its owner {user:?} no longer has the right to {need}; grant that again, or run `mainstem stream \
     adopt {stream}`"
)]
pub struct Paused {
    stream: String,
    user: String,
    need: String,
}

impl Paused {
    fn new(stream: &StreamView, user: &str, need: String) -> Self {
        Self {
            stream: stream.spec.name.clone(),
            user: user.to_owned(),
            need,
        }
    }
}

/// Returns a filter for the subjects that the destination of `republish` can produce. Each function produces one token.
pub fn destination_filter(destination: &str) -> String {
    let tokens = destination
        .split('.')
        .map(|token| if is_function(token) { "*" } else { token });
    tokens.collect::<Vec<_>>().join(".")
}

/// Returns the current name of an owner.
fn current_name<'a>(access: &'a AccessView, owner: &'a str) -> &'a str {
    let former = owner.trim_start_matches(FORMER_OWNER_PREFIX).trim_end_matches('/');
    access.successor(former).unwrap_or(owner)
}

/// Returns whether a closed cluster lets `user` perform `action` on the subjects of `filter`. An empty filter means all.
fn is_granted(access: &AccessView, user: &str, action: Action, resource: Resource<'_>, filter: &str) -> bool {
    if user.ends_with('/') {
        return true;
    }
    let Some(account) = access
        .account(user, Route::FromHome)
        .filter(|account| !account.is_disabled())
    else {
        return false;
    };
    let wanted = Filter::parse(if filter.is_empty() { ">" } else { filter }).ok();
    let mut granted = account
        .grants(access, action, resource)
        .flat_map(|grant| &grant.subjects);
    account.is_admin()
        || granted.any(|granted| granted.is_all() || wanted.as_ref().is_some_and(|wanted| granted.covers(wanted)))
}

fn is_operator(access: &AccessView, user: &str) -> bool {
    is_granted(access, user, Action::Operate, Resource::Cluster, "")
}

fn owner_of<'a>(owners: &'a pb::Owners, source: &v1::StreamSource) -> Option<&'a str> {
    let owner = owners
        .sources
        .iter()
        .find(|owner| owner.source.as_ref() == Some(source))?;
    Some(&owner.user)
}

const REPUBLISH_SETTING: &str = "republish";

fn source_setting(source: &v1::StreamSource) -> String {
    format!("source {source}")
}

fn republish_of(spec: &v1::StreamSpec) -> Option<v1::Republish> {
    jetstream::republish(spec).ok().flatten()
}

impl StreamView {
    fn source_owner(&self, source: &v1::StreamSource) -> Option<&str> {
        owner_of(self.owners.as_deref()?, source)
    }

    fn republish_owner(&self) -> Option<&str> {
        Some(self.owners.as_deref()?.republish.as_str()).filter(|user| !user.is_empty())
    }
}

impl View {
    /// Returns the owner of the settings and schedules that `user` creates, or `None` if they belong to the cluster. An
    /// anonymous user owns nothing before the cluster is closed, because closing it would pause all that it has created.
    pub fn owner_for<'a>(&self, user: &'a str) -> Option<&'a str> {
        let is_unknown = split_user_name(user).1 == ANONYMOUS && self.access().mode() != AccessMode::Closed;
        (Feature::Owners.is_active(self.feature_level()) && !is_unknown).then_some(user)
    }

    /// Returns the owners of a stream with the settings `spec`. `actor` owns the settings that `current` does not have.
    /// Returns `None` if the stream has and had no owners.
    pub fn owners_after(
        &self,
        current: Option<&StreamView>,
        spec: &v1::StreamSpec,
        actor: Option<&pb::Actor>,
    ) -> Option<pb::Owners> {
        let caller = actor.and_then(|actor| self.owner_for(&actor.user));
        let mut owners = pb::Owners::default();
        for source in &spec.sources {
            let user = match current {
                Some(current) if current.spec.sources.contains(source) => current.source_owner(source),
                Some(current) => {
                    // Another name for the same source must not resume it under a new owner.
                    let mut removed = current.spec.sources.iter().filter(|old| !spec.sources.contains(old));
                    let is_renamed = |old: &v1::StreamSource| {
                        self.is_same_source(&current.spec.namespace, old, source)
                            || self.replaces_retired_source(current, old, source)
                    };
                    match removed.find(|old| is_renamed(old)) {
                        Some(renamed) => current.source_owner(renamed),
                        None => current.source_owner(source).or(caller),
                    }
                }
                None => caller,
            };
            owners.sources.extend(user.map(|user| pb::SourceOwner {
                source: Some(source.clone()),
                user: user.to_owned(),
            }));
        }
        if let Some(current) = current {
            // A source that a restore has disabled keeps its owner until it is added again.
            let is_disabled =
                |source: &v1::StreamSource| !current.spec.sources.contains(source) && !spec.sources.contains(source);
            let all = current.owners.iter().flat_map(|owners| &owners.sources);
            owners.sources.extend(
                all.filter(|owner| owner.source.as_ref().is_some_and(is_disabled))
                    .cloned(),
            );
        }
        let republisher = match (republish_of(spec), current) {
            (None, _) => None,
            (setting, Some(current)) if setting == republish_of(&current.spec) => current.republish_owner(),
            (Some(_), _) => caller,
        };
        republisher.unwrap_or_default().clone_into(&mut owners.republish);
        let had_owners = current.is_some_and(|current| current.owners.is_some());
        (had_owners || owners != pb::Owners::default()).then_some(owners)
    }

    /// Like [`owners_after`](Self::owners_after), but fails if `actor` would own a setting although it has no user. A closed
    /// cluster would pause that setting.
    pub fn assign_owners(
        &self,
        current: Option<&StreamView>,
        spec: &v1::StreamSpec,
        actor: Option<&pb::Actor>,
    ) -> Result<Option<pb::Owners>, AdminError> {
        let owners = self.owners_after(current, spec, actor);
        // A token that selects roles matches no credential.
        if let Some(actor) = actor.filter(|actor| !actor.token_subject.is_empty() && actor.credential_id.is_empty())
            && let Some(owners) = &owners
            && (owners.republish == actor.user || owners.sources.iter().any(|owner| owner.user == actor.user))
        {
            return Err(AdminError::no_owner(&actor.token_subject));
        }
        Ok(owners)
    }

    /// Returns the owners of a restored stream. Each of the `former` owners keeps its setting, also among the disabled
    /// `sources`. `actor` owns the others.
    ///
    /// An owner who is not a user here may have been removed, or may be restored later. Its setting is paused.
    pub fn restored_owners(
        &self,
        spec: &v1::StreamSpec,
        sources: &[v1::StreamSource],
        former: &[v1::StreamOwner],
        actor: Option<&pb::Actor>,
    ) -> Option<pb::Owners> {
        let former = |setting: &str| Some(former.iter().find(|owner| owner.setting == setting)?.user.clone());
        let mut owners = self.owners_after(None, spec, actor).unwrap_or_default();
        for source in sources {
            if let Some(user) = former(&source_setting(source)) {
                let source = Some(source.clone());
                owners.sources.retain(|owner| owner.source != source);
                owners.sources.push(pb::SourceOwner { source, user });
            }
        }
        if let Some(user) = former(REPUBLISH_SETTING) {
            owners.republish = user;
        }
        (owners != pb::Owners::default()).then_some(owners)
    }

    /// Returns whether this cluster has a copy of the stream that a source names in another cluster. A failover turns a local
    /// source into such a source, so the right to read the copy is enough for its owner.
    pub fn has_copy_of(&self, namespace: &str, source: &v1::StreamSource) -> bool {
        let Some(local) = self.stream(namespace, &source.stream) else {
            return false;
        };
        let Some(copy) = local.copy.as_ref().filter(|copy| !copy.detached) else {
            return false;
        };
        // A policy also covers an unrelated stream with the same name, so it counts only after a failback.
        let has_returned = copy.first_origin.is_empty() && copy.epoch.is_some();
        let is_protected = |record: pb::ClusterRecord| {
            let resource = Resource::Stream(namespace, &source.stream);
            let remote = record.remotes.iter().find(|remote| remote.name == source.cluster);
            remote.is_some_and(|remote| LinkScope::new(&record, remote).protects(resource))
        };
        !source.cluster.is_empty()
            && (copy.first_origin == source.cluster || (has_returned && self.cluster().is_some_and(is_protected)))
    }

    /// Fails if the owner of a source may no longer read it.
    pub fn check_source_owner(&self, stream: &StreamView, source: &v1::StreamSource) -> Result<(), Paused> {
        let access = self.access();
        let (Some(user), AccessMode::Closed) = (stream.source_owner(source), access.mode()) else {
            return Ok(());
        };
        // After a failover, a user of the former writer needs the same right as it did there.
        let is_at_home = split_user_name(user).0 == Some(source.cluster.as_str());
        let user = current_name(&access, user);
        let is_local =
            || source.cluster.is_empty() || self.cluster().is_some_and(|own| own.cluster_name == source.cluster);
        let resource = Resource::Stream(&stream.spec.namespace, &source.stream);
        let may_read = is_granted(&access, user, Action::Read, resource, &source.filter);
        if !is_local() && is_operator(&access, user) {
            Ok(())
        } else if is_local() || is_at_home || self.has_copy_of(&stream.spec.namespace, source) {
            may_read.ok_or_else(|| Paused::new(stream, user, format!("read {}", source.stream)))
        } else {
            Err(Paused::new(stream, user, format!("use the link to {}", source.cluster)))
        }
    }

    /// Fails if the owner of `republish` may no longer copy the stream's messages to the destination.
    pub fn check_republish_owner(&self, stream: &StreamView) -> Result<(), Paused> {
        let Some(user) = stream.republish_owner() else {
            return Ok(());
        };
        let access = self.access();
        if access.mode() != AccessMode::Closed {
            return Ok(());
        }
        let Some(setting) = republish_of(&stream.spec) else {
            return Ok(());
        };
        let user = current_name(&access, user);
        let (namespace, name) = (&stream.spec.namespace, &stream.spec.name);
        if !is_granted(
            &access,
            user,
            Action::Read,
            Resource::Stream(namespace, name),
            &setting.source,
        ) {
            return Err(Paused::new(stream, user, format!("read {name}")));
        }
        let destination = destination_filter(&setting.destination);
        let may_publish = |resource| is_granted(&access, user, Action::Publish, resource, &destination);
        let may_publish = may_publish(Resource::Core(namespace)) && may_publish(Resource::Stream(namespace, "*"));
        may_publish.ok_or_else(|| Paused::new(stream, user, format!("publish {destination}")))
    }

    /// Returns whether the owner of a repeating schedule may still publish its deliveries.
    pub fn may_deliver(&self, stream: &StreamView, owner: &pb::ScheduleOwner) -> bool {
        let (access, resource) = (
            self.access(),
            Resource::Stream(&stream.spec.namespace, &stream.spec.name),
        );
        let is_own = |cluster: &str| self.cluster().is_some_and(|own| own.cluster_name == cluster);
        if access.mode() != AccessMode::Closed {
            return true;
        }
        let may_publish = |user: &str| is_granted(&access, user, Action::Publish, resource, &owner.target);
        // A mirrored or restored schedule has the name from its header.
        match split_user_name(&owner.user) {
            (Some(cluster), name) if is_own(cluster) => {
                let name = name.trim_end_matches('/');
                // The header may be from an earlier cluster with this name. If it fits two users, both need the right.
                match access.successor(owner.user.trim_end_matches('/')) {
                    Some(successor) => may_publish(successor) && (access.user(name).is_none() || may_publish(name)),
                    None => may_publish(name),
                }
            }
            _ => may_publish(current_name(&access, &owner.user)),
        }
    }

    /// Describes the settings of a stream that have an owner.
    pub fn describe_owners(&self, stream: &StreamView) -> Vec<v1::StreamOwner> {
        let access = self.access();
        let sources = stream.spec.sources.iter().filter_map(|source| {
            Some(v1::StreamOwner {
                user: current_name(&access, stream.source_owner(source)?).to_owned(),
                setting: source_setting(source),
                paused: self.check_source_owner(stream, source).is_err(),
            })
        });
        let republish = stream.republish_owner().map(|user| v1::StreamOwner {
            user: current_name(&access, user).to_owned(),
            setting: REPUBLISH_SETTING.to_owned(),
            paused: self.check_republish_owner(stream).is_err(),
        });
        sources.chain(republish).collect()
    }

    /// Describes the state that a restored stream takes over besides its settings. See `BeginRestoreRequest.original`.
    pub fn describe_original(&self, stream: &StreamView) -> v1::Stream {
        let mut sources_with_copy = stream.spec.sources.clone();
        sources_with_copy.retain(|source| self.has_copy_of(&stream.spec.namespace, source));
        v1::Stream {
            sources_with_copy,
            owners: self.describe_owners(stream),
            copied_by: holds::copied_by(&stream.holds),
            awaited_copies: holds::awaited_copies(&stream.holds),
            declared_settings: stream.declaration.clone().unwrap_or_default().options,
            ..v1::Stream::default()
        }
    }

    /// Returns the name of a user in other clusters.
    fn qualified(&self, user: &str) -> String {
        match self.cluster() {
            Some(own) if !user.is_empty() && !user.contains('/') => format!("{}/{user}", own.cluster_name),
            Some(_) | None => user.to_owned(),
        }
    }

    /// Returns the owner that the header of a schedule names. That of an operator ends with a slash, so that other clusters, where
    /// the operator has no rights, take it for this cluster.
    pub fn schedule_owner(&self, user: &str) -> String {
        let suffix = if is_operator(&self.access(), user) { "/" } else { "" };
        self.qualified(user) + suffix
    }

    /// Returns a stream's owners as other clusters name them. The cluster itself stands in for its operators, who are not
    /// operators elsewhere, unless their setting is paused.
    pub fn owners_for_mirrors(&self, stream: &StreamView) -> Option<pb::Owners> {
        let mut owners = stream.owners.as_deref()?.clone();
        let (access, own) = (self.access(), self.cluster()?.cluster_name);
        let rename = |user: &mut String, is_running: bool| {
            let name = current_name(&access, user).to_owned();
            *user = if is_running && !name.contains('/') && is_operator(&access, &name) {
                format!("{own}/")
            } else {
                self.qualified(&name)
            };
        };
        for owner in &mut owners.sources {
            let is_running = self.check_source_owner(stream, owner.source.as_ref()?).is_ok();
            rename(&mut owner.user, is_running);
        }
        rename(&mut owners.republish, self.check_republish_owner(stream).is_ok());
        Some(owners)
    }

    /// Returns whether a stream is a mirror of `cluster`, and can store its owners and its declaration.
    pub fn inherits_state(&self, mirror: &StreamView, cluster: &str) -> bool {
        let is_origin = |copy: &pb::StreamCopy| copy.role() == pb::CopyRole::Mirror && copy.cluster == cluster;
        mirror.copy.as_ref().is_some_and(is_origin) && Feature::Owners.is_active(self.feature_level())
    }

    /// Returns the owners that a mirror must store when `cluster` has the owners `theirs`, or `None` if nothing changes.
    pub fn inherited_owners(&self, mirror: &StreamView, cluster: &str, theirs: &pb::Owners) -> Option<pb::Owners> {
        let own = self.cluster()?.cluster_name;
        let localize =
            |user: &str, current: Option<&str>| match user.strip_prefix(&own).and_then(|rest| rest.strip_prefix('/')) {
                // Only this cluster knows which of its operators is the owner.
                Some("") => current.unwrap_or(user).to_owned(),
                Some(name) => name.to_owned(),
                None => user.to_owned(),
            };
        let mut owners = pb::Owners {
            sources: Vec::new(),
            republish: localize(&theirs.republish, mirror.republish_owner()),
        };
        for owner in &theirs.sources {
            let source = crate::mirrors::localize_source(owner.source.as_ref()?, (cluster, &own));
            owners.sources.push(pb::SourceOwner {
                user: localize(&owner.user, mirror.source_owner(&source)),
                source: Some(source),
            });
        }
        (mirror.owners.as_deref() != Some(&owners)).then_some(owners)
    }
}
