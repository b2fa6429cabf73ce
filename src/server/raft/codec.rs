//! Converts between openraft's types and the records in `internal.proto`. The storage layer adds a version and a CRC.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::impls::EmptyNode;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::types::{Entry, LeaderId, LogId, Membership, Proposal, StoredMembership, Vote};
use crate::storage::EntryBytes;
use crate::wire::internal as pb;

fn invalid_data(what: &str, why: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{what}: {why}"))
}

pub fn log_id_to_pb(id: &LogId) -> pb::LogId {
    pb::LogId {
        term: id.leader_id.term,
        leader: id.leader_id.node_id,
        index: id.index,
    }
}

pub fn log_id_from_pb(id: &pb::LogId) -> LogId {
    LogId::new(
        LeaderId {
            term: id.term,
            node_id: id.leader,
        },
        id.index,
    )
}

pub fn encode_log_id(id: &LogId) -> Bytes {
    log_id_to_pb(id).encode_to_vec().into()
}

pub fn decode_log_id(raw: &[u8]) -> io::Result<LogId> {
    let id = pb::LogId::decode(raw).map_err(|e| invalid_data("log id", e))?;
    Ok(log_id_from_pb(&id))
}

pub fn vote_to_pb(vote: &Vote) -> pb::Vote {
    pb::Vote {
        term: vote.leader_id.term,
        leader: vote.leader_id.node_id,
        committed: vote.committed,
    }
}

pub fn vote_from_pb(vote: &pb::Vote) -> Vote {
    if vote.committed {
        Vote::new_committed(vote.term, vote.leader)
    } else {
        Vote::new(vote.term, vote.leader)
    }
}

pub fn encode_vote(vote: &Vote) -> Bytes {
    vote_to_pb(vote).encode_to_vec().into()
}

pub fn decode_vote(raw: &[u8]) -> io::Result<Vote> {
    let vote = pb::Vote::decode(raw).map_err(|e| invalid_data("vote", e))?;
    Ok(vote_from_pb(&vote))
}

fn membership_to_pb(m: &Membership) -> pb::Membership {
    pb::Membership {
        configs: m
            .get_joint_config()
            .iter()
            .map(|set| pb::VoterSet {
                replicas: set.iter().copied().collect(),
            })
            .collect(),
        replicas: m.nodes().map(|(id, _)| *id).collect(),
    }
}

fn membership_from_pb(m: &pb::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<u64>> = m
        .configs
        .iter()
        .map(|set| set.replicas.iter().copied().collect())
        .collect();
    let nodes: BTreeMap<u64, EmptyNode> = m.replicas.iter().map(|id| (*id, EmptyNode::new())).collect();
    // An uninitialised group has a membership without voters, which `Membership::new` rejects.
    if configs.iter().all(BTreeSet::is_empty) && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(|e| invalid_data("membership", e))
}

/// Converts an entry without copying its payload.
pub fn entry_to_pb(entry: &Entry) -> pb::LogEntry {
    let payload = match &entry.payload {
        EntryPayload::Blank => pb::log_entry::Payload::Blank(pb::Blank {}),
        EntryPayload::Normal(proposal) => pb::log_entry::Payload::Command(proposal.0.clone()),
        EntryPayload::Membership(m) => pb::log_entry::Payload::Membership(membership_to_pb(m)),
    };
    pb::LogEntry {
        id: Some(log_id_to_pb(&entry.log_id)),
        payload: Some(payload),
    }
}

/// Encodes a `LogEntry` without copying its command, which is the last field and becomes the entry's body.
pub fn encode_entry(entry: &Entry) -> EntryBytes {
    let (head, body) = entry_parts(entry);
    EntryBytes::new(head.into(), body)
}

fn entry_parts(entry: &Entry) -> (Vec<u8>, Bytes) {
    const COMMAND_FIELD: u32 = 3;
    let EntryPayload::Normal(Proposal(command)) = &entry.payload else {
        return (entry_to_pb(entry).encode_to_vec(), Bytes::new());
    };
    let id = Some(log_id_to_pb(&entry.log_id));
    let mut head = pb::LogEntry { id, payload: None }.encode_to_vec();
    encode_key(COMMAND_FIELD, WireType::LengthDelimited, &mut head);
    encode_varint(command.len() as u64, &mut head);
    (head, command.clone())
}

pub fn decode_entry(raw: Bytes) -> io::Result<Entry> {
    entry_from_pb(pb::LogEntry::decode(raw).map_err(|e| invalid_data("log entry", e))?)
}

pub fn entry_from_pb(entry: pb::LogEntry) -> io::Result<Entry> {
    let id = entry
        .id
        .as_ref()
        .ok_or_else(|| invalid_data("log entry", "missing log id"))?;
    let payload = match entry.payload {
        Some(pb::log_entry::Payload::Blank(_)) => EntryPayload::Blank,
        Some(pb::log_entry::Payload::Command(raw)) => EntryPayload::Normal(Proposal(raw)),
        Some(pb::log_entry::Payload::Membership(m)) => EntryPayload::Membership(membership_from_pb(&m)?),
        None => {
            return Err(invalid_data(
                "log entry",
                "unknown payload type, probably written by a newer version",
            ));
        }
    };
    Ok(Entry {
        log_id: log_id_from_pb(id),
        payload,
    })
}

pub fn stored_membership_to_pb(stored: &StoredMembership) -> pb::StoredMembership {
    pb::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_pb),
        membership: Some(membership_to_pb(stored.membership())),
    }
}

pub fn stored_membership_from_pb(stored: pb::StoredMembership) -> io::Result<StoredMembership> {
    let membership = membership_from_pb(&stored.membership.unwrap_or_default())?;
    Ok(StoredMembership::new(
        stored.log_id.as_ref().map(log_id_from_pb),
        membership,
    ))
}

/// Raft metadata that is written atomically with every applied batch.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AppliedMarker {
    /// Last applied entry.
    pub applied: Option<LogId>,
    /// The group's membership as of the last applied entry.
    pub membership: StoredMembership,
    /// Last snapshot installed into the state, if any.
    pub installed: Option<LogId>,
    pub resolutions: pb::Resolutions,
}

pub fn encode_marker(
    applied: Option<&LogId>,
    membership: &StoredMembership,
    installed: Option<&LogId>,
    resolutions: &pb::Resolutions,
) -> Bytes {
    pb::AppliedMarker {
        last_applied: applied.map(log_id_to_pb),
        membership: Some(stored_membership_to_pb(membership)),
        installed: installed.map(log_id_to_pb),
        resolutions: (*resolutions != pb::Resolutions::default()).then(|| resolutions.clone()),
    }
    .encode_to_vec()
    .into()
}

impl AppliedMarker {
    pub fn decode(raw: &[u8]) -> io::Result<Self> {
        let marker = pb::AppliedMarker::decode(raw).map_err(|e| invalid_data("applied marker", e))?;
        Ok(Self {
            applied: marker.last_applied.as_ref().map(log_id_from_pb),
            membership: stored_membership_from_pb(marker.membership.unwrap_or_default())?,
            installed: marker.installed.as_ref().map(log_id_from_pb),
            resolutions: marker.resolutions.unwrap_or_default(),
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn id(term: u64, node: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: node }, index)
    }

    #[test]
    fn every_payload_round_trips() {
        let joint = Membership::new(
            vec![BTreeSet::from([1, 2]), BTreeSet::from([2, 3])],
            BTreeMap::from([1, 2, 3, 4].map(|n| (n, EmptyNode::new()))),
        )
        .unwrap();
        for payload in [
            EntryPayload::Blank,
            EntryPayload::Normal(Proposal(Bytes::from_static(b"command"))),
            EntryPayload::Membership(joint.clone()),
        ] {
            let entry = Entry {
                log_id: id(3, 7, 42),
                payload,
            };
            let (mut encoded, body) = entry_parts(&entry);
            encoded.extend_from_slice(&body);
            assert_eq!(encoded, entry_to_pb(&entry).encode_to_vec());
            assert_eq!(decode_entry(encoded.into()).unwrap(), entry);
        }
        let stored = StoredMembership::new(Some(id(1, 1, 1)), joint);
        let marker = AppliedMarker {
            applied: Some(id(3, 7, 42)),
            membership: stored,
            installed: Some(id(2, 7, 40)),
            resolutions: pb::Resolutions {
                promised: Some(pb::Resolution::default()),
                executed: None,
                blanked: vec![41],
            },
        };
        let raw = encode_marker(
            marker.applied.as_ref(),
            &marker.membership,
            marker.installed.as_ref(),
            &marker.resolutions,
        );
        assert_eq!(AppliedMarker::decode(&raw).unwrap(), marker);
        for vote in [Vote::new(4, 2), Vote::new_committed(5, 2)] {
            assert_eq!(decode_vote(&encode_vote(&vote)).unwrap(), vote);
        }
    }

    #[test]
    fn unknown_payload_is_rejected() {
        // Field 9 is undefined here. It stands in for a payload from a newer version.
        let mut raw = pb::LogEntry {
            id: Some(log_id_to_pb(&id(1, 1, 1))),
            payload: None,
        }
        .encode_to_vec();
        raw.extend_from_slice(&[0x4a, 0x01, 0x00]);
        let err = decode_entry(raw.into()).unwrap_err();
        assert!(err.to_string().contains("unknown payload type"), "{err}");
    }
}
