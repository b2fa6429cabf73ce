//! Lists, describes and deletes groups. A group exists if it has a record or offsets. After a restore or a region
//! failover, it has only offsets.

use std::collections::BTreeMap;
use std::time::Instant;

use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::{DescribedGroup, DescribedGroupMember};
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DeleteGroupsRequest, DeleteGroupsResponse,
    DescribeGroupsRequest, DescribeGroupsResponse, ListGroupsRequest, ListGroupsResponse,
    consumer_group_describe_response as incremental,
};
use kafka_protocol::protocol::StrBytes;

use super::classic::metadata;
use super::index::Purpose;
use super::membership::by_topic;
use super::state::{Group, state_name};
use super::{CHANGE, VIEW, for_group, store};
use crate::error::{Code, Result, code, status};
use crate::request::{Request, distinct, each, text};
use crate::wire::internal::{self as pb, KafkaGroupState as State};
use crate::wire::v1::Action;

fn listed(group: &pb::KafkaGroup) -> ListedGroup {
    let listed = ListedGroup::default()
        .with_group_id(text(&group.id))
        .with_protocol_type(text(&group.protocol_type));
    listed
        .with_group_state(text(state_name(group)))
        .with_group_type(text(if group.incremental { "consumer" } else { "classic" }))
}

impl Request<'_> {
    /// Returns whether a record proves to the caller that its group exists. An empty group has no topics to check.
    fn is_evident(&self, group: &pb::KafkaGroup) -> bool {
        !group.protocol_type.is_empty() && (!group.members.is_empty() || self.allows(VIEW, &group.id, ""))
    }

    /// Returns a group with its revision.
    pub(super) async fn existing_group(&self, id: &str, actions: &[Action]) -> Result<(pb::KafkaGroup, u64)> {
        let found = self
            .with_group(id, actions, |group| Ok((group.record.clone(), group.revision)))
            .await?;
        if !self.is_evident(&found.0) && self.all_offsets(id, Purpose::View).await?.is_empty() {
            return Err(Code::GroupIdNotFound.into());
        }
        Ok(found)
    }

    pub async fn list_groups(&self, request: ListGroupsRequest) -> ListGroupsResponse {
        let groups = self.coordinated_groups().await;
        let mut response = ListGroupsResponse::default();
        if let Err(error) = &groups {
            error.report();
            response.error_code = Code::CoordinatorNotAvailable.code();
        }
        let matches = |filter: &[StrBytes], value: &str| {
            filter.is_empty() || filter.iter().any(|wanted| wanted.eq_ignore_ascii_case(value))
        };
        let groups = groups.unwrap_or_default().into_values();
        response.with_groups(
            groups
                .filter(|group| {
                    matches(&request.states_filter, &group.group_state)
                        && matches(&request.types_filter, &group.group_type)
                })
                .collect(),
        )
    }

    /// Clients combine the lists of all brokers, so only the coordinator lists any.
    async fn coordinated_groups(&self) -> Result<BTreeMap<String, ListedGroup>> {
        let mut groups = BTreeMap::new();
        if self.coordinator().await?.node_id != crate::metadata::broker_id(self.kafka.options.node_id) {
            return Ok(groups);
        }
        for id in self.groups_with_offsets().await? {
            let group = pb::KafkaGroup {
                id,
                ..Default::default()
            };
            groups.insert(group.id.clone(), listed(&group));
        }
        let add = |group: pb::KafkaGroup| {
            if !group.members.is_empty() {
                // The members may have stopped while no coordinator had loaded the group. Loading it lets them expire.
                let _ = self.slot(&group.id);
            }
            if groups.contains_key(&group.id) || (self.is_evident(&group) && self.authorize(&group, VIEW).is_ok()) {
                groups.insert(group.id.clone(), listed(&group));
            }
        };
        store::visit(self.service, self.namespace, add).await?;
        Ok(groups)
    }

    pub async fn describe_groups(&self, request: DescribeGroupsRequest) -> DescribeGroupsResponse {
        let groups = each(distinct(request.groups, Clone::clone), |id| async move {
            let mut described = DescribedGroup::default().with_group_id(id.clone());
            let group = match self.existing_group(&id, VIEW).await {
                Ok((group, _)) if !group.incremental => group,
                Err(error) if error.code != Code::GroupIdNotFound => return described.with_error_code(error.report()),
                _ => return described.with_group_state(text("Dead")),
            };
            for (id, member) in &group.members {
                let mut listed = DescribedGroupMember::default()
                    .with_member_id(text(id))
                    .with_group_instance_id(member.instance_id.as_deref().map(text));
                if group.state() == State::Stable {
                    (listed.member_metadata, listed.member_assignment) = (
                        metadata(member, &group.protocol).unwrap_or_default(),
                        member.assignment.clone(),
                    );
                }
                described.members.push(
                    listed
                        .with_client_id(text(&member.client_id))
                        .with_client_host(text(&member.host)),
                );
            }
            described
                .with_group_state(text(state_name(&group)))
                .with_protocol_type(text(&group.protocol_type))
                .with_protocol_data(text(&group.protocol))
        });
        DescribeGroupsResponse::default().with_groups(groups.await)
    }

    pub async fn consumer_group_describe(
        &self,
        request: ConsumerGroupDescribeRequest,
    ) -> ConsumerGroupDescribeResponse {
        let groups = each(distinct(request.group_ids, Clone::clone), |id| async move {
            let found = self.existing_group(&id, VIEW).await;
            // After this error, clients try the classic API.
            let found = found.and_then(|(group, _)| {
                if group.incremental {
                    Ok(describe_incremental(&group))
                } else {
                    Err(Code::GroupIdNotFound.into())
                }
            });
            let (code, message) = status(&found);
            found
                .unwrap_or_default()
                .with_group_id(id)
                .with_error_code(code)
                .with_error_message(message)
        });
        ConsumerGroupDescribeResponse::default().with_groups(groups.await)
    }

    pub async fn delete_groups(&self, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
        let (mut response, received) = (DeleteGroupsResponse::default(), Instant::now());
        for id in request.groups_names {
            response.results.push(
                DeletableGroupResult::default()
                    .with_error_code(code(&self.delete_group(&id, received).await))
                    .with_group_id(id),
            );
        }
        response
    }

    async fn delete_group(&self, id: &str, received: Instant) -> Result<()> {
        let check_empty = |group: &mut Group| {
            if group.record.members.is_empty() {
                Ok(())
            } else {
                Err(Code::NonEmptyGroup.into())
            }
        };
        self.existing_group(id, CHANGE).await?;
        let consumers = self.all_offsets(id, Purpose::Delete { received }).await?;
        let may_manage = |name: &str| self.allows(&[Action::Manage], id, name);
        if (consumers.is_empty() && !may_manage(""))
            || !consumers.iter().all(|offsets| may_manage(&offsets.stream().spec.name))
        {
            let why = format!(
                "user {:?} needs `manage` on the topics of group {id:?}",
                self.context.user()
            );
            return Err(crate::error::Error::new(Code::GroupAuthorizationFailed, why));
        }
        for offsets in consumers {
            self.with_group(id, CHANGE, check_empty).await?;
            self.delete_consumer(offsets).await.map_err(for_group)?;
        }
        let clear = |group: &mut Group| {
            check_empty(group)?;
            (group.record, group.is_dirty) = (
                pb::KafkaGroup {
                    id: id.to_owned(),
                    ..Default::default()
                },
                true,
            );
            Ok(())
        };
        self.with_group(id, CHANGE, clear).await
    }
}

fn describe_incremental(group: &pb::KafkaGroup) -> incremental::DescribedGroup {
    let members = group.members.iter().map(|(id, member)| {
        let assignment = |partitions| {
            let topics = by_topic(partitions).filter_map(|(id, indexes)| {
                let name = &member.matched.iter().find(|topic| topic.id == id.as_bytes()[..])?.name;
                Some(
                    incremental::TopicPartitions::default()
                        .with_topic_id(id)
                        .with_topic_name(text(name))
                        .with_partitions(indexes),
                )
            });
            incremental::Assignment::default().with_topic_partitions(topics.collect())
        };
        incremental::Member::default()
            .with_member_id(text(id))
            .with_member_type(1)
            .with_instance_id(member.instance_id.as_deref().map(text))
            .with_member_epoch(member.epoch)
            .with_client_id(text(&member.client_id))
            .with_client_host(text(&member.host))
            .with_subscribed_topic_names(member.topics.iter().map(|topic| text(topic)).collect())
            .with_subscribed_topic_regex(Some(text(&member.pattern)))
            .with_assignment(assignment(&member.assigned))
            .with_target_assignment(assignment(&member.target))
    });
    let described = incremental::DescribedGroup::default()
        .with_group_state(text(state_name(group)))
        .with_assignor_name(text(&group.protocol));
    described
        .with_group_epoch(group.generation)
        .with_assignment_epoch(group.generation)
        .with_members(members.collect())
}
