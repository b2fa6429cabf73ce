//! The application's operations with only generated gRPC code and decoded sessions.

use anyhow::{Context as _, Result, ensure};
use mainstem::client::{ClientError, Message, StoredMessage};
use mainstem::wire::v1::consume_session_request::Frame;
use mainstem::wire::v1::decoded_service_client::DecodedServiceClient;
use mainstem::wire::v1::publish_service_client::PublishServiceClient;
use mainstem::wire::{CLUSTER_HEADER, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Streaming};

use super::app::CONSUMER;
use super::deployment::Route;

async fn connect(route: &Route) -> Result<Channel> {
    let address = &route.config.addresses[0];
    let endpoint = match &route.ca {
        Some(ca) => Endpoint::from_shared(format!("https://{address}"))?
            .tls_config(ClientTlsConfig::new().ca_certificate(Certificate::from_pem(std::fs::read(ca)?)))?,
        None => Endpoint::from_shared(format!("http://{address}"))?,
    };
    Ok(endpoint.connect().await?)
}

fn request<T>(route: &Route, cluster: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    if let Some(key) = &route.key {
        metadata.insert("authorization", format!("Bearer {}", key.expose()).parse().unwrap());
    }
    if let Some(cluster) = cluster {
        metadata.insert(CLUSTER_HEADER, cluster.parse().unwrap());
    }
    request
}

pub async fn publish(route: &Route, stream: &str, message: &Message) -> Result<Option<u64>> {
    let publish = v1::PublishRequest {
        stream: stream.into(),
        messages: vec![message.clone().into()],
        ..Default::default()
    };
    let mut client = PublishServiceClient::new(connect(route).await?);
    let response = client.publish(request(route, route.remote, publish)).await;
    let sequence = response.map_err(ClientError::from)?.get_ref().acks[0].sequence;
    Ok((sequence != 0).then_some(sequence))
}

pub async fn read(route: &Route, stream: &str) -> Result<Vec<StoredMessage>> {
    let mut tail = v1::TailRequest::default();
    (tail.stream, tail.stop_at_tail) = (stream.into(), true);
    let mut client = DecodedServiceClient::new(connect(route).await?);
    let opened = client
        .tail(request(route, route.read_from.or(route.remote), tail))
        .await;
    let mut responses = opened.map_err(ClientError::from)?.into_inner();
    let mut messages = Vec::new();
    while let Some(response) = responses.message().await.map_err(ClientError::from)? {
        messages.extend(response.messages.into_iter().map(StoredMessage::from));
    }
    Ok(messages)
}

/// A consumer session that has credit only while the application waits for a message.
pub struct Session {
    requests: mpsc::UnboundedSender<v1::ConsumeSessionRequest>,
    responses: Streaming<v1::DecodedConsumeResponse>,
    acks_sent: u64,
}

impl Session {
    pub async fn open(route: &Route, stream: &str) -> Result<Box<Self>> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let frame = Some(Frame::Open(v1::ConsumeOpen {
            stream: stream.into(),
            consumer: CONSUMER.into(),
            credit: Some(v1::ReadCredit::default()),
            ..Default::default()
        }));
        requests.send(v1::ConsumeSessionRequest { frame })?;
        let request = request(route, route.remote, UnboundedReceiverStream::new(receiver));
        let opened = DecodedServiceClient::new(connect(route).await?)
            .consume_session(request)
            .await;
        let mut session = Box::new(Self {
            requests,
            responses: opened.map_err(ClientError::from)?.into_inner(),
            acks_sent: 0,
        });
        assert!(session.next().await?.opened.is_some());
        Ok(session)
    }

    fn send(&self, frame: Frame) -> Result<()> {
        Ok(self.requests.send(v1::ConsumeSessionRequest { frame: Some(frame) })?)
    }

    async fn next(&mut self) -> Result<v1::DecodedConsumeResponse> {
        let response = self.responses.message().await.map_err(ClientError::from)?;
        let response = response.context("the session ended")?;
        ensure!(response.go_away.is_none(), "{:?}", response.go_away);
        Ok(response)
    }

    pub async fn receive(&mut self) -> Result<StoredMessage> {
        self.send(Frame::Credit(v1::ReadCredit { messages: 1, bytes: 0 }))?;
        loop {
            let mut deliveries = self.next().await?.deliveries;
            assert!(deliveries.len() <= 1, "the server exceeded the credit");
            if let Some(delivery) = deliveries.pop() {
                return Ok(delivery.message.unwrap().into());
            }
        }
    }

    pub async fn ack(&mut self, message: &StoredMessage) -> Result<()> {
        self.acks_sent += 1;
        let number = self.acks_sent;
        let acks = vec![v1::Ack {
            shard: message.shard,
            sequence: message.sequence,
            ..Default::default()
        }];
        self.send(Frame::Acks(v1::ConsumeAcks {
            acks,
            number,
            stop: false,
        }))?;
        while self.next().await?.acked.is_none_or(|acked| acked.through < number) {}
        Ok(())
    }
}
