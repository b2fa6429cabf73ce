//! Consumers that are created or reset shortly before a promotion, and that start with the next message.
//!
//! No worker uses them, so their final positions show where the promotions have left their starts.

use mainstem_core::wire::v1;

use super::api::{Api, CallError, Region, if_found};
use super::history::Contents;
use super::operator::ORDERS;
use crate::env::host;
use crate::invariants::{Verdict, violation};

const NAME: &str = "a consumer keeps its start";

/// A creation or a reset that the server has confirmed.
#[derive(Clone)]
pub struct NewConsumer {
    name: String,
    requested_at: u64,
    confirmed_at: u64,
}

/// Creates a consumer that starts with new messages, or creates one at the beginning and then resets it to them.
pub async fn create_or_reset(api: &Api, writer: Region) {
    // Every attempt uses a new name, so that a delayed request cannot change a recorded consumer.
    let (requested_at, resets) = (host::now(), api.random(2) == 0);
    let name = format!("new-{requested_at}");
    let result = send(api, writer, &name, resets).await;
    let verb = if resets { "reset" } else { "creation" };
    api.note(format!("{verb} of the consumer {name} in {writer}: {result:?}"));
    if result.is_ok() {
        api.count(if resets { "consumers reset" } else { "consumers created" });
        api.history().new_consumers.push(NewConsumer {
            name,
            requested_at,
            confirmed_at: host::now(),
        });
    }
}

async fn send(api: &Api, writer: Region, name: &str, resets: bool) -> Result<(), CallError> {
    let start = v1::StartPosition {
        at: Some(v1::start_position::At::New(v1::New {})),
    };
    let spec = v1::ConsumerSpec {
        stream: ORDERS.to_owned(),
        name: name.to_owned(),
        start: (!resets).then(|| start.clone()),
        ..v1::ConsumerSpec::default()
    };
    api.create_consumer(
        writer,
        v1::CreateConsumerRequest {
            spec: Some(spec),
            ensure: false,
        },
    )
    .await?;
    if resets {
        api.pause(400).await;
        let request = v1::ResetConsumerRequest {
            stream: ORDERS.to_owned(),
            name: name.to_owned(),
            start: Some(start),
            ..v1::ResetConsumerRequest::default()
        };
        api.reset_consumer(writer, request).await?;
    }
    Ok(())
}

/// Checks that no consumer skips a message that was published after its start. Only a forced promotion may lose the
/// consumer or its reset.
pub async fn check(api: &Api, writer: Region, stored: &Contents) -> Verdict {
    let consumers = api.history().new_consumers.clone();
    for NewConsumer {
        name,
        requested_at,
        confirmed_at,
    } in consumers
    {
        let request = v1::GetConsumerRequest {
            stream: ORDERS.to_owned(),
            name: name.clone(),
            ..v1::GetConsumerRequest::default()
        };
        let found = if_found(api.get_consumer(writer, request).await)?;
        let history = api.history();
        let may_be_lost = history.was_split(ORDERS, requested_at);
        let Some(consumer) = found.and_then(|response| response.consumer) else {
            if may_be_lost {
                continue;
            }
            return Err(violation(NAME, format!("{name} is missing in {writer}")));
        };
        for (&(shard, sequence), token) in stored {
            let (message, next) = (&history.messages[token], consumer.shards[shard as usize].next);
            let is_older = message.acked_at.is_some_and(|acked_at| acked_at < requested_at);
            let problem = if sequence < next && message.created_at > confirmed_at {
                "skips"
            } else if sequence >= next && is_older && !may_be_lost {
                "would deliver the earlier message"
            } else {
                continue;
            };
            let what = format!("{name} is at {next} in {writer}, and {problem} m{token} at ({shard}, {sequence})");
            return Err(violation(NAME, what));
        }
    }
    Ok(())
}
