//! Carries the JetStream operations of NATS clients to linked clusters. The NATS frontend encodes and executes them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt as _};
use http::{Extensions, HeaderMap};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::access::AccessError;
use super::caller;
use super::forward::access_ended;
use super::inbound::caller_of;
use super::link::{Lane, Link};
use super::messages::MessageLinks;
use crate::base::retry::cause;
use crate::base::{ForwardedCaller, Principal, reason};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::raft::transport::{chunks_of, frames_of};
use crate::service::nats_links::{Chunks, NatsHost, NatsLinks, Responses};
use crate::service::{LinkOperation, RequestContext, ServiceError};
use crate::wire::internal as pb;
use crate::wire::internal::gateway_bus_client::GatewayBusClient;

const SUBJECTS_TIMEOUT: Duration = Duration::from_secs(3);

fn client(channel: Channel) -> GatewayBusClient<Channel> {
    GatewayBusClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

fn unreachable(cluster: &str, why: &str) -> ServiceError {
    ServiceError::new(
        reason::CLUSTER_UNREACHABLE,
        format!("cluster {cluster:?} is unreachable: {why}"),
    )
}

fn lost(cluster: &str, why: &str) -> ServiceError {
    ServiceError::new(
        reason::OUTCOME_UNKNOWN,
        format!("the connection to cluster {cluster:?} was lost: {why}"),
    )
}

/// Converts the status of a tunnel that did not open.
fn open_error(link: &Link, cluster: &str, status: &Status) -> ServiceError {
    let (code, why) = (status.code(), status.message());
    if cause::<tonic::ConnectError>(status).is_some() {
        link.report_broken();
        unreachable(cluster, why)
    } else if std::error::Error::source(status).is_some() {
        // Only a status that was created locally has a source.
        lost(cluster, why)
    } else if matches!(code, Code::Unavailable | Code::ResourceExhausted) {
        unreachable(cluster, why)
    } else if code == Code::FailedPrecondition {
        ServiceError::new(reason::REMOTE_DENIED, why)
    } else if code == Code::PermissionDenied {
        let message = format!("cluster {cluster:?} must allow this cluster to read or publish: {why}");
        ServiceError::new(reason::REMOTE_DENIED, message)
    } else {
        lost(cluster, why)
    }
}

/// Denies a user. A missing right denies the call with `PERMISSION_DENIED`, so the code must differ.
fn denied(why: impl ToString) -> Status {
    Status::failed_precondition(why.to_string())
}

/// A tunnel's responses, and the future that interrupts them.
type Open = (Responses, BoxFuture<'static, ServiceError>);

async fn next_response(open: Option<Open>) -> Option<(Result<Bytes, ServiceError>, Option<Open>)> {
    let (mut responses, mut interrupted) = open?;
    let next = tokio::select! {
        biased;
        error = &mut interrupted => Err(error),
        next = responses.next() => next?,
    };
    let rest = next.is_ok().then_some((responses, interrupted));
    Some((next, rest))
}

impl NatsLinks for MessageLinks {
    fn clusters(&self) -> Vec<String> {
        self.gateway.links.names()
    }

    fn open(&self, context: &RequestContext, cluster: &str, requests: Chunks) -> Result<Responses, ServiceError> {
        let (local, link) = (&self.gateway.local, self.gateway.links.get(cluster));
        let link = link.ok_or_else(|| unreachable(cluster, "there is no link to it; run `mainstem gateway add`"))?;
        let admitted = link.admit(Lane::Normal);
        let (lane, permit) = admitted.ok_or_else(|| unreachable(cluster, "too many calls to it are in flight"))?;
        let (channel, silent) = link.channel_for(lane).map_err(|down| unreachable(cluster, &down.0))?;
        let revoked = access_ended(
            context.clone(),
            context.mode(),
            true,
            local.control.view().watch_access(),
        );
        let mut headers = HeaderMap::new();
        caller::write(&mut headers, &local.cluster_name, &context.forwarded());
        let request = Request::from_parts(
            MetadataMap::from_headers(headers),
            Extensions::new(),
            frames_of(requests),
        );

        let (name, ended) = (cluster.to_owned(), link.ended.clone());
        let interrupted: BoxFuture<'static, ServiceError> = Box::pin(async move {
            let _permit = permit;
            tokio::select! {
                error = revoked => lost(&name, &error.message),
                () = ended.cancelled() => lost(&name, "the link was paused, changed or removed"),
                () = silent.cancelled() => lost(&name, "its node has stopped responding"),
            }
        });
        let name = cluster.to_owned();
        let call: BoxFuture<'static, Responses> = Box::pin(async move {
            let (chunks, error) = match client(channel).jet_stream_session(request).await {
                Ok(response) => (
                    chunks_of(response.into_inner()),
                    lost(&name, "it ended before the response"),
                ),
                Err(status) => (stream::empty().boxed(), open_error(&link, &name, &status)),
            };
            chunks.map(Ok).chain(stream::iter([Err(error)])).boxed()
        });
        let responses = stream::once(call).flatten().boxed();
        Ok(stream::unfold(Some((responses, interrupted)), next_response).boxed())
    }

    fn subjects<'a>(&'a self, cluster: &'a str, known: u64) -> BoxFuture<'a, Option<pb::NatsSubjects>> {
        Box::pin(async move {
            let mut client = client(self.gateway.links.get(cluster)?.background_channel().ok()?);
            let request = self.gateway.local.as_cluster(pb::NatsSubjectsRequest { known });
            match tokio::time::timeout(SUBJECTS_TIMEOUT, client.jet_stream_subjects(request))
                .await
                .ok()?
            {
                Ok(response) => Some(response.into_inner()),
                Err(status) => (status.code() == Code::PermissionDenied).then(pb::NatsSubjects::default),
            }
        })
    }

    fn set_host(&self, host: Weak<dyn NatsHost>) {
        self.host.get_or_init(|| host);
    }
}

impl MessageLinks {
    /// The frontend starts after the node has checked whether its streams have failed over.
    fn host(&self) -> Result<Arc<dyn NatsHost>, Status> {
        let host = self.host.get().and_then(Weak::upgrade);
        host.ok_or_else(|| Status::unavailable("its node is starting or stopping"))
    }

    pub(super) async fn accept_tunnel(&self, request: Request<Streaming<pb::TunnelFrame>>) -> Result<Chunks, Status> {
        let Some(Principal::Cluster {
            name: cluster,
            caller: caller @ ForwardedCaller::User { .. },
        }) = request.extensions().get::<Principal>().cloned()
        else {
            return Err(denied(AccessError::BadCaller));
        };
        let revoked = self
            .gateway
            .access
            .authorize(&cluster, LinkOperation::Session)
            .map_err(denied)?;
        let requests = chunks_of(request.into_inner())
            .take_until(revoked.cancelled_owned())
            .boxed();
        let accepted = self.host()?.accept(cluster, caller, requests);
        accepted.await.map_err(|error| {
            if error.retry == crate::base::RetryClass::CannotWork {
                denied(error.message)
            } else {
                Status::unavailable(error.message)
            }
        })
    }

    pub(super) fn own_subjects(&self, request: &Request<pb::NatsSubjectsRequest>) -> Result<pb::NatsSubjects, Status> {
        let cluster = caller_of(request)?;
        Ok(self.host()?.subjects(&cluster, request.get_ref().known))
    }
}
