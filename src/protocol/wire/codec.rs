//! The protobuf codec of the public gRPC services.
//!
//! prost writes integers one byte at a time, and each access to tonic's buffers is a call that cannot be inlined. This
//! codec gives prost plain memory instead, which encodes messages with many small fields about three times as fast.

use std::marker::PhantomData;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Encodes `E` and decodes `D`.
pub struct ProtobufCodec<E, D>(PhantomData<(E, D)>);

impl<E, D> Default for ProtobufCodec<E, D> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<E: Message + 'static, D: Message + Default + 'static> Codec for ProtobufCodec<E, D> {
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

impl<E: Message, D> Encoder for ProtobufCodec<E, D> {
    type Item = E;
    type Error = Status;

    // `EncodeBuf` has no safe access to its spare capacity, and a temporary buffer would copy every payload again.
    #[allow(unsafe_code)]
    fn encode(&mut self, message: E, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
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
}

impl<E, D: Message + Default> Decoder for ProtobufCodec<E, D> {
    type Item = D;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<D>, Status> {
        // Despite its name, `copy_to_bytes` shares the buffer.
        let result = D::decode(buffer.copy_to_bytes(buffer.remaining()));
        // gRPC specifies INTERNAL for a message that cannot be parsed.
        result.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
