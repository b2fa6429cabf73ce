//! Stores equal subscriptions once. A group's record would otherwise grow with its members times their topics.

use std::collections::{HashMap, HashSet};

use prost::encoding::{message, string};

use crate::wire::internal as pb;

fn subscription(member: &pb::KafkaMember) -> (&[String], &[pb::KafkaTopic]) {
    (&member.topics, &member.matched)
}

/// Returns the record to store.
pub fn share(record: &pb::KafkaGroup) -> pb::KafkaGroup {
    let (mut stored, mut firsts) = (record.clone(), HashMap::new());
    for ((member, copy), position) in record.members.values().zip(stored.members.values_mut()).zip(0..) {
        let first = *firsts.entry(subscription(member)).or_insert(position);
        if first != position {
            (copy.topics, copy.matched) = Default::default();
            copy.same_topics_as = Some(first);
        }
    }
    stored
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
