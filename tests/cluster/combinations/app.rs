//! An application that publishes, reads and consumes through the protocol of a case.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::{ConnectOptions, HeaderMap, StatusCode, jetstream};
use futures_util::StreamExt as _;
use mainstem::client::{
    Client, Consumer, Delivered, Expectations, Message, Publisher, Start, StoredMessage, proto, reason,
};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::case::{Case, Feature, Protocol, Shards};
use super::deployment::{Route, password};
use super::{http, kafka, stubs};
use crate::harness::setting;

pub const CONSUMER: &str = "c";
pub const RECEIVE_WAIT: Duration = Duration::from_millis(200);
/// NATS has no response for a failed ack.
const NATS_ACK_TIMEOUT: Duration = Duration::from_secs(2);

/// Panics if a call stalls, and prints failed and slow calls. The default limit allows for a busy machine.
pub async fn bounded<T>(what: &str, call: impl Future<Output = Result<T>>) -> Result<T> {
    let (start, limit) = (Instant::now(), Duration::from_secs(setting("STALL_SECONDS", 20)));
    let result = timeout(limit, call)
        .await
        .unwrap_or_else(|_| panic!("{what} stalled for {limit:?}"));
    if let Err(error) = &result {
        println!("  {what} failed after {:.1?}: {error:#}", start.elapsed());
    } else if start.elapsed() > Duration::from_secs(3) {
        println!("  {what} took {:.1?}", start.elapsed());
    }
    result
}

/// Returns the prefix of the JetStream API. A domain selects a cluster.
fn api_prefix(cluster: Option<&str>) -> String {
    cluster.map_or_else(|| "$JS.API".to_owned(), |domain| format!("$JS.{domain}.API"))
}

pub struct Delivery {
    pub message: StoredMessage,
    handle: AckHandle,
}

enum AckHandle {
    Session(Box<Delivered>),
    Unary(proto::TokenAck),
    Nats(async_nats::Subject),
    Http(String),
    Stubs(Box<stubs::Session>),
}

/// Opens its sessions on first use, and again after an error.
pub struct App {
    case: Case,
    pub route: Route,
    client: Client,
    publisher: Option<Publisher>,
    consumer: Option<Consumer>,
    decoded: Option<Box<stubs::Session>>,
    nats: Option<async_nats::Client>,
}

impl App {
    pub fn new(case: Case, route: Route) -> Self {
        Self {
            case,
            client: route.client(),
            route,
            publisher: None,
            consumer: None,
            decoded: None,
            nats: None,
        }
    }

    /// Discards the consumer session with its prefetched messages.
    pub fn drop_consumer(&mut self) {
        self.consumer = None;
        self.decoded = None;
    }

    /// Stops using the first node of `route`, except in the library. Other clients must detect a dead node themselves.
    pub fn avoid_node(&mut self, route: &Route) {
        if self.route.nats[0] == route.nats[0] {
            self.route.nats.rotate_left(1);
            self.route.kafka.rotate_left(1);
            self.route.config.addresses.rotate_left(1);
            self.decoded = None;
            self.nats = None;
        }
    }

    async fn nats(&mut self) -> Result<async_nats::Client> {
        if let Some(client) = &self.nats {
            return Ok(client.clone());
        }
        let mut options = ConnectOptions::new().ignore_discovered_servers().request_timeout(None);
        if let Some(ca) = &self.route.ca {
            options = options.add_root_certificates(ca.clone());
        }
        if let Some(key) = &self.route.key {
            options = if self.case.feature == Feature::Password {
                options.user_and_password("app".into(), password(key))
            } else {
                options.token(key.expose().to_owned())
            };
        }
        let client = options.connect(self.route.nats[0].clone()).await?;
        Ok(self.nats.insert(client).clone())
    }

    /// NATS clients can publish to a stream with several shards, but cannot read it. The same holds for Kafka clients and
    /// a stream whose retention needs acks.
    pub fn read_protocol(&self) -> Protocol {
        if (self.case.protocol == Protocol::Nats && self.case.shards == Shards::Several)
            || (self.case.protocol == Protocol::Kafka && self.case.kind.deletes_on_ack())
        {
            Protocol::Unary
        } else {
            self.case.protocol
        }
    }

    /// Returns the message's sequence, if the ack has one.
    pub async fn publish(&mut self, message: &Message) -> Result<Option<u64>> {
        let stream = self.case.stream();
        match self.case.protocol {
            Protocol::Session => {
                let publisher = match self.publisher.take() {
                    Some(publisher) => publisher,
                    None => {
                        self.client
                            .publisher(stream)
                            .retry_for(self.route.config.retry_for)
                            .open()
                            .await?
                    }
                };
                let ack = publisher.publish(message).await?.await?;
                self.publisher = Some(publisher);
                Ok(ack.sequence)
            }
            Protocol::Unary => Ok(self.client.publish(stream, vec![message.clone()], None).await?[0].sequence),
            Protocol::Http => http::publish(&self.route, message).await,
            Protocol::Stubs => stubs::publish(&self.route, stream, message).await,
            Protocol::Kafka => kafka::publish(self.case, &self.route, message).await,
            Protocol::Nats => self.publish_over_nats(message).await,
        }
    }

    async fn publish_over_nats(&mut self, message: &Message) -> Result<Option<u64>> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", message.message_id.as_deref().unwrap());
        for (name, value) in &message.headers {
            headers.insert(name.as_str(), str::from_utf8(value)?);
        }
        let (nats, subject) = (self.nats().await?, message.subject.clone());
        let response = nats
            .request_with_headers(subject, headers, message.payload.clone())
            .await?;
        ensure!(response.status.is_none(), "{response:?}");
        // Only the last message of a batch has an ack.
        if response.payload.is_empty() {
            return Ok(None);
        }
        let ack: Value = serde_json::from_slice(&response.payload)?;
        ensure!(ack["error"].is_null(), "{ack}");
        Ok(ack["seq"].as_u64())
    }

    /// Enables atomic batches for NATS clients.
    pub async fn allow_atomic(&mut self) -> Result<()> {
        let (api, stream) = (jetstream::new(self.nats().await?), self.case.stream());
        let mut info: Value = api.request(format!("STREAM.INFO.{stream}"), &json!({})).await?;
        info["config"]["allow_atomic"] = true.into();
        let updated: Value = api.request(format!("STREAM.UPDATE.{stream}"), &info["config"]).await?;
        ensure!(updated["error"].is_null(), "{updated}");
        Ok(())
    }

    pub async fn publish_atomic(&mut self, messages: Vec<Message>) -> Result<()> {
        if self.read_protocol() != Protocol::Nats {
            self.client
                .publish_atomic(self.case.stream(), messages, Expectations::default())
                .await?;
            return Ok(());
        }
        let (id, count) = (messages[0].message_id.clone().unwrap(), messages.len());
        for (number, message) in (1..=count).zip(messages) {
            let mut message = message
                .with_header("Nats-Batch-Id", id.clone())
                .with_header("Nats-Batch-Sequence", number.to_string());
            if number == count {
                message = message.with_header("Nats-Batch-Commit", "1");
            }
            self.publish_over_nats(&message).await?;
        }
        Ok(())
    }

    /// Reads the whole stream.
    pub async fn read(&mut self) -> Result<Vec<StoredMessage>> {
        let stream = self.case.stream();
        let mut messages: Vec<StoredMessage> = Vec::new();
        let client = match self.route.read_from {
            Some(cluster) => self.client.of_cluster(cluster)?,
            None => self.client.clone(),
        };
        match self.read_protocol() {
            Protocol::Session => {
                let mut reader = client
                    .reader(stream)
                    .from(Start::Beginning)
                    .stop_at_tail()
                    .open()
                    .await?;
                loop {
                    match reader.next().await {
                        Ok(Some(message)) => messages.push(message),
                        Ok(None) => return Ok(messages),
                        // The model decides whether the gap is allowed.
                        Err(error) if error.reason == reason::TRUNCATED => {}
                        Err(error) => return Err(error.into()),
                    }
                }
            }
            Protocol::Unary => {
                let mut start = Start::Beginning;
                loop {
                    let page = client.fetch(stream, start, Vec::new(), 10).await?;
                    messages.extend(page.messages);
                    if page.caught_up {
                        return Ok(messages);
                    }
                    start = Start::Cursor(page.cursor);
                }
            }
            Protocol::Http => http::read(&self.route, stream).await,
            Protocol::Stubs => stubs::read(&self.route, stream).await,
            Protocol::Kafka => kafka::read(self.case, &self.route).await,
            Protocol::Nats => loop {
                let next = messages.last().map_or(1, |last| last.sequence + 1);
                let request = json!({"seq": next, "next_by_subj": ">"}).to_string();
                let subject = format!(
                    "{}.DIRECT.GET.{stream}",
                    api_prefix(self.route.read_from.or(self.route.remote))
                );
                let response = self.nats().await?.request(subject, request.into()).await?;
                if response.status == Some(StatusCode::NOT_FOUND) {
                    return Ok(messages);
                }
                ensure!(response.status.is_none(), "{response:?}");
                let headers = response.headers.context("the response has no headers")?;
                messages.push(StoredMessage {
                    sequence: headers.get("Nats-Sequence").unwrap().as_str().parse()?,
                    subject: headers.get("Nats-Subject").unwrap().as_str().to_owned(),
                    payload: response.payload,
                    ..StoredMessage::default()
                });
            },
        }
    }

    /// Waits briefly for the consumer's next message.
    pub async fn receive(&mut self) -> Result<Option<Delivery>> {
        let stream = self.case.stream();
        let (message, handle) = match self.read_protocol() {
            Protocol::Session => {
                let mut consumer = match self.consumer.take() {
                    Some(consumer) => consumer,
                    None => self.client.consumer(stream, CONSUMER).prefetch(3).open().await?,
                };
                let next = timeout(RECEIVE_WAIT, consumer.next()).await.ok().transpose()?;
                self.consumer = Some(consumer);
                let Some(delivered) = next.flatten() else {
                    return Ok(None);
                };
                (
                    StoredMessage::clone(&delivered),
                    AckHandle::Session(Box::new(delivered)),
                )
            }
            Protocol::Unary | Protocol::Kafka => {
                let Some(pulled) = self.client.pull(stream, CONSUMER, 1, RECEIVE_WAIT).await?.pop() else {
                    return Ok(None);
                };
                let ack = pulled.to_ack();
                (pulled.message, AckHandle::Unary(ack))
            }
            Protocol::Http => {
                let Some((message, token)) = http::receive(&self.route, stream).await? else {
                    return Ok(None);
                };
                (message, AckHandle::Http(token))
            }
            Protocol::Stubs => {
                let mut session = match self.decoded.take() {
                    Some(session) => session,
                    None => stubs::Session::open(&self.route, stream).await?,
                };
                // A timeout closes the session, which would otherwise prefetch a message.
                let Ok(message) = timeout(3 * RECEIVE_WAIT, session.receive()).await else {
                    return Ok(None);
                };
                (message?, AckHandle::Stubs(session))
            }
            Protocol::Nats => {
                let nats = self.nats().await?;
                let inbox = nats.new_inbox();
                let mut responses = nats.subscribe(inbox.clone()).await?;
                let request = json!({"batch": 1, "expires": RECEIVE_WAIT.as_nanos() as u64}).to_string();
                let subject = format!(
                    "{}.CONSUMER.MSG.NEXT.{stream}.{CONSUMER}",
                    api_prefix(self.route.remote)
                );
                nats.publish_with_reply(subject, inbox, request.into()).await?;
                let message = responses.next().await.context("the subscription ended")?;
                if message.status == Some(StatusCode::TIMEOUT) {
                    return Ok(None);
                }
                let Some(reply) = message.reply.clone() else {
                    bail!("{message:?}")
                };
                let delivered = jetstream::Message {
                    message,
                    context: jetstream::new(nats),
                };
                let message = StoredMessage {
                    sequence: delivered.info().unwrap().stream_sequence,
                    subject: delivered.subject.to_string(),
                    payload: delivered.payload.clone(),
                    ..StoredMessage::default()
                };
                (message, AckHandle::Nats(reply))
            }
        };
        Ok(Some(Delivery { message, handle }))
    }

    /// Acknowledges a delivery, and waits for the confirmation.
    pub async fn ack(&mut self, delivery: Delivery) -> Result<()> {
        match delivery.handle {
            AckHandle::Session(delivered) => delivered.ack_confirmed().await?,
            AckHandle::Unary(ack) => ensure!(self.client.settle(&[ack]).await?.is_empty(), "the ack is stale"),
            AckHandle::Http(token) => http::ack(&self.route, &token).await?,
            AckHandle::Stubs(mut session) => {
                session.ack(&delivery.message).await?;
                self.decoded = Some(session);
            }
            AckHandle::Nats(reply) => {
                let nats = self.nats().await?;
                timeout(NATS_ACK_TIMEOUT, nats.request(reply, "+ACK".into())).await??;
            }
        }
        Ok(())
    }
}
