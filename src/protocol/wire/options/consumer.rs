//! The table of consumer options.

use super::Section::{ConsoleDelivery, InfoFeatures, InfoLimits};
use super::Unit::{Bytes, Messages, Micros, Plain};
use super::display::line;
use super::value::{choice, nonzero, optional};
use super::{Slot, SpecOption, V5, Value};
use crate::model::limits::{ACK_PENDING_DEFAULT, ACK_WAIT_DEFAULT_US};
use crate::wire::v1::ConsumerSpec;

type Row = SpecOption<ConsumerSpec>;

const ACK: &[&str] = &["explicit", "all", "none"];
const SHARING: &[&str] = &["shared", "exclusive", "keyed"];
const REPLAY: &[&str] = &["instant", "original"];

/// All options of a consumer. Errors list them in this order, so add new rows at the end. Lines that depend on several
/// options or on the consumer's state are written by the command line and the console.
#[rustfmt::skip]
pub const CONSUMER: &[Row] = &[
    option!(description, |s| Value::Text(&s.description)).editable().flag("description")
        .slot(|s| Slot::Text(&mut s.description)).form(2, "Description", ""),
    option!(start, |s| Value::Start(s.start.as_ref())).without_json().flag("from")
        .slot(|s| Slot::Start(&mut s.start)).form(3, "Start at (default: beginning)", Slot::START_HINT),
    // Set by `--from last-per-subject`.
    option!(last_per_subject).without_json(),
    option!(filters, |s| Value::Filters(&s.filters)).editable().flag("filter")
        .slot(|s| Slot::List(&mut s.filters)).form(1, "Filters", "Separated by spaces. Empty: all subjects"),
    option!(ack, |s| choice(s.ack().into(), s.ack().as_str_name(), ACK)).flag("ack")
        .slot(|s| Slot::Choice(&mut s.ack, ACK)).form(2, "Ack policy", "Cannot be changed later")
        .lines(&[line(ConsoleDelivery, 1, "Ack policy", "{}").or("{}")]),
    option!(ack_wait_us, |s| optional(s.ack_wait_us, Micros)).default(ACK_WAIT_DEFAULT_US).editable().flag("ack-wait")
        .slot(|s| Slot::Duration(&mut s.ack_wait_us)).form(3, "Ack wait", "Default: 30s")
        .lines(&[line(ConsoleDelivery, 2, "Ack wait", "{}").or("{}")]),
    option!(backoff_us, |s| Value::Durations(&s.backoff_us)).editable().flag("backoff")
        .slot(|s| Slot::Durations(&mut s.backoff_us)).form(4, "Backoff", "Such as 1s, 10s, 1m")
        .lines(&[line(ConsoleDelivery, 3, "Backoff", "{}")]),
    option!(max_deliver, |s| nonzero(s.max_deliver, Plain)).editable().flag("max-deliver")
        .slot(|s| Slot::Count(&mut s.max_deliver)).form(5, "Delivery limit", "Empty: unlimited")
        .lines(&[
            line(InfoLimits, 1, "deliveries", "at most {}").or("unlimited"),
            line(ConsoleDelivery, 4, "Delivery limit", "{}").or("unlimited"),
        ]),
    option!(max_ack_pending, |s| nonzero(s.max_ack_pending, Messages))
        .default(ACK_PENDING_DEFAULT).editable().flag("max-ack-pending")
        .slot(|s| Slot::Count(&mut s.max_ack_pending)).form(6, "Unacknowledged limit", "Default: 10,000")
        .lines(&[
            line(InfoLimits, 2, "max ack pending", "{} per shard"),
            line(ConsoleDelivery, 5, "Unacknowledged limit", "{}").or("{}"),
        ]),
    option!(sharing, |s| choice(s.sharing().into(), s.sharing().as_str_name(), SHARING)).flag("sharing")
        .slot(|s| Slot::Choice(&mut s.sharing, SHARING)).form(1, "Sharing", "Cannot be changed later"),
    option!(headers_only).editable().flag("headers-only").form(9, "Headers only", "").lines(&[
        line(InfoFeatures, 4, "payloads", "not delivered"),
        line(ConsoleDelivery, 7, "Payloads", "not delivered"),
    ]),
    option!(inactive_us, |s| optional(s.inactive_us, Micros)).editable().flag("inactive")
        .slot(|s| Slot::Duration(&mut s.inactive_us)).form(8, "Delete when inactive for", "Empty: never")
        .lines(&[
            line(InfoFeatures, 3, "remove if inactive for", "{}"),
            line(ConsoleDelivery, 8, "Deleted when inactive for", "{}"),
        ]),
    // Set by `mainstem consumer pause`.
    option!(paused_until_us, |s| optional(s.paused_until_us, Plain)).editable()
        .slot(|s| Slot::Time(&mut s.paused_until_us)).form(7, "Paused until (UTC)", "Such as 2026-12-24 18:00"),
    option!(metadata, |s| Value::Pairs(&s.metadata)).editable().flag("metadata"),
    option!(bytes_per_second, |s| nonzero(s.bytes_per_second, Bytes)).editable().flag("rate-limit").lines(&[
        line(InfoFeatures, 1, "rate limit", "{}/s"),
        line(ConsoleDelivery, 6, "Rate limit", "{}/s"),
    ]),
    option!(replay, |s| choice(s.replay().into(), s.replay().as_str_name(), REPLAY)).editable().flag("replay")
        .lines(&[line(InfoFeatures, 2, "replay", "at the original pace")]),
    option!(independent_ack_wait).since(V5).without_json(),
    option!(strict_order).since(V5).editable().flag("strict-order")
        .help("With --sharing exclusive, deliver one message per shard at a time, and await its ack wait after a lost session")
        .form(10, "Strict order", "Only for an exclusive consumer")
        .lines(&[
            line(InfoFeatures, 5, "order", "one message per shard at a time"),
            line(ConsoleDelivery, 9, "Order", "one message per shard at a time"),
        ]),
    // Set by the Kafka listener.
    option!(kafka_group, |s| Value::Text(&s.kafka_group)).since(V5).lines(&[
        line(InfoFeatures, 6, "Kafka group", "{}"),
        line(ConsoleDelivery, 10, "Kafka group", "{}"),
    ]),
];
