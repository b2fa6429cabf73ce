//! Bounds the memory of request and response bodies.
//!
//! The budget is separate from the publish and read budgets, so slow HTTP clients cannot stall other protocols. Small
//! bodies bypass it, and every transfer has a deadline.

use std::io::{self, Read as _};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use http::{StatusCode, header};
use http_body::Body as _;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::ApiError;
use crate::base::budget::{ByteBudget, BytePermit};
use crate::base::{RetryClass, Tasks, reason};
use crate::service::ServiceError;

/// Bodies up to this size bypass the budget. Larger responses are sent in chunks of this size.
const SMALL_BYTES: usize = 32 << 10;
/// Maximum time for receiving or sending one body.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Memory {
    budget: ByteBudget,
    tasks: Tasks,
}

/// A request body and its share of the budget.
struct Buffer {
    bytes: Vec<u8>,
    permit: BytePermit,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn too_large(limit: usize) -> ApiError {
    ApiError::new(reason::REQUEST_TOO_LARGE, format!("the body exceeds {limit} bytes"))
}

impl Memory {
    pub fn new(bytes: usize, tasks: Tasks) -> Self {
        Self {
            budget: ByteBudget::new("http", bytes),
            tasks,
        }
    }

    /// `retry` is the retry class of a failure, which depends on whether the request has been executed.
    fn reserve(&self, bytes: usize, retry: RetryClass) -> Result<BytePermit, ApiError> {
        self.budget.try_acquire(bytes).ok_or_else(|| {
            let message =
                "the node's memory for HTTP bodies (http.memory) is exhausted; try again, or transfer less at a time";
            ServiceError {
                retry,
                ..ServiceError::new(reason::OVERLOADED, message)
            }
            .into()
        })
    }

    /// Reads a request body. Memory is reserved as the bytes arrive, and released when the result is dropped.
    pub async fn receive(&self, body: Body, limit: usize) -> Result<Bytes, ApiError> {
        if body.size_hint().lower() > limit as u64 {
            return Err(too_large(limit));
        }
        let incomplete = |error| ApiError::bad_request(format!("the body is incomplete: {error}"));
        let read = self.collect(body.into_data_stream().map_err(incomplete).boxed(), limit);
        timeout(TRANSFER_TIMEOUT, read).await.map_err(|_| {
            let message = format!("the body did not arrive within {TRANSFER_TIMEOUT:?}");
            let error = ServiceError {
                retry: RetryClass::DidNotHappen,
                ..ServiceError::new(reason::TIMED_OUT, message)
            };
            ApiError::from(error).with_status(StatusCode::REQUEST_TIMEOUT)
        })?
    }

    /// Decompresses a gzip body. Memory is reserved as the result grows.
    pub async fn inflate(&self, compressed: &[u8], limit: usize) -> Result<Bytes, ApiError> {
        let mut decoder = flate2::bufread::MultiGzDecoder::new(compressed);
        let chunks = std::iter::from_fn(move || {
            let mut chunk = Vec::new();
            match decoder.by_ref().take(SMALL_BYTES as u64).read_to_end(&mut chunk) {
                Ok(0) => None,
                Ok(_) => Some(Ok(chunk.into())),
                Err(error) => Some(Err(ApiError::bad_request(format!(
                    "the body is not valid gzip: {error}"
                )))),
            }
        });
        // Yield between chunks, so that a large body does not delay Raft's heartbeats.
        let paced = stream::iter(chunks).then(|chunk| tokio::task::yield_now().map(|()| chunk));
        self.collect(paced.boxed(), limit).await
    }

    async fn collect(
        &self,
        mut chunks: BoxStream<'_, Result<Bytes, ApiError>>,
        limit: usize,
    ) -> Result<Bytes, ApiError> {
        let mut buffer = Buffer {
            bytes: Vec::new(),
            permit: self.reserve(0, RetryClass::DidNotHappen)?,
        };
        while let Some(chunk) = chunks.try_next().await? {
            let size = buffer.bytes.len() + chunk.len();
            if size > limit {
                return Err(too_large(limit));
            }
            if size > SMALL_BYTES {
                buffer
                    .permit
                    .merge(self.reserve(size - buffer.permit.bytes(), RetryClass::DidNotHappen)?);
            }
            buffer.bytes.extend_from_slice(&chunk);
        }
        Ok(Bytes::from_owner(buffer))
    }

    /// Runs a conversion that needs about `bytes` of memory. A large one runs on a blocking thread, so that it does not
    /// delay Raft's heartbeats.
    pub async fn convert(
        &self,
        bytes: usize,
        retry: RetryClass,
        convert: impl FnOnce() -> Result<Bytes, ApiError> + Send + 'static,
    ) -> Result<Bytes, ApiError> {
        if bytes <= SMALL_BYTES {
            return convert();
        }
        // The other half fits the largest request body, so any request can succeed on an idle node.
        let permit = self.reserve(bytes.min(self.budget.limit() / 2), retry)?;
        let converted = tokio::task::spawn_blocking(move || (convert(), permit)).await;
        converted.map_err(ApiError::internal)?.0
    }

    /// Accounts for a large buffered response. A task owns the body, because the transport does not poll a response
    /// whose client has stopped reading.
    pub fn send(&self, response: Response) -> Result<Response, ApiError> {
        let size = response.body().size_hint().exact().unwrap_or(0) as usize;
        if size <= SMALL_BYTES {
            return Ok(response);
        }
        let permit = self.reserve(size.min(self.budget.limit()), RetryClass::MayHaveHappened)?;
        let (mut head, body) = response.into_parts();
        head.headers.insert(header::CONTENT_LENGTH, size.into());
        let (sender, receiver) = mpsc::channel(1);
        let feed = async move {
            let _permit = permit;
            let body = axum::body::to_bytes(body, size).await.ok()?;
            for chunk in body.chunks(SMALL_BYTES) {
                // A slice would keep the whole body allocated.
                sender.send(Bytes::copy_from_slice(chunk)).await.ok()?;
            }
            Some(())
        };
        self.tasks.spawn_cancellable("HTTP response", async {
            let _ = timeout(TRANSFER_TIMEOUT, feed).await;
        });
        let chunks = stream::try_unfold((receiver, size), next_chunk);
        Ok(Response::from_parts(head, Body::from_stream(chunks)))
    }
}

/// The source of a response's chunks, and the number of bytes that are still to be sent.
type Remainder = (mpsc::Receiver<Bytes>, usize);

async fn next_chunk((mut receiver, bytes): Remainder) -> io::Result<Option<(Bytes, Remainder)>> {
    if bytes == 0 {
        return Ok(None);
    }
    let chunk = receiver.recv().await.ok_or(io::ErrorKind::TimedOut)?;
    let bytes = bytes - chunk.len();
    Ok(Some((chunk, (receiver, bytes))))
}
