//! Sessions that deliver decoded messages. The node forwards them to the region that has their stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::regions::{self, Forward};
use super::{Frames, Grpc, context_of};
use crate::base::reason;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::{Service, ServiceError, Usage};
use crate::wire::v1;

use crate::wire::server::v1::decoded_service_server::DecodedService;
use v1::consume_session_request::Frame;
use v1::decoded_service_client::DecodedServiceClient;

/// Time that a client has to send the first frame, which determines the region.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

impl DecodedService for Grpc {
    type TailStream = Frames<v1::TailResponse>;

    async fn tail(&self, request: Request<v1::TailRequest>) -> Result<Response<Self::TailStream>, Status> {
        tail(&self.0, request).await.map(Response::new)
    }

    type ConsumeSessionStream = Frames<v1::DecodedConsumeResponse>;

    async fn consume_session(
        &self,
        request: Request<Streaming<v1::ConsumeSessionRequest>>,
    ) -> Result<Response<Self::ConsumeSessionStream>, Status> {
        // Some clients wait for the response headers before they send the first frame.
        let session = stream::once(consume(self.0.clone(), request));
        Ok(Response::new(session.try_flatten().boxed()))
    }

    type WorkStream = Frames<v1::Job>;

    async fn work(&self, request: Request<Streaming<v1::WorkRequest>>) -> Result<Response<Self::WorkStream>, Status> {
        let ((metadata, extensions, input), service) = (request.into_parts(), self.0.clone());
        let connect = move |frames| {
            let request = Request::from_parts(metadata.clone(), extensions.clone(), frames);
            stream::once(consume(service.clone(), request)).try_flatten().boxed()
        };
        Ok(Response::new(self.0.delivery.work(input.boxed(), Box::new(connect))))
    }
}

/// Serves `Tail`. The request's extensions must contain the caller's `RequestContext`.
pub(crate) async fn tail(
    service: &Arc<Service>,
    request: Request<v1::TailRequest>,
) -> Result<Frames<v1::TailResponse>, Status> {
    let tail = request.get_ref();
    let usage = regions::read(tail.consistency(), Usage::Scan);
    let target = regions::named(&tail.namespace, &tail.stream, usage);
    if let Some(forward) = Forward::of(service, &request, target).await? {
        let response = client(&forward).tail(forward.request(request)?).await;
        return forward.responses(response);
    }
    let follows_writer = regions::follows_writer(&request, target);
    let responses = service.read.tail(context_of(&request)?, request.into_inner())?;
    Ok(regions::local_responses(service, follows_writer, responses))
}

async fn consume(
    service: Arc<Service>,
    request: Request<impl Stream<Item = Result<v1::ConsumeSessionRequest, Status>> + Send + Unpin + 'static>,
) -> Result<Frames<v1::DecodedConsumeResponse>, Status> {
    let (metadata, extensions, input) = request.into_parts();
    let request = Request::from_parts(metadata, extensions, ());
    let mut input = input.map_err(|status| ServiceError::from_transport(&status));
    let first = tokio::time::timeout(OPEN_TIMEOUT, input.try_next()).await;
    let Some(Frame::Open(open)) = first.unwrap_or(Ok(None))?.and_then(|first| first.frame) else {
        let message = format!("a session's first frame must be `open`, and must arrive within {OPEN_TIMEOUT:?}");
        return Err(ServiceError::new(reason::NO_OPEN, message).into());
    };
    let target = regions::named(&open.namespace, &open.stream, Usage::Consumer(&open.consumer));
    let forward = Forward::of(&service, &request, target).await?;
    let follows_writer = regions::follows_writer(&request, target);
    let frame = Some(Frame::Open(open));
    let input = stream::iter([Ok(v1::ConsumeSessionRequest { frame })]).chain(input);
    let Some(forward) = forward else {
        let responses = service.delivery.decoded_session(context_of(&request)?, input)?;
        return Ok(regions::local_responses(&service, follows_writer, responses));
    };
    // A malformed frame is forwarded as an empty frame, which the other cluster rejects.
    let request = forward.request(request.map(|()| input.map(Result::unwrap_or_default)))?;
    let response = client(&forward).consume_session(request).await;
    let responses = forward.responses(response)?.map_ok(|mut response| {
        // The client must not connect to the other cluster's nodes.
        if let Some(away) = &mut response.go_away {
            away.addresses.clear();
        }
        response
    });
    Ok(responses.boxed())
}

fn client(forward: &Forward) -> DecodedServiceClient<tonic::service::Routes> {
    DecodedServiceClient::new(forward.routes.clone()).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}
