//! A minimal client built only on the generated gRPC code.

use std::collections::BTreeMap;
use std::time::Duration;

use mainstem_client::ApiKey;
use mainstem_client::proto as v1;
use mainstem_client::proto::access_service_client::AccessServiceClient;
use mainstem_client::proto::cluster_service_client::ClusterServiceClient;
use mainstem_client::proto::consumer_service_client::ConsumerServiceClient;
use mainstem_client::proto::delivery_service_client::DeliveryServiceClient;
use mainstem_client::proto::gateway_service_client::GatewayServiceClient;
use mainstem_client::proto::publish_service_client::PublishServiceClient;
use mainstem_client::proto::read_service_client::ReadServiceClient;
use mainstem_client::proto::server_service_client::ServerServiceClient;
use mainstem_client::proto::stream_service_client::StreamServiceClient;
use tokio::sync::mpsc;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tonic_types::StatusExt;

use super::batch::{self, Record};

const MESSAGE_MAX: usize = 16 << 20;

/// An error as a client sees it.
#[derive(Clone, Debug)]
pub struct Failure {
    pub code: Code,
    /// The reason from `google.rpc.ErrorInfo`. Empty if there is none, for example after a connection error.
    pub reason: String,
    /// The retry class: "did_not_happen", "may_have_happened" or "cannot_work". Empty if the server sent none.
    pub retry: String,
    pub metadata: BTreeMap<String, String>,
    pub message: String,
}

impl From<Status> for Failure {
    fn from(s: Status) -> Self {
        let info = s.get_details_error_info();
        let metadata: BTreeMap<String, String> = info
            .as_ref()
            .map(|i| i.metadata.clone().into_iter().collect())
            .unwrap_or_default();
        Self {
            code: s.code(),
            reason: info.map(|i| i.reason).unwrap_or_default(),
            retry: metadata.get("retry").cloned().unwrap_or_default(),
            metadata,
            message: s.message().to_string(),
        }
    }
}

impl From<v1::BatchError> for Failure {
    fn from(e: v1::BatchError) -> Self {
        let retry = match e.retry() {
            v1::RetryClass::Unspecified => "",
            v1::RetryClass::DidNotHappen => "did_not_happen",
            v1::RetryClass::MayHaveHappened => "may_have_happened",
            v1::RetryClass::CannotWork => "cannot_work",
        };
        Self {
            code: Code::from_i32(e.code),
            reason: e.reason,
            retry: retry.into(),
            metadata: BTreeMap::new(),
            message: e.message,
        }
    }
}

/// A message that was read from a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub shard: u32,
    pub sequence: u64,
    pub append_time_us: u64,
    pub record: Record,
}

/// Adds an `authorization` header to each request.
#[derive(Clone)]
pub struct Authorization(Option<AsciiMetadataValue>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request.metadata_mut().insert("authorization", value.clone());
        }
        Ok(request)
    }
}

pub type Transport = InterceptedService<Channel, Authorization>;

#[derive(Clone)]
pub struct Api {
    channel: Channel,
    authorization: Authorization,
}

impl From<Channel> for Api {
    fn from(channel: Channel) -> Self {
        let authorization = Authorization(None);
        Self { channel, authorization }
    }
}

impl Api {
    pub async fn connect(addr: &str) -> Result<Self, tonic::transport::Error> {
        let channel = Endpoint::from_shared(format!("http://{addr}"))?
            .connect_timeout(Duration::from_secs(5))
            .connect()
            .await?;
        Ok(channel.into())
    }

    /// Returns a client on the same connection that sends an API key.
    pub fn with_key(&self, key: &ApiKey) -> Self {
        self.with_authorization(Some(&format!("Bearer {}", key.expose())))
    }

    /// Returns a client on the same connection that sends this `authorization` header, or none.
    pub fn with_authorization(&self, value: Option<&str>) -> Self {
        Self {
            channel: self.channel.clone(),
            authorization: Authorization(value.map(|value| value.parse().expect("a valid header value"))),
        }
    }

    pub fn transport(&self) -> Transport {
        InterceptedService::new(self.channel.clone(), self.authorization.clone())
    }

    pub fn access(&self) -> AccessServiceClient<Transport> {
        AccessServiceClient::new(self.transport())
    }

    pub fn consumers(&self) -> ConsumerServiceClient<Transport> {
        ConsumerServiceClient::new(self.transport()).max_decoding_message_size(MESSAGE_MAX)
    }

    pub fn deliveries(&self) -> DeliveryServiceClient<Transport> {
        DeliveryServiceClient::new(self.transport()).max_decoding_message_size(MESSAGE_MAX)
    }

    /// Returns up to `max_messages` messages of a consumer.
    pub async fn pull(
        &self,
        stream: &str,
        consumer: &str,
        max_messages: u32,
    ) -> Result<Vec<v1::PulledMessage>, Failure> {
        let mut request = v1::PullRequest::default();
        (request.stream, request.consumer, request.max_messages) = (stream.into(), consumer.into(), max_messages);
        Ok(self.deliveries().pull(request).await?.into_inner().messages)
    }

    /// Makes pulled messages dead letters.
    pub async fn terminate(&self, messages: &[v1::PulledMessage], reason: &str) -> Result<(), Failure> {
        let mut request = v1::SettleRequest::default();
        for message in messages {
            let mut ack = v1::TokenAck::new(&message.ack_token, v1::AckKind::Dead);
            ack.reason = reason.into();
            request.acks.push(ack);
        }
        self.deliveries().settle(request).await?;
        Ok(())
    }

    pub fn streams(&self) -> StreamServiceClient<Transport> {
        StreamServiceClient::new(self.transport())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    }

    pub fn publisher(&self) -> PublishServiceClient<Transport> {
        PublishServiceClient::new(self.transport())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    }

    pub fn reader(&self) -> ReadServiceClient<Transport> {
        ReadServiceClient::new(self.transport())
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    }

    pub fn server(&self) -> ServerServiceClient<Transport> {
        ServerServiceClient::new(self.transport())
    }

    pub fn cluster(&self) -> ClusterServiceClient<Transport> {
        ClusterServiceClient::new(self.transport()).max_decoding_message_size(MESSAGE_MAX)
    }

    pub fn gateway(&self) -> GatewayServiceClient<Transport> {
        GatewayServiceClient::new(self.transport())
    }

    /// Fetches the status of every group and shard.
    pub async fn report(&self) -> Result<v1::GetReportResponse, Failure> {
        let request = v1::GetReportRequest::default();
        Ok(self.cluster().get_report(request).await?.into_inner())
    }

    /// Fetches the actions that the planner would take now.
    pub async fn plan(&self) -> Result<v1::PlanResponse, Failure> {
        Ok(self.cluster().plan(v1::PlanRequest {}).await?.into_inner())
    }

    pub async fn create(&self, spec: v1::StreamSpec) -> Result<v1::Stream, Failure> {
        let request = v1::CreateStreamRequest {
            spec: Some(spec),
            request_id: String::new(),
        };
        let response = self.streams().create_stream(request).await?.into_inner();
        Ok(response.stream.expect("the stream"))
    }

    /// Creates a stream with `shards` shards and the subjects `NAME` and `NAME.>`.
    pub async fn create_simple(&self, name: &str, shards: u32) -> v1::Stream {
        self.create(v1::StreamSpec {
            name: name.into(),
            shards,
            ..Default::default()
        })
        .await
        .expect("created")
    }

    pub async fn stream(&self, name: &str) -> Result<v1::Stream, Failure> {
        let request = v1::GetStreamRequest {
            namespace: String::new(),
            name: name.into(),
        };
        Ok(self
            .streams()
            .get_stream(request)
            .await?
            .into_inner()
            .stream
            .expect("the stream"))
    }

    pub async fn info(&self) -> Result<v1::GetServerInfoResponse, Failure> {
        Ok(self
            .server()
            .get_server_info(v1::GetServerInfoRequest {})
            .await?
            .into_inner())
    }

    /// Sends a unary publish.
    pub async fn publish(&self, stream: &str, messages: Vec<v1::Message>) -> Result<v1::PublishResponse, Failure> {
        let request = v1::PublishRequest {
            namespace: String::new(),
            stream: stream.into(),
            messages,
            expect: None,
            ..v1::PublishRequest::default()
        };
        Ok(self.publisher().publish(request).await?.into_inner())
    }

    pub async fn get(&self, stream: &str, shard: u32, sequence: u64) -> Result<v1::StoredMessage, Failure> {
        let request = v1::GetRequest {
            namespace: String::new(),
            stream: stream.into(),
            by: Some(v1::get_request::By::Sequence(v1::GetBySequence { shard, sequence })),
            ..v1::GetRequest::default()
        };
        Ok(self
            .reader()
            .get(request)
            .await?
            .into_inner()
            .message
            .expect("the message"))
    }

    /// Opens a publish session.
    pub async fn session(&self, open: v1::PublishOpen) -> Result<Session, Failure> {
        let (to, from) = mpsc::channel(64);
        let mut session = Session {
            to,
            from: None,
            opened: v1::PublishOpened::default(),
        };
        session.send_frame(v1::publish_session_request::Frame::Open(open)).await;
        let requests = tokio_stream::wrappers::ReceiverStream::new(from);
        let mut responses = self.publisher().publish_session(requests).await?.into_inner();
        match responses.message().await?.and_then(|f| f.frame) {
            Some(v1::publish_session_response::Frame::Opened(opened)) => session.opened = opened,
            other => panic!("the first frame must be `opened`: {other:?}"),
        }
        session.from = Some(responses);
        Ok(session)
    }

    /// Opens a publish session for a new producer.
    pub async fn session_on(&self, stream: &str) -> Result<Session, Failure> {
        self.session(v1::PublishOpen {
            stream: stream.into(),
            ..Default::default()
        })
        .await
    }

    /// Reads all stored messages of a stream, in order within each shard.
    pub async fn read_all(&self, stream: &str) -> Result<Vec<Read>, Failure> {
        let open = v1::ReadOpen {
            stream: stream.into(),
            stop_at_tail: true,
            ..Default::default()
        };
        let mut reader = self.read(open).await?;
        let mut all = Vec::new();
        while let Some(event) = reader.next().await? {
            if let Event::Messages(messages) = event {
                all.extend(messages);
            }
        }
        Ok(all)
    }

    /// Opens a read session with ample credit. `start` defaults to the beginning.
    pub async fn read(&self, mut open: v1::ReadOpen) -> Result<Reader, Failure> {
        let (to, from) = mpsc::channel(64);
        if open.start.is_none() {
            open.start = Some(v1::StartPosition {
                at: Some(v1::start_position::At::Beginning(v1::Beginning {})),
            });
        }
        open.credit = Some(v1::ReadCredit {
            messages: 100_000,
            bytes: 32 << 20,
        });
        let frame = v1::ReadSessionRequest {
            frame: Some(v1::read_session_request::Frame::Open(open)),
        };
        to.send(frame).await.expect("the receiver is here");
        let requests = tokio_stream::wrappers::ReceiverStream::new(from);
        let from = self.reader().read_session(requests).await?.into_inner();
        Ok(Reader { to, from })
    }

    /// Opens a read session and half-closes it immediately, as simple clients do. Only the initial credit is available.
    pub async fn read_half_closed(&self, open: v1::ReadOpen) -> Result<Reader, Failure> {
        let frame = v1::ReadSessionRequest {
            frame: Some(v1::read_session_request::Frame::Open(open)),
        };
        let from = self
            .reader()
            .read_session(tokio_stream::once(frame))
            .await?
            .into_inner();
        // Later credit grants are discarded.
        let (to, _) = mpsc::channel(1);
        Ok(Reader { to, from })
    }
}

/// A publish session.
pub struct Session {
    pub opened: v1::PublishOpened,
    to: mpsc::Sender<v1::PublishSessionRequest>,
    from: Option<Streaming<v1::PublishSessionResponse>>,
}

impl Session {
    async fn send_frame(&self, frame: v1::publish_session_request::Frame) -> bool {
        self.to
            .send(v1::PublishSessionRequest { frame: Some(frame) })
            .await
            .is_ok()
    }

    /// Sends a batch. Returns `false` if the session has ended.
    pub async fn send(&self, batch: v1::PublishBatch) -> bool {
        self.send_frame(v1::publish_session_request::Frame::Batch(batch)).await
    }

    pub fn map_epoch(&self) -> u64 {
        self.opened.map.as_ref().map_or(0, |m| m.epoch)
    }

    /// Receives the next frame, or `None` at the end of the session.
    pub async fn next(&mut self) -> Result<Option<v1::publish_session_response::Frame>, Failure> {
        let from = self.from.as_mut().expect("open");
        Ok(from.message().await?.map(|f| f.frame.expect("a known frame")))
    }

    /// Sends a batch to shard 0 and waits for its ack or error.
    pub async fn ask(&mut self, sequence: u64, batch: impl Into<bytes::Bytes>) -> Result<v1::BatchAck, Failure> {
        let map_epoch = self.map_epoch();
        let batch = v1::PublishBatch {
            shard: 0,
            map_epoch,
            producer_sequence: sequence,
            batch: batch.into(),
            ..v1::PublishBatch::default()
        };
        self.send(batch).await;
        loop {
            use v1::publish_session_response::Frame as F;
            match self.next().await? {
                Some(F::Ack(ack)) => return Ok(ack),
                Some(F::Error(e)) => return Err(e.into()),
                Some(F::Window(_) | F::Map(_) | F::GoAway(_) | F::Opened(_) | F::Leaders(_) | F::Nodes(_)) => {}
                None => panic!("the session ended without a response"),
            }
        }
    }
}

#[derive(Debug)]
pub enum Event {
    Opened(v1::ReadOpened),
    Messages(Vec<Read>),
    CaughtUp(v1::CaughtUp),
    Truncated(v1::Truncated),
    GoAway(v1::ReadGoAway),
    Heartbeat(v1::Heartbeat),
}

/// A read session that replenishes its credit automatically.
pub struct Reader {
    to: mpsc::Sender<v1::ReadSessionRequest>,
    from: Streaming<v1::ReadSessionResponse>,
}

impl Reader {
    pub async fn next(&mut self) -> Result<Option<Event>, Failure> {
        use v1::read_session_response::Frame as F;
        let frame = loop {
            let Some(response) = self.from.message().await? else {
                return Ok(None);
            };
            let frame = response.frame.expect("a known frame");
            if !matches!(frame, F::Nodes(_)) {
                break frame;
            }
        };
        Ok(Some(match frame {
            F::Nodes(_) => unreachable!("skipped above"),
            F::Opened(opened) => Event::Opened(opened),
            F::Batch(batch) => {
                let credit = v1::ReadCredit {
                    messages: batch.messages.into(),
                    bytes: batch.batch.len() as u64,
                };
                let frame = v1::ReadSessionRequest {
                    frame: Some(v1::read_session_request::Frame::Credit(credit)),
                };
                // Sending fails once the session has ended.
                let _ = self.to.send(frame).await;
                Event::Messages(messages(&batch))
            }
            F::CaughtUp(c) => Event::CaughtUp(c),
            F::Heartbeat(h) => Event::Heartbeat(h),
            F::Truncated(t) => Event::Truncated(t),
            F::GoAway(g) => Event::GoAway(g),
        }))
    }
}

/// Decodes the messages of a frame and assigns their sequences as `read.proto` specifies.
fn messages(b: &v1::ReadBatch) -> Vec<Read> {
    let records = batch::decode(&b.batch).unwrap_or_else(|e| panic!("the server sent a corrupt batch: {e}"));
    let mut out = Vec::new();
    let mut next = b.base_sequence;
    for (position, record) in records.into_iter().enumerate() {
        let sequence = if b.sequence_offsets.is_empty() {
            if b.absent.contains(&(position as u32)) {
                continue;
            }
            next += 1;
            next - 1
        } else {
            b.base_sequence + u64::from(b.sequence_offsets[position])
        };
        if b.skip_below.is_none_or(|floor| sequence >= floor) {
            out.push(Read {
                shard: b.shard,
                sequence,
                append_time_us: b.append_time_us,
                record,
            });
        }
    }
    assert_eq!(
        out.len(),
        b.messages as usize,
        "`messages` must equal the number of messages delivered: {b:?}"
    );
    out
}
