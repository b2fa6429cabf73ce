//! Stores equal subscriptions once. A group's record would otherwise grow with its members times their topics.

use std::collections::{HashMap, HashSet};

use prost::encoding::{message, string};

use crate::wire::internal as pb;

fn subscription(member: &pb::KafkaMember) -> (&[String], &[pb::KafkaTopic]) {
    (&member.topics, &member.matched)
}

/// Returns the record to store.
pub fn share(record: &pb::KafkaGroup) -> pb::KafkaGroup {
    let mut firsts = HashMap::new();
    let members = record.members.iter().zip(0_u32..).map(|((id, member), position)| {
        let first = *firsts.entry(subscription(member)).or_insert(position);
        let stored = if first == position {
            member.clone()
        } else {
            referring_to(first, member)
        };
        (id.clone(), stored)
    });
    pb::KafkaGroup {
        id: record.id.clone(),
        protocol_type: record.protocol_type.clone(),
        protocol: record.protocol.clone(),
        leader: record.leader.clone(),
        members: members.collect(),
        initial_partitions: record.initial_partitions.clone(),
        ..*record
    }
}

/// Copies a member without its subscription, which equals that of the member at position `first`.
fn referring_to(first: u32, member: &pb::KafkaMember) -> pb::KafkaMember {
    pb::KafkaMember {
        topics: Vec::new(),
        matched: Vec::new(),
        same_topics_as: Some(first),
        instance_id: member.instance_id.clone(),
        user: member.user.clone(),
        client_id: member.client_id.clone(),
        host: member.host.clone(),
        protocols: member.protocols.clone(),
        assignment: member.assignment.clone(),
        pattern: member.pattern.clone(),
        assignor: member.assignor.clone(),
        target: member.target.clone(),
        assigned: member.assigned.clone(),
        revoking: member.revoking.clone(),
        ..*member
    }
}

/// Reverses [`share`]. Returns `None` if a member refers to no earlier one.
pub fn expand(mut record: pb::KafkaGroup) -> Option<pb::KafkaGroup> {
    let mut earlier = Vec::<&pb::KafkaMember>::new();
    for member in record.members.values_mut() {
        if let Some(first) = member.same_topics_as.take() {
            let first = earlier.get(first as usize)?;
            (member.topics, member.matched) = (first.topics.clone(), first.matched.clone());
        }
        earlier.push(member);
    }
    Some(record)
}

/// Returns the approximate number of bytes that [`share`] saves.
pub fn repeated_bytes<'a>(members: impl Iterator<Item = &'a pb::KafkaMember>) -> usize {
    let mut seen = HashSet::new();
    let repeated = members.map(subscription).filter(|one| !seen.insert(*one));
    repeated
        .map(|(topics, matched)| string::encoded_len_repeated(1, topics) + message::encoded_len_repeated(1, matched))
        .sum()
}
