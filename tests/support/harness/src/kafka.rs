//! A Kafka connection for tests and benchmarks. It shares no record codec with the server, and never retries.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{
    FetchRequest, ListOffsetsRequest, ProduceRequest, RequestHeader, ResponseHeader, SaslAuthenticateRequest,
    SaslHandshakeRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, HeaderVersion, Request, StrBytes};
pub use kafka_protocol::records::Record;
use kafka_protocol::records::{
    Compression, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

pub fn text<T: From<StrBytes>>(text: &str) -> T {
    StrBytes::from_string(text.to_owned()).into()
}

pub fn check(code: i16) -> Result<()> {
    ResponseError::try_from_code(code).map_or(Ok(()), |error| Err(Error::other(error)))
}

/// Returns the record with this sequence of an idempotent producer.
pub fn record(producer_id: i64, sequence: i32, value: impl Into<Bytes>) -> Record {
    Record {
        transactional: false,
        control: false,
        delete_horizon: false,
        partition_leader_epoch: -1,
        producer_id,
        producer_epoch: 0,
        timestamp_type: TimestampType::Creation,
        offset: sequence.into(),
        sequence,
        timestamp: 1,
        key: None,
        value: Some(value.into()),
        headers: Default::default(),
    }
}

pub struct Connection(Box<dyn Socket>);

impl Connection {
    /// Connects to the node that has written `ports_file`.
    pub async fn to_node(ports_file: &Path) -> Result<Self> {
        let ports: serde_json::Value = serde_json::from_slice(&std::fs::read(ports_file)?)?;
        Self::open(ports["kafka"].as_str().expect("the node has a Kafka listener")).await
    }

    pub async fn open(address: &str) -> Result<Self> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        Ok(Self(Box::new(socket)))
    }

    /// Starts TLS, and authenticates with an API key.
    pub async fn secure(self, ca: &Path, key: &str) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&std::fs::read(ca)?).flatten());
        let config = mainstem_tls::client()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let handshake = TlsConnector::from(Arc::new(config)).connect("127.0.0.1".try_into().unwrap(), self.0);
        let mut this = Self(Box::new(tokio::time::timeout(RESPONSE_TIMEOUT, handshake).await??));
        check(
            this.call(1, SaslHandshakeRequest::default().with_mechanism(text("PLAIN")))
                .await?
                .error_code,
        )?;
        check(
            this.call(
                2,
                SaslAuthenticateRequest::default().with_auth_bytes(format!("\0key\0{key}").into()),
            )
            .await?
            .error_code,
        )?;
        Ok(this)
    }

    async fn send<R: Request>(&mut self, version: i16, request: R) -> Result<()> {
        let mut bytes = BytesMut::zeroed(4);
        let header = RequestHeader::default()
            .with_request_api_key(R::KEY)
            .with_request_api_version(version);
        header.encode(&mut bytes, R::header_version(version)).unwrap();
        request.encode(&mut bytes, version).unwrap();
        let length = bytes.len() as u32 - 4;
        bytes[..4].copy_from_slice(&length.to_be_bytes());
        self.0.write_all(&bytes).await?;
        self.0.flush().await
    }

    async fn receive<R: Request>(&mut self, version: i16) -> Result<R::Response> {
        let mut bytes = vec![0; tokio::time::timeout(RESPONSE_TIMEOUT, self.0.read_u32()).await?? as usize];
        self.0.read_exact(&mut bytes).await?;
        let mut bytes = Bytes::from(bytes);
        ResponseHeader::decode(&mut bytes, R::Response::header_version(version)).unwrap();
        Ok(R::Response::decode(&mut bytes, version).unwrap())
    }

    pub async fn call<R: Request>(&mut self, version: i16, request: R) -> Result<R::Response> {
        self.send(version, request).await?;
        self.receive::<R>(version).await
    }

    /// Sends a batch without waiting for its [`ack`](Self::ack).
    pub async fn produce(&mut self, topic: &str, partition: i32, records: &[Record]) -> Result<()> {
        let (mut batch, compression) = (BytesMut::new(), Compression::None);
        RecordBatchEncoder::encode(
            &mut batch,
            records,
            &RecordEncodeOptions {
                version: 2,
                compression,
            },
        )
        .unwrap();
        let partition = PartitionProduceData::default()
            .with_index(partition)
            .with_records(Some(batch.freeze()));
        let topic = TopicProduceData::default()
            .with_name(text(topic))
            .with_partition_data(vec![partition]);
        self.send(9, ProduceRequest::default().with_acks(-1).with_topic_data(vec![topic]))
            .await
    }

    /// Returns the first offset of the oldest unacknowledged batch.
    pub async fn ack(&mut self) -> Result<i64> {
        let ack = &self.receive::<ProduceRequest>(9).await?.responses[0].partition_responses[0];
        check(ack.error_code).map(|()| ack.base_offset)
    }

    /// Returns the first offset for the time -2, and the end for -1.
    pub async fn offset_at(&mut self, topic: &str, partition: i32, time: i64) -> Result<i64> {
        let partition = ListOffsetsPartition::default()
            .with_partition_index(partition)
            .with_timestamp(time);
        let topic = ListOffsetsTopic::default()
            .with_name(text(topic))
            .with_partitions(vec![partition]);
        let found = &self
            .call(6, ListOffsetsRequest::default().with_topics(vec![topic]))
            .await?
            .topics[0]
            .partitions[0];
        check(found.error_code).map(|()| found.offset)
    }

    /// Fetches once, with the default sizes of Kafka's clients, and advances `offset`.
    pub async fn fetch(&mut self, topic: &str, partition: i32, offset: &mut i64) -> Result<Vec<Record>> {
        let (mut batches, mut records) = (self.fetch_batches(topic, partition, offset).await?, Vec::new());
        while !batches.is_empty() {
            records.extend(RecordBatchDecoder::decode(&mut batches).unwrap().records);
        }
        Ok(records)
    }

    /// Like [`fetch`](Self::fetch), but does not decode the records.
    pub async fn fetch_batches(&mut self, topic: &str, partition: i32, offset: &mut i64) -> Result<Bytes> {
        let partition = FetchPartition::default()
            .with_partition(partition)
            .with_fetch_offset(*offset)
            .with_partition_max_bytes(1 << 20);
        let topic = FetchTopic::default()
            .with_topic(text(topic))
            .with_partitions(vec![partition]);
        let request = FetchRequest::default()
            .with_min_bytes(1)
            .with_max_wait_ms(100)
            .with_topics(vec![topic]);
        let data = self.call(12, request).await?.responses.remove(0).partitions.remove(0);
        check(data.error_code)?;
        let batches = data.records.unwrap_or_default();
        let mut rest = &batches[..];
        while !rest.is_empty() {
            let last_delta = (&rest[23..]).get_i32();
            *offset = rest.get_i64() + i64::from(last_delta) + 1;
            let length = rest.get_u32();
            rest.advance(length as usize);
        }
        Ok(batches)
    }

    pub async fn read_all(&mut self, topic: &str, partition: i32) -> Result<Vec<Record>> {
        let (mut offset, mut records) = (self.offset_at(topic, partition, -2).await?, Vec::new());
        let end = self.offset_at(topic, partition, -1).await?;
        while offset < end {
            records.extend(self.fetch(topic, partition, &mut offset).await?);
        }
        Ok(records)
    }
}
