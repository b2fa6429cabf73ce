//! Converts between openraft's messages and `peer.proto`. Entry payloads are shared or sliced, never re-encoded.

use std::io;

use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult, VoteRequest, VoteResponse};

use super::error::SessionError;
use crate::codec::{entry_from_pb, entry_to_pb, log_id_from_pb, log_id_to_pb, vote_from_pb, vote_to_pb};
use crate::types::{Mainstem, Vote};
use crate::wire::internal as pb;

/// The approximate size of an entry without its payload.
const ENTRY_OVERHEAD: usize = 48;

fn missing(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the request is missing {what}"))
}

fn vote(vote: Option<&pb::Vote>) -> io::Result<Vote> {
    vote.map(vote_from_pb).ok_or_else(|| missing("a vote"))
}

pub fn append_to_pb(
    stream: u64,
    open: Option<pb::AppendOpen>,
    request: &AppendEntriesRequest<Mainstem>,
) -> (pb::Append, usize) {
    let entries: Vec<_> = request.entries.iter().map(entry_to_pb).collect();
    let bytes = entries
        .iter()
        .map(|e| {
            ENTRY_OVERHEAD
                + match &e.payload {
                    Some(pb::log_entry::Payload::Command(raw)) => raw.len(),
                    Some(pb::log_entry::Payload::Membership(m)) => 16 * (m.replicas.len() + 1) * (m.configs.len() + 1),
                    Some(pb::log_entry::Payload::Blank(_)) | None => 0,
                }
        })
        .sum::<usize>();
    let append = pb::Append {
        stream,
        open,
        vote: Some(vote_to_pb(&request.vote)),
        prev: request.prev_log_id.as_ref().map(log_id_to_pb),
        commit: request.leader_commit.as_ref().map(log_id_to_pb),
        entries,
    };
    (append, bytes + 128)
}

/// Commands below this size are copied out of the session's receive buffer.
const DETACHED_BYTES_MAX: usize = 64 << 10;

/// The caches of entries and batches count only a command's own size, so it must not keep a much larger buffer alive.
fn detach(mut entry: pb::LogEntry) -> pb::LogEntry {
    if let Some(pb::log_entry::Payload::Command(command)) = &mut entry.payload
        && command.len() < DETACHED_BYTES_MAX
    {
        *command = bytes::Bytes::copy_from_slice(command);
    }
    entry
}

pub fn append_from_pb(append: pb::Append) -> io::Result<AppendEntriesRequest<Mainstem>> {
    Ok(AppendEntriesRequest {
        vote: vote(append.vote.as_ref())?,
        prev_log_id: append.prev.as_ref().map(log_id_from_pb),
        entries: append
            .entries
            .into_iter()
            .map(detach)
            .map(entry_from_pb)
            .collect::<io::Result<_>>()?,
        leader_commit: append.commit.as_ref().map(log_id_from_pb),
    })
}

pub fn appended_to_pb(result: &StreamAppendResult<Mainstem>) -> pb::appended::Result {
    match result {
        Ok(last) => pb::appended::Result::Matched(pb::Matched {
            last: last.as_ref().map(log_id_to_pb),
        }),
        Err(StreamAppendError::Conflict(at)) => pb::appended::Result::Conflict(log_id_to_pb(at)),
        Err(StreamAppendError::HigherVote(vote)) => pb::appended::Result::HigherVote(vote_to_pb(vote)),
    }
}

/// Converts a response, or returns the peer's error message.
pub fn appended_from_pb(result: Option<pb::appended::Result>) -> Result<StreamAppendResult<Mainstem>, SessionError> {
    match result {
        Some(pb::appended::Result::Matched(m)) => Ok(Ok(m.last.as_ref().map(log_id_from_pb))),
        Some(pb::appended::Result::Conflict(at)) => Ok(Err(StreamAppendError::Conflict(log_id_from_pb(&at)))),
        Some(pb::appended::Result::HigherVote(vote)) => Ok(Err(StreamAppendError::HigherVote(vote_from_pb(&vote)))),
        Some(pb::appended::Result::Error(text)) => Err(SessionError::Remote(text)),
        None => Err(SessionError::UnknownResponse),
    }
}

pub fn vote_request_from_pb(call: &pb::VoteCall) -> io::Result<VoteRequest<Mainstem>> {
    Ok(VoteRequest {
        vote: vote(call.vote.as_ref())?,
        last_log_id: call.last.as_ref().map(log_id_from_pb),
        leadership_transfer: call.leadership_transfer,
    })
}

pub fn vote_response_to_pb(response: &VoteResponse<Mainstem>) -> pb::VoteAnswer {
    pb::VoteAnswer {
        vote: Some(vote_to_pb(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(log_id_to_pb),
    }
}

pub fn vote_response_from_pb(response: &pb::VoteAnswer) -> io::Result<VoteResponse<Mainstem>> {
    Ok(VoteResponse::new(
        vote(response.vote.as_ref())?,
        response.last.as_ref().map(log_id_from_pb),
        response.granted,
    ))
}

pub fn heartbeat_from_pb(call: &pb::Heartbeat) -> io::Result<AppendEntriesRequest<Mainstem>> {
    Ok(AppendEntriesRequest {
        vote: vote(call.vote.as_ref())?,
        prev_log_id: call.prev.as_ref().map(log_id_from_pb),
        entries: Vec::new(),
        leader_commit: call.commit.as_ref().map(log_id_from_pb),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_entry_releases_the_receive_buffer() {
        let buffer = bytes::Bytes::from(vec![7; 1 << 20]);
        let entry = pb::LogEntry {
            id: Some(Default::default()),
            payload: Some(pb::log_entry::Payload::Command(buffer.slice(..100))),
        };
        let append = pb::Append {
            vote: Some(Default::default()),
            entries: vec![entry],
            ..Default::default()
        };
        let request = append_from_pb(append).expect("a valid request");
        assert!(request.entries.len() == 1 && buffer.is_unique());
    }
}
