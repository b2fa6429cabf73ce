//! Finds the topics in which a group has offsets, without a query of every topic for each request.
//!
//! Offsets are stored in their topics, and also arrive through mirrors and restores. The coordinator therefore scans the
//! topics, reuses the result for a short time, and adds the groups whose commits it handles.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::offsets::{for_offsets, unless_deleted};
use crate::error::{Code, Error, Result};
use crate::model::{Revision, StreamId};
use crate::request::{Request, each};
use crate::service::kafka::GroupOffsets;
use crate::service::{ConsumerTarget, StreamView};

const SCAN_AGE_MAX: Duration = Duration::from_secs(10);

/// The reason for which a request needs a group's topics.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Accepts a recent scan, and omits an offline topic that has never been scanned.
    View,
    /// Needs a scan of every topic that started after the request arrived, because offsets can arrive without the coordinator.
    Delete { received: Instant },
}

/// The groups of each topic. All users share it, so check the caller's rights on each group that is taken from it.
#[derive(Default)]
pub struct Index(parking_lot::Mutex<HashMap<StreamId, Topic>>);

#[derive(Default)]
struct Topic {
    /// The coordinator's term during the last scan. It has added all later groups.
    term: Option<u64>,
    /// The start of the last scan and the stream's revision at that time, unless a group has been deleted since.
    scan: Option<(Instant, Revision)>,
    /// The time at which each group was last known to exist.
    groups: HashMap<String, Instant>,
}

impl Index {
    /// Records that a group has a consumer in a topic.
    pub fn add(&self, stream: StreamId, group: &str) {
        if let Some(topic) = self.0.lock().get_mut(&stream) {
            topic.groups.insert(group.to_owned(), Instant::now());
        }
    }

    fn inspect(&self, stream: StreamId, check: impl FnOnce(&Topic) -> bool) -> bool {
        self.0.lock().get(&stream).is_some_and(check)
    }
}

impl Topic {
    fn is_known(&self, term: Option<u64>) -> bool {
        term.is_some() && self.term == term
    }

    fn is_recent(&self, stream: &StreamView, purpose: Purpose) -> bool {
        let scan = self.scan.filter(|(_, revision)| *revision == stream.revision);
        scan.is_some_and(|(started, _)| match purpose {
            Purpose::View => started.elapsed() < SCAN_AGE_MAX,
            Purpose::Delete { received } => started > received,
        })
    }
}

/// The topics in which the caller may see some groups.
struct Observed {
    known: Vec<Arc<StreamView>>,
    /// An offline topic whose groups are unknown.
    unknown: Option<Arc<StreamView>>,
}

impl<'a> Request<'a> {
    pub(super) fn may_see_group(&self, stream: &StreamView, group: &str) -> bool {
        let group = ConsumerTarget::kafka_group(group);
        self.context.may_see_consumer(self.namespace, &stream.spec.name, group)
    }

    /// Brings the index up to date for the topics in which the caller may see some groups.
    async fn observe_topics(&self, purpose: Purpose) -> Result<Observed> {
        self.catch_up().await.map_err(for_offsets)?;
        let (index, term) = (&self.kafka.group_index, self.kafka.coordinator_term());
        index.0.lock().retain(|id, _| self.service.stream_for_id(*id).is_some());
        let (mut known, mut unknown, mut outdated) = (Vec::new(), None, Vec::new());
        for stream in self.topics() {
            if stream.taken_over_by().is_some() || !self.context.may_see_groups(self.namespace, &stream.spec.name) {
                continue;
            }
            let is_known = index.inspect(stream.id, |topic| topic.is_known(term));
            let is_recent = index.inspect(stream.id, |topic| topic.is_recent(&stream, purpose));
            let is_offline = || self.service.is_offline(&stream, 0);
            if is_known && (is_recent || is_offline()) {
                known.push(stream);
            } else if is_offline() {
                unknown = Some(stream);
            } else {
                outdated.push(stream);
            }
        }
        let scans = each(outdated, |stream| async move {
            self.scan(&stream, term).await.map(|()| stream)
        });
        for scanned in scans.await {
            known.push(scanned?);
        }
        Ok(Observed { known, unknown })
    }

    async fn scan(&self, stream: &StreamView, term: Option<u64>) -> Result<()> {
        let index = &self.kafka.group_index.0;
        // The entry receives the groups that commit during the scan.
        index.lock().entry(stream.id).or_default();
        let started = Instant::now();
        let found = unless_deleted(self.service.consumers.kafka_groups(stream).await)?;
        let mut topics = index.lock();
        let topic = topics.entry(stream.id).or_default();
        topic.groups.retain(|_, seen| *seen >= started);
        for group in found {
            topic.groups.entry(group).or_insert(started);
        }
        topic.term = term;
        topic.scan = Some((started, stream.revision));
        Ok(())
    }

    /// Returns the IDs of the groups that have offsets which the caller may see.
    pub(super) async fn groups_with_offsets(&self) -> Result<BTreeSet<String>> {
        let observed = self.observe_topics(Purpose::View).await?;
        let index = self.kafka.group_index.0.lock();
        let mut visible = BTreeSet::new();
        for stream in &observed.known {
            let groups = index.get(&stream.id).into_iter().flat_map(|topic| topic.groups.keys());
            visible.extend(groups.filter(|group| self.may_see_group(stream, group)).cloned());
        }
        Ok(visible)
    }

    /// Returns a group's consumers in all topics. The result is empty only if the group has none.
    pub(super) async fn all_offsets(&self, group: &str, purpose: Purpose) -> Result<Vec<GroupOffsets<'a>>> {
        let Observed { mut known, unknown } = self.observe_topics(purpose).await?;
        let index = &self.kafka.group_index;
        known.retain(|stream| {
            index.inspect(stream.id, |topic| topic.groups.contains_key(group)) && self.may_see_group(stream, group)
        });
        let found = each(known, |stream| async move {
            let consumers = &self.service.consumers;
            match unless_deleted(consumers.group_offsets(self.context, &stream, group, false).await) {
                // A native consumer of this stream has the group's name.
                Err(error) if error.code == Code::InvalidGroupId => None,
                found => found.transpose(),
            }
        });
        let found: Vec<_> = found.await.into_iter().flatten().collect::<Result<_>>()?;
        match unknown {
            Some(stream) if found.is_empty() || purpose != Purpose::View => {
                let why = format!(
                    "group {group:?} may have offsets in stream {:?}, which is offline",
                    stream.spec.name
                );
                Err(Error::new(Code::CoordinatorLoadInProgress, why))
            }
            Some(_) | None => Ok(found),
        }
    }

    /// Deletes a group's consumer in one topic.
    pub(super) async fn delete_consumer(&self, offsets: GroupOffsets<'_>) -> Result<()> {
        let stream = offsets.stream().id;
        let deleted = offsets.delete().await;
        if let Some(topic) = self.kafka.group_index.0.lock().get_mut(&stream) {
            topic.scan = None;
        }
        Ok(deleted?)
    }
}
