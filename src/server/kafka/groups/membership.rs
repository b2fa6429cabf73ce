//! The requests of a group's members.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kafka_protocol::messages::consumer_group_heartbeat_response::{Assignment, TopicPartitions};
use kafka_protocol::messages::find_coordinator_response::Coordinator;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::metadata_response::MetadataResponseBroker;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, FindCoordinatorRequest, FindCoordinatorResponse,
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest, LeaveGroupResponse,
    SyncGroupRequest, SyncGroupResponse,
};
use uuid::Uuid;

use super::classic::{Join, metadata};
use super::incremental::{JOINING, Partitions};
use super::state::{CONSUMER, Caller, Group};
use super::{CHANGE, JOIN, assignors};
use crate::error::{Code, Error, Result, code, status};
use crate::frame::invalid;
use crate::metadata::broker_id;
use crate::records::Input;
use crate::request::{Request, text, topic_id};
use crate::service::{Permission, Subjects};
use crate::wire::internal::{self as pb, KafkaGroupState as State};
use crate::wire::kafka::{stream_name, topic_name};
use crate::wire::v1::{Action, StreamState};

const PROTOCOLS_MAX: usize = 32;
/// Maximum length of a member's IDs and of its pattern.
const TEXT_BYTES_MAX: usize = 4_096;
/// The timing of an incremental group.
const SESSION_TIMEOUT_MS: u32 = 45_000;
/// The heartbeat interval grows with the members up to Kafka's default, because librdkafka also uses it as a time-out.
const HEARTBEAT_INTERVALS_MS: std::ops::RangeInclusive<usize> = 1_000..=5_000;
const HEARTBEAT_MS_PER_MEMBER: usize = 10;

/// Returns the sorted topics in the metadata of a consumer. All versions start alike.
fn subscribed_topics(metadata: &[u8]) -> Option<Vec<String>> {
    let mut input = Input(metadata.get(2..)?);
    let mut topics = std::collections::BTreeSet::new();
    for _ in 0..input.i32().ok()? {
        let length = input.i16().ok()?;
        topics.insert(str::from_utf8(input.take(length as usize).ok()?).ok()?);
    }
    Some(topics.into_iter().map(str::to_owned).collect())
}

/// Groups sorted partitions by topic.
pub fn by_topic(partitions: &[pb::KafkaPartition]) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    let topics = partitions.chunk_by(|one, other| one.topic_id == other.topic_id);
    topics.map(|all| {
        (
            Uuid::from_slice(&all[0].topic_id).unwrap_or_default(),
            all.iter().map(|one| one.index).collect(),
        )
    })
}

impl Request<'_> {
    pub async fn find_coordinator(&self, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
        let found = match request.key_type {
            0 => self.coordinator().await,
            1 => Err(crate::produce::no_transactions()),
            _ => Err(Error::new(
                Code::UnsupportedVersion,
                "Mainstem does not support share groups",
            )),
        };
        let (code, message) = (code(&found), status(&found).1);
        let MetadataResponseBroker {
            node_id, host, port, ..
        } = found.unwrap_or(MetadataResponseBroker::default().with_node_id((-1).into()));
        let response = FindCoordinatorResponse::default();
        if self.header.version < 4 {
            return response
                .with_error_code(code)
                .with_error_message(message)
                .with_node_id(node_id)
                .with_host(host)
                .with_port(port);
        }
        let found = Coordinator::default()
            .with_error_code(code)
            .with_error_message(message)
            .with_node_id(node_id)
            .with_host(host)
            .with_port(port);
        response.with_coordinators(
            request
                .coordinator_keys
                .into_iter()
                .map(|key| found.clone().with_key(key))
                .collect(),
        )
    }

    pub(super) async fn coordinator(&self) -> Result<MetadataResponseBroker> {
        self.service
            .prepare_groups()
            .await
            .map_err(|error| Error::new(Code::CoordinatorNotAvailable, error.message))?;
        let id = self.kafka.coordinator().map(|(node, _)| broker_id(node));
        self.brokers()
            .listed
            .into_iter()
            .find(|broker| Some(broker.node_id) == id)
            .ok_or(Code::CoordinatorNotAvailable.into())
    }

    /// Returns the member's ID, which is generated if it is empty.
    fn member_id(&self, id: &str) -> String {
        if id.is_empty() {
            format!("{:.128}-{}", self.header.client_id.as_str(), Uuid::new_v4())
        } else {
            id.to_owned()
        }
    }

    /// Records the client of a member, and checks that it may consume its topics in this group.
    fn identify(&self, group: &str, member: &mut pb::KafkaMember, caller: Caller<'_>) -> Result<()> {
        if caller
            .id
            .len()
            .max(caller.instance.map_or(0, str::len))
            .max(member.pattern.len())
            > TEXT_BYTES_MAX
            || member.protocols.len() > PROTOCOLS_MAX
        {
            return Err(invalid(
                "a member has too many protocols, or its ID or pattern is too long",
            ));
        }
        member.instance_id = caller.instance.map(str::to_owned).or(member.instance_id.take());
        (member.user, member.client_id) = (self.context.user().to_owned(), self.header.client_id.to_string());
        member.host = self.context.peer().map(|peer| format!("/{peer}")).unwrap_or_default();
        let has_no_grant = member.topics.is_empty() && !self.may_join(group, member);
        for topic in member
            .topics
            .iter()
            .map(String::as_str)
            .chain(has_no_grant.then_some("*"))
        {
            let stream = stream_name(topic);
            let permission = Permission::on(Action::Consume, self.namespace, &stream, Subjects::All);
            let allowed = self.context.require(permission.for_consumer(group));
            allowed.map_err(|error| Error::new(Code::GroupAuthorizationFailed, error.message))?;
        }
        Ok(())
    }

    pub async fn join_group(&self, request: JoinGroupRequest) -> JoinGroupResponse {
        let id = self.member_id(&request.member_id);
        self.join(&request, &id).await.unwrap_or_else(|error| {
            let id = if error.code == Code::MemberIdRequired {
                text(&id)
            } else {
                request.member_id
            };
            JoinGroupResponse::default()
                .with_error_code(error.report())
                .with_member_id(id)
        })
    }

    async fn join(&self, request: &JoinGroupRequest, id: &str) -> Result<JoinGroupResponse> {
        let caller = Caller {
            id,
            instance: request.group_instance_id.as_deref(),
        };
        let subscription = request
            .protocols
            .first()
            .filter(|_| request.protocol_type.as_str() == CONSUMER);
        let mut member = pb::KafkaMember {
            session_timeout_ms: request.session_timeout_ms as u32,
            rebalance_timeout_ms: request
                .rebalance_timeout_ms
                .try_into()
                .unwrap_or(request.session_timeout_ms as u32),
            topics: subscription
                .and_then(|protocol| subscribed_topics(&protocol.metadata))
                .unwrap_or_default(),
            protocols: request
                .protocols
                .iter()
                .map(|protocol| pb::KafkaProtocol {
                    name: protocol.name.to_string(),
                    metadata: protocol.metadata.clone(),
                })
                .collect(),
            ..Default::default()
        };
        self.identify(&request.group_id, &mut member, caller)?;
        let join = Join {
            id,
            is_new: request.member_id.is_empty(),
            can_repeat: self.header.version >= 4,
            protocol_type: &request.protocol_type,
            member,
        };
        let loaded = self
            .with_group(&request.group_id, JOIN, |group| group.join(join).map(|()| group.loaded))
            .await?;
        let poll = |group: &Group| {
            group.member(caller)?;
            if group.waiting.contains(id) {
                return Ok(None);
            }
            let record = &group.record;
            let mut response = JoinGroupResponse::default()
                .with_generation_id(record.generation)
                .with_leader(text(&record.leader))
                .with_member_id(text(id));
            (response.protocol_type, response.protocol_name) =
                (Some(text(&record.protocol_type)), Some(text(&record.protocol)));
            if record.leader == id {
                response.skip_assignment = self.header.version >= 9 && record.state() == State::Stable;
                response
                    .members
                    .extend(record.members.iter().filter_map(|(id, member)| {
                        let listed = JoinGroupResponseMember::default()
                            .with_member_id(text(id))
                            .with_group_instance_id(member.instance_id.as_deref().map(text));
                        Some(listed.with_metadata(metadata(member, &record.protocol)?))
                    }));
            }
            Ok(Some(response))
        };
        self.slot(&request.group_id)?.wait(loaded, poll).await
    }

    pub async fn sync_group(&self, request: SyncGroupRequest) -> SyncGroupResponse {
        let caller = Caller {
            id: &request.member_id,
            instance: request.group_instance_id.as_deref(),
        };
        let assignments: HashMap<&str, Bytes> = request
            .assignments
            .iter()
            .map(|one| (one.member_id.as_str(), one.assignment.clone()))
            .collect();
        let sync = |group: &mut Group| {
            group.check_generation(caller, request.generation_id)?;
            if request
                .protocol_name
                .as_deref()
                .is_some_and(|name| name != group.record.protocol)
            {
                return Err(Code::InconsistentGroupProtocol.into());
            }
            group.sync(caller, request.generation_id, |id| assignments.get(id).cloned())?;
            Ok(group.loaded)
        };
        let poll = |group: &Group| {
            let response = SyncGroupResponse::default()
                .with_protocol_type(Some(text(&group.record.protocol_type)))
                .with_protocol_name(Some(text(&group.record.protocol)));
            Ok(group
                .assignment(caller, request.generation_id)?
                .map(|assignment| response.with_assignment(assignment)))
        };
        let synced = async {
            let loaded = self.with_group(&request.group_id, JOIN, sync).await?;
            self.slot(&request.group_id)?.wait(loaded, poll).await
        };
        synced
            .await
            .unwrap_or_else(|error| SyncGroupResponse::default().with_error_code(error.report()))
    }

    pub async fn heartbeat(&self, request: HeartbeatRequest) -> HeartbeatResponse {
        let caller = Caller {
            id: &request.member_id,
            instance: request.group_instance_id.as_deref(),
        };
        let result = self
            .with_group(&request.group_id, JOIN, |group| {
                group.heartbeat(caller, request.generation_id)
            })
            .await;
        HeartbeatResponse::default().with_error_code(code(&result))
    }

    pub async fn leave_group(&self, request: LeaveGroupRequest) -> LeaveGroupResponse {
        let leave = |group: &mut Group| {
            if self.header.version < 3 {
                group.leave(Caller {
                    id: &request.member_id,
                    instance: None,
                })?;
            }
            Ok(Vec::from_iter(request.members.into_iter().map(|member| {
                let code = code(&group.leave(Caller {
                    id: &member.member_id,
                    instance: member.group_instance_id.as_deref(),
                }));
                MemberResponse::default()
                    .with_member_id(member.member_id)
                    .with_group_instance_id(member.group_instance_id)
                    .with_error_code(code)
            })))
        };
        let members = self.with_group(&request.group_id, CHANGE, leave).await;
        LeaveGroupResponse::default()
            .with_error_code(code(&members))
            .with_members(members.unwrap_or_default())
    }

    pub async fn consumer_group_heartbeat(
        &self,
        request: ConsumerGroupHeartbeatRequest,
    ) -> ConsumerGroupHeartbeatResponse {
        let id = self.member_id(&request.member_id);
        let caller = Caller {
            id: &id,
            instance: request.instance_id.as_deref(),
        };
        let owned = request.topic_partitions.as_ref().map(|topics| {
            Partitions::from_iter(topics.iter().flat_map(|topic| {
                let id = Bytes::copy_from_slice(topic.topic_id.as_bytes());
                topic.partitions.iter().map(move |index| pb::KafkaPartition {
                    topic_id: id.clone(),
                    index: *index,
                })
            }))
        });
        let reconcile = |group: &mut Group| {
            group.reconcile(caller, request.member_epoch, owned.as_ref(), |member| {
                self.subscribe(member, caller, &request)
            })?;
            let (shortest, longest) = HEARTBEAT_INTERVALS_MS.into_inner();
            let interval_ms = (group.record.members.len() * HEARTBEAT_MS_PER_MEMBER).clamp(shortest, longest);
            let response = ConsumerGroupHeartbeatResponse::default()
                .with_member_id(Some(text(&id)))
                .with_heartbeat_interval_ms(interval_ms as i32);
            let Some(member) = group
                .record
                .members
                .get(&id)
                .filter(|_| request.member_epoch >= JOINING)
            else {
                return Ok(response.with_member_epoch(request.member_epoch));
            };
            // Every response has the assignment, because librdkafka's next heartbeat does not show that it has lost one.
            let topics = by_topic(&member.assigned)
                .map(|(id, indexes)| TopicPartitions::default().with_topic_id(id).with_partitions(indexes));
            Ok(response
                .with_member_epoch(member.epoch)
                .with_assignment(Some(Assignment::default().with_topic_partitions(topics.collect()))))
        };
        let result = self.with_group(&request.group_id, JOIN, reconcile).await;
        let (code, message) = status(&result);
        result
            .unwrap_or_default()
            .with_error_code(code)
            .with_error_message(message)
    }

    /// Applies the fields of a heartbeat, which omits unchanged ones, and finds the subscribed topics.
    fn subscribe(
        &self,
        member: &mut pb::KafkaMember,
        caller: Caller<'_>,
        request: &ConsumerGroupHeartbeatRequest,
    ) -> Result<()> {
        member.session_timeout_ms = SESSION_TIMEOUT_MS;
        member.rebalance_timeout_ms = request
            .rebalance_timeout_ms
            .try_into()
            .unwrap_or(member.rebalance_timeout_ms);
        if request.member_epoch == JOINING {
            (member.topics, member.pattern) = Default::default();
        }
        if let Some(topics) = &request.subscribed_topic_names {
            member.topics = topics.iter().map(|topic| topic.to_string()).collect();
        }
        if let Some(pattern) = &request.subscribed_topic_regex {
            member.pattern = pattern.to_string();
        }
        match request.server_assignor.as_deref() {
            None => {}
            Some(name @ (assignors::UNIFORM | assignors::RANGE)) => name.clone_into(&mut member.assignor),
            Some(name) => {
                return Err(Error::new(
                    Code::UnsupportedAssignor,
                    format!("the assignor {name:?} is not supported; use uniform or range"),
                ));
            }
        }
        self.identify(&request.group_id, member, caller)?;
        let named = |topic: &String| {
            self.service
                .stream_for_name(self.namespace, &stream_name(topic))
                .filter(|stream| topic_name(&stream.spec) == topic)
        };
        let mut streams = Vec::from_iter(member.topics.iter().filter_map(named));
        if !member.pattern.is_empty() {
            let topics = self
                .kafka
                .patterns
                .topics(self.service, self.namespace, &member.pattern)?;
            let allowed = topics
                .iter()
                .filter(|stream| self.allows(JOIN, &request.group_id, &stream.spec.name));
            streams.extend(allowed.cloned());
        }
        let streams = BTreeMap::from_iter(
            streams
                .iter()
                .filter(|stream| stream.state == StreamState::Active)
                .map(|stream| (topic_id(stream), stream)),
        );
        member.matched = Vec::from_iter(streams.into_iter().map(|(id, stream)| pb::KafkaTopic {
            id: Bytes::copy_from_slice(id.as_bytes()),
            name: topic_name(&stream.spec).to_owned(),
            partitions: stream.shards.len() as i32,
        }));
        Ok(())
    }
}
