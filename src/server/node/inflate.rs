//! Decompresses gRPC requests within a memory budget.
//!
//! gzip expands a message up to a thousand times, and tonic keeps a request's largest message in memory until the
//! request ends. Whatever is out of proportion to the bytes on the wire is therefore reserved for that long.

use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes, BytesMut};
use flate2::bufread::{GzDecoder, ZlibDecoder};
use http::Request;
use http_body::{Body as HttpBody, Frame};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use crate::base::budget::{ByteBudget, BytePermit};
use crate::frontend::grpc::transport_errors::NO_MEMORY_TO_EXPAND;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;

/// Size of a listener's budget.
pub(super) const BUDGET_BYTES: usize = 128 << 20;
/// A message needs no reservation for this many bytes per byte on the wire, or for [`FREE_BYTES`] if that is more.
const FREE_RATIO: usize = 16;
const FREE_BYTES: usize = 64 << 10;
/// Size of the compression flag and the length that precede a message.
const HEADER_BYTES: usize = 5;

/// The memory that a request has reserved. Keep it until the response has ended.
pub(super) type Reservation = Arc<Mutex<Option<BytePermit>>>;

/// Makes the body of a compressed request yield decompressed messages. Returns `None` for any other request.
pub(super) fn decompress(request: &mut Request<Body>, budget: &ByteBudget) -> Option<Reservation> {
    let inflate: Inflate = match request.headers().get("grpc-encoding")?.as_bytes() {
        b"gzip" => |input, output| GzDecoder::new(input).take(READ_LIMIT).read_to_end(output),
        b"deflate" => |input, output| ZlibDecoder::new(input).take(READ_LIMIT).read_to_end(output),
        _ => return None,
    };
    let reservation = Reservation::default();
    *request.body_mut() = Body::new(Decompressed {
        body: std::mem::take(request.body_mut()),
        buffer: BytesMut::new(),
        inflate,
        budget: budget.clone(),
        reservation: reservation.clone(),
    });
    Some(reservation)
}

const READ_LIMIT: u64 = GRPC_MESSAGE_BYTES_MAX as u64 + 1;

type Inflate = fn(&[u8], &mut Vec<u8>) -> io::Result<usize>;

struct Decompressed {
    body: Body,
    buffer: BytesMut,
    inflate: Inflate,
    budget: ByteBudget,
    reservation: Reservation,
}

impl Decompressed {
    /// Returns the next message with its header, if it has arrived. An invalid one is left for tonic to reject.
    fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(mut length) = self.buffer.get(1..HEADER_BYTES) else {
            return Ok(None);
        };
        let length = length.get_u32() as usize;
        if length > GRPC_MESSAGE_BYTES_MAX {
            return Ok(Some(self.buffer.split().freeze()));
        }
        if self.buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        let (message, mut plain) = (self.buffer.split_to(HEADER_BYTES + length), vec![0; HEADER_BYTES]);
        let size = (message[0] == 1).then(|| (self.inflate)(&message[HEADER_BYTES..], &mut plain));
        let Some(Ok(size @ ..=GRPC_MESSAGE_BYTES_MAX)) = size else {
            return Ok(Some(message.freeze()));
        };
        self.reserve(size.saturating_sub(FREE_BYTES.max(length * FREE_RATIO)))?;
        plain[1..HEADER_BYTES].copy_from_slice(&(size as u32).to_be_bytes());
        Ok(Some(plain.into()))
    }

    /// Raises the reservation to at least `bytes`.
    fn reserve(&self, bytes: usize) -> Result<(), Status> {
        let mut held = self.reservation.lock();
        if bytes > held.as_ref().map_or(0, BytePermit::bytes) {
            *held = None;
            let permit = self.budget.try_acquire(bytes);
            *held = Some(permit.ok_or_else(|| Status::resource_exhausted(NO_MEMORY_TO_EXPAND))?);
        }
        Ok(())
    }
}

impl HttpBody for Decompressed {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            if let Some(message) = self.next_message()? {
                return Poll::Ready(Some(Ok(Frame::data(message))));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(cx)?).map(Frame::into_data) {
                Some(Ok(data)) => self.buffer.extend_from_slice(&data),
                // tonic reports a truncated message.
                Some(Err(_)) | None if !self.buffer.is_empty() => {
                    return Poll::Ready(Some(Ok(Frame::data(self.buffer.split().freeze()))));
                }
                Some(Err(trailers)) => return Poll::Ready(Some(Ok(trailers))),
                None => return Poll::Ready(None),
            }
        }
    }
}
