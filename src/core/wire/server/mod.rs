//! The gRPC server behind the stubs that `build.rs` generates.
//!
//! The node does not use tonic's server stubs, because they are slow to compile. Their `async_trait` makes the compiler
//! repeat its `Send` proofs for each method, and each unary method has its own copy of tonic's code for a call.

mod acks;

use std::marker::PhantomData;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{Buf as _, Bytes};
use futures_util::Stream;
use futures_util::future::{BoxFuture, ready};
use prost::Message;
use tonic::body::Body;
use tonic::codec::{Codec, CompressionEncoding, DecodeBuf, Decoder, EnabledCompressionEncodings};
use tonic::codegen::http;
use tonic::server::{Grpc, NamedService};
use tonic::{Request, Response, Status, Streaming};
use tower::{Service, service_fn};

use super::ProtobufCodec;
use super::unary::{AnyMessage, UnaryCodec};

/// The server stubs of the public protocol.
#[allow(clippy::all, missing_docs)]
pub mod v1 {
    tonic::include_proto!("mainstem.v1");
}

type HttpFuture = BoxFuture<'static, Result<http::Response<Body>, !>>;
type Decode<Q> = fn(Bytes) -> Result<Q, Status>;
/// A method of the service implementation `T`.
type Method<T, Q, R> = fn(Arc<T>, Request<Q>) -> BoxFuture<'static, Result<Response<R>, Status>>;

#[derive(Clone, Copy, Default)]
struct Settings {
    request_encodings: EnabledCompressionEncodings,
    request_bytes_max: Option<usize>,
    response_bytes_max: Option<usize>,
}

impl Settings {
    fn grpc<C: Codec>(self, codec: C) -> Grpc<C> {
        Grpc::new(codec)
            .apply_compression_config(self.request_encodings, EnabledCompressionEncodings::default())
            .apply_max_message_size_config(self.request_bytes_max, self.response_bytes_max)
    }
}

/// Serves the gRPC service that `N` names.
#[derive(Clone)]
pub struct Server<N = ()> {
    dispatch: Arc<dyn Fn(Call) -> HttpFuture + Send + Sync>,
    settings: Settings,
    name: PhantomData<N>,
}

impl<N> Server<N> {
    pub(super) fn with_dispatch(dispatch: impl Fn(Call) -> HttpFuture + Send + Sync + 'static) -> Self {
        Self {
            dispatch: Arc::new(dispatch),
            settings: Settings::default(),
            name: PhantomData,
        }
    }

    /// Accepts requests that are compressed with `encoding`.
    pub fn accept_compressed(mut self, encoding: CompressionEncoding) -> Self {
        self.settings.request_encodings.enable(encoding);
        self
    }

    /// Limits the size of a request message. The default is 4 MiB.
    pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
        self.settings.request_bytes_max = Some(bytes);
        self
    }

    /// Limits the size of a response message. There is no limit by default.
    pub fn max_encoding_message_size(mut self, bytes: usize) -> Self {
        self.settings.response_bytes_max = Some(bytes);
        self
    }
}

impl<N: NamedService> Server<N> {
    /// Returns the name of the service, and a server whose type is the same for every service.
    pub fn into_parts(self) -> (&'static str, Server) {
        let server = Server {
            dispatch: self.dispatch,
            settings: self.settings,
            name: PhantomData,
        };
        (N::NAME, server)
    }
}

impl<N: NamedService> NamedService for Server<N> {
    const NAME: &'static str = N::NAME;
}

impl<N> Service<http::Request<Body>> for Server<N> {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = HttpFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> HttpFuture {
        let settings = self.settings;
        (self.dispatch)(Call { request, settings })
    }
}

/// A request whose body has not been read.
pub(super) struct Call {
    request: http::Request<Body>,
    settings: Settings,
}

impl Call {
    pub fn path(&self) -> &str {
        self.request.uri().path()
    }

    pub fn reject_unknown_method(self) -> HttpFuture {
        Box::pin(ready(Ok(Status::unimplemented("").into_http())))
    }

    pub fn unary<T>(self, service: Arc<T>, method: Method<T, Bytes, Box<dyn AnyMessage>>) -> HttpFuture
    where
        T: Send + Sync + 'static,
    {
        let method = service_fn(move |request| method(service.clone(), request));
        let mut grpc = self.settings.grpc(UnaryCodec);
        Box::pin(async move { Ok(grpc.unary(method, self.request).await) })
    }

    pub fn server_streaming<T, Q, R, S>(self, service: Arc<T>, decode: Decode<Q>, method: Method<T, Q, S>) -> HttpFuture
    where
        T: Send + Sync + 'static,
        Q: Send + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let method = service_fn(move |request| method(service.clone(), request));
        let mut grpc = self.settings.grpc(StreamCodec(decode, PhantomData));
        Box::pin(async move { Ok(grpc.server_streaming(method, self.request).await) })
    }

    pub fn streaming<T, Q, R, S>(
        self,
        service: Arc<T>,
        decode: Decode<Q>,
        method: Method<T, Streaming<Q>, S>,
    ) -> HttpFuture
    where
        T: Send + Sync + 'static,
        Q: Send + 'static,
        R: Message + 'static,
        S: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let method = service_fn(move |request| method(service.clone(), request));
        let mut grpc = self.settings.grpc(StreamCodec(decode, PhantomData));
        Box::pin(async move { Ok(grpc.streaming(method, self.request).await) })
    }
}

pub(super) fn decode_request<Q>(request: Request<Bytes>, decode: Decode<Q>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, encoded) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(encoded)?))
}

pub(super) fn box_response<R: Message + 'static>(response: Response<R>) -> Response<Box<dyn AnyMessage>> {
    let (metadata, message, extensions) = response.into_parts();
    Response::from_parts(metadata, Box::new(message), extensions)
}

/// The codec of a streaming method. Its messages keep their types, which saves an allocation for each.
struct StreamCodec<Q, R>(Decode<Q>, PhantomData<R>);

impl<Q: Send + 'static, R: Message + 'static> Codec for StreamCodec<Q, R> {
    type Encode = R;
    type Decode = Q;
    type Encoder = ProtobufCodec<R, ()>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProtobufCodec::default()
    }

    fn decoder(&mut self) -> Self {
        Self(self.0, PhantomData)
    }
}

impl<Q, R> Decoder for StreamCodec<Q, R> {
    type Item = Q;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Q>, Status> {
        self.0(buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }
}
