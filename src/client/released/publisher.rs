//! Publishers and their acks.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::convert::{Convert, Result};
use super::*;

handles!(
    Publisher,
    #[must_use = "a builder does nothing until `open` is called"]
    PublisherBuilder,
    #[must_use = "await the ack to find out whether the message was stored"]
    PendingAck
);

forward!(PublisherBuilder {
    fn linger(self, linger: Duration) -> Self;
    fn batch_bytes(self, bytes: usize) -> Self;
    fn batch_messages(self, messages: u32) -> Self;
    fn memory_bytes(self, bytes: usize) -> Self;
    fn codec(self, codec: Codec) -> Self;
    fn retry_for(self, time: Duration) -> Self;
    fn producer(self, id: u64, epoch: u64) -> Self;
    fn stop_at_failure(self, stop: bool) -> Self;
    fn on_batch(self, hook: impl Fn(&BatchReport<'_>) + Send + Sync + 'static => batch_hook(hook)) -> Self;
    fn on_wait(self, hook: impl Fn(&WaitReport<'_>) + Send + Sync + 'static => wait_hook(hook)) -> Self;
    async fn open(self) -> Result<Publisher>;
});

forward!(Publisher {
    async fn publish(&self, message: &Message) -> Result<PendingAck>;
    async fn publish_expecting(&self, message: &Message, expect: Expect) -> Result<PendingAck>;
    async fn send(&self, subject: &str, payload: &[u8]) -> Result<()>;
    async fn send_fields(&self, fields: &RecordFields<'_>) -> Result<()>;
    async fn send_all(&self, messages: &[Message]) -> Result<()>;
    async fn flush(&self) -> Result<()>;
    async fn close(self) -> Result<()>;
    async fn finish(&self) -> Result<()>;
    fn taken(&self) -> u64;
    fn stream_id(&self) -> &str;
    fn producer_id(&self) -> u64;
    fn producer_epoch(&self) -> u64;
});

impl Future for PendingAck {
    type Output = Result<PubAck>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(Convert::convert)
    }
}

record!(
    #[derive(Debug, Clone, PartialEq, Eq)]
    PubAck {
        stream_id: Arc<str>,
        epoch: u64,
        shard: u32,
        sequence: Option<u64>,
        duplicate: bool,
        tail: u64,
        term: u64,
        append_time_us: u64,
        durability: proto::Durability,
    }
);

record!(
    #[derive(Debug, Clone, PartialEq, Eq)]
    BatchReceipt {
        stream_id: Arc<str>,
        epoch: u64,
        shard: u32,
        first: Option<u64>,
        last: Option<u64>,
        tail: u64,
        term: u64,
        append_time_us: u64,
        duplicates: Vec<u32>,
        repeated: bool,
        durability: proto::Durability,
    }
);

/// See [`current::BatchReport`], which describes the fields.
#[derive(Debug)]
pub struct BatchReport<'a> {
    pub messages: u32,
    pub bytes: usize,
    pub ordinals: &'a [(u64, u64)],
    pub since: Instant,
    pub outcome: std::result::Result<&'a BatchReceipt, &'a ClientError>,
}

fn batch_hook(hook: impl Fn(&BatchReport<'_>)) -> impl Fn(&current::BatchReport<'_>) {
    move |report| {
        let outcome: Result<BatchReceipt> = report.outcome.cloned().map_err(Clone::clone).convert();
        hook(&BatchReport {
            messages: report.messages,
            bytes: report.bytes,
            ordinals: report.ordinals,
            since: report.since,
            outcome: outcome.as_ref(),
        });
    }
}

/// See [`current::WaitReport`], which describes the fields.
#[derive(Debug)]
pub struct WaitReport<'a> {
    pub reason: &'a ClientError,
    pub waited: Duration,
    pub timeout: Duration,
}

fn wait_hook(hook: impl Fn(&WaitReport<'_>)) -> impl Fn(&current::WaitReport<'_>) {
    move |report| {
        hook(&WaitReport {
            reason: &report.reason.clone().into(),
            waited: report.waited,
            timeout: report.timeout,
        });
    }
}
