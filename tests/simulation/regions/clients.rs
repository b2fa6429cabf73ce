//! Publishers, bucket writers and workers. Each stream has one of each kind in each region.

use mainstem::base::RetryClass;
use mainstem::wire::v1;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::api::{Api, Region};
use super::history::{Token, identify};
use super::operator::{BUCKET, CONSUMER, JOBS, ORDERS, STREAMS};
use crate::env::host;

/// Starts the clients. Returns the publishers' tasks, which end once the history is quiet. Workers never end.
pub fn spawn(api: &Api, runtime: &Runtime) -> Vec<JoinHandle<()>> {
    let mut publishers = Vec::new();
    for stream in STREAMS {
        for region in Region::BOTH {
            publishers.push(runtime.spawn(publish(api.clone(), stream, region)));
            if stream != BUCKET {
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
        BUCKET => format!("state.{}", api.random(6) * api.random(6)),
        JOBS => "jobs.new".to_owned(),
        _ => format!("orders.{}", api.random(8)),
    }
}

/// Publishes one message at a time, and follows the writer from region to region.
///
/// Half of the messages have an ID and are retried after any error. The others are retried only after an error that
/// promises that nothing was stored. Either way, a message must be stored at most once.
async fn publish(api: Api, stream: &'static str, mut region: Region) {
    while !api.is_quiet() {
        let subject = random_subject(&api, stream);
        let token = api.history().new_message(stream, subject.clone());
        let has_id = api.random(2) == 0;
        let request = v1::PublishRequest {
            stream: stream.to_owned(),
            messages: vec![v1::Message {
                subject,
                payload: token.to_be_bytes().to_vec().into(),
                message_id: has_id.then(|| format!("m{token}")),
                ..v1::Message::default()
            }],
            ..v1::PublishRequest::default()
        };
        while !api.is_quiet() {
            let error = match api.publish(region, request.clone()).await {
                Ok(response) => {
                    record_ack(&api, region, token, &response.acks[0]);
                    break;
                }
                Err(error) => error,
            };
            let is_unknown = error.retry == RetryClass::MayHaveHappened;
            api.history().message(token).may_be_stored |= is_unknown;
            if error.reason != "HANDING_OVER" {
                region = region.other();
            }
            if is_unknown && !has_id {
                break;
            }
            api.pause(200).await;
        }
        api.pause(400).await;
    }
}

fn record_ack(api: &Api, region: Region, token: Token, ack: &v1::MessageAck) {
    let (mut history, position) = (api.history(), (ack.shard, ack.sequence));
    let message = history.message(token);
    message.may_be_stored = true;
    message.ack = Some((region, position));
    let subject = message.subject.clone();
    history.note(format_args!("{region} stored m{token} on {subject} at {position:?}"));
    // A duplicate has no sequence if the original was deleted.
    if ack.sequence != 0 {
        history.observe(region, token, position);
    }
}

/// Consumes in one region, whether or not that region is the writer. Leaves some deliveries unacknowledged.
async fn work(api: Api, stream: &'static str, region: Region) {
    let request = |max_messages, acks| v1::ConsumeRequest {
        stream: stream.to_owned(),
        consumer: CONSUMER.to_owned(),
        acks,
        max_messages,
        wait_us: if max_messages == 0 { 0 } else { 1_000_000 },
        ..v1::ConsumeRequest::default()
    };
    loop {
        api.pause(300).await;
        let requested = host::now();
        let Ok(response) = api.consume(region, request(10, Vec::new())).await else {
            api.pause(400).await;
            continue;
        };
        let (mut tokens, mut acks) = (Vec::new(), Vec::new());
        for stored in response
            .deliveries
            .iter()
            .filter_map(|delivery| delivery.message.as_ref())
        {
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
            tokens.push(token);
            acks.push(v1::Ack {
                shard: stored.shard,
                sequence: stored.sequence,
                kind: kind.into(),
                ..v1::Ack::default()
            });
        }
        if acks.is_empty() {
            continue;
        }
        api.pause(100).await;
        let sent = host::now();
        match api.consume(region, request(0, acks)).await {
            Ok(_) => {
                api.note(format!("{region} confirmed the acks of {stream} {tokens:?}"));
                for token in tokens {
                    api.history().message(token).confirmed = Some((sent, host::now()));
                }
            }
            Err(error) => api.note(format!(
                "{region} did not confirm {stream} {tokens:?}: {}",
                error.reason
            )),
        }
    }
}
