//! Forwards a call to the region that has its stream, as if the client had selected that cluster.
//!
//! Sessions with binary batches are redirected instead, because the client libraries must know which cluster they use
//! to resume after a failover.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{Stream, TryStreamExt as _};
use mainstem_protocol::kv::BucketName;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

use super::authenticate::context_of;
use super::{Frames, response_with_permit};
use crate::base::{Principal, reason};
use crate::model::ack_token::AckToken;
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::service::grpc_errors::forwarded;
use crate::service::{LinkOperation, RegionRoute, RouteTarget, Service, ServiceError, Usage};
use crate::wire::{CLUSTER_HEADER, v1};

use v1::consumer_service_client::ConsumerServiceClient;
use v1::delivery_service_client::DeliveryServiceClient;
use v1::key_value_service_client::KeyValueServiceClient;
use v1::publish_service_client::PublishServiceClient;
use v1::read_service_client::ReadServiceClient;
use v1::stream_service_client::StreamServiceClient;

/// Marks a call whose cluster a node has chosen. The receiver rejects the call if the stream has moved.
const ROUTED_HEADER: &str = "mainstem-routed";
/// Time that a call waits for the writer before the local mirror serves it.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(2);

/// A request extension of the client listener: services that forward each call to the cluster in its metadata.
#[derive(Clone)]
pub struct LinkedClusters(pub Routes);

/// Owns the names of a route target that are not fields of the request.
#[derive(Default)]
pub(super) struct DerivedNames {
    token: Option<AckToken>,
    stream: String,
}

impl DerivedNames {
    fn bucket<'a>(&'a mut self, namespace: &'a str, bucket: &str, usage: Usage<'a>) -> Option<RouteTarget<'a>> {
        self.stream = BucketName::new(bucket).stream();
        named(namespace, &self.stream, usage)
    }
}

/// The request of a method that another region can serve.
pub(super) trait Routable: Clone + Send + Sync + 'static {
    type Response: Send + 'static;

    fn send(routes: Routes, request: Request<Self>) -> BoxFuture<'static, Result<Response<Self::Response>, Status>>;

    /// Returns the request's stream, or `None` if it is never routed.
    fn target<'a>(&'a self, names: &'a mut DerivedNames) -> Option<RouteTarget<'a>>;

    /// Adapts the response of `cluster` for the client.
    fn finish(
        response: Self::Response,
        _service: &Service,
        _cluster: &str,
    ) -> Result<Response<Self::Response>, Status> {
        Ok(Response::new(response))
    }
}

/// The route of a call that another region serves.
pub(super) struct Forward {
    pub routes: Routes,
    route: RegionRoute,
}

impl Forward {
    /// Returns `None` if this cluster handles the request.
    pub(super) async fn of<T: Sync>(
        service: &Service,
        request: &Request<T>,
        target: Option<RouteTarget<'_>>,
    ) -> Result<Option<Self>, Status> {
        let (metadata, linked) = (request.metadata(), request.extensions().get::<LinkedClusters>());
        if let (Some(LinkedClusters(routes)), Some(cluster)) = (linked, selected_cluster(metadata)) {
            // Only an in-process call can name another cluster here, because it has not passed the gateway's layer.
            return Ok(service.route_to_cluster(&cluster).map(|route| Self {
                routes: routes.clone(),
                route,
            }));
        }
        let may_route = linked.is_some() || metadata.contains_key(ROUTED_HEADER);
        let (Some(target), true) = (target, may_route) else {
            return Ok(None);
        };
        let context = context_of(request)?;
        let Some(route) = service.region_route(&context, target).await? else {
            return Ok(None);
        };
        let Some(LinkedClusters(routes)) = linked.cloned() else {
            let message = format!("cluster {:?} writes the stream", route.cluster);
            return Err(ServiceError::new(reason::STREAM_IS_MIRROR, message).into());
        };
        Ok(Some(Self { routes, route }))
    }

    /// Addresses the client's request to the other region.
    pub(super) fn request<T>(&self, mut request: Request<T>) -> Result<Request<T>, Status> {
        let metadata = request.metadata_mut();
        // The request is encoded again, without compression.
        metadata.remove("grpc-encoding");
        metadata.remove("content-length");
        if selected_cluster(metadata).is_some() {
            return Ok(request);
        }
        let name = self
            .route
            .cluster
            .parse()
            .map_err(|_| Status::internal("invalid cluster name"))?;
        metadata.insert(CLUSTER_HEADER, name);
        metadata.insert(ROUTED_HEADER, MetadataValue::from_static("1"));
        Ok(request)
    }

    /// Adapts a streaming response of the other region for the client.
    pub(super) fn responses<T: 'static>(
        self,
        response: Result<Response<Streaming<T>>, Status>,
    ) -> Result<Frames<T>, Status> {
        let cluster = self.route.cluster;
        let for_client = move |status: Status| forwarded::for_client(&status, &cluster);
        let responses = response.map_err(&for_client)?.into_inner();
        Ok(Box::pin(responses.map_err(for_client)))
    }
}

/// Returns the cluster that the client has selected.
fn selected_cluster(metadata: &MetadataMap) -> Option<Cow<'_, str>> {
    let name = metadata.get(CLUSTER_HEADER).filter(|name| !name.is_empty())?;
    Some(String::from_utf8_lossy(name.as_bytes()))
}

pub(super) enum Routed<T> {
    Remote(Response<T>),
    /// This cluster handles the request. With `follows_writer`, a retry goes to whichever cluster then writes the stream.
    Local {
        follows_writer: bool,
    },
}

/// Returns whether a retry of the request would be routed to the stream's new writer after a failover.
pub(super) fn follows_writer<T>(request: &Request<T>, target: Option<RouteTarget<'_>>) -> bool {
    target.is_some_and(|target| target.usage != Usage::AnyCopy)
        && request.extensions().get::<LinkedClusters>().is_some()
        && selected_cluster(request.metadata()).is_none()
}

/// Applies [`retryable_if_moved`] to the responses of a session that this cluster serves.
pub(super) fn local_responses<T>(
    service: &Arc<Service>,
    follows_writer: bool,
    responses: impl Stream<Item = Result<T, ServiceError>> + Send + 'static,
) -> Frames<T> {
    let service = service.clone();
    Box::pin(responses.map_err(move |error| retryable_if_moved(&service, follows_writer, error)))
}

/// Sends the request to another region, if that region serves it.
pub(super) async fn forward<Q: Routable>(
    service: &Service,
    request: &Request<Q>,
) -> Result<Routed<Q::Response>, Status> {
    let mut names = DerivedNames::default();
    let target = request.get_ref().target(&mut names);
    let Some(forward) = Forward::of(service, request, target).await? else {
        let follows_writer = follows_writer(request, target);
        return Ok(Routed::Local { follows_writer });
    };
    let copy = Request::from_parts(
        request.metadata().clone(),
        request.extensions().clone(),
        request.get_ref().clone(),
    );
    let call = Q::send(forward.routes.clone(), forward.request(copy)?);
    let RegionRoute { cluster, has_fallback } = forward.route;
    let response = if has_fallback {
        match tokio::time::timeout(FALLBACK_TIMEOUT, call).await {
            Ok(response) if response.as_ref().err().is_none_or(forwarded::is_definitive) => response,
            Ok(_) | Err(_) => return Ok(Routed::Local { follows_writer: false }),
        }
    } else {
        call.await
    };
    let response = response.map_err(|status| forwarded::for_client(&status, &cluster))?;
    let generation = response.metadata().get(super::GENERATION_HEADER).cloned();
    let mut response = Q::finish(response.into_inner(), service, &cluster)?;
    if let Some(generation) = generation {
        response.metadata_mut().insert(super::GENERATION_HEADER, generation);
    }
    Ok(Routed::Remote(response))
}

/// Makes the error retryable if the stream moved after the request was routed, because a retry reaches the new writer.
pub(super) fn retryable_if_moved(service: &Service, follows_writer: bool, error: impl Into<Status>) -> Status {
    let status = error.into();
    match forwarded::writer_of(&status).filter(|writer| follows_writer && service.shares_names(writer)) {
        Some(writer) => ServiceError::new(
            reason::HANDING_OVER,
            format!("the stream has moved to cluster {writer:?}, try again"),
        )
        .into(),
        None => status,
    }
}

/// Checks a linked cluster's right to a purge. The gateway cannot, because it does not decode requests.
pub(super) fn check_purge(service: &Service, request: &Request<v1::PurgeStreamRequest>) -> Result<(), ServiceError> {
    let Some(Principal::Cluster { name, .. }) = request.extensions().get::<Principal>() else {
        return Ok(());
    };
    let purge = request.get_ref();
    service.check_link(name, LinkOperation::purge(&purge.name, &purge.filter))
}

pub(super) fn named<'a>(namespace: &'a str, stream: &'a str, usage: Usage<'a>) -> Option<RouteTarget<'a>> {
    (!stream.is_empty()).then_some(RouteTarget {
        namespace,
        stream,
        subject: "",
        usage,
    })
}

pub(super) fn read(consistency: v1::Consistency, linearizable: Usage<'_>) -> Usage<'_> {
    match consistency {
        v1::Consistency::Unspecified | v1::Consistency::Linearizable => linearizable,
        v1::Consistency::Local => Usage::AnyCopy,
        v1::Consistency::Writer => Usage::Write,
    }
}

/// Implements [`Routable`]. The first closure gives the target. The optional second closure edits the response, and
/// returns its memory permit.
macro_rules! routable {
    ($(
        $client:ident.$call:ident: $request:ident -> $response:ident,
        |$this:ident, $names:pat_param| $target:expr
        $(, |$result:ident, $service:pat_param, $cluster:pat_param| $finish:expr)?;
    )*) => {$(
        impl Routable for v1::$request {
            type Response = v1::$response;

            fn send(routes: Routes, request: Request<Self>) -> BoxFuture<'static, Result<Response<v1::$response>, Status>> {
                let mut client = $client::new(routes).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX);
                Box::pin(async move { client.$call(request).await })
            }

            fn target<'a>(&'a self, $names: &'a mut DerivedNames) -> Option<RouteTarget<'a>> {
                let $this = self;
                $target
            }

            $(fn finish(
                mut response: v1::$response,
                $service: &Service,
                $cluster: &str,
            ) -> Result<Response<v1::$response>, Status> {
                let $result = &mut response;
                let memory = $finish;
                Ok(response_with_permit(response, memory))
            })?
        }
    )*};
}

routable! {
    PublishServiceClient.publish: PublishRequest -> PublishResponse,
        |r, _| Some(RouteTarget {
            namespace: &r.namespace,
            stream: &r.stream,
            subject: &r.messages.first()?.subject,
            usage: Usage::Write,
        }),
        |response, _, _| {
            response.leader = None;
            None
        };

    ReadServiceClient.get: GetRequest -> GetResponse,
        |r, _| named(&r.namespace, &r.stream, read(r.consistency(), Usage::Get)),
        |response, service, _| {
            response.leader = None;
            Some(service.reserve_response(&*response)?)
        };
    ReadServiceClient.get_many: GetManyRequest -> GetManyResponse,
        |r, _| named(&r.namespace, &r.stream, read(r.consistency(), Usage::Get)),
        |response, service, _| {
            response.leader = None;
            Some(service.reserve_response(&*response)?)
        };
    ReadServiceClient.fetch: FetchRequest -> FetchResponse,
        |r, _| named(&r.namespace, &r.stream, read(r.consistency(), Usage::Scan)),
        |response, service, _| Some(service.reserve_response(&*response)?);
    ReadServiceClient.list_subjects: ListSubjectsRequest -> ListSubjectsResponse,
        |r, _| named(&r.namespace, &r.stream, read(r.consistency(), Usage::Scan));

    StreamServiceClient.get_stream: GetStreamRequest -> GetStreamResponse,
        |r, _| named(&r.namespace, &r.name, Usage::AnyCopy),
        |response, _, cluster| {
            if let Some(stream) = &mut response.stream {
                super::fill_defaults(stream, true);
                if stream.written_in.is_empty() {
                    cluster.clone_into(&mut stream.written_in);
                }
            }
            None
        };
    // Any wider purge must select its cluster.
    StreamServiceClient.purge_stream: PurgeStreamRequest -> PurgeStreamResponse,
        |r, _| if LinkOperation::purge(&r.name, &r.filter) == LinkOperation::PurgeKey {
            named(&r.namespace, &r.name, Usage::Write)
        } else {
            None
        };

    KeyValueServiceClient.get: GetKeyRequest -> GetKeyResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, read(r.consistency(), Usage::Get)),
        |response, service, _| Some(service.reserve_response(&*response)?);
    KeyValueServiceClient.keys: ListKeysRequest -> ListKeysResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, read(r.consistency(), Usage::Scan));
    KeyValueServiceClient.put: PutKeyRequest -> PutKeyResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, Usage::Write);
    KeyValueServiceClient.delete: DeleteKeyRequest -> DeleteKeyResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, Usage::Write);
    KeyValueServiceClient.acquire_lock: AcquireLockRequest -> AcquireLockResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, Usage::Write);
    KeyValueServiceClient.renew_lock: RenewLockRequest -> RenewLockResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, Usage::Write);
    KeyValueServiceClient.release_lock: ReleaseLockRequest -> ReleaseLockResponse,
        |r, names| names.bucket(&r.namespace, &r.bucket, Usage::Write);

    DeliveryServiceClient.pull: PullRequest -> PullResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Tokens(&r.consumer)),
        |response, service, _| Some(service.reserve_response(&*response)?);
    DeliveryServiceClient.settle: SettleRequest -> SettleResponse,
        |r, names| {
            let (namespace, stream, consumer) = names.token.insert(AckToken::parse(&r.acks.first()?.token)?).names();
            named(namespace, stream, Usage::Tokens(consumer))
        };

    ConsumerServiceClient.create_consumer: CreateConsumerRequest -> CreateConsumerResponse,
        |r, _| r.spec.as_ref().and_then(|spec| named(&spec.namespace, &spec.stream, Usage::FindConsumer(&spec.name)));
    ConsumerServiceClient.get_consumer: GetConsumerRequest -> GetConsumerResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::FindConsumer(&r.name));
    ConsumerServiceClient.list_consumers: ListConsumersRequest -> ListConsumersResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::AnyCopy);
    ConsumerServiceClient.update_consumer: UpdateConsumerRequest -> UpdateConsumerResponse,
        |r, _| r.spec.as_ref().and_then(|spec| named(&spec.namespace, &spec.stream, Usage::Consumer(&spec.name)));
    ConsumerServiceClient.delete_consumer: DeleteConsumerRequest -> DeleteConsumerResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Consumer(&r.name));
    ConsumerServiceClient.reset_consumer: ResetConsumerRequest -> ResetConsumerResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Consumer(&r.name));
    ConsumerServiceClient.release_consumer: ReleaseConsumerRequest -> ReleaseConsumerResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Consumer(&r.name));
    ConsumerServiceClient.list_dead_letters: ListDeadLettersRequest -> ListDeadLettersResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::FindConsumer(&r.name));
    ConsumerServiceClient.settle_dead_letters: SettleDeadLettersRequest -> SettleDeadLettersResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Consumer(&r.name));
    ConsumerServiceClient.settle_pending: SettlePendingRequest -> SettlePendingResponse,
        |r, _| named(&r.namespace, &r.stream, Usage::Consumer(&r.name));
}
