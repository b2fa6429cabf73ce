//! A waiting pull request.
//!
//! `max_waiting` applies to each node, credential, priority and overflow threshold. A pull with an outdated pin ID, or
//! without a group, fails immediately.
//!
//! The ack subject counts towards `max_bytes`. It is about 25 bytes longer than in nats-server, so fewer messages may
//! fit, and the first message may exceed the limit by those bytes.

use std::time::Duration;

use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use crate::bus::{Bus, Publisher};
use crate::headers::HeaderBlock;
use crate::jetstream::Upstream;
use crate::jetstream::consumer_config::{ConsumerConfig, PriorityPolicy};
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{Unknown, parse, reject_unknown};

/// Bounds the work that a client can cause with a tiny heartbeat interval.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(10);
const PRIORITY_MAX: u32 = 9;

#[derive(Default, Deserialize)]
#[serde(default)]
struct PullRequest {
    batch: u64,
    max_bytes: Option<u64>,
    expires: i64,
    idle_heartbeat: u64,
    no_wait: bool,
    group: String,
    id: Option<String>,
    priority: u32,
    min_pending: u64,
    min_ack_pending: u64,
    #[serde(flatten)]
    unknown: Unknown,
}

/// The settings by which the leader chooses between the requests of a priority group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::jetstream) struct Rank {
    pub priority: u32,
    pub min_pending: u64,
    pub min_ack_pending: u64,
}

/// A timer that fires after an interval without messages.
pub(super) struct Heartbeat {
    interval: Duration,
    pub due: Option<Instant>,
}

impl Heartbeat {
    /// An interval of 0 disables the timer.
    pub fn new(interval_ns: u64) -> Self {
        let interval = Duration::from_nanos(interval_ns).max(HEARTBEAT_INTERVAL_MIN);
        Self {
            interval,
            due: (interval_ns > 0).then(|| Instant::now() + interval),
        }
    }

    pub fn reset(&mut self, now: Instant) {
        self.due = self.due.map(|_| now + self.interval);
    }

    pub fn fire(&mut self, now: Instant) -> bool {
        let is_due = self.due.is_some_and(|due| due <= now);
        if is_due {
            self.reset(now);
        }
        is_due
    }
}

pub(in crate::jetstream) struct Pull {
    pub reply: String,
    /// See [`Bus::inbox_filter`].
    inbox: String,
    pub no_wait: bool,
    /// The messages and bytes that may still be sent.
    pub messages: u64,
    pub bytes: Option<u64>,
    pub deadline: Option<Instant>,
    pub(super) heartbeat: Heartbeat,
    pub has_received: bool,
    /// A request whose client reads slowly is skipped, so that it does not delay the others.
    pub publisher: Publisher,
    /// The consumer existed after this request arrived.
    pub is_established: bool,
    /// The request's claim was waiting at the leader when it failed.
    pub has_waited: bool,
    /// Takes the request back after a region failover. `None` for a request that is part of an ack.
    pub upstream: Option<Upstream>,
    /// Records the deliveries for the list of clients.
    pub held: Option<std::sync::Arc<crate::service::HeldMessages>>,
    expires_ns: u64,
    group: String,
    pub rank: Rank,
    /// The ID of the client's pin, or 0 if it has none.
    pub pin: u64,
}

impl Pull {
    pub fn parse(reply: String, inbox: String, body: &[u8]) -> ApiResult<Self> {
        let request = match serde_json::from_slice(body) {
            Ok(batch) => PullRequest {
                batch,
                ..PullRequest::default()
            },
            Err(_) => parse(body)?,
        };
        reject_unknown(&request.unknown, ApiError::bad_request)?;
        // A client whose own timeout has almost passed can send a negative duration.
        let expires_ns = u64::try_from(request.expires).unwrap_or(1);
        if request.idle_heartbeat > expires_ns / 2 {
            return Err(ApiError::bad_request("heartbeat value too large"));
        }
        if request.priority > PRIORITY_MAX {
            return Err(ApiError::bad_request(format!("priority must be 0 to {PRIORITY_MAX}")));
        }
        Ok(Self {
            reply,
            inbox,
            no_wait: request.no_wait,
            messages: request.batch.max(1),
            bytes: request.max_bytes,
            deadline: (expires_ns > 0).then(|| Instant::now() + Duration::from_nanos(expires_ns)),
            heartbeat: Heartbeat::new(request.idle_heartbeat),
            has_received: false,
            publisher: Publisher::default(),
            is_established: false,
            has_waited: false,
            upstream: None,
            held: None,
            expires_ns,
            group: request.group,
            rank: Rank {
                priority: request.priority,
                min_pending: request.min_pending,
                min_ack_pending: request.min_ack_pending,
            },
            // No pin has the highest ID.
            pin: request.id.map_or(0, |id| id.parse().unwrap_or(u64::MAX)),
        })
    }

    /// Returns the body of a request for the remaining messages, bytes and time.
    pub fn remainder(&self) -> Vec<u8> {
        // An expired request keeps 1 ns, because 0 disables the expiry.
        let expires = self.deadline.map_or(0, |deadline| {
            deadline.saturating_duration_since(Instant::now()).as_nanos().max(1) as u64
        });
        let heartbeat = self
            .heartbeat
            .due
            .map_or(0, |_| self.heartbeat.interval.as_nanos() as u64);
        let request = json!({
            "batch": self.messages,
            "max_bytes": self.bytes,
            "expires": expires,
            "idle_heartbeat": heartbeat.min(expires / 2),
            "no_wait": self.no_wait,
            "group": self.group,
            "id": (self.pin != 0).then(|| self.pin.to_string()),
            "priority": self.rank.priority,
            "min_pending": self.rank.min_pending,
            "min_ack_pending": self.rank.min_ack_pending,
        });
        request.to_string().into_bytes()
    }

    /// Returns `true` if the request may follow a region failover. A request without a deadline must have reached an
    /// active consumer, so that it cannot circulate forever while the clusters disagree about the writer.
    pub fn may_reroute(&self, now: Instant) -> bool {
        self.end(now, true).is_none() && (self.deadline.is_some() || self.is_established || self.has_waited)
    }

    /// Returns `true` while the requester is subscribed. An observer with a broader filter does not count.
    pub fn has_subscriber(&self, bus: &Bus, namespace: &str) -> bool {
        bus.has_literal_interest(namespace, &self.inbox, "")
    }

    /// Returns the status with which the consumer's settings reject the request.
    pub fn rejection(&self, config: &ConsumerConfig) -> Option<String> {
        let exceeds = |value: u64, max: u64| max > 0 && value > max;
        if config.is_push() {
            Some("409 Consumer is push based".to_owned())
        } else if exceeds(self.messages, config.max_batch) {
            Some(format!("409 Exceeded MaxRequestBatch of {}", config.max_batch))
        } else if exceeds(self.expires_ns, config.max_expires) {
            Some(format!(
                "409 Exceeded MaxRequestExpires of {:?}",
                Duration::from_nanos(config.max_expires)
            ))
        } else if exceeds(self.bytes.unwrap_or(0), config.max_bytes) {
            Some(format!("409 Exceeded MaxRequestMaxBytes of {}", config.max_bytes))
        } else {
            self.group_violation(config)
                .map(|why| format!("400 Bad Request - {why}"))
        }
    }

    fn group_violation(&self, config: &ConsumerConfig) -> Option<&'static str> {
        let (policy, rank) = (config.priority_policy, self.rank);
        if (rank.min_pending > 0 || rank.min_ack_pending > 0) && policy != PriorityPolicy::Overflow {
            Some("min_pending and min_ack_pending require the priority policy overflow")
        } else if self.pin != 0 && policy != PriorityPolicy::PinnedClient {
            Some("id requires the priority policy pinned_client")
        } else if policy != PriorityPolicy::None && !config.priority_groups.contains(&self.group) {
            Some("group must be one of the consumer's priority_groups")
        } else {
            None
        }
    }

    /// Returns `true` if the request can receive a message while the consumer has this pin.
    pub fn is_ready(&self, pin: u64) -> bool {
        self.pin == pin && !self.publisher.is_congested()
    }

    /// Returns how much of the byte limit a message uses. `size` includes the `extra_bytes` of a long ack subject.
    ///
    /// Clients count the whole ack subject and stop reading at their limit, so a general discount would send messages
    /// that they drop. Only a first message that would not fit is discounted, because it would block the client forever.
    /// The remainder is then too small for another message.
    pub fn cost(&self, size: u64, extra_bytes: u64) -> u64 {
        if !self.has_received && self.bytes.is_some_and(|bytes| bytes < size) {
            size - extra_bytes
        } else {
            size
        }
    }

    /// Returns a final status with the unused part of the request, which clients need for their flow control.
    pub fn status(&self, status: &str) -> HeaderBlock {
        HeaderBlock::status(status)
            .with_number("Nats-Pending-Messages", self.messages)
            .with_number("Nats-Pending-Bytes", self.bytes.unwrap_or(0))
    }

    pub fn expired(&self) -> HeaderBlock {
        self.status("408 Request Timeout")
    }

    /// Returns the final status if the request is over. `is_drained` means that the consumer has nothing to deliver.
    pub fn end(&self, now: Instant, is_drained: bool) -> Option<HeaderBlock> {
        let stops_early = is_drained && self.no_wait;
        if stops_early && (self.deadline.is_none() || self.has_received) {
            Some(HeaderBlock::status("404 No Messages"))
        } else if self.deadline.is_some_and(|deadline| deadline <= now) {
            Some(self.expired())
        } else {
            None
        }
    }
}
