//! Ack waits, and constructors for acks with tokens.

use std::time::Duration;

use super::v1::{self, AckKind, TokenAck};
use crate::model::ack_token::AckToken;
use crate::model::limits::ACK_WAIT_DEFAULT_US;
use crate::model::micros;

impl v1::ConsumerSpec {
    /// Returns the ack wait of a delivery attempt, which is counted from 1.
    #[must_use]
    pub fn ack_wait_us_of(&self, attempt: u32) -> u64 {
        let ack_wait = self.ack_wait_us.unwrap_or(ACK_WAIT_DEFAULT_US);
        match self
            .backoff_us
            .get(attempt.saturating_sub(1) as usize)
            .or(self.backoff_us.last())
        {
            Some(step) if self.independent_ack_wait => ack_wait.max(*step),
            Some(step) => *step,
            None => ack_wait,
        }
    }

    /// Returns the shortest ack wait of any delivery attempt.
    #[must_use]
    pub fn shortest_ack_wait_us(&self) -> u64 {
        let later = (2..=self.backoff_us.len() as u32).map(|attempt| self.ack_wait_us_of(attempt));
        later.fold(self.ack_wait_us_of(1), u64::min)
    }
}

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
