//! Serves calls from other clusters. Each cluster has only the rights that this cluster's operator has granted it.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response as HttpResponse;
use futures_util::stream::{BoxStream, StreamExt as _};
use http::header::AUTHORIZATION;
use tonic::{Request as Call, Response, Status};

use super::access::{AccessError, CertifiedNames};
use super::body::{ResponseBody, is_session};
use super::{Gateway, caller, feed};
use crate::base::{Principal, boxed, reason};
use crate::service::{LinkOperation, ServiceError};
use crate::wire::internal::gateway_server;
use crate::wire::v1::RemoteRight;
use crate::wire::{CLUSTER_HEADER, PASSED_ON_HEADER, internal as pb, v1};

const INTERNAL_PATH_PREFIX: &str = "/mainstem.internal.";
const HELLO_PATH: &str = "/mainstem.internal.v1.Gateway/Hello";

/// Classifies a gRPC method by the right that it requires.
pub(super) fn operation_of(path: &str) -> LinkOperation {
    let mut parts = path.trim_start_matches('/').split('/');
    let (service, method) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    let right = match (service.rsplit('.').next().unwrap_or_default(), method) {
        ("PublishService", _) => RemoteRight::Publish,
        ("KeyValueService", "Put" | "Delete" | "AcquireLock" | "RenewLock" | "ReleaseLock") => RemoteRight::Publish,
        ("KeyValueService", "Get" | "Keys" | "Watch") => RemoteRight::Read,
        ("Gateway", "ListNames" | "Declare" | "ShareUsers") | ("AccessService", "WhoAmI") => RemoteRight::Read,
        ("Gateway", "Follow" | "CompareCopies") => RemoteRight::Mirror,
        ("Gateway", "HandOver") => RemoteRight::TakeOver,
        ("GatewayBus", "JetStreamSession") => return LinkOperation::Session,
        ("GatewayBus", "JetStreamSubjects") => RemoteRight::Read,
        ("GatewayBus", _) => RemoteRight::Messages,
        ("DeliveryService", "Pull" | "Settle") | ("DecodedService", "Tail" | "ConsumeSession" | "Work") => {
            RemoteRight::Read
        }
        ("ConsumerService", "ConsumeSession" | "GetConsumer" | "ListConsumers" | "SettlePending") => RemoteRight::Read,
        ("ReadService", _) | ("StreamService", "GetStream" | "ListStreams") | ("ServerService", _) => RemoteRight::Read,
        ("ConsumerService", "CreateConsumer" | "UpdateConsumer" | "DeleteConsumer" | "ListDeadLetters") => {
            return LinkOperation::DeclareConsumer;
        }
        ("ConsumerService", "ResetConsumer" | "ReleaseConsumer" | "SettleDeadLetters")
        | ("StreamService", "UpdateStream" | "DeleteStream" | "UndeleteStream") => return LinkOperation::Manage,
        // The frontend checks the right again when it has decoded the request.
        ("StreamService", "PurgeStream") => return LinkOperation::PurgeKey,
        _ => RemoteRight::Admin,
    };
    LinkOperation::Needs(right)
}

/// Middleware that rejects calls for which the calling cluster does not have the right, and sets the principal. The
/// service then checks the grants of the forwarded user, so the link's rights are an upper bound.
#[boxed]
pub async fn admit(State(gateway): State<Arc<Gateway>>, mut request: Request, next: Next) -> HttpResponse {
    let certified = CertifiedNames::from_principal(request.extensions().get::<Principal>());
    if request.uri().path() == HELLO_PATH {
        request.extensions_mut().insert(certified);
        return next.run(request).await;
    }
    let cluster = request.headers().get(PASSED_ON_HEADER);
    let cluster = cluster.map(|name| String::from_utf8_lossy(name.as_bytes()).into_owned());
    let reject = {
        let (gateway, cluster) = (gateway.clone(), cluster.clone());
        // A pause is temporary, so report a paused link as unreachable, which is an error that clients retry.
        move |error: AccessError| {
            let is_paused = |remote: &v1::Remote| remote.paused && Some(&remote.name) == cluster.as_ref();
            if gateway.local.record().remotes.iter().any(is_paused) {
                ServiceError::new(reason::CLUSTER_UNREACHABLE, error.to_string())
            } else {
                ServiceError::new(reason::REMOTE_DENIED, error.to_string())
            }
        }
    };
    let path = request.uri().path();
    let (operation, is_session) = (operation_of(path), is_session(path));
    let admitted = cluster.ok_or(AccessError::NotACluster).and_then(|name| {
        certified.check(&name)?;
        let revoked = gateway.access.authorize(&name, operation)?;
        let is_internal = path.starts_with(INTERNAL_PATH_PREFIX) && operation != LinkOperation::Session;
        let caller = caller::read(request.headers(), is_internal)?;
        Ok((Principal::Cluster { name, caller }, revoked))
    });
    let (principal, revoked) = match admitted {
        Ok(admitted) => admitted,
        Err(error) => return reject(error).into_status().into_http(),
    };
    let uses_messages = match operation {
        LinkOperation::Needs(right) => matches!(right, RemoteRight::Publish | RemoteRight::Read),
        LinkOperation::Manage | LinkOperation::DeclareConsumer | LinkOperation::PurgeKey | LinkOperation::Session => {
            true
        }
    };
    if uses_messages && !gateway.startup_check_done.load(Ordering::Acquire) {
        let why = "this node has just started and is checking whether its streams have failed over";
        return ServiceError::new(reason::NOT_READY, why).into_status().into_http();
    }
    request.extensions_mut().insert(principal);
    // Remove the routing header, so that a request is never forwarded twice.
    request.headers_mut().remove(CLUSTER_HEADER);
    // The caller is the linked cluster, so no key may change its identity.
    request.headers_mut().remove(AUTHORIZATION);
    let end = async move {
        revoked.cancelled().await;
        reject(AccessError::Revoked)
    };
    let response = next.run(request).await;
    response.map(|body| ResponseBody::until(end, is_session, (), body))
}

/// The internal gRPC service that nodes of other clusters call.
pub struct LinkService(pub Arc<Gateway>);

impl gateway_server::Gateway for LinkService {
    async fn hello(&self, request: Call<pb::GatewayHello>) -> Result<Response<pb::GatewayWelcome>, Status> {
        let certified = request.extensions().get::<CertifiedNames>().cloned();
        let certified = certified.unwrap_or(CertifiedNames(Some(Vec::new())));
        Ok(Response::new(self.0.access.welcome(request.get_ref(), &certified)))
    }

    async fn share_users(
        &self,
        request: Call<pb::ShareUsersRequest>,
    ) -> Result<Response<pb::ShareUsersResponse>, Status> {
        let caller = caller_of(&request)?;
        Ok(Response::new(self.0.share_users(&caller, request.into_inner()).await?))
    }

    type FollowStream = BoxStream<'static, Result<pb::FollowFrame, Status>>;

    async fn follow(&self, request: Call<pb::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (caller, request) = (caller_of(&request)?, request.into_inner());
        let frames = if request.confirmations {
            crate::standby::report::follow(self.0.clone(), caller, request).await?
        } else if let Some(frame) = self.0.relay_position(&caller, &request).await {
            futures_util::stream::iter([Ok(frame)]).boxed()
        } else {
            feed::follow(&self.0.local, self.0.draining.clone(), caller, request).await?
        };
        Ok(Response::new(frames))
    }

    async fn compare_copies(
        &self,
        request: Call<pb::CompareCopiesRequest>,
    ) -> Result<Response<pb::CompareCopiesResponse>, Status> {
        let caller = caller_of(&request)?;
        if let Some(version) = request.get_ref().protection_version {
            return Ok(Response::new(self.0.policies.reports.respond(&caller, version).await?));
        }
        Ok(Response::new(
            self.0.compare_copies(&caller, request.into_inner()).await,
        ))
    }

    async fn hand_over(&self, request: Call<pb::HandOverRequest>) -> Result<Response<pb::HandOverResponse>, Status> {
        let caller = caller_of(&request)?;
        Ok(Response::new(
            self.0.handle_promotion_request(&caller, request.into_inner()).await?,
        ))
    }

    async fn list_names(&self, request: Call<pb::ListNamesRequest>) -> Result<Response<pb::ListNamesResponse>, Status> {
        let (caller, draining) = (caller_of(&request)?, self.0.draining.clone());
        let response = self.0.names.list(&caller, request.into_inner(), draining).await?;
        Ok(Response::new(response))
    }

    async fn declare(&self, request: Call<pb::DeclareRequest>) -> Result<Response<pb::DeclareResponse>, Status> {
        let caller = caller_of(&request)?;
        let response = self.0.names.handle_declaration(&caller, request.into_inner()).await?;
        Ok(Response::new(response))
    }
}

/// Returns the name of the calling cluster, which [`admit`] has authorised.
pub(super) fn caller_of<T>(request: &Call<T>) -> Result<String, Status> {
    let Some(Principal::Cluster { name, .. }) = request.extensions().get() else {
        let message = "the request does not identify the calling cluster";
        return Err(ServiceError::new(reason::REMOTE_DENIED, message).into());
    };
    Ok(name.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_method_requires_its_right() {
        for (path, right) in [
            ("/mainstem.v1.PublishService/Publish", RemoteRight::Publish),
            ("/mainstem.v1.PublishService/PublishSession", RemoteRight::Publish),
            ("/mainstem.v1.ReadService/Fetch", RemoteRight::Read),
            ("/mainstem.v1.StreamService/GetStream", RemoteRight::Read),
            ("/mainstem.v1.StreamService/CreateStream", RemoteRight::Admin),
            ("/mainstem.v1.ClusterService/RemoveNode", RemoteRight::Admin),
            ("/mainstem.v1.GatewayService/SetRemote", RemoteRight::Admin),
            ("/mainstem.v1.AccessService/WhoAmI", RemoteRight::Read),
            ("/mainstem.v1.AccessService/CreateUser", RemoteRight::Admin),
            ("/mainstem.internal.v1.Gateway/Follow", RemoteRight::Mirror),
            ("/mainstem.internal.v1.Gateway/HandOver", RemoteRight::TakeOver),
            ("/mainstem.internal.v1.Gateway/something", RemoteRight::Admin),
            ("/something.else", RemoteRight::Admin),
        ] {
            assert_eq!(operation_of(path), LinkOperation::Needs(right), "{path}");
        }
        assert_eq!(
            operation_of("/mainstem.v1.StreamService/DeleteStream"),
            LinkOperation::Manage
        );
    }
}
