//! Converts between openraft's messages and `peer.proto`. Entry payloads are shared or sliced, never re-encoded.

use std::io;

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, VoteRequest, VoteResponse};

use super::error::SessionError;
use crate::codec::{entry_from_pb, entry_to_pb, log_id_from_pb, log_id_to_pb, vote_from_pb, vote_to_pb};
use crate::types::{LogId, Mainstem, Vote};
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

pub fn appended_to_pb(result: &AppendResult<Mainstem>) -> pb::appended::Result {
    match result {
        Ok(last) => pb::appended::Result::Matched(pb::Matched {
            last: last.as_ref().map(log_id_to_pb),
        }),
        Err(AppendError::Conflict { log_id, hint: _ }) => pb::appended::Result::Conflict(log_id_to_pb(log_id)),
        Err(AppendError::HigherVote(vote)) => pb::appended::Result::HigherVote(vote_to_pb(vote)),
    }
}

/// The protocol carries no hint, so the leader searches for the end of the common log.
pub fn conflict(log_id: LogId) -> AppendError<Mainstem> {
    AppendError::Conflict { log_id, hint: None }
}

/// Converts a response, or returns the peer's error message.
pub fn appended_from_pb(result: Option<pb::appended::Result>) -> Result<AppendResult<Mainstem>, SessionError> {
    match result {
        Some(pb::appended::Result::Matched(m)) => Ok(Ok(m.last.as_ref().map(log_id_from_pb))),
        Some(pb::appended::Result::Conflict(at)) => Ok(Err(conflict(log_id_from_pb(&at)))),
        Some(pb::appended::Result::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_from_pb(&vote)))),
        Some(pb::appended::Result::Error(text)) => Err(SessionError::Remote(text)),
        None => Err(SessionError::UnknownResponse),
    }
}

/// Converts a vote request to a replica whose vote is `own`. The target of a leadership transfer campaigns in the term after
/// that of the leader which authorised it, so a delayed transfer does not override the lease of a later leader.
pub fn vote_request_from_pb(call: &pb::VoteCall, own: Vote) -> io::Result<VoteRequest<Mainstem>> {
    let vote = vote(call.vote.as_ref())?;
    let is_authorised = call.leadership_transfer && vote.leader_id.term.checked_sub(1) == Some(own.leader_id.term);
    Ok(VoteRequest {
        vote,
        last_log_id: call.last.as_ref().map(log_id_from_pb),
        leadership_transfer_from: is_authorised.then_some(own),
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
    fn transfer_overrides_only_the_lease_of_the_previous_term() {
        let authority = |leadership_transfer, own_term| {
            let call = pb::VoteCall {
                vote: Some(vote_to_pb(&Vote::new(5, 2))),
                leadership_transfer,
                ..Default::default()
            };
            let request = vote_request_from_pb(&call, Vote::new_committed(own_term, 1));
            request.expect("a valid request").leadership_transfer_from
        };
        assert_eq!(authority(true, 4), Some(Vote::new_committed(4, 1)));
        assert_eq!([authority(false, 4), authority(true, 5)], [None, None]);
    }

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
