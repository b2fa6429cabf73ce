//! Moves change events from the catalog's queue into the audit stream, each exactly once.
//!
//! The catalog leader appends a batch of events and then trims them from the queue. If it fails in between, the next
//! leader finds the stream's newest event still in the queue, and only trims. Each append is conditional on that newest
//! event, so a former leader that is still running cannot append a batch again. Unlike deduplication by message ID,
//! this works after an outage of any length.

use std::time::Duration;

use tokio::sync::watch;

use super::event::{Event, Kind};
use super::store::{self, WriteError};
use super::{AuditLog, Retries};
use crate::model::Revision;
use crate::wire::internal as pb;

/// Maximum number of events in one append.
const BATCH_EVENTS_MAX: usize = 256;
/// Interval at which a node checks whether it has become the catalog leader, which is not a change of the catalog.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The key in a queued event's details that holds its outcome. Without it, the event describes a committed change.
const OUTCOME: &str = "outcome";
/// The key in a queued event's details that holds free text.
const DETAIL: &str = "detail";

/// Builds the event for a change outside the catalog, which is recorded before its result is known.
pub(super) fn requested(action: &str, target: &str, detail: String) -> pb::AuditEvent {
    let (namespace, target) = target.split_once('/').unwrap_or(("", target));
    let details = [
        (OUTCOME.to_owned(), "requested".to_owned()),
        (DETAIL.to_owned(), detail),
    ];
    pb::AuditEvent {
        action: action.to_owned(),
        namespace: namespace.to_owned(),
        target: target.to_owned(),
        details: details.into(),
        ..pb::AuditEvent::default()
    }
}

/// Identifies a queued event. The time is included because a catalog that is restored from a backup reuses IDs.
fn message_id(event: &pb::AuditEvent) -> String {
    format!("change-{}-{}", event.id, event.time_us)
}

fn event_of(queued: &pb::AuditEvent) -> Event {
    let outcome = queued.details.get(OUTCOME).map_or("ok", String::as_str);
    let mut event = Event::new(Kind::Change, queued.time_us, &queued.action, outcome);
    event.id = Some(queued.id);
    event.set_actor(queued.actor.clone().unwrap_or_default());
    let parts = [queued.namespace.as_str(), queued.target.as_str()];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    event.target = parts.join("/");
    let details = queued.details.iter().filter_map(|(key, value)| match key.as_str() {
        OUTCOME => None,
        DETAIL => Some(value.clone()),
        _ => Some(format!("{key}: {value}")),
    });
    event.detail = details.collect::<Vec<_>>().join("; ");
    event
}

impl AuditLog {
    /// Waits until this node leads the catalog and `has_work` returns `true`.
    async fn leader_has_work(&self, changes: &mut watch::Receiver<Revision>, has_work: impl Fn() -> bool) {
        loop {
            changes.borrow_and_update();
            if !has_work() {
                if changes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            } else if self.control.leads_meta() {
                return;
            } else {
                tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
            }
        }
    }

    /// Creates a system stream and adjusts its replicas while this node leads the catalog. This is separate from
    /// writing, because the stream accepts events even if its replicas cannot be changed.
    pub(super) async fn maintain_stream(&self, name: &str, is_needed: impl Fn() -> bool) {
        let view = self.control.view();
        let (mut changes, mut retries) = (view.watch(), Retries::new("cannot set up a system stream"));
        loop {
            self.leader_has_work(&mut changes, &is_needed).await;
            match self.control.streams().ensure_system_stream(name).await {
                Ok(_) => {
                    retries.reset();
                    tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
                }
                Err(error) => retries.wait_after(&error.into()).await,
            }
        }
    }

    /// Empties the catalog's queue into the stream while this node leads the catalog.
    pub(super) async fn write_changes(&self) {
        let view = self.control.view();
        let (mut changes, mut retries) = (view.watch(), Retries::new("cannot write changes to the audit stream"));
        loop {
            self.leader_has_work(&mut changes, || view.pending_audit_count() > 0)
                .await;
            match self.move_batch().await {
                Ok(()) => retries.reset(),
                Err(error) => retries.wait_after(&error).await,
            }
        }
    }

    async fn move_batch(&self) -> Result<(), WriteError> {
        let last = store::last_change(&self.broker).await?;
        // Read the queue after the stream, and after a barrier. A stale queue could hold events that precede `last`
        // without holding `last` itself.
        self.control.catch_up().await?;
        let queued = self.control.view().pending_audit_events(BATCH_EVENTS_MAX);
        let Some(newest) = queued.last() else {
            return Ok(());
        };
        // Nothing is appended until the previous batch has been trimmed, so stored events are among the first in the
        // queue.
        let stored = queued.iter().find(|event| Some(message_id(event)) == last.message_id);
        if stored.is_none() {
            let events: Vec<_> = queued
                .iter()
                .map(|event| (message_id(event), event_of(event)))
                .collect();
            store::append(&self.broker, &events, Some(&last)).await?;
        }
        Ok(self.control.access().trim_audit(stored.unwrap_or(newest).id).await?)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn recorded_change_keeps_its_target_and_outcome() {
        let queued = pb::AuditEvent {
            id: 7,
            time_us: 1_500_000,
            actor: Some(pb::Actor {
                user: "anna".into(),
                credential_id: "k7f3q9".into(),
                ..pb::Actor::default()
            }),
            ..requested("consumer.reset", "default/orders/billing", "to \"start\"\n".into())
        };
        let event = event_of(&queued);
        assert_eq!(event.subject(), "audit.change.consumer.reset");
        let expected = serde_json::json!({
            "time": "1970-01-01T00:00:01.500000Z",
            "time_us": 1_500_000,
            "type": "change",
            "id": 7,
            "user": "anna",
            "credential": "k7f3q9",
            "action": "consumer.reset",
            "target": "default/orders/billing",
            "detail": "to \"start\"\n",
            "outcome": "requested",
        });
        assert_eq!(serde_json::to_value(&event).unwrap(), expected);
    }
}
