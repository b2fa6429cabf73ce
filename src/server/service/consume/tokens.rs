//! The `Pull` and `Settle` requests, which identify each delivery by an ack token.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;
use prost::Message as _;

use super::session::resume::{self, History, Token};
use super::unary::{Call, acks_by_shard};
use super::{DeliveryHandler, ResolvedConsumer};
use crate::base::boxed;
use crate::base::budget::BytePermit;
use crate::base::reason;
use crate::model::ack_token::{AckToken, SETTLE_ACKS_MAX, TOKEN_TEXT_BYTES_MAX};
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, ServiceError};

/// Upper bound of the size of an ack token without its names.
const TOKEN_BYTES_MAX: usize = 450;

fn bad_request(message: String) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, message)
}

/// Returns at least one token. All of them name the same consumer.
fn parse_tokens(acks: &[v1::TokenAck]) -> Result<Vec<AckToken>, ServiceError> {
    if !(1..=SETTLE_ACKS_MAX).contains(&acks.len()) {
        return Err(bad_request(format!(
            "send 1 to {SETTLE_ACKS_MAX} acks, not {}",
            acks.len()
        )));
    }
    let mut tokens: Vec<AckToken> = Vec::new();
    for (index, ack) in acks.iter().enumerate() {
        if ack.token.len() > TOKEN_TEXT_BYTES_MAX {
            return Err(bad_request(format!(
                "the token of ack {index} is longer than {TOKEN_TEXT_BYTES_MAX} bytes"
            )));
        }
        let token =
            AckToken::parse(&ack.token).ok_or_else(|| bad_request(format!("the token of ack {index} is invalid")))?;
        if tokens.first().is_some_and(|first| first.names() != token.names()) {
            return Err(bad_request(format!("acks 0 and {index} are for different consumers")));
        }
        tokens.push(token);
    }
    Ok(tokens)
}

/// Creates the ack tokens of one request or session.
pub(super) struct TokenIssuer {
    template: AckToken,
    origin: Token,
    /// The most recent token of each shard.
    by_shard: BTreeMap<u32, AckToken>,
}

impl TokenIssuer {
    /// `request` is the ID of the `Pull` that holds the messages, or 0 for a session.
    pub fn new(
        (namespace, stream, consumer): (&str, &str, &str),
        resume_token: &Bytes,
        request: u64,
    ) -> Result<Self, ServiceError> {
        Ok(Self {
            template: AckToken {
                namespace: namespace.to_owned(),
                stream: stream.to_owned(),
                consumer: consumer.to_owned(),
                request,
                ..AckToken::default()
            },
            origin: resume::decode(resume_token)?.unwrap_or_default(),
            by_shard: BTreeMap::new(),
        })
    }

    pub fn issue(&mut self, message: &v1::StoredMessage, attempt: u32) -> String {
        let token = self.by_shard.entry(message.shard).or_insert_with(|| AckToken {
            resume_token: self.origin.for_shard(message.shard as usize).encode_to_vec().into(),
            shard: message.shard,
            ..self.template.clone()
        });
        token.sequence = message.sequence;
        token.attempt = attempt;
        token.to_text()
    }
}

impl DeliveryHandler {
    /// Returns the next messages with their ack tokens. Hold the returned permit until the response has been sent.
    #[boxed]
    pub async fn pull(
        &self,
        context: &RequestContext,
        request: v1::PullRequest,
    ) -> Result<(v1::PullResponse, Option<BytePermit>), ServiceError> {
        let names = request.namespace.len() + request.stream.len() + request.consumer.len();
        let call = Call {
            id: if request.request_id == 0 {
                rand::random()
            } else {
                request.request_id
            },
            retry: request.retry,
            token_bytes: TOKEN_BYTES_MAX + 2 * names,
        };
        let (mut response, memory) = self.serve_call(context, &request, call).await?;
        let names = (&*request.namespace, &*request.stream, &*request.consumer);
        let mut tokens = TokenIssuer::new(names, &response.resume_token, call.id)?;
        for pulled in &mut response.messages {
            if let Some(delivery) = &pulled.delivery
                && let Some(message) = &delivery.message
            {
                pulled.ack_token = tokens.issue(message, delivery.attempt);
            }
        }
        Ok((response, memory))
    }

    /// Commits the acks whose tokens are current, and reports the others.
    #[boxed]
    pub async fn settle(
        &self,
        context: &RequestContext,
        request: v1::SettleRequest,
    ) -> Result<v1::SettleResponse, ServiceError> {
        let tokens = parse_tokens(&request.acks)?;
        let (namespace, stream, name) = tokens[0].names();
        self.admission
            .ensure_accepting(context, context.consumer_lookup(namespace, stream, name))?;
        let resolved = resume::find_namesake(self, (namespace, stream, name), &tokens[0].resume_token).await?;
        context.require(resolved.consume_permission())?;
        self.resolver.check_current(&resolved.stream)?;
        self.directory.check_delivers(&resolved)?;
        let current = self.check_tokens(&resolved, &tokens).await?;

        let mut by_request: BTreeMap<u64, Vec<v1::Ack>> = BTreeMap::new();
        for ((ack, token), is_current) in request.acks.iter().zip(&tokens).zip(&current) {
            if *is_current {
                by_request
                    .entry(token.request)
                    .or_default()
                    .push(ack.by_position(token));
            }
        }
        let mut by_shard: BTreeMap<u32, Vec<pb::Settled>> = BTreeMap::new();
        for (request, acks) in by_request {
            let call = (request != 0).then_some(pb::Call {
                request,
                retry: u32::MAX,
                number: u64::MAX,
            });
            for (shard, settled) in acks_by_shard(acks, resolved.shards.len())? {
                by_shard
                    .entry(shard)
                    .or_default()
                    .extend(settled.into_iter().map(|one| pb::Settled {
                        call,
                        of_calls: !matches!(one.kind(), pb::SettledKind::Done | pb::SettledKind::Dead),
                        ..one
                    }));
            }
        }
        let next = self.commit_acks(&resolved, by_shard).await?.unwrap_or_default();

        let mut response = v1::SettleResponse::default();
        for (index, (token, is_current)) in (0..).zip(tokens.iter().zip(current)) {
            // A shard ignores the ack of a message that it has not delivered.
            if !is_current || next.get(&token.shard).is_none_or(|next| token.sequence >= *next) {
                response.stale.push(index);
            }
        }
        Ok(response)
    }

    /// Returns for each token whether its consumer and its message are still the same.
    async fn check_tokens(&self, resolved: &ResolvedConsumer, tokens: &[AckToken]) -> Result<Vec<bool>, ServiceError> {
        let now = Token::of(self, resolved);
        let (mut current, mut histories) = (Vec::new(), BTreeMap::new());
        for token in tokens {
            let (origin, shard) = (
                resume::decode(&token.resume_token)?.unwrap_or_default(),
                token.shard as usize,
            );
            let is_replaced = origin.is_stream_replaced(&now) || origin.is_consumer_replaced(resolved);
            current.push(match resolved.shards.get(shard) {
                Some(access) if !is_replaced && !origin.is_same_copy(&now) => {
                    let unavailable =
                        || ServiceError::new(reason::NOT_READY, format!("shard {shard} does not respond"));
                    let history = match histories.entry(shard) {
                        Entry::Occupied(known) => known.into_mut(),
                        Entry::Vacant(new) => new.insert(History::read(self, access).await.ok_or_else(unavailable)?),
                    };
                    token.sequence < History::common_below(history, &origin.epochs(shard))
                }
                Some(_) => !is_replaced,
                None => false,
            });
        }
        Ok(current)
    }
}

#[cfg(test)]
mod tests {
    use super::{AckToken, Bytes, TokenIssuer, v1};

    #[test]
    fn token_is_prepared_once_per_shard() {
        let mut issuer =
            TokenIssuer::new(("default", "jobs", "workers"), &Bytes::new(), 7).expect("the token is valid");
        for (shard, sequence, attempt) in [(0, 5, 2), (3, 1, 1), (0, 6, 1), (3, 2, 4)] {
            let message = v1::StoredMessage {
                shard,
                sequence,
                ..Default::default()
            };
            let token = AckToken::parse(&issuer.issue(&message, attempt)).expect("the token is valid");
            assert_eq!((token.shard, token.sequence, token.attempt), (shard, sequence, attempt));
            assert_eq!((token.names(), token.request), (("default", "jobs", "workers"), 7));
        }
        assert_eq!(issuer.by_shard.len(), 2);
    }
}
