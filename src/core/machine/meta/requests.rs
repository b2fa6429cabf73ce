//! Makes catalog commands idempotent by storing the responses to recent request IDs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;

use super::cluster::ClusterState;
use super::stream_table::StreamTable;
use super::{MetaOutcome, MetaRejection};
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::limits::{REQUEST_MEMORY_US, REQUESTS_BYTES_MAX, REQUESTS_MAX};
use crate::wire::internal::v1 as pb;

/// Maximum number of expired responses that one log entry deletes.
const DROPPED_MAX: usize = 1_000;

/// Returns the maximum number of stored responses. It grows with the number of streams, so that creating many
/// streams does not block other requests.
pub(super) fn limit(cluster: &ClusterState, streams: &StreamTable) -> usize {
    if cluster.has(FrozenRule::RequestLimitPerStream) {
        REQUESTS_MAX + streams.count()
    } else {
        REQUESTS_MAX
    }
}

#[derive(Debug, Default)]
pub(super) struct Requests {
    by_id: BTreeMap<String, Request>,
    by_time: BTreeSet<(u64, String)>,
    bytes: usize,
}

#[derive(Debug)]
struct Request {
    time_us: u64,
    stream_id: Option<String>,
    /// The record stays encoded, because it is rarely read and several times as large when decoded.
    encoded: Box<[u8]>,
}

impl Requests {
    pub fn load(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let record = pb::RequestRecord::decode(bytes).map_err(|error| LoadError::new("a request", error))?;
        if decode_outcome(&record).is_none() {
            return Err(LoadError::new("a request", "its outcome is of an unknown kind"));
        }
        self.insert(record, bytes.into());
        Ok(())
    }

    fn insert(&mut self, record: pb::RequestRecord, encoded: Box<[u8]>) {
        self.bytes += encoded.len();
        self.by_time.insert((record.time_us, record.request_id.clone()));
        let request = Request {
            time_us: record.time_us,
            stream_id: record.stream.map(|stream| stream.stream_id),
            encoded,
        };
        if let Some(old) = self.by_id.insert(record.request_id.clone(), request) {
            self.bytes -= old.encoded.len();
            self.by_time.remove(&(old.time_us, record.request_id));
        }
    }

    /// Returns the request digest and the response stored for `id`, unless they have expired.
    pub fn get(&self, id: &str, time_us: u64) -> Option<(u64, MetaOutcome)> {
        let request = self.by_id.get(id)?;
        if is_expired(request.time_us, time_us) {
            return None;
        }
        let record = pb::RequestRecord::decode(&*request.encoded).ok()?;
        Some((record.digest, decode_outcome(&record)?))
    }

    /// Deletes expired responses.
    pub fn forget(&mut self, sink: &mut dyn ShardSink, time_us: u64) {
        for _ in 0..DROPPED_MAX {
            match self.by_time.first() {
                Some((at, _)) if is_expired(*at, time_us) => {}
                Some(_) | None => break,
            }
            let Some((_, id)) = self.by_time.pop_first() else { break };
            if let Some(request) = self.by_id.remove(&id) {
                self.bytes -= request.encoded.len();
            }
            sink.drop_meta(MetaKind::Request, id.as_bytes());
        }
    }

    /// Deletes the responses that concern a stream, so that a retried request is executed again.
    pub fn forget_stream(&mut self, sink: &mut dyn ShardSink, stream_id: &str) {
        self.by_id.retain(|id, request| {
            let stays = request.stream_id.as_deref() != Some(stream_id);
            if !stays {
                self.bytes -= request.encoded.len();
                self.by_time.remove(&(request.time_us, id.clone()));
                sink.drop_meta(MetaKind::Request, id.as_bytes());
            }
            stays
        });
    }

    fn is_full(&self, limit: usize) -> bool {
        self.by_id.len() >= limit || self.bytes >= REQUESTS_BYTES_MAX
    }

    pub fn remember(&mut self, sink: &mut dyn ShardSink, id: &str, time_us: u64, digest: u64, outcome: &MetaOutcome) {
        let Some(mut record) = encode_outcome(outcome) else {
            return;
        };
        record.request_id = id.to_string();
        record.time_us = time_us;
        record.digest = digest;
        let bytes = record.encode_to_vec();
        sink.put_meta(MetaKind::Request, id.as_bytes(), &bytes);
        self.insert(record, bytes.into());
    }
}

/// Returns the response to `op` from a stored request record, unless the record has expired at `time_us`.
///
/// A proposing node calls this before it rejects a request. The request may be a retry whose first attempt succeeded
/// and changed a value that the node checks, such as a revision or a name.
pub fn remembered(record: &[u8], op: &pb::meta_command::Op, time_us: u64) -> Result<Option<MetaOutcome>, LoadError> {
    let mut requests = Requests::default();
    requests.load(record)?;
    let Some(id) = requests.by_id.keys().next().cloned() else {
        return Ok(None);
    };
    Ok(check(&requests, &id, time_us, digest(op), REQUESTS_MAX))
}

/// Like [`remembered`], but does not check that the stored response belongs to the same request. The caller must verify
/// that by inspecting the outcome.
pub fn remembered_outcome(record: &[u8], time_us: u64) -> Result<Option<MetaOutcome>, LoadError> {
    let mut requests = Requests::default();
    requests.load(record)?;
    let known = requests.by_id.keys().next().and_then(|id| requests.get(id, time_us));
    Ok(known.map(|(_, outcome)| outcome))
}

fn is_expired(at_us: u64, now_us: u64) -> bool {
    at_us.saturating_add(REQUEST_MEMORY_US) <= now_us
}

/// Encodes a command's outcome, so that a retry can get the same response. The numeric codes are part of the disk
/// format.
///
/// Rejections are not stored, so a rejected command can be retried. Node joins and completed shard moves are not stored
/// either, because those commands are idempotent without a request ID.
fn encode_outcome(outcome: &MetaOutcome) -> Option<pb::RequestRecord> {
    let mut record = pb::RequestRecord::default();
    let (code, stream) = match outcome {
        MetaOutcome::StreamCreated(stream) => (1, stream),
        MetaOutcome::StreamExisted(stream) => (2, stream),
        MetaOutcome::StreamActivated(stream) => (3, stream),
        MetaOutcome::StreamUpdated(stream) => (4, stream),
        MetaOutcome::StreamRemoved(stream) => (5, stream),
        MetaOutcome::StreamUndeleted(stream) => (6, stream),
        MetaOutcome::StreamDoomed(stream) => (7, stream),
        MetaOutcome::StreamForgotten(stream) => (8, stream),
        MetaOutcome::ShardMoving(stream) => (12, stream),
        MetaOutcome::NodeChanged(node) => {
            record.outcome = 9;
            record.node = Some(pb::NodeRecord::clone(node));
            return Some(record);
        }
        MetaOutcome::ClusterChanged(cluster) => {
            record.outcome = 10;
            record.cluster = Some(pb::ClusterRecord::clone(cluster));
            return Some(record);
        }
        MetaOutcome::GroupChanged(group) => {
            record.outcome = 11;
            record.group = Some(pb::GroupRecord::clone(group));
            return Some(record);
        }
        MetaOutcome::AccessChanged(change) => {
            record.outcome = 13;
            record.access = Some(pb::AccessChange::clone(change));
            return Some(record);
        }
        MetaOutcome::ShardMoved { .. }
        | MetaOutcome::ClusterInitialised { .. }
        | MetaOutcome::NodeRegistered { .. }
        | MetaOutcome::Rejected(_) => return None,
    };
    record.outcome = code;
    record.stream = Some(pb::StreamRecord::clone(stream));
    Some(record)
}

fn decode_outcome(record: &pb::RequestRecord) -> Option<MetaOutcome> {
    let stream = || Some(Arc::new(record.stream.clone()?));
    Some(match record.outcome {
        1 => MetaOutcome::StreamCreated(stream()?),
        2 => MetaOutcome::StreamExisted(stream()?),
        3 => MetaOutcome::StreamActivated(stream()?),
        4 => MetaOutcome::StreamUpdated(stream()?),
        5 => MetaOutcome::StreamRemoved(stream()?),
        6 => MetaOutcome::StreamUndeleted(stream()?),
        7 => MetaOutcome::StreamDoomed(stream()?),
        8 => MetaOutcome::StreamForgotten(stream()?),
        9 => MetaOutcome::NodeChanged(Arc::new(record.node.clone()?)),
        10 => MetaOutcome::ClusterChanged(Arc::new(record.cluster.clone()?)),
        11 => MetaOutcome::GroupChanged(Arc::new(record.group.clone()?)),
        12 => MetaOutcome::ShardMoving(stream()?),
        13 => MetaOutcome::AccessChanged(Arc::new(record.access.clone()?)),
        _ => return None,
    })
}

/// Returns a digest of a request, which tells a retry apart from a different request with the same ID. The digest
/// covers the kind of command and the name of its target, and for a new stream the whole spec. Values that the
/// proposing node chooses for each attempt are excluded.
///
/// The digest is stored, so its input must never change.
pub(super) fn digest(op: &pb::meta_command::Op) -> u64 {
    use pb::meta_command::Op;
    let node = |id: u64| format!("n{id}");
    let (kind, namespace, name, spec) = match op {
        // The list of unreachable nodes is not part of the request's identity.
        Op::JoinNode(join) => return digest_of(11, &node(join.node_id)),
        Op::DrainNode(drain) if drain.leaders_only => return digest_of(12, &format!("leaders of n{}", drain.node_id)),
        Op::DrainNode(drain) => return digest_of(12, &node(drain.node_id)),
        Op::UndrainNode(undrain) => return digest_of(13, &node(undrain.node_id)),
        Op::RemoveNode(remove) => return digest_of(14, &node(remove.node_id)),
        // The ID of the quarantined stream is unique to the request.
        Op::SetAside(set) => return digest_of(15, &set.aside_id),
        Op::EnsureAuditStream(ensure) => return digest_of(16, &ensure.stream_id),
        // Each attempt fetches the keys again.
        Op::SetIssuer(request) => {
            let settings = request.issuer.as_ref().map(|issuer| issuer.settings().encode_to_vec());
            return xxhash_rust::xxh3::xxh3_64(&[vec![17], settings.unwrap_or_default()].concat());
        }
        Op::SetClusterVersion(_)
        | Op::Migrate(_)
        | Op::UpdateSettings(_)
        | Op::SetMetaVoters(_)
        | Op::ReplaceMetaReplica(_)
        | Op::GroupFormed(_)
        | Op::PlanReplicaChange(_)
        | Op::ReplicaCaughtUp(_)
        | Op::ChangeCommitted(_)
        | Op::AbortChange(_)
        | Op::ReplicaGone(_)
        | Op::DropLostGroup(_)
        | Op::PlanShardMove(_)
        | Op::SplitGroup(_)
        | Op::UpdateTier(_)
        | Op::ShardSealed(_)
        | Op::ShardAdopted(_)
        | Op::ShardMoveDone(_)
        | Op::AbortShardMove(_)
        | Op::GiveUpShardMove(_)
        | Op::UpdateDirectory(_)
        | Op::ShardsUpdated(_)
        | Op::SetRemote(_)
        | Op::UpdateLink(_)
        | Op::RemoveRemote(_)
        | Op::PinRemote(_)
        | Op::UpdateRegionPolicy(_)
        | Op::Rescued(_)
        | Op::RemoveLostNodes(_)
        | Op::RecoverGroups(_)
        | Op::DropQuarantined(_)
        | Op::SetAccessMode(_)
        | Op::CreateUser(_)
        | Op::UpdateUser(_)
        | Op::DeleteUser(_)
        | Op::CarryUsers(_)
        | Op::CreateRole(_)
        | Op::UpdateRole(_)
        | Op::DeleteRole(_)
        | Op::RefreshIssuer(_)
        | Op::DeleteIssuer(_)
        | Op::SetNamespaceQuota(_)
        | Op::RecoverAdmin(_)
        | Op::RecordAudit(_)
        | Op::TrimAudit(_)
        | Op::RecordBackup(_)
        | Op::ForgetBackup(_)
        | Op::SetCopy(_) => {
            let mut bytes = Vec::new();
            op.encode(&mut bytes);
            return xxhash_rust::xxh3::xxh3_64(&bytes);
        }
        Op::InitCluster(init) => (3, "", init.cluster_id.as_str(), None),
        Op::RegisterNode(node) => (4, "", node.name.as_str(), None),
        Op::CreateStream(create) => (5, "", "", create.spec.as_ref()),
        Op::ActivateStream(activate) => (6, "", activate.stream_id.as_str(), None),
        Op::UpdateStream(update) => (7, update.namespace.as_str(), update.name.as_str(), None),
        Op::RemoveStream(remove) => (8, remove.namespace.as_str(), remove.name.as_str(), None),
        Op::UndeleteStream(undelete) => (9, undelete.namespace.as_str(), undelete.name.as_str(), None),
        Op::ForgetStream(forget) => (10, "", forget.stream_id.as_str(), None),
    };
    let mut bytes = vec![kind];
    bytes.extend_from_slice(namespace.as_bytes());
    bytes.push(0);
    bytes.extend_from_slice(name.as_bytes());
    if let Some(spec) = spec {
        bytes.extend_from_slice(&spec.encode_to_vec());
    }
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

fn digest_of(kind: u8, name: &str) -> u64 {
    let mut bytes = vec![kind, 0];
    bytes.extend_from_slice(name.as_bytes());
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

/// Returns the stored response for `id`, or a rejection if the ID was used for another request or the table is full.
/// Returns `None` if the request should be executed.
pub(super) fn check(requests: &Requests, id: &str, time_us: u64, digest: u64, limit: usize) -> Option<MetaOutcome> {
    match requests.get(id, time_us) {
        Some((known, outcome)) if known == digest => Some(outcome),
        Some(_) => Some(MetaOutcome::Rejected(MetaRejection::RequestIdReused {
            request_id: id.to_string(),
        })),
        None if requests.is_full(limit) => Some(MetaOutcome::Rejected(MetaRejection::RequestsFull)),
        None => None,
    }
}
