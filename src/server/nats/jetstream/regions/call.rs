//! Finds the stream and the consumer that a JetStream operation addresses.

use serde::Deserialize;

use crate::jetstream::acks;
use crate::jetstream::api::check_size;
use crate::jetstream::consumer_config::ConsumerConfig;
use crate::jetstream::json::parse;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Publish,
    /// Deletes messages.
    Purge,
    /// Updates or deletes a stream.
    ChangeStream,
    ChangeConsumer,
    /// A request that a mirror can serve, including the creation of an ordered consumer.
    Read,
    Pull,
    Ack,
    /// Addresses no existing stream, or is not supported.
    Other,
}

#[derive(Debug, Clone)]
pub(super) struct Call {
    pub kind: Kind,
    pub stream: String,
    /// Empty unless the operation names a consumer that may exist.
    pub consumer: String,
    /// Empty unless the operation creates a push consumer.
    pub deliver_subject: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WithConfig {
    config: ConsumerConfig,
}

/// Returns the consumer's settings in a request or a response, or the defaults if there are none.
pub(super) fn config_in(body: &[u8]) -> ConsumerConfig {
    check_size(body)
        .and_then(|()| parse::<WithConfig>(body))
        .unwrap_or_default()
        .config
}

impl Call {
    pub fn new(kind: Kind, stream: &str, consumer: &str) -> Self {
        Self {
            kind,
            stream: stream.to_owned(),
            consumer: consumer.to_owned(),
            deliver_subject: String::new(),
        }
    }

    /// Parses a message whose subject starts with `$JS.` and has no domain.
    pub fn parse(subject: &str, body: &[u8]) -> Self {
        if let Some(address) = acks::address_of(subject) {
            let mut names = address.splitn(3, '.').skip(1);
            return Self::new(Kind::Ack, names.next().unwrap_or(""), names.next().unwrap_or(""));
        }
        let tokens: Vec<&str> = subject.strip_prefix("$JS.API.").unwrap_or("").split('.').collect();
        match tokens[..] {
            ["CONSUMER", "MSG", "NEXT", stream, name] => Self::new(Kind::Pull, stream, name),
            ["DIRECT", "GET", stream, ..]
            | ["STREAM", "INFO", stream]
            | ["STREAM", "MSG", "GET", stream]
            | ["CONSUMER", "NAMES" | "LIST", stream] => Self::new(Kind::Read, stream, ""),
            ["STREAM", "PURGE", stream] | ["STREAM", "MSG", "DELETE", stream] => Self::new(Kind::Purge, stream, ""),
            ["STREAM", "UPDATE" | "DELETE", stream] | ["STREAM", "LEADER", "STEPDOWN", stream] => {
                Self::new(Kind::ChangeStream, stream, "")
            }
            ["CONSUMER", "INFO", stream, name] => Self::new(Kind::Read, stream, name),
            ["CONSUMER", "DELETE" | "PAUSE" | "RESET" | "UNPIN", stream, name]
            | ["CONSUMER", "LEADER", "STEPDOWN", stream, name] => Self::new(Kind::ChangeConsumer, stream, name),
            ["CONSUMER", "CREATE", stream, ref rest @ ..]
            | ["CONSUMER", "DURABLE", "CREATE", stream, ref rest @ ..] => {
                let config = config_in(body);
                let call = if config.is_ordered() {
                    Self::new(Kind::Read, stream, "")
                } else {
                    let names = [
                        rest.first().copied().unwrap_or(""),
                        config.name.as_str(),
                        config.durable_name.as_str(),
                    ];
                    Self::new(
                        Kind::ChangeConsumer,
                        stream,
                        names.into_iter().find(|name| !name.is_empty()).unwrap_or(""),
                    )
                };
                Self {
                    deliver_subject: config.deliver_subject,
                    ..call
                }
            }
            _ => Self::new(Kind::Other, "", ""),
        }
    }

    /// Returns the pull request in the operation's body, if there is one.
    pub fn pull_request<'a>(&self, body: &'a [u8]) -> Option<&'a [u8]> {
        if self.kind == Kind::Ack {
            return body.strip_prefix(b"+NXT");
        }
        (self.kind == Kind::Pull).then_some(body)
    }
}
