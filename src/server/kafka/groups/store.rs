//! Stores each group as the last message of its subject.

use std::fmt::Display;

use prost::Message;

use super::state::Group;
use super::subscriptions;
use crate::base::reason;
use crate::error::{Code, Error, Result};
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::instruction::TTL;
use crate::service::{RequestContext, Service, ServiceError};
use crate::wire::kafka::{GROUPS_STREAM, keyed_subject};
use crate::wire::{internal as pb, v1};

/// Lifetime of the record of a group without members. Its offsets do not expire.
const EMPTY_TTL: &str = "1d";

pub fn subject(namespace: &str, id: &str) -> String {
    keyed_subject(&format!("{GROUPS_STREAM}.{namespace}"), id.as_bytes())
}

fn unavailable(error: ServiceError) -> Error {
    Error::new(
        Code::NotCoordinator,
        format!("cannot access the stream of the groups: {}", error.message),
    )
}

fn decode(stored: v1::StoredMessage) -> Result<pb::KafkaGroup> {
    let invalid = |why: &dyn Display| Error::new(Code::UnknownServerError, format!("a stored group is invalid: {why}"));
    let record = pb::KafkaGroup::decode(stored.message.unwrap_or_default().payload).map_err(|error| invalid(&error))?;
    subscriptions::expand(record).ok_or_else(|| invalid(&"a member has the topics of an unknown member"))
}

/// Returns the revision and the record, or their defaults for an unknown group.
pub async fn load(service: &Service, subject: &str) -> Result<(u64, pb::KafkaGroup)> {
    let by = v1::get_request::By::LastBySubject(v1::GetLastBySubject {
        subject: subject.to_owned(),
    });
    let request = v1::GetRequest {
        namespace: SYSTEM_NAMESPACE.into(),
        stream: GROUPS_STREAM.into(),
        by: Some(by),
        ..Default::default()
    };
    let stored = match service.read.get(&RequestContext::system(), request).await {
        Err(error) if error.reason == reason::NO_MESSAGE => return Ok(Default::default()),
        found => found.map_err(unavailable)?.0.message.unwrap_or_default(),
    };
    Ok((stored.sequence, decode(stored)?))
}

/// Replaces the revision that the group was loaded with, and returns the new one.
pub async fn save(service: &Service, subject: &str, group: &Group) -> Result<u64> {
    let ttl = group.record.members.is_empty().then(|| v1::Header {
        name: TTL.into(),
        value: EMPTY_TTL.into(),
    });
    let payload = if group.shares_subscriptions {
        subscriptions::share(&group.record).encode_to_vec()
    } else {
        group.record.encode_to_vec()
    };
    let message = v1::Message {
        subject: subject.to_owned(),
        payload: payload.into(),
        headers: Vec::from_iter(ttl),
        ..Default::default()
    };
    let subject = Some(v1::SubjectExpectation {
        subject: subject.to_owned(),
        last_sequence: group.revision,
    });
    let request = v1::PublishRequest {
        namespace: SYSTEM_NAMESPACE.into(),
        stream: GROUPS_STREAM.into(),
        messages: vec![message],
        expect: Some(v1::Expectation {
            subject,
            ..Default::default()
        }),
        ..Default::default()
    };
    let stored = service
        .publish
        .publish(&RequestContext::system(), request)
        .await
        .map_err(unavailable)?;
    Ok(stored.acks.first().map_or(0, |ack| ack.sequence))
}

/// Calls `each` with the groups of a namespace. A group that changes during the call can occur twice.
pub async fn visit(service: &Service, namespace: &str, mut each: impl FnMut(pb::KafkaGroup)) -> Result<()> {
    let mut request = v1::FetchRequest {
        namespace: SYSTEM_NAMESPACE.into(),
        stream: GROUPS_STREAM.into(),
        filters: vec![format!("{GROUPS_STREAM}.{namespace}.>")],
        ..Default::default()
    };
    loop {
        let (page, _memory) = service
            .read
            .fetch(&RequestContext::system(), request.clone())
            .await
            .map_err(unavailable)?;
        for stored in page.messages {
            each(decode(stored)?);
        }
        if page.caught_up {
            return Ok(());
        }
        request.start = Some(v1::StartPosition {
            at: Some(v1::start_position::At::Cursor(page.cursor)),
        });
    }
}
