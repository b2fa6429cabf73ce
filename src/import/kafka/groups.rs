//! Reads the committed offsets of the groups of a topic.

use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::{ListGroupsRequest, OffsetFetchRequest};

use super::source::{Topic, topic_name};
use super::{Error, Source, check};

/// The first version of `OffsetFetch` that can fail while a transaction has uncommitted offsets.
const STABLE_OFFSETS_FROM: i16 = 7;

/// The groups that have offsets in a topic, by ID.
pub type Groups = BTreeMap<String, Group>;

#[derive(PartialEq)]
pub struct Group {
    /// Always `false` before Kafka 2.6, which does not list the state.
    pub has_members: bool,
    /// The offset and its metadata, by partition.
    pub offsets: BTreeMap<u32, (u64, String)>,
}

impl Source {
    pub(super) async fn groups(&self, topic: &Topic) -> Result<Groups, Error> {
        self.retry(async || {
            let mut groups = Groups::new();
            for address in self.coordinators().await? {
                let listed = self.call(&address, 0..=5, |_| ListGroupsRequest::default()).await?;
                check(listed.error_code, "ListGroups")?;
                for listed in listed.groups {
                    let group = self.group(&address, &listed, topic).await?;
                    groups.extend((!group.offsets.is_empty()).then(|| (listed.group_id.to_string(), group)));
                }
            }
            Ok(groups)
        })
        .await
    }

    async fn group(&self, coordinator: &str, listed: &ListedGroup, topic: &Topic) -> Result<Group, Error> {
        let wanted = OffsetFetchRequestTopic::default()
            .with_name(topic_name(&topic.name))
            .with_partition_indexes(topic.partitions().map(|partition| partition as i32).collect());
        let request = OffsetFetchRequest::default()
            .with_group_id(listed.group_id.clone())
            .with_topics(Some(vec![wanted]));
        let response = self
            .call(coordinator, 2..=7, |version| {
                request.with_require_stable(version >= STABLE_OFFSETS_FROM)
            })
            .await?;
        let mut group = Group {
            has_members: !["", "Empty", "Dead"].contains(&listed.group_state.as_str()),
            offsets: BTreeMap::new(),
        };
        // Share groups have no committed offsets.
        if response.error_code == ResponseError::GroupIdNotFound.code() {
            return Ok(group);
        }
        let what = format!("the offsets of group {:?}", listed.group_id.as_str());
        check(response.error_code, &what)?;
        for found in response.topics.into_iter().flat_map(|topic| topic.partitions) {
            check(found.error_code, &what)?;
            if let Ok(offset) = u64::try_from(found.committed_offset) {
                let metadata = found.metadata.unwrap_or_default().to_string();
                group.offsets.insert(found.partition_index as u32, (offset, metadata));
            }
        }
        Ok(group)
    }
}
