//! Reads requests in bounded memory, and encodes responses.

use std::fmt::Display;
use std::io::IoSlice;
use std::ops::Range;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kafka_protocol::messages::{ApiKey, RequestHeader, ResponseHeader};
use kafka_protocol::protocol::buf::ByteBuf;
use kafka_protocol::protocol::{Decodable, Encodable, StrBytes};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::base::{ByteBudget, BytePermit};
use crate::error::{Code, Error, Result};
use crate::model::limits::{MIB, REQUEST_VALUES_MAX};

/// Maximum size of a request before authentication. Larger requests need a memory permit.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// Kafka's default, to which Sarama and franz-go fill their requests.
const PRODUCE_BYTES_MAX: usize = 100 * MIB;
const OTHER_BYTES_MAX: usize = MIB;
/// The default limit of librdkafka.
const RESPONSE_BYTES_MAX: usize = 100_000_000;
/// Time limit for the transfer of one request or response, during which it holds memory.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

pub fn invalid(why: impl Into<String>) -> Error {
    Error::new(Code::InvalidRequest, why)
}

/// A request without its length.
pub struct Frame {
    pub bytes: Bytes,
    _memory: Option<BytePermit>,
}

impl Frame {
    /// Reads a request. Without `memory`, it must be small.
    pub async fn read(socket: &mut (impl AsyncRead + Unpin), memory: Option<&ByteBudget>) -> Result<Self> {
        let length = socket.read_u32().await? as usize;
        let read = async {
            let key = socket.read_i16().await?;
            let max = match memory {
                None => SMALL_BYTES_MAX,
                Some(_) if key == ApiKey::Produce as i16 => PRODUCE_BYTES_MAX,
                Some(_) => OTHER_BYTES_MAX,
            };
            if !(2..=max).contains(&length) {
                return Err(invalid(format!(
                    "a request has {length} bytes, but at most {max} are allowed; check the client's TLS settings and request size"
                )));
            }
            let memory = match memory {
                Some(memory) if length > SMALL_BYTES_MAX => memory.acquire(length).await.ok(),
                Some(_) | None => None,
            };
            let mut bytes = BytesMut::with_capacity(length).limit(length);
            bytes.put_i16(key);
            while bytes.has_remaining_mut() {
                if socket.read_buf(&mut bytes).await? == 0 {
                    return Err(Code::NetworkException.into());
                }
            }
            Ok(Self {
                bytes: bytes.into_inner().freeze(),
                _memory: memory,
            })
        };
        timeout(TRANSFER_TIMEOUT, read).await?
    }

    /// Removes the header. Fails if the API or its version is not supported.
    pub fn header(&mut self) -> Result<Header> {
        let mut start = &self.bytes[..];
        let (Ok(key), Ok(version)) = (start.try_get_i16(), start.try_get_i16()) else {
            return Err(invalid("a request has no header"));
        };
        let key = crate::api::supported(key, version)?;
        let header: RequestHeader = self.decode(key.request_header_version(version))?;
        Ok(Header {
            key,
            version,
            correlation_id: header.correlation_id,
            client_id: header.client_id.unwrap_or_default(),
        })
    }

    pub fn decode<T: Decodable>(&mut self, version: i16) -> Result<T> {
        let mut input = Counted {
            bytes: &mut self.bytes,
            reads_left: REQUEST_VALUES_MAX,
        };
        T::decode(&mut input, version).map_err(|error| match input.reads_left {
            0 => invalid(format!("a request has more than {REQUEST_VALUES_MAX} fields")),
            _ => invalid(format!("a request is malformed: {error}")),
        })
    }
}

/// An input that ends after a number of reads, because a decoded item can be a hundred times as large as its encoding.
struct Counted<'a> {
    bytes: &'a mut Bytes,
    reads_left: usize,
}

impl Buf for Counted<'_> {
    fn remaining(&self) -> usize {
        self.chunk().len()
    }

    fn chunk(&self) -> &[u8] {
        if self.reads_left == 0 { &[] } else { self.bytes }
    }

    fn advance(&mut self, count: usize) {
        self.reads_left = self.reads_left.saturating_sub(1);
        self.bytes.advance(count);
    }
}

impl ByteBuf for Counted<'_> {
    fn peek_bytes(&mut self, range: Range<usize>) -> Bytes {
        self.bytes.slice(range)
    }

    /// Copies the field, so that storing it does not keep the whole request in memory.
    fn get_bytes(&mut self, size: usize) -> Bytes {
        Bytes::copy_from_slice(&self.bytes.split_to(size))
    }
}

#[derive(Clone)]
pub struct Header {
    pub key: ApiKey,
    pub version: i16,
    pub correlation_id: i32,
    pub client_id: StrBytes,
}

impl Header {
    pub fn encoding_error(&self, error: impl Display) -> Error {
        Error::new(
            Code::UnknownServerError,
            format!("cannot encode the response to {:?}: {error}", self.key),
        )
    }

    pub fn respond(&self, body: &impl Encodable) -> Result<Response> {
        let failed = |error| self.encoding_error(error);
        let size = body.compute_size(self.version).map_err(failed)?;
        if size > RESPONSE_BYTES_MAX {
            return Err(invalid(format!(
                "the response to {:?} would have {size} bytes",
                self.key
            )));
        }
        let (header, version) = (
            ResponseHeader::default().with_correlation_id(self.correlation_id),
            self.key.response_header_version(self.version),
        );
        let size = size + header.compute_size(version).map_err(failed)?;
        let mut bytes = BytesMut::with_capacity(4 + size);
        bytes.put_u32(size as u32);
        header
            .encode(&mut bytes, version)
            .and_then(|()| body.encode(&mut bytes, self.version))
            .map_err(failed)?;
        Ok(bytes.into())
    }
}

/// An encoded response. The default sends nothing.
#[derive(Default)]
pub struct Response {
    pub parts: Vec<Bytes>,
    pub memory: Vec<BytePermit>,
}

impl From<BytesMut> for Response {
    fn from(bytes: BytesMut) -> Self {
        Self {
            parts: vec![bytes.freeze()],
            memory: Vec::new(),
        }
    }
}

impl Response {
    pub async fn write(self, socket: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        let write = async {
            let mut slices = Vec::from_iter(self.parts.iter().map(|part| IoSlice::new(part)));
            let mut rest = &mut slices[..];
            while !rest.is_empty() {
                match socket.write_vectored(rest).await? {
                    0 => return Err(Code::NetworkException.into()),
                    written => IoSlice::advance_slices(&mut rest, written),
                }
            }
            Ok(())
        };
        timeout(TRANSFER_TIMEOUT, write).await?
    }

    pub async fn write_and_flush(self, socket: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
        self.write(socket).await?;
        flush_output(socket).await
    }
}

pub async fn flush_output(output: &mut (impl AsyncWrite + Unpin)) -> Result<()> {
    Ok(timeout(TRANSFER_TIMEOUT, output.flush()).await??)
}
