//! Reads the committed offsets and the members of all groups, in one pass for all topics.

use std::collections::{BTreeMap, HashMap};

use futures_util::future::try_join_all;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_fetch_request::{
    OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
};
use kafka_protocol::messages::{GroupId, ListGroupsRequest, OffsetFetchRequest};

use super::members::Subscription;
use super::source::topic_name;
use super::{Error, Source, check};

/// The first versions of `OffsetFetch` that report uncommitted offsets of transactions, and that take several groups.
const STABLE_OFFSETS_FROM: i16 = 7;
const SEVERAL_GROUPS_FROM: i16 = 8;
/// Maximum number of groups in one request.
pub(super) const REQUEST_GROUPS: usize = 100;

/// The offset and its metadata, by group and partition.
pub type Commits = BTreeMap<String, BTreeMap<u32, (u64, String)>>;

/// The number of partitions of each topic.
pub type Partitions<'a> = BTreeMap<&'a str, u32>;

/// The groups of a cluster at one time.
#[derive(Default)]
pub struct Groups {
    commits: HashMap<String, Commits>,
    /// For each topic, a description of one group that is using it.
    users: HashMap<String, String>,
    /// A group whose members may be reading any topic.
    unknown_reader: Option<String>,
}

impl Groups {
    pub fn commits(&self, topic: &str) -> &Commits {
        static NONE: Commits = Commits::new();
        self.commits.get(topic).unwrap_or(&NONE)
    }

    /// Describes a group that is known to use a topic.
    pub fn user(&self, topic: &str) -> Option<&str> {
        self.users.get(topic).map(String::as_str)
    }

    pub fn has_unknown_reader(&self) -> bool {
        self.unknown_reader.is_some()
    }

    /// Fails if any group may still read a topic, or commit offsets in it.
    pub fn check_stopped(&self, topic: &str) -> Result<(), Error> {
        match (self.user(topic), &self.unknown_reader) {
            (Some(user), _) => Err(Error::InUse(user.to_owned())),
            (None, Some(id)) => Err(Error::InUse(format!(
                "group {id:?} has members, and does not report their topics, as during a rebalance"
            ))),
            (None, None) => Ok(()),
        }
    }

    fn add(&mut self, id: &str, offsets: Vec<FetchedOffset>, members: Option<Subscription>) -> Result<(), Error> {
        let has_members = format!("group {id:?} has members");
        for found in offsets {
            let is_pending = found.error_code == ResponseError::UnstableOffsetCommit.code();
            if is_pending {
                let user = format!("group {id:?} has a commit in an open transaction");
                self.users.insert(found.topic.clone(), user);
            } else {
                check(found.error_code, &format!("the offsets of group {id:?}"))?;
            }
            let offset = u64::try_from(found.offset).ok();
            if offset.is_none() && !is_pending {
                continue;
            }
            if members.is_some() {
                self.users.insert(found.topic.clone(), has_members.clone());
            }
            let commits = self
                .commits
                .entry(found.topic)
                .or_default()
                .entry(id.to_owned())
                .or_default();
            commits.extend(offset.map(|offset| (found.partition as u32, (offset, found.metadata))));
        }
        match members {
            Some(Subscription::Topics(topics)) => {
                self.users
                    .extend(topics.into_iter().map(|topic| (topic, has_members.clone())));
            }
            Some(Subscription::Unknown) => self.unknown_reader = Some(id.to_owned()),
            None => {}
        }
        Ok(())
    }
}

/// A partition in a response to `OffsetFetch`.
struct FetchedOffset {
    topic: String,
    partition: i32,
    offset: i64,
    metadata: String,
    error_code: i16,
}

/// Converts the topics of a response, whose type depends on the version.
macro_rules! fetched_offsets {
    ($topics:expr) => {
        Vec::from_iter($topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|found| FetchedOffset {
                topic: topic.name.to_string(),
                partition: found.partition_index,
                offset: found.committed_offset,
                metadata: found.metadata.as_deref().unwrap_or_default().to_owned(),
                error_code: found.error_code,
            })
        }))
    };
}

/// A group, and the partitions whose offsets are wanted. `None` selects those that have one.
type Query<'a> = (GroupId, Option<Vec<(&'a str, Vec<i32>)>>);

/// Returns the partitions in which a group's first commit may be part of an open transaction. Kafka reports such a commit only
/// if a request names its partition.
fn uncommitted<'a>(offsets: &[FetchedOffset], topics: &Partitions<'a>) -> Vec<(&'a str, Vec<i32>)> {
    let all = |(name, count): (&&'a str, &u32)| (*name, Vec::from_iter(0..*count as i32));
    if offsets.is_empty() {
        return topics.iter().map(all).collect();
    }
    let of_topic = |found: &[FetchedOffset]| {
        let (name, mut partitions) = all(topics.get_key_value(found[0].topic.as_str())?);
        partitions.retain(|partition| found.iter().all(|found| found.partition != *partition));
        (!partitions.is_empty()).then_some((name, partitions))
    };
    offsets
        .chunk_by(|one, next| one.topic == next.topic)
        .filter_map(of_topic)
        .collect()
}

impl Source {
    /// Reads all groups. `topics` are those of the import.
    pub(super) async fn groups(&self, topics: &Partitions<'_>) -> Result<Groups, Error> {
        self.retry(async || {
            let mut groups = Groups::default();
            for address in self.coordinators().await? {
                self.add_groups(&address, topics, &mut groups).await?;
            }
            Ok(groups)
        })
        .await
    }

    async fn add_groups(&self, coordinator: &str, topics: &Partitions<'_>, groups: &mut Groups) -> Result<(), Error> {
        let listed = self.call(coordinator, 0..=5, |_| ListGroupsRequest::default()).await?;
        check(listed.error_code, "ListGroups")?;
        // The members are read first, so that the offsets include the last commit of a member that has left.
        let mut members = self.members(coordinator, &listed.groups).await?;
        let everything = Vec::from_iter(listed.groups.into_iter().map(|group| (group.group_id, None)));
        let mut offsets = self.committed(coordinator, &everything).await?;
        let idle = offsets.iter().filter(|(id, _)| !members.contains_key(*id));
        let queries = idle.map(|(id, offsets)| (id, uncommitted(offsets, topics)));
        let queries = queries.filter(|(_, wanted)| !wanted.is_empty());
        let queries = Vec::from_iter(queries.map(|(id, wanted)| (id.clone(), Some(wanted))));
        for (id, more) in self.committed(coordinator, &queries).await? {
            offsets.entry(id).or_default().extend(more);
        }
        for (id, _) in everything {
            groups.add(&id, offsets.remove(&id).unwrap_or_default(), members.remove(&id))?;
        }
        Ok(())
    }

    /// Omits the groups that cannot have offsets, such as share groups.
    async fn committed(
        &self,
        coordinator: &str,
        queries: &[Query<'_>],
    ) -> Result<HashMap<GroupId, Vec<FetchedOffset>>, Error> {
        let takes_several = self
            .supports::<OffsetFetchRequest>(coordinator, SEVERAL_GROUPS_FROM)
            .await?;
        let responses = if takes_several {
            let requests = queries
                .chunks(REQUEST_GROUPS)
                .map(|part| self.committed_by_several(coordinator, part));
            try_join_all(requests).await?.into_iter().flatten().collect()
        } else {
            try_join_all(queries.iter().map(|query| self.committed_by_one(coordinator, query))).await?
        };
        if responses.len() != queries.len() {
            return Err(Error::Unavailable("a response omits the offsets of a group".to_owned()));
        }
        let mut all = HashMap::new();
        for (id, error_code, offsets) in responses {
            if error_code != ResponseError::GroupIdNotFound.code() {
                check(error_code, &format!("the offsets of group {:?}", id.as_str()))?;
                all.insert(id, offsets);
            }
        }
        Ok(all)
    }

    async fn committed_by_one(
        &self,
        coordinator: &str,
        (id, wanted): &Query<'_>,
    ) -> Result<(GroupId, i16, Vec<FetchedOffset>), Error> {
        let topic = |(name, partitions): &(&str, Vec<i32>)| {
            let topic = OffsetFetchRequestTopic::default().with_name(topic_name(name));
            topic.with_partition_indexes(partitions.clone())
        };
        let request = |version| {
            OffsetFetchRequest::default()
                .with_group_id(id.clone())
                .with_topics(wanted.as_ref().map(|wanted| wanted.iter().map(topic).collect()))
                .with_require_stable(version >= STABLE_OFFSETS_FROM)
        };
        let response = self.call(coordinator, 2..=7, request).await?;
        Ok((id.clone(), response.error_code, fetched_offsets!(response.topics)))
    }

    async fn committed_by_several(
        &self,
        coordinator: &str,
        queries: &[Query<'_>],
    ) -> Result<Vec<(GroupId, i16, Vec<FetchedOffset>)>, Error> {
        let topic = |(name, partitions): &(&str, Vec<i32>)| {
            let topic = OffsetFetchRequestTopics::default().with_name(topic_name(name));
            topic.with_partition_indexes(partitions.clone())
        };
        let group = |(id, wanted): &Query<'_>| {
            let group = OffsetFetchRequestGroup::default().with_group_id(id.clone());
            group.with_topics(wanted.as_ref().map(|wanted| wanted.iter().map(topic).collect()))
        };
        let request = |_| {
            let request = OffsetFetchRequest::default().with_require_stable(true);
            request.with_groups(queries.iter().map(group).collect())
        };
        let groups = self.call(coordinator, 8..=9, request).await?.groups.into_iter();
        Ok(groups
            .map(|group| (group.group_id, group.error_code, fetched_offsets!(group.topics)))
            .collect())
    }
}
