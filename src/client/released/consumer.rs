//! Consumers and their messages.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};

use super::convert::{Convert, Result};
use super::*;

handles!(
    Consumer,
    #[must_use = "a builder does nothing until `open` is called"]
    ConsumerBuilder,
    Delivered
);

forward!(ConsumerBuilder {
    fn prefetch(self, messages: u32) -> Self;
    fn retry_for(self, time: Duration) -> Self;
    fn on_wait(
        self, hook: impl Fn(&ClientError) + Send + Sync + 'static => move |error| hook(&error.clone().into())
    ) -> Self;
    fn priority(self, priority: u32) -> Self;
    fn min_behind(self, messages: u64) -> Self;
    fn min_ack_pending(self, messages: u64) -> Self;
    fn client_name(self, name: impl Into<String>) -> Self;
    fn one_per_key(self, enabled: bool) -> Self;
    async fn open(self) -> Result<Consumer>;
});

forward!(Consumer {
    async fn next(&mut self) -> Result<Option<Delivered>>;
    async fn close(self) -> Result<()>;
});

impl Stream for Consumer {
    type Item = Result<Delivered>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(cx).map(Convert::convert)
    }
}

forward!(Delivered {
    fn attempt(&self) -> u32;
    fn resets(&self) -> u64;
    fn into_message(self) -> StoredMessage;
    fn ack(self);
    async fn ack_confirmed(self) -> Result<()>;
    fn backoff(&self) -> Duration;
    fn retry(self);
    fn nak(self, delay: Duration);
    fn in_progress(&self);
    fn term(self);
    fn term_with(self, reason: &str);
});

impl std::ops::Deref for Delivered {
    type Target = StoredMessage;

    fn deref(&self) -> &StoredMessage {
        &self.0
    }
}

record!(
    #[derive(Debug, Clone)]
    #[non_exhaustive]
    Pulled {
        message: StoredMessage,
        attempt: u32,
        retry_delay: Duration,
        ack_token: String,
    }
);

impl Pulled {
    /// See [`current::Pulled::to_ack`].
    pub fn to_ack(&self) -> proto::TokenAck {
        proto::TokenAck::new(&self.ack_token, proto::AckKind::Done)
    }
}
