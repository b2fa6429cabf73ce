//! The group coordinator. It runs on the leader of the stream that stores the groups' members.
//!
//! A change is stored before any client sees it, conditionally on the previous revision. A new coordinator therefore
//! continues without a rebalance, and a former one cannot start a generation.
//!
//! The stream of the groups is `kafka-groups` in the system namespace, and is neither mirrored nor backed up. Offsets
//! are stored in the shards that they refer to instead, as the position of a consumer. A commit carries the group's
//! revision, and a shard rejects a lower one than it has seen, which fences a former coordinator. Checkpoints omit that
//! revision, because another cluster has its own.

mod admin;
mod assignors;
mod classic;
mod incremental;
mod index;
mod membership;
mod offsets;
mod patterns;
mod state;
mod store;
mod subscriptions;
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use tokio::sync::{Mutex, MutexGuard, watch};
use tokio::time::timeout;

pub use self::index::Index;
pub use self::patterns::Patterns;
use self::state::Group;
use crate::Kafka;
use crate::error::{Code, Error, Result};
use crate::request::Request;
use crate::service::{Permission, Subjects};
use crate::wire::internal as pb;
use crate::wire::kafka::{GROUP_BYTES_MAX, stream_name};
use crate::wire::v1::{AccessMode, Action};

/// Interval at which the deadlines of a group are checked.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOADED_MAX: usize = 20_000;

/// The actions on a group's topics that allow taking part in it, changing it, and seeing it.
const JOIN: &[Action] = &[Action::Consume];
const CHANGE: &[Action] = &[Action::Consume, Action::Manage];
const VIEW: &[Action] = &[Action::Observe, Action::Consume, Action::Manage];

/// The groups in memory, by their subject in the store.
#[derive(Default)]
pub struct Loaded(parking_lot::Mutex<HashMap<String, Weak<Slot>>>);

struct Slot {
    kafka: Arc<Kafka>,
    namespace: String,
    id: String,
    subject: String,
    /// The group, and the term in which it was loaded. It is `None` whenever the store may have another state.
    state: Mutex<Option<(u64, Group)>>,
    changes: watch::Sender<()>,
}

type Guard<'a> = MutexGuard<'a, Option<(u64, Group)>>;

fn for_group(error: impl Into<Error>) -> Error {
    error.into().if_temporary(Code::NotCoordinator)
}

impl Kafka {
    /// Returns the coordinator's node and term. If the leader has no listener, the first broker stands in.
    fn coordinator(&self) -> Option<(u64, u64)> {
        let (leader, term) = self.service.groups_leader()?;
        if leader == self.options.node_id {
            return Some((leader, term));
        }
        let brokers = (self.options.brokers)();
        Some((
            if brokers.contains_key(&leader) {
                leader
            } else {
                *brokers.keys().next()?
            },
            term,
        ))
    }

    fn coordinator_term(&self) -> Option<u64> {
        self.coordinator()
            .filter(|(node, _)| *node == self.options.node_id)
            .map(|(_, term)| term)
    }
}

impl Slot {
    /// Applies `change`, and returns its result once the state that it has seen is stored. Cancel safe.
    async fn update<T>(&self, change: impl FnOnce(&mut Group) -> Result<T>) -> Result<T> {
        let (mut guard, term, mut group) = self.take().boxed().await.map_err(for_group)?;
        let result = change(&mut group);
        let unsaved = group.is_dirty.then_some((group.loaded, group.save_after));
        *guard = Some((term, group));
        drop(guard);
        if let Some((loaded, save_after)) = unsaved {
            if let Some(delay) = save_after.checked_duration_since(Instant::now()) {
                tokio::time::sleep(delay).await;
            }
            // The lock is fair, so the requests that are already waiting add their changes to the same write.
            self.save(loaded).boxed().await.map_err(for_group)?;
        }
        result
    }

    /// Stores the group if it has changed. Fails if the instance that was `loaded` at that time has been discarded.
    async fn save(&self, loaded: Instant) -> Result<()> {
        let (mut guard, term, mut group) = self.take().await?;
        let is_current = group.loaded == loaded;
        if is_current && std::mem::take(&mut group.is_dirty) {
            self.changes.send_replace(());
            group.record_partitions(|topic| {
                let stream = self
                    .kafka
                    .service
                    .stream_for_name(&self.namespace, &stream_name(topic))?;
                Some(stream.shards.len() as u32)
            });
            group.revision = store::save(&self.kafka.service, &self.subject, &group).await?;
            group.save_after = Instant::now() + group.save_interval();
        }
        *guard = Some((term, group));
        if is_current {
            Ok(())
        } else {
            Err(Code::NotCoordinator.into())
        }
    }

    async fn take(&self) -> Result<(Guard<'_>, u64, Group)> {
        let mut guard = timeout(LOCK_TIMEOUT, self.state.lock()).await?;
        let cached = guard.take();
        let term = self.kafka.coordinator_term().ok_or(Code::NotCoordinator)?;
        let mut group = match cached {
            Some((loaded_in, group)) if loaded_in == term => group,
            Some(_) | None => {
                let (revision, record) = store::load(&self.kafka.service, &self.subject).boxed().await?;
                Group::new(
                    pb::KafkaGroup {
                        id: self.id.clone(),
                        ..record
                    },
                    revision,
                    Instant::now(),
                )
            }
        };
        group.now = Instant::now();
        group.shares_subscriptions = self.kafka.service.shares_subscriptions();
        Ok((guard, term, group))
    }

    /// Waits until `poll` has a result. Fails if the group is no longer the instance that was `loaded` at that time.
    async fn wait<T>(&self, loaded: Instant, poll: impl Fn(&Group) -> Result<Option<T>>) -> Result<T> {
        let mut changes = self.changes.subscribe();
        loop {
            if let Some(result) = self
                .update(|group| {
                    if group.loaded == loaded {
                        poll(group)
                    } else {
                        Err(Code::NotCoordinator.into())
                    }
                })
                .await?
            {
                return Ok(result);
            }
            let _ = timeout(TICK_INTERVAL, changes.changed()).await;
        }
    }

    /// Expires members, until the group is unused or has another coordinator.
    async fn supervise(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TICK_INTERVAL).await;
            let _ = self
                .update(|group| {
                    group.tick();
                    Ok(())
                })
                .await;
            let mut loaded = self.kafka.groups.0.lock();
            let is_unused = self
                .state
                .try_lock()
                .is_ok_and(|state| state.as_ref().is_none_or(|(_, group)| group.is_unused()));
            if is_unused && Arc::strong_count(&self) == 1 {
                loaded.remove(&self.subject);
                return;
            }
        }
    }
}

pub fn check_id(id: &str) -> Result<()> {
    if id.is_empty() || id.len() > GROUP_BYTES_MAX {
        return Err(Error::new(
            Code::InvalidGroupId,
            format!("a group ID must have 1 to {GROUP_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

impl Request<'_> {
    fn slot(&self, id: &str) -> Result<Arc<Slot>> {
        check_id(id)?;
        let (subject, mut loaded) = (store::subject(self.namespace, id), self.kafka.groups.0.lock());
        if let Some(slot) = loaded.get(&subject).and_then(Weak::upgrade) {
            return Ok(slot);
        }
        if loaded.len() >= LOADED_MAX {
            return Err(Error::new(
                Code::CoordinatorNotAvailable,
                format!("more than {LOADED_MAX} groups are active"),
            ));
        }
        let slot = Arc::new(Slot {
            kafka: self.kafka.clone(),
            namespace: self.namespace.to_owned(),
            id: id.to_owned(),
            subject: subject.clone(),
            state: Mutex::default(),
            changes: watch::Sender::default(),
        });
        loaded.insert(subject, Arc::downgrade(&slot));
        self.kafka
            .tasks
            .spawn_cancellable("Kafka group", slot.clone().supervise());
        Ok(slot)
    }

    /// Applies `change` to a group, if the caller has one of the `actions` on it.
    async fn with_group<T>(
        &self,
        id: &str,
        actions: &[Action],
        change: impl FnOnce(&mut Group) -> Result<T>,
    ) -> Result<T> {
        self.slot(id)?
            .update(|group| self.authorize(&group.record, actions).and_then(|()| change(group)))
            .await
    }

    /// Returns whether the caller has one of the `actions` on a group in one topic.
    fn allows(&self, actions: &[Action], group: &str, topic: &str) -> bool {
        let stream = stream_name(topic);
        actions.iter().any(|action| {
            let permission = Permission::on(*action, self.namespace, &stream, Subjects::All);
            self.context.allows(permission.for_consumer(group))
        })
    }

    /// Returns whether the caller may have this member in a group. A member that names no topic, such as a worker of Kafka
    /// Connect, must be able to consume something.
    fn may_join(&self, group: &str, member: &pb::KafkaMember) -> bool {
        let allows = |topic: &str| self.allows(JOIN, group, topic);
        if !member.topics.is_empty() {
            return member.topics.iter().all(|topic| allows(topic));
        }
        allows("")
            || member.matched.iter().any(|topic| allows(&topic.name))
            || self.topics().iter().any(|stream| allows(&stream.spec.name))
    }

    /// A grant applies to a group in one topic. A user without a member needs it on the topics of all members. A member
    /// counts only while its user could still add it, so a revoked user loses its partitions to the others.
    fn authorize(&self, group: &pb::KafkaGroup, actions: &[Action]) -> Result<()> {
        let is_own = |member: &&pb::KafkaMember| member.user == self.context.user();
        let mut own = group.members.values().filter(is_own);
        if self.context.mode() != AccessMode::Closed || own.any(|member| self.may_join(&group.id, member)) {
            return Ok(());
        }
        for member in group.members.values().filter(|member| !is_own(member)) {
            let mut topics = state::topics_of(member).peekable();
            // Only a grant on all streams matches the empty name.
            if (topics.peek().is_none() && !self.allows(actions, &group.id, ""))
                || !topics.all(|topic| self.allows(actions, &group.id, topic))
            {
                let why = format!(
                    "user {:?} has no grant for group {:?} on the topics of its other members",
                    self.context.user(),
                    group.id
                );
                return Err(Error::new(Code::GroupAuthorizationFailed, why));
            }
        }
        Ok(())
    }
}
