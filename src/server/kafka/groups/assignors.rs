//! Distributes partitions among the members of an incremental group.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::wire::internal as pb;

/// Balances the number of partitions, and moves as few as it can.
pub const UNIFORM: &str = "uniform";
/// Gives a member the same partitions of each topic, which joins need.
pub const RANGE: &str = "range";

/// Returns the number of partitions of each subscribed topic.
pub fn topics<'a>(members: impl Iterator<Item = &'a pb::KafkaMember>) -> BTreeMap<Bytes, usize> {
    members
        .flat_map(|member| &member.matched)
        .map(|topic| (topic.id.clone(), topic.partitions as usize))
        .collect()
}

struct Topic {
    id: Bytes,
    /// Indexes into the members.
    subscribers: Vec<usize>,
    owners: Vec<Option<usize>>,
}

/// Sets the sorted `target` of each member, with the assignor that most of them request. Returns its name.
pub fn assign(mut members: Vec<&mut pb::KafkaMember>) -> &'static str {
    members.sort_by(|one, other| one.instance_id.cmp(&other.instance_id));
    let votes = |name| members.iter().filter(|member| member.assignor == name).count();
    let assignor = if votes(RANGE) > votes(UNIFORM) { RANGE } else { UNIFORM };
    let (mut previous, mut subscribers) = (HashMap::new(), HashMap::<_, Vec<_>>::new());
    for (index, member) in members.iter_mut().enumerate() {
        previous.extend(
            member
                .target
                .drain(..)
                .map(|one| ((one.topic_id, one.index as usize), index)),
        );
        member
            .matched
            .iter()
            .for_each(|topic| subscribers.entry(topic.id.clone()).or_default().push(index));
    }
    let mut all = Vec::from_iter(
        topics(members.iter().map(|member| &**member))
            .into_iter()
            .map(|(id, count)| {
                let subscribers = subscribers.remove(&id).unwrap_or_default();
                let owner = |index: usize| match assignor {
                    RANGE => subscribers.get(index * subscribers.len().min(count) / count),
                    _ => previous
                        .get(&(id.clone(), index))
                        .filter(|owner| subscribers.binary_search(owner).is_ok()),
                };
                Topic {
                    owners: (0..count).map(|index| owner(index).copied()).collect(),
                    id,
                    subscribers,
                }
            }),
    );
    if assignor == UNIFORM {
        balance(&mut all, members.len());
    }
    for topic in all {
        for (index, owner) in (0..).zip(topic.owners.into_iter().flatten()) {
            members[owner].target.push(pb::KafkaPartition {
                topic_id: topic.id.clone(),
                index,
            });
        }
    }
    assignor
}

/// Gives each free partition to its least loaded subscriber, and then takes partitions from the most loaded members.
fn balance(topics: &mut [Topic], members: usize) {
    let mut loads = vec![0usize; members];
    topics
        .iter()
        .flat_map(|topic| topic.owners.iter().flatten())
        .for_each(|owner| loads[*owner] += 1);
    let total: usize = topics.iter().map(|topic| topic.owners.len()).sum();
    // Each pass takes partitions only from the members above its limit.
    for limit in [usize::MAX, total.div_ceil(members.max(1)), 0, 0] {
        for topic in topics.iter_mut() {
            for owner in topic.owners.iter_mut().rev() {
                if owner.is_some_and(|owner| loads[owner] <= limit) {
                    continue;
                }
                let Some(&lightest) = topic.subscribers.iter().min_by_key(|member| loads[**member]) else {
                    continue;
                };
                if owner.is_none_or(|owner| loads[owner] > loads[lightest] + 1) {
                    if let Some(previous) = owner.replace(lightest) {
                        loads[previous] -= 1;
                    }
                    loads[lightest] += 1;
                }
            }
        }
    }
}
