//! The queue of audit events that are not yet in the audit stream.
//!
//! An event is queued by the log entry that makes the change, so no change is committed without its event, even while
//! the audit stream has no quorum. The catalog leader copies events to the stream and then trims the queue.
//!
//! | Queued events | Effect |
//! |---|---|
//! | 5,000 | Events without a caller are rejected. Anyone can cause denials, so their counts must not fill the queue. |
//! | 10,000 | Changes fail with `AUDIT_BACKLOG`, unless they only revoke access or a recovery may need them. |
//! | 11,000 | The events of exempt changes are dropped. The next trim queues `audit.overflow` with their number. |

mod describe;
mod stream;

use std::collections::BTreeMap;
use std::sync::Arc;

use mainstem_protocol::feature::Feature;
use prost::Message;

use super::access::only_revokes;
use super::commit::{Applied, Commit};
use super::shared_map::SharedMap;
use super::{MetaMachine, MetaOutcome, MetaRejection};
use crate::machine::LoadError;
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::Revision;
use crate::model::access::{SYSTEM_NAMESPACE, contains_key};
use crate::model::limits::{AUDIT_EVENT_BYTES_MAX, AUDIT_PENDING_MAX};
use crate::wire::internal::v1::{self as pb, meta_command::Op};
use describe::describe;
pub(super) use stream::check_protection;
pub use stream::{audit_replicas_due, protected_namespace};

/// Maximum number of events in one `RecordAudit` command.
pub const AUDIT_BATCH_MAX: usize = 100;
/// Maximum number of events that one `TrimAudit` command deletes.
pub const AUDIT_TRIM_MAX: usize = 1_000;
/// Capacity beyond the queue's limit, for the commands that are never rejected. Further events are only counted.
pub const AUDIT_RESERVE: usize = 1_000;
/// Maximum length of an event's target, of each field of its actor, and of the name of a detail.
const TEXT_BYTES_MAX: usize = 512;
const ACTION_BYTES_MAX: usize = 64;
const DETAILS_MAX: usize = 16;
const ELLIPSIS: &str = "...";

/// An immutable snapshot of the queued audit events.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AuditQueue {
    record: pb::AuditRecord,
    events: SharedMap<u64, Arc<pb::AuditEvent>>,
}

impl AuditQueue {
    pub fn len(&self) -> usize {
        self.events.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<pb::AuditEvent>> {
        self.events.iter().map(|(_, event)| event)
    }

    pub(super) fn load_record(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        self.record = pb::AuditRecord::decode(bytes).map_err(|error| LoadError::new("the audit queue", error))?;
        Ok(())
    }

    pub(super) fn load_event(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let event = pb::AuditEvent::decode(bytes).map_err(|error| LoadError::new("an audit event", error))?;
        self.events.insert(event.id, Arc::new(event));
        Ok(())
    }

    fn backlog(&self) -> MetaRejection {
        MetaRejection::AuditBacklog {
            pending: self.len() as u64,
        }
    }

    /// Queues the event of a command that has produced `revision`.
    fn push(
        &mut self,
        sink: &mut dyn ShardSink,
        revision: Revision,
        command: &pb::MetaCommand,
        event: &pb::AuditEvent,
    ) {
        if self.len() >= AUDIT_PENDING_MAX + AUDIT_RESERVE {
            self.record.dropped += 1;
        } else {
            let event = bounded_event(&pb::AuditEvent {
                actor: event.actor.clone().or_else(|| command.by.clone()),
                ..event.clone()
            });
            self.record.last_id += 1;
            let event = pb::AuditEvent {
                id: self.record.last_id,
                time_us: command.time_us,
                revision: revision.get(),
                ..event
            };
            sink.put_meta(MetaKind::AuditEvent, &event.id.to_be_bytes(), &event.encode_to_vec());
            self.events.insert(event.id, Arc::new(event));
        }
        sink.put_meta(MetaKind::Audit, b"", &self.record.encode_to_vec());
    }

    /// Deletes events up to the ID `upto`. Returns and resets the number of events that did not fit into the queue.
    fn trim(&mut self, sink: &mut dyn ShardSink, upto: u64) -> u64 {
        let ids = self.iter().map(|event| event.id);
        let ids: Vec<u64> = ids.take_while(|id| *id <= upto).take(AUDIT_TRIM_MAX).collect();
        for id in ids {
            self.events.remove(&id);
            sink.drop_meta(MetaKind::AuditEvent, &id.to_be_bytes());
        }
        std::mem::take(&mut self.record.dropped)
    }

    /// Skips `count` event IDs after a rescue, because lost log entries may have assigned them.
    pub(super) fn skip_ids(&mut self, sink: &mut dyn ShardSink, count: u64) {
        self.record.last_id += count;
        sink.put_meta(MetaKind::Audit, b"", &self.record.encode_to_vec());
    }
}

/// Returns at most `max` bytes of a text, or a placeholder if the text contains an API key.
fn clipped(text: &str, max: usize) -> String {
    let text = if contains_key(text) { "<redacted>" } else { text };
    if text.len() <= max {
        return text.to_owned();
    }
    let end = text.floor_char_boundary(max.saturating_sub(ELLIPSIS.len()));
    format!("{}{ELLIPSIS}", &text[..end])
}

/// Truncates the fields of an event to their limits, and removes API keys from them.
pub fn bounded_event(event: &pb::AuditEvent) -> pb::AuditEvent {
    let short = |text: &str| clipped(text, TEXT_BYTES_MAX);
    // Take the shortest details first and share the remaining space equally, so that only long details are truncated.
    let mut by_length: Vec<_> = event.details.iter().take(DETAILS_MAX).collect();
    by_length.sort_by_key(|(_, value)| value.len());
    let (mut details, mut space) = (BTreeMap::new(), AUDIT_EVENT_BYTES_MAX);
    for (done, (name, value)) in by_length.iter().enumerate() {
        let name = clipped(name, ACTION_BYTES_MAX);
        let share = space / (by_length.len() - done);
        let value = clipped(value, share.saturating_sub(name.len()));
        space = space.saturating_sub(name.len() + value.len());
        details.insert(name, value);
    }
    pb::AuditEvent {
        actor: event.actor.as_ref().map(|actor| pb::Actor {
            user: short(&actor.user),
            credential_id: short(&actor.credential_id),
            address: short(&actor.address),
            node: short(&actor.node),
            token_subject: short(&actor.token_subject),
            email: short(&actor.email),
        }),
        action: event.action.clone(),
        namespace: short(&event.namespace),
        target: short(&event.target),
        details,
        ..pb::AuditEvent::default()
    }
}

pub(super) fn check_events(events: &[pb::AuditEvent]) -> Result<(), MetaRejection> {
    let bad = |why: String| Err(MetaRejection::BadChange { why });
    if events.len() > AUDIT_BATCH_MAX {
        return bad(format!("a command can record at most {AUDIT_BATCH_MAX} audit events"));
    }
    let is_token =
        |token: &str| !token.is_empty() && token.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    let is_action = |action: &str| action.len() <= ACTION_BYTES_MAX && action.split('.').all(is_token);
    if events.iter().any(|event| !is_action(&event.action)) {
        return bad("the action of an audit event must consist of lower-case tokens separated by dots".into());
    }
    Ok(())
}

/// Returns whether a command may be needed to bring the audit stream back, or to keep other streams available.
fn helps_recovery(op: &Op) -> bool {
    matches!(
        op,
        Op::JoinNode(_)
            | Op::DrainNode(_)
            | Op::UndrainNode(_)
            | Op::RemoveNode(_)
            | Op::RemoveLostNodes(_)
            | Op::RecoverGroups(_)
            | Op::PlanReplicaChange(_)
            | Op::UpdateSettings(_)
            | Op::SetClusterVersion(_)
            | Op::SetCopy(_)
            | Op::RecoverAdmin(_)
            | Op::CarryUsers(_)
            | Op::Rescued(_)
    ) || matches!(op, Op::UpdateStream(update) if update.namespace == SYSTEM_NAMESPACE || update.lower_until_us.is_some())
        || matches!(op, Op::RemoveStream(remove) if remove.namespace == SYSTEM_NAMESPACE)
}

impl MetaMachine {
    /// Applies a command, and queues its audit event if the command changed the catalog.
    pub(super) fn apply_audited(
        &mut self,
        sink: &mut dyn ShardSink,
        command: &pb::MetaCommand,
        op: &Op,
    ) -> Result<MetaOutcome, MetaRejection> {
        // These commands are run from a node's console, so they have no authenticated caller.
        let is_local = matches!(op, Op::InitCluster(_) | Op::RecoverAdmin(_) | Op::Rescued(_));
        // A node joins with the cluster token instead of a user's credential.
        let is_join = matches!(op, Op::JoinNode(_)) && self.cluster.has(Feature::AuditedJoins);
        let may_start_auditing = matches!(op, Op::InitCluster(_) | Op::SetAccessMode(_));
        let is_audited =
            (command.by.is_some() || is_local || is_join) && (self.access.view().is_audited() || may_start_auditing);
        let event = if is_audited {
            describe(&self.nodes, &self.streams, &self.access, op)
        } else {
            None
        };
        if event.is_some() && self.audit.len() >= AUDIT_PENDING_MAX && !only_revokes(op) && !helps_recovery(op) {
            return Err(self.audit.backlog());
        }
        let before = self.cluster.revision();
        let applied = self.apply_op(sink, command, op)?;
        let outcome = self.commit(sink, applied);
        if let Some(event) = event.filter(|_| self.cluster.revision() != before && self.access.view().is_audited()) {
            Arc::make_mut(&mut self.audit).push(sink, self.cluster.revision(), command, &event);
        }
        Ok(outcome)
    }

    pub(super) fn record_audit(
        &mut self,
        sink: &mut dyn ShardSink,
        command: &pb::MetaCommand,
        record: &pb::RecordAudit,
    ) -> Applied {
        if self.access.view().is_audited() && !record.events.is_empty() {
            // The nodes' own events count denied requests, which anyone can cause. They must not block changes.
            let limit = AUDIT_PENDING_MAX / if command.by.is_some() { 1 } else { 2 };
            if self.audit.len() + record.events.len() > limit {
                return Err(self.audit.backlog());
            }
            self.raise_revision(sink);
            for event in &record.events {
                Arc::make_mut(&mut self.audit).push(sink, self.cluster.revision(), command, event);
            }
        }
        Ok(Commit::Done(self.access.outcome(pb::AccessChange::default())))
    }

    /// Deletes the events up to the ID `upto`, which are in the audit stream.
    pub(super) fn trim_audit(&mut self, sink: &mut dyn ShardSink, command: &pb::MetaCommand, upto: u64) -> Applied {
        if self.audit.iter().next().is_some_and(|oldest| oldest.id <= upto) {
            let dropped = Arc::make_mut(&mut self.audit).trim(sink, upto);
            self.raise_revision(sink);
            if dropped > 0 {
                let event = describe::event("audit.overflow", "", "", [("dropped_events", dropped.to_string())]);
                Arc::make_mut(&mut self.audit).push(sink, self.cluster.revision(), command, &event);
            }
        }
        Ok(Commit::Done(self.access.outcome(pb::AccessChange::default())))
    }
}
