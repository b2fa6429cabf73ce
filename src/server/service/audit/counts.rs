//! Writes this node's denials and failed authentications to the audit stream, as a bounded number of counts per minute.

use std::cmp::Reverse;
use std::time::Duration;

use super::event::{Event, Kind};
use super::{AuditLog, Retries, store};
use crate::access::{AuthenticationFailure, DenialCounts};
use crate::wire::access::action_name;
use crate::wire::v1;

/// Minimum time between two writes of a node.
pub(super) const WRITE_INTERVAL: Duration = Duration::from_secs(60);
/// Interval at which a node checks for new counts, once `WRITE_INTERVAL` has passed.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of denial events with one outcome in one write. One further event has the total of the rest.
const DENIAL_EVENTS_MAX: usize = 50;
/// The same limit for failed authentications.
const FAILURE_EVENTS_MAX: usize = 10;
/// The detail of an event that has the total of the counts beyond a limit.
const REMAINDER: &str = "all other requests";

fn denial_events(counts: DenialCounts, outcome: &str, now_us: u64) -> Vec<Event> {
    let mut denials = counts.denials;
    denials.sort_by_key(|denial| Reverse(denial.count));
    let rest = denials.split_off(denials.len().min(DENIAL_EVENTS_MAX));
    let event_of = |denial: v1::Denial| {
        let action = denial.grant.as_ref().map_or("admin".to_owned(), |grant| {
            grant.actions().map(action_name).collect::<Vec<_>>().join(",")
        });
        let mut event = Event::new(Kind::Denied, denial.last_us, &action, outcome);
        event.user = denial.user;
        event.count = Some(denial.count);
        if let Some(grant) = denial.grant {
            event.target = format!("{}/{}", grant.namespace, grant.stream);
            event.subjects = grant.subjects;
        }
        event
    };
    let mut events: Vec<Event> = denials.into_iter().map(event_of).collect();
    let rest = counts.unlisted + rest.iter().map(|denial| denial.count).sum::<u64>();
    events.extend(remainder(Event::new(Kind::Denied, now_us, "other", outcome), rest));
    events
}

fn failure_events(mut failures: Vec<AuthenticationFailure>, now_us: u64) -> Vec<Event> {
    let new_event = |time_us| Event::new(Kind::Unauthenticated, time_us, "authenticate", "denied");
    failures.sort_by_key(|failure| Reverse(failure.count));
    let rest = failures.split_off(failures.len().min(FAILURE_EVENTS_MAX));
    let event_of = |failure: AuthenticationFailure| {
        let mut event = new_event(failure.last_us);
        event.address = failure.peer.map(|peer| peer.to_string()).unwrap_or_default();
        event.detail = failure.cause.to_owned();
        event.count = Some(failure.count);
        event
    };
    let mut events: Vec<Event> = failures.into_iter().map(event_of).collect();
    events.extend(remainder(
        new_event(now_us),
        rest.iter().map(|failure| failure.count).sum(),
    ));
    events
}

pub(super) fn remainder(mut event: Event, count: u64) -> Option<Event> {
    event.detail = REMAINDER.to_owned();
    event.count = Some(count);
    (count > 0).then_some(event)
}

impl AuditLog {
    /// Writes the counts whenever there are any, but at most once per `WRITE_INTERVAL`. While a write is being retried,
    /// new counts accumulate in the denial table, which is bounded.
    pub(super) async fn write_counts(&self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let events = self.drain_counts();
            if events.is_empty() {
                continue;
            }
            let mut retries = Retries::new("cannot write denials to the audit stream");
            while let Err(error) = store::append(&self.broker, &events, None).await {
                retries.wait_after(&error).await;
            }
            tokio::time::sleep(WRITE_INTERVAL - POLL_INTERVAL).await;
        }
    }

    /// Converts the counts since the previous call to events, each with a message ID that deduplicates retries.
    fn drain_counts(&self) -> Vec<(String, Event)> {
        let now_us = self.broker.clock().now_us();
        let mut events = denial_events(self.denials.drain(true), "denied", now_us);
        events.extend(denial_events(self.denials.drain(false), "allowed", now_us));
        events.extend(failure_events(self.denials.drain_failures(), now_us));
        if !self.control.view().access().is_audited() {
            return Vec::new();
        }
        self.identify(events)
    }

    /// Gives each count this node's name and a message ID.
    pub(super) fn identify(&self, events: Vec<Event>) -> Vec<(String, Event)> {
        let identify = |mut event: Event| {
            event.node.clone_from(&self.node_name);
            (format!("count-{}", uuid::Uuid::now_v7().simple()), event)
        };
        events.into_iter().map(identify).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_bounded_and_keep_the_total() {
        let denial = |count| v1::Denial {
            user: format!("user-{count}"),
            count,
            ..v1::Denial::default()
        };
        let counts = DenialCounts {
            denials: (1..=1_000).map(denial).collect(),
            unlisted: 7,
        };
        let events = denial_events(counts, "denied", 1);
        assert_eq!(events.len(), DENIAL_EVENTS_MAX + 1);
        assert_eq!(events[0].user, "user-1000");
        assert_eq!(events.iter().filter_map(|event| event.count).sum::<u64>(), 500_507);
    }
}
