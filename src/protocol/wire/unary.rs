//! Unary calls without their message types, so that tonic's code for a call is compiled once instead of once per method.

use bytes::{Buf as _, Bytes};
use prost::Message;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Body, StdError};
use tonic::{Request, Response, Status};

use super::codec::{self, ProtobufCodec};

/// The encoding half of [`Message`], for use as a trait object.
pub trait AnyMessage: Send + Sync {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status>;
}

impl<M: Message> AnyMessage for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        codec::encode(self, buffer)
    }
}

/// Encodes a message of any type, and leaves a received message encoded.
pub struct UnaryCodec;

impl Codec for UnaryCodec {
    type Encode = Box<dyn AnyMessage>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for UnaryCodec {
    type Item = Box<dyn AnyMessage>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer)
    }
}

impl Decoder for UnaryCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// The generated clients call this instead of [`Grpc::unary`], with the same arguments.
pub async fn call<T, Q, R>(
    client: &mut Grpc<T>,
    request: Request<Q>,
    path: PathAndQuery,
    _: ProtobufCodec<Q, R>,
) -> Result<Response<R>, Status>
where
    T: GrpcService<tonic::body::Body>,
    T::ResponseBody: Send + 'static,
    <T::ResponseBody as Body>::Error: Into<StdError>,
    Q: Message + 'static,
    R: Message + Default,
{
    let (metadata, extensions, message) = request.into_parts();
    let request = Request::from_parts(metadata, extensions, Box::new(message) as Box<dyn AnyMessage>);
    let (metadata, encoded, extensions) = client.unary(request, path, UnaryCodec).await?.into_parts();
    Ok(Response::from_parts(metadata, codec::decode(encoded)?, extensions))
}
