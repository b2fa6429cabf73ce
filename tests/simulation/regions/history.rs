//! Records the clients' observations, and checks the invariants that apply to each one.

use std::collections::BTreeMap;

use mainstem_core::wire::v1;

use super::Scenario;
use super::api::Region;
use super::lifecycle::Incarnation;
use super::names::Declaration;
use super::new_consumers::NewConsumer;
use super::users::Key;
use crate::env::host;
use crate::invariants::{Violation, violation};
use crate::trace::Trace;

pub const ONE_WRITER: &str = "a sequence holds one message";
pub const NO_REDELIVERY: &str = "a confirmed ack is final";

/// A message's payload, which is unique in a simulation.
pub type Token = u64;
/// A shard and a sequence.
pub type Position = (u32, u64);
/// The messages of one copy of a stream.
pub type Contents = BTreeMap<Position, Token>;

/// Returns the token and the position of a stored message.
pub fn identify(stored: &v1::StoredMessage) -> (Token, Position) {
    let payload = stored.message.as_ref().map(|message| &message.payload[..]);
    let token = payload.and_then(|payload| payload.try_into().ok());
    let token = Token::from_be_bytes(token.expect("the payload is a token"));
    (token, (stored.shard, stored.sequence))
}

/// The history of one message.
#[derive(Debug)]
pub struct Message {
    pub stream: &'static str,
    pub subject: String,
    /// The time before the first attempt to publish the message.
    pub created_at: u64,
    /// When the message was last acknowledged.
    pub acked_at: Option<u64>,
    /// Whether any attempt to publish the message may have stored it.
    pub may_be_stored: bool,
    pub ack: Option<(Region, Position)>,
    /// Whether a worker has sent an ack or made the message a dead letter.
    pub is_processed: bool,
    pub confirmed: Option<ConfirmedAck>,
}

/// A worker's ack that the server has confirmed.
#[derive(Debug, Clone, Copy)]
pub struct ConfirmedAck {
    /// A retried job can be stored again after a promotion, if it was deleted before it was mirrored.
    pub position: Position,
    pub sent_at: u64,
    pub confirmed_at: u64,
}

/// The period from the request for a forced promotion until the stream has one writer and one mirror again.
struct Split {
    stream: &'static str,
    end: Option<u64>,
}

pub struct History {
    scenario: Scenario,
    pub trace: Trace,
    pub violation: Option<Violation>,
    pub is_quiet: bool,
    /// Number of events of each kind.
    pub counts: BTreeMap<&'static str, u64>,
    /// When to inject a fault that the operator has aimed at a promotion.
    pub aimed_fault_at: Option<u64>,
    /// Upper bound of the difference between two nodes' times.
    pub clock_error: u64,
    /// The latest time at which a rejoin or a rescue may have replaced a region's copy of a stream.
    pub replaced_at: BTreeMap<(Region, &'static str), u64>,
    pub new_consumers: Vec<NewConsumer>,
    pub incarnations: Vec<Incarnation>,
    pub declarations: Vec<Declaration>,
    pub keys: Vec<Key>,
    /// The messages that the operator has exported from quarantined shards.
    pub exported: Vec<Contents>,
    pub messages: BTreeMap<Token, Message>,
    positions: BTreeMap<(&'static str, Position), Token>,
    splits: Vec<Split>,
    /// A synchronous standby has been promoted by force, which causes no split.
    pub has_standby_taken_over: bool,
}

impl History {
    pub fn new(scenario: Scenario) -> Self {
        let mut trace = Trace::default();
        trace.loud = std::env::var_os("LOUD").is_some();
        Self {
            scenario,
            trace,
            violation: None,
            is_quiet: false,
            counts: BTreeMap::new(),
            aimed_fault_at: None,
            clock_error: 0,
            replaced_at: BTreeMap::new(),
            new_consumers: Vec::new(),
            incarnations: Vec::new(),
            declarations: Vec::new(),
            keys: Vec::new(),
            exported: Vec::new(),
            messages: BTreeMap::new(),
            positions: BTreeMap::new(),
            splits: Vec::new(),
            has_standby_taken_over: false,
        }
    }

    pub fn note(&mut self, what: std::fmt::Arguments<'_>) {
        self.trace.note(host::now(), what);
    }

    pub fn count(&mut self, event: &'static str, n: u64) {
        *self.counts.entry(event).or_default() += n;
    }

    pub fn fail(&mut self, invariant: &'static str, what: String) {
        self.violation.get_or_insert(violation(invariant, what));
    }

    pub fn new_message(&mut self, stream: &'static str, subject: String) -> Token {
        let token = self.messages.len() as Token + 1;
        let message = Message {
            stream,
            subject,
            created_at: host::now(),
            acked_at: None,
            may_be_stored: false,
            ack: None,
            is_processed: false,
            confirmed: None,
        };
        self.messages.insert(token, message);
        token
    }

    pub fn message(&mut self, token: Token) -> &mut Message {
        self.messages.get_mut(&token).expect("a client has created the message")
    }

    /// Records that a region has a message at a position. Only a forced promotion may assign a position twice.
    pub fn observe(&mut self, region: Region, token: Token, position: Position) {
        let stream = self.message(token).stream;
        let first = *self.positions.entry((stream, position)).or_insert(token);
        if first != token && !self.was_split(stream, 0) {
            self.fail(
                ONE_WRITER,
                format!("{stream} {position:?} held m{first}, but holds m{token} in {region}"),
            );
        }
    }

    /// Records a delivery in response to a request that was sent at `requested`.
    pub fn delivered(&mut self, region: Region, token: Token, position: Position, requested: u64) {
        self.observe(region, token, position);
        let Message { stream, confirmed, .. } = *self.message(token);
        self.count("deliveries", 1);
        if let Some(ack) = confirmed
            && ack.position == position
            && ack.confirmed_at < requested
            && !self.was_split(stream, ack.sent_at)
        {
            let what = format!("{region} redelivered m{token} of {stream} at {position:?}");
            self.fail(NO_REDELIVERY, what);
        }
    }

    pub fn begin_split(&mut self, stream: &'static str) {
        assert!(self.scenario.forced);
        self.splits.push(Split { stream, end: None });
    }

    pub fn end_splits(&mut self, stream: &str) {
        for split in self.splits.iter_mut().filter(|split| split.stream == stream) {
            split.end.get_or_insert(host::now());
        }
    }

    /// Returns whether the stream may have had two writers at any time after `since`.
    pub fn was_split(&self, stream: &str, since: u64) -> bool {
        let mut splits = self.splits.iter();
        splits.any(|split| split.stream == stream && split.end.is_none_or(|end| end >= since))
    }
}
