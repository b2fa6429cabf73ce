//! The protobuf codec of the gRPC services.
//!
//! prost writes integers one byte at a time, and each access to tonic's buffers is a call that cannot be inlined. This
//! codec gives prost plain memory instead, which encodes messages with many small fields about three times as fast.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::model::limits::REQUEST_VALUES_MAX;

/// The start of the error message for a request that exceeds [`REQUEST_VALUES_MAX`].
pub const TOO_MANY_VALUES: &str = "the request has too many values";

/// The codec of a client.
pub type ProtobufCodec<E, D> = WireCodec<E, D, false>;

/// The codec of a server, which decodes with [`decode_limited`].
pub type ServerCodec<E, D> = WireCodec<E, D, true>;

/// Encodes `E` and decodes `D`.
pub struct WireCodec<E, D, const IS_LIMITED: bool>(PhantomData<(E, D)>);

impl<E, D, const IS_LIMITED: bool> Default for WireCodec<E, D, IS_LIMITED> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Message + 'static, D: Message + Default + 'static, const IS_LIMITED: bool> Codec
    for WireCodec<E, D, IS_LIMITED>
{
    type Encode = E;
    type Decode = D;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<E: Message, D, const IS_LIMITED: bool> Encoder for WireCodec<E, D, IS_LIMITED> {
    type Item = E;
    type Error = Status;

    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(&message, buffer)
    }
}

impl<E, D: Message + Default, const IS_LIMITED: bool> Decoder for WireCodec<E, D, IS_LIMITED> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        // Despite its name, `copy_to_bytes` shares the buffer.
        let encoded = buffer.copy_to_bytes(buffer.remaining());
        let message = if IS_LIMITED {
            decode_limited(encoded)
        } else {
            decode(encoded)
        };
        message.map(Some)
    }
}

// `EncodeBuf` has no safe access to its spare capacity, and a temporary buffer would copy every payload again.
#[allow(unsafe_code)]
pub(super) fn encode(message: &impl Message, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
    buffer.reserve(message.encoded_len());
    // SAFETY: the slice is used only as a `BufMut`, which never reads it or writes uninitialised bytes to it.
    let mut spare = unsafe { buffer.chunk_mut().as_uninit_slice_mut() };
    let capacity = spare.len();
    let result = message.encode(&mut spare);
    result.map_err(|error| Status::internal(error.to_string()))?;
    let written = capacity - spare.len();
    // SAFETY: `spare` has advanced past exactly the bytes that were initialised.
    unsafe { buffer.advance_mut(written) };
    Ok(())
}

/// Decodes a message from a server.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(malformed)
}

/// Decodes a request from a client. Stops soon after [`REQUEST_VALUES_MAX`], because a value of two bytes can become a
/// struct of hundreds.
pub fn decode_limited<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    // A value takes up to three reads: its tag, its length and its content.
    let steps = 3 * REQUEST_VALUES_MAX + 1;
    let mut input = Metered { bytes, steps };
    let result = M::decode(&mut input);
    if input.steps == 0 {
        return Err(too_many_values());
    }
    result.map_err(malformed)
}

/// Returns the error for a request that exceeds [`REQUEST_VALUES_MAX`].
pub fn too_many_values() -> Status {
    let message = format!("{TOO_MANY_VALUES}; send at most {REQUEST_VALUES_MAX} fields and list items at a time");
    Status::out_of_range(message)
}

/// Returns the error for a message that cannot be parsed, for which gRPC specifies INTERNAL.
pub fn malformed(error: DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// A buffer that appears empty after a number of reads. This bounds the work for any message type.
struct Metered {
    bytes: Bytes,
    steps: usize,
}

impl Buf for Metered {
    #[inline]
    fn remaining(&self) -> usize {
        if self.steps == 0 { 0 } else { self.bytes.len() }
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.steps = self.steps.saturating_sub(1);
        self.bytes.advance(count);
    }

    // prost reads a malformed number with several calls, after a single check of the length.
    fn get_u8(&mut self) -> u8 {
        self.bytes.get_u8()
    }

    #[inline]
    fn copy_to_bytes(&mut self, count: usize) -> Bytes {
        self.bytes.copy_to_bytes(count)
    }
}
