//! Finds the groups that have members, and the topics that those members read. Each type of group has its own request.

use std::collections::HashMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, DescribeGroupsRequest, GroupId, ShareGroupDescribeRequest,
    StreamsGroupDescribeRequest, TopicName,
};
use mainstem_protocol::records::Input;

use super::groups::REQUEST_GROUPS;
use super::{Error, Source, check};

/// The topics that the members of a group read.
pub enum Subscription {
    Topics(Vec<String>),
    Unknown,
}

impl Subscription {
    fn of<'a>(topics: impl Iterator<Item = &'a TopicName>) -> Self {
        Self::Topics(topics.map(|topic| topic.to_string()).collect())
    }
}

/// A group, the error code of its description, and its subscription if it has members.
type Described = (GroupId, i16, Option<Subscription>);

/// Decodes the topics at the start of a classic consumer's metadata, which all its versions share.
fn subscribed_topics(metadata: &[u8]) -> Option<Vec<String>> {
    let mut input = Input(metadata);
    let (_version, count) = (input.i16().ok()?, input.i32().ok()?);
    let topic = |_| {
        let length = input.i16().ok()?;
        Some(String::from_utf8_lossy(input.take(length as usize).ok()?).into_owned())
    };
    (0..count).map(topic).collect()
}

fn classic_subscription(group: &DescribedGroup) -> Subscription {
    // Other protocols, such as that of Kafka Connect's workers, assign no partitions.
    if group.protocol_type.as_str() != "consumer" {
        return Subscription::Topics(Vec::new());
    }
    // A broker omits the metadata during a rebalance.
    let topics = group
        .members
        .iter()
        .map(|member| subscribed_topics(&member.member_metadata));
    let topics: Option<Vec<_>> = topics.collect();
    topics.map_or(Subscription::Unknown, |topics| Subscription::Topics(topics.concat()))
}

impl Source {
    /// Returns those of a coordinator's groups that have members.
    pub(super) async fn members(
        &self,
        coordinator: &str,
        listed: &[ListedGroup],
    ) -> Result<HashMap<GroupId, Subscription>, Error> {
        let mut by_type = HashMap::<String, Vec<GroupId>>::new();
        // Before Kafka 2.6, the list has no states, so every group is described.
        for group in listed
            .iter()
            .filter(|group| !["Empty", "Dead"].contains(&group.group_state.as_str()))
        {
            by_type
                .entry(group.group_type.to_lowercase())
                .or_default()
                .push(group.group_id.clone());
        }
        let mut all = HashMap::new();
        for (kind, ids) in &by_type {
            for ids in ids.chunks(REQUEST_GROUPS) {
                let described = match kind.as_str() {
                    "" | "classic" => self.classic_groups(coordinator, ids.to_vec()).await?,
                    "consumer" => self.consumer_groups(coordinator, ids.to_vec()).await?,
                    "share" => self.share_groups(coordinator, ids.to_vec()).await?,
                    "streams" => self.streams_groups(coordinator, ids.to_vec()).await?,
                    _ => Vec::from_iter(ids.iter().map(|id| (id.clone(), 0, Some(Subscription::Unknown)))),
                };
                if described.len() != ids.len() {
                    return Err(Error::Unavailable("a response omits the members of a group".to_owned()));
                }
                for (id, error_code, subscription) in described {
                    let what = format!("the members of group {:?}", id.as_str());
                    if error_code == ResponseError::GroupIdNotFound.code() {
                        return Err(Error::Unavailable(format!(
                            "{what}: it was deleted, or has changed its type"
                        )));
                    }
                    check(error_code, &what)?;
                    all.extend(subscription.map(|subscription| (id, subscription)));
                }
            }
        }
        Ok(all)
    }

    async fn classic_groups(&self, coordinator: &str, ids: Vec<GroupId>) -> Result<Vec<Described>, Error> {
        let request = DescribeGroupsRequest::default().with_groups(ids);
        let groups = self.call(coordinator, 0..=5, |_| request).await?.groups.into_iter();
        let described = groups.map(|group| {
            // This request also calls a listed group dead if the group has another type.
            let subscription = if group.group_state.as_str() == "Dead" {
                Some(Subscription::Unknown)
            } else {
                (!group.members.is_empty()).then(|| classic_subscription(&group))
            };
            (group.group_id, group.error_code, subscription)
        });
        Ok(described.collect())
    }

    async fn consumer_groups(&self, coordinator: &str, ids: Vec<GroupId>) -> Result<Vec<Described>, Error> {
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(ids);
        let groups = self.call(coordinator, 0..=1, |_| request).await?.groups.into_iter();
        let described = groups.map(|group| {
            // Only the assignments show the topics that a pattern matches.
            let topics = group.members.iter().flat_map(|member| {
                let assigned = [&member.assignment, &member.target_assignment].into_iter();
                let assigned = assigned.flat_map(|assignment| &assignment.topic_partitions);
                assigned
                    .map(|topic| &topic.topic_name)
                    .chain(&member.subscribed_topic_names)
            });
            let subscription = (!group.members.is_empty()).then(|| Subscription::of(topics));
            (group.group_id, group.error_code, subscription)
        });
        Ok(described.collect())
    }

    async fn share_groups(&self, coordinator: &str, ids: Vec<GroupId>) -> Result<Vec<Described>, Error> {
        let request = ShareGroupDescribeRequest::default().with_group_ids(ids);
        let groups = self.call(coordinator, 1..=1, |_| request).await?.groups.into_iter();
        let described = groups.map(|group| {
            let topics = group.members.iter().flat_map(|member| &member.subscribed_topic_names);
            let subscription = (!group.members.is_empty()).then(|| Subscription::of(topics));
            (group.group_id, group.error_code, subscription)
        });
        Ok(described.collect())
    }

    async fn streams_groups(&self, coordinator: &str, ids: Vec<GroupId>) -> Result<Vec<Described>, Error> {
        let request = StreamsGroupDescribeRequest::default().with_group_ids(ids);
        let groups = self.call(coordinator, 0..=0, |_| request).await?.groups.into_iter();
        let described = groups.map(|group| {
            let parts = group.topology.and_then(|topology| topology.subtopologies);
            let subscription = parts.map_or(Subscription::Unknown, |parts| {
                Subscription::of(parts.iter().flat_map(|part| {
                    let internal = part
                        .repartition_source_topics
                        .iter()
                        .chain(&part.state_changelog_topics);
                    internal.map(|topic| &topic.name).chain(&part.source_topics)
                }))
            });
            (
                group.group_id,
                group.error_code,
                (!group.members.is_empty()).then_some(subscription),
            )
        });
        Ok(described.collect())
    }
}
