//! Constructors for acks with tokens.

use std::time::Duration;

use super::v1::{self, AckKind, TokenAck};
use crate::model::ack_token::AckToken;
use crate::model::micros;

impl TokenAck {
    /// Creates an ack of any kind for `DeliveryService.Settle`.
    #[must_use]
    pub fn new(token: impl Into<String>, kind: AckKind) -> Self {
        Self {
            token: token.into(),
            kind: kind.into(),
            ..Self::default()
        }
    }

    /// Sets the delay before a returned message is redelivered.
    #[must_use]
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.delay_us = micros(delay);
        self
    }

    /// Converts the ack, given its decoded token.
    #[doc(hidden)]
    pub fn by_position(&self, token: &AckToken) -> v1::Ack {
        v1::Ack {
            shard: token.shard,
            sequence: token.sequence,
            attempt: token.attempt,
            kind: self.kind,
            delay_us: self.delay_us,
            reason: self.reason.clone(),
            ..v1::Ack::default()
        }
    }
}
