//! Publishers, bucket writers and workers. Each stream has one of each kind in each region.

use mainstem::base::RetryClass;
use mainstem_core::wire::v1;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::api::{Api, CallError, Region};
use super::history::{ConfirmedAck, Token, identify};
use super::operator::{BUCKET, CONSUMED, CONSUMER, EVENTS, JOBS, ORDERS, STREAMS};
use crate::env::host;

/// Number of the bucket's keys that publishers overwrite.
const HOT_KEYS: u64 = 12;
/// Number of the bucket's keys. The others are written only once, so they are the first that a limit would delete.
pub const KEYS: u64 = HOT_KEYS + 3;

/// Starts the clients. Returns the publishers' tasks, which end once the history is quiet. Workers never end.
pub fn spawn(api: &Api, runtime: &Runtime) -> Vec<JoinHandle<()>> {
    let mut publishers = Vec::new();
    for stream in STREAMS {
        for region in Region::BOTH {
            publishers.push(runtime.spawn(publish(api.routed(), stream, region)));
            if CONSUMED.contains(&stream) {
                runtime.spawn(work(api.clone(), stream, region));
            }
        }
    }
    publishers
}

/// Returns whether the workers make this message a dead letter.
pub fn is_poison(stream: &str, token: Token) -> bool {
    stream == ORDERS && token.is_multiple_of(7)
}

fn random_subject(api: &Api, stream: &str) -> String {
    match stream {
        // Some keys are rarely overwritten, so that their loss is not masked by a later write.
        BUCKET => format!("state.{}", api.random(HOT_KEYS).min(api.random(HOT_KEYS))),
        EVENTS => "events.new".to_owned(),
        JOBS => "jobs.new".to_owned(),
        _ => format!("orders.{}", api.random(8)),
    }
}

/// A publish request, and the tokens of its messages.
pub struct Batch {
    pub request: v1::PublishRequest,
    pub tokens: Vec<Token>,
}

impl Batch {
    /// Creates one message for each subject.
    pub fn new(api: &Api, stream: &'static str, subjects: Vec<String>, has_ids: bool) -> Self {
        let (mut tokens, mut messages) = (Vec::new(), Vec::new());
        for subject in subjects {
            let token = api.history().new_message(stream, subject.clone());
            tokens.push(token);
            messages.push(v1::Message {
                subject,
                payload: token.to_be_bytes().to_vec().into(),
                message_id: has_ids.then(|| format!("m{token}")),
                ..v1::Message::default()
            });
        }
        let request = v1::PublishRequest {
            stream: stream.to_owned(),
            messages,
            ..v1::PublishRequest::default()
        };
        Self { request, tokens }
    }

    /// Makes one attempt to publish the batch, and records the result.
    pub async fn send(&self, api: &Api, region: Region) -> Result<(), CallError> {
        let result = api.publish(region, self.request.clone()).await;
        for (index, token) in self.tokens.iter().enumerate() {
            match &result {
                Ok(response) => record_ack(api, region, *token, &response.acks[index]),
                Err(error) => api.history().message(*token).may_be_stored |= error.retry == RetryClass::MayHaveHappened,
            }
        }
        result.map(drop)
    }
}

/// Writes every key of the bucket, which brings it to its message limit.
pub fn fill_bucket(api: &Api) -> Batch {
    let keys = (0..KEYS).rev().map(|key| format!("state.{key}"));
    Batch::new(api, BUCKET, keys.collect(), true)
}

/// Publishes one small batch at a time, and follows the writer from region to region.
///
/// Half of the batches have message IDs. They are retried after any error, and sometimes after a success, as if the
/// response was lost. The others are retried only after an error that promises that nothing was stored. Either way, a
/// message must be stored at most once.
async fn publish(api: Api, stream: &'static str, mut region: Region) {
    while !api.is_quiet() {
        let subjects = (0..=api.random(3)).map(|_| random_subject(&api, stream)).collect();
        let has_ids = api.random(2) == 0;
        let batch = Batch::new(&api, stream, subjects, has_ids);
        while !api.is_quiet() {
            match batch.send(&api, region).await {
                Ok(()) if has_ids && api.random(4) == 0 => api.pause(1_500).await,
                Ok(()) => break,
                Err(error) => {
                    if error.reason != "HANDING_OVER" {
                        region = region.other();
                    }
                    if error.retry == RetryClass::MayHaveHappened && !has_ids {
                        break;
                    }
                    api.pause(400).await;
                }
            }
        }
        api.pause(if stream == EVENTS { 2_000 } else { 700 }).await;
    }
}

fn record_ack(api: &Api, region: Region, token: Token, ack: &v1::MessageAck) {
    let (mut history, position) = (api.history(), (ack.shard, ack.sequence));
    let message = history.message(token);
    message.may_be_stored = true;
    message.acked_at = Some(host::now());
    let subject = message.subject.clone();
    let verb = if ack.duplicate { "already has" } else { "stored" };
    history.note(format_args!("{region} {verb} m{token} on {subject} at {position:?}"));
    history.count("duplicates detected", u64::from(ack.duplicate));
    // A duplicate has no sequence if the original was deleted.
    if ack.sequence != 0 {
        history.message(token).ack = Some((region, position));
        history.observe(region, token, position);
    }
}

/// Consumes in one region, whether or not that region is the writer. Leaves some deliveries unacknowledged.
async fn work(api: Api, stream: &'static str, region: Region) {
    let api = api.local();
    let request = v1::PullRequest {
        stream: stream.to_owned(),
        consumer: CONSUMER.to_owned(),
        max_messages: 10,
        wait_us: 1_000_000,
        ..v1::PullRequest::default()
    };
    loop {
        api.pause(600).await;
        let requested = host::now();
        let Ok(response) = api.pull(region, request.clone()).await else {
            api.pause(1_000).await;
            continue;
        };
        let (mut tokens, mut acks) = (Vec::new(), Vec::new());
        for pulled in response.messages {
            let Some(stored) = &pulled.delivery.unwrap_or_default().message else {
                continue;
            };
            let (token, position) = identify(stored);
            api.history().delivered(region, token, position, requested);
            if api.random(6) == 0 && !api.is_quiet() {
                api.note(format!("{region} delivered m{token}, which stays unacknowledged"));
                continue;
            }
            let kind = if is_poison(stream, token) {
                v1::AckKind::Dead
            } else {
                v1::AckKind::Done
            };
            api.history().message(token).is_processed = true;
            tokens.push((token, position));
            acks.push(v1::TokenAck::new(pulled.ack_token, kind));
        }
        if acks.is_empty() {
            continue;
        }
        api.pause(100).await;
        let sent_at = host::now();
        match api.settle(region, v1::SettleRequest { acks }).await {
            Ok(response) => {
                for stale in response.stale.into_iter().rev() {
                    tokens.remove(stale as usize);
                }
                api.note(format!("{region} confirmed the acks of {stream} {tokens:?}"));
                for (token, position) in tokens {
                    api.history().message(token).confirmed = Some(ConfirmedAck {
                        position,
                        sent_at,
                        confirmed_at: host::now(),
                    });
                }
            }
            Err(error) => api.note(format!(
                "{region} did not confirm {stream} {tokens:?}: {}",
                error.reason
            )),
        }
    }
}
