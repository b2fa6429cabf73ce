//! Resume tokens, which tell a reconnecting client whether its unconfirmed acks are still valid.
//!
//! A token records the consumer and its revision, the stream and its copy, and each shard's latest writer epochs. Every
//! ack token contains one. If it is used in another copy, the epochs show up to which sequence both copies have the same
//! messages. A token affects only the acks of the client that sends it, so it is not authenticated.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message;

use super::{DeliveryHandler, ResolvedConsumer};
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::copy_id::copy_id;
use crate::machine::Epochs;
use crate::model::Sequence;
use crate::wire::internal::EpochStart;
use crate::wire::v1;

/// Maximum number of writer epochs per shard in a token.
const EPOCHS_MAX: usize = 8;
/// Time limit for reading a shard's writer epochs. An unavailable shard must not keep the session from opening.
const EPOCHS_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, PartialEq, Message)]
pub(in crate::consume) struct Token {
    #[prost(fixed64, tag = "1")]
    consumer: u64,
    #[prost(string, tag = "2")]
    copy: String,
    /// By shard index. Empty if the stream has never failed over.
    #[prost(message, repeated, tag = "3")]
    shards: Vec<ShardEpochs>,
    /// The consumer's revision. This field and the next can be 0 in a token that a client has stored.
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    /// A hash of the stream's ID. A restored stream has a new ID, but the same consumers.
    #[prost(fixed64, tag = "5")]
    stream: u64,
}

impl Token {
    /// Returns a token without writer epochs.
    pub fn of(handler: &DeliveryHandler, consumer: &ResolvedConsumer) -> Self {
        Self {
            consumer: consumer.record.id,
            copy: copy_id(&handler.broker, &consumer.stream),
            shards: Vec::new(),
            revision: consumer.record.revision,
            stream: xxhash_rust::xxh3::xxh3_64(consumer.stream.id.to_string().as_bytes()),
        }
    }

    /// Returns the part of the token that concerns one shard.
    pub fn for_shard(&self, shard: usize) -> Self {
        let mut shards = Vec::new();
        if let Some(own) = self.shards.get(shard) {
            shards.resize(shard, ShardEpochs::default());
            shards.push(own.clone());
        }
        Self {
            copy: self.copy.clone(),
            shards,
            ..*self
        }
    }

    pub fn is_same_copy(&self, other: &Self) -> bool {
        self.copy == other.copy
    }

    /// Returns whether any sequence may denote another message by now, regardless of the writer epochs.
    pub fn is_stream_replaced(&self, now: &Self) -> bool {
        self.stream != 0 && self.stream != now.stream
    }

    /// Returns whether the consumer has been recreated or reset since the token was issued.
    pub fn is_consumer_replaced(&self, now: &ResolvedConsumer) -> bool {
        self.consumer != now.record.id || (1..now.record.reset_revision).contains(&self.revision)
    }

    pub fn epochs(&self, shard: usize) -> Epochs {
        Epochs::of(
            self.shards
                .get(shard)
                .map(|shard| shard.epochs.clone())
                .unwrap_or_default(),
        )
    }
}

/// Tells a client that none of its earlier deliveries can be acknowledged.
fn nothing_in_common(consumer: &ResolvedConsumer) -> v1::ConsumeFailover {
    v1::ConsumeFailover {
        common_below: vec![0; consumer.shards.len()],
    }
}

#[derive(Clone, PartialEq, Message)]
struct ShardEpochs {
    #[prost(message, repeated, tag = "1")]
    epochs: Vec<EpochStart>,
}

pub(in crate::consume) fn decode(token: &Bytes) -> Result<Option<Token>, ServiceError> {
    if token.is_empty() {
        return Ok(None);
    }
    let bad = |_| ServiceError::new(reason::BAD_REQUEST, "`resume_token` is not a token from a server");
    Token::decode(token.clone()).map(Some).map_err(bad)
}

/// Looks up the consumer of a new session.
pub(super) async fn resolve(
    handler: &DeliveryHandler,
    open: &v1::ConsumeOpen,
) -> Result<ResolvedConsumer, ServiceError> {
    find(
        handler,
        (&open.namespace, &open.stream, &open.consumer),
        &open.resume_token,
    )
    .await
}

/// Looks up the consumer of a `Pull` request.
pub(in crate::consume) async fn resolve_call(
    handler: &DeliveryHandler,
    request: &v1::PullRequest,
) -> Result<ResolvedConsumer, ServiceError> {
    find(
        handler,
        (&request.namespace, &request.stream, &request.consumer),
        &request.resume_token,
    )
    .await
}

/// Returns a response without messages. It has the next token, and reports whether the `previous` one is outdated.
pub(in crate::consume) async fn empty_response(
    handler: &DeliveryHandler,
    consumer: &ResolvedConsumer,
    previous: &Bytes,
) -> v1::PullResponse {
    let mut response = v1::PullResponse::default();
    (response.resume_token, response.failover) = exchange(handler, consumer, previous).await;
    let previous = decode(previous).ok().flatten();
    if previous.is_some_and(|token| token.is_consumer_replaced(consumer)) {
        response.failover = Some(nothing_in_common(consumer));
    }
    response
}

/// Looks up a consumer. A client that comes from another copy of the stream gets only the consumer that it used there.
async fn find(
    handler: &DeliveryHandler,
    (namespace, stream, name): (&str, &str, &str),
    token: &Bytes,
) -> Result<ResolvedConsumer, ServiceError> {
    let found = find_namesake(handler, (namespace, stream, name), token).await?;
    let is_other =
        |token: Token| token.consumer != found.record.id && token.copy != copy_id(&handler.broker, &found.stream);
    if decode(token)?.is_some_and(is_other) {
        let message = format!(
            "consumer {name:?} of stream {stream:?} in this cluster is not the consumer that the client used before"
        );
        return Err(ServiceError::new(reason::CONSUMER_NOT_FOUND, message));
    }
    Ok(found)
}

/// Looks up a consumer by name. A mirror that does not have the token's consumer redirects the client to the writer.
pub(in crate::consume) async fn find_namesake(
    handler: &DeliveryHandler,
    (namespace, stream_name, name): (&str, &str, &str),
    token: &Bytes,
) -> Result<ResolvedConsumer, ServiceError> {
    let previous = decode(token)?;
    let found = handler.directory.consumer(namespace, stream_name, name).await;
    let Some(previous) = previous else { return found };
    let stream = match &found {
        Ok(found) if found.record.id != previous.consumer => found.stream.clone(),
        Err(error) if error.reason == reason::CONSUMER_NOT_FOUND => {
            handler.resolver.stream(namespace, stream_name).await?
        }
        Ok(_) | Err(_) => return found,
    };
    if previous.copy == copy_id(&handler.broker, &stream) {
        return found;
    }
    // A mirror may not have received the consumer yet, or may have a consumer of its own with that name.
    handler.resolver.check_writes(&stream)?;
    found
}

/// Returns the token of a new session. If the client's previous session used another copy of the stream, also returns
/// the sequences that both copies have in common.
pub(super) async fn exchange(
    handler: &DeliveryHandler,
    consumer: &ResolvedConsumer,
    previous: &Bytes,
) -> (Bytes, Option<v1::ConsumeFailover>) {
    let now = Token::of(handler, consumer);
    let previous = decode(previous).ok().flatten();
    let previous = previous.filter(|token| !token.is_same_copy(&now) || token.is_stream_replaced(&now));
    let epoch = consumer.stream.copy.as_ref().and_then(|copy| copy.epoch.as_ref());
    let mark = epoch.map_or(0, |epoch| epoch.mark);
    let histories = if mark == 0 && previous.is_none() {
        Vec::new()
    } else {
        join_all(consumer.shards.iter().map(|access| History::read(handler, access))).await
    };
    let failover = previous.map(|previous| {
        if previous.is_stream_replaced(&now) {
            return nothing_in_common(consumer);
        }
        let common = histories.iter().enumerate().map(|(index, history)| {
            let theirs = previous.epochs(index);
            history.as_ref().map_or(0, |history| history.common_below(&theirs))
        });
        v1::ConsumeFailover {
            common_below: common.collect(),
        }
    });
    let shards = histories.iter().map(|history| ShardEpochs {
        epochs: match history {
            Some(history) => history.latest(mark),
            None => vec![EpochStart {
                mark,
                start: 1,
                ..EpochStart::default()
            }],
        },
    });
    let token = Token {
        shards: shards.collect(),
        ..now
    };
    (token.encode_to_vec().into(), failover)
}

/// A shard's writer epochs, as known to a replica that may lag.
pub(in crate::consume) struct History {
    epochs: Epochs,
    /// Read before `epochs`, which therefore cover every sequence below it.
    tail: Sequence,
}

impl History {
    pub async fn read(handler: &DeliveryHandler, access: &ShardAccess) -> Option<Self> {
        let tail = access.positions().tail;
        let epochs = tokio::time::timeout(EPOCHS_TIMEOUT, handler.broker.mirroring().epochs_of(access)).await;
        let epochs = epochs.ok()?.ok()?;
        Some(Self { epochs, tail })
    }

    /// Returns the latest epochs, including the catalog's epoch `mark` if the replica has not applied it yet.
    fn latest(&self, mark: u64) -> Vec<EpochStart> {
        let mut epochs = self.epochs.starts();
        if epochs.iter().all(|epoch| epoch.mark != mark) {
            let start = self.tail.max(self.epochs.newest_start()).get();
            epochs.push(EpochStart {
                mark,
                start,
                ..EpochStart::default()
            });
        }
        epochs.split_off(epochs.len().saturating_sub(EPOCHS_MAX))
    }

    /// Returns the sequence below which a copy with the epochs `theirs` has the same messages.
    pub fn common_below(&self, theirs: &Epochs) -> u64 {
        let unbounded = Sequence::new(u64::MAX);
        // If the replica has not applied the promotion yet, the shared epoch may end anywhere from its tail on.
        let may_lag = theirs.starts().iter().any(|epoch| epoch.mark == self.epochs.newest());
        let tail = if may_lag { self.tail } else { unbounded };
        self.epochs.common(tail, theirs, unbounded).map_or(0, Sequence::get)
    }
}
