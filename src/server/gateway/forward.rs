//! Forwards client requests to other clusters. Requests and responses pass through unchanged, except for the headers
//! that route a request and identify its caller.
//!
//! A credential never leaves the caller's cluster. This node authenticates the caller and sends only the user's name,
//! and the other cluster checks the grants that it has given to that name.
//!
//! A forwarded key would let the other cluster impersonate the user at home, and would not work for client
//! certificates. The other cluster cannot see a revoked key or a later change of the access mode, so this node ends the
//! call in those cases. A forwarded request is never forwarded again, so there are no loops.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures_util::FutureExt as _;
use http::header::{AUTHORIZATION, COOKIE};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tower::{Service as _, ServiceExt as _};

use super::body::{RequestBody, ResponseBody, is_session};
use super::error::LinkDown;
use super::link::Lane;
use super::{Gateway, caller};
use crate::base::retry::cause;
use crate::base::{boxed, error_chain, metric_names as names, reason};
use crate::service::{Credentials, Permission, RequestContext, Service, ServiceError, drained};
use crate::wire::v1::AccessMode;
use crate::wire::{CLUSTER_HEADER, CLUSTER_ID_HEADER, KNOWN_CLUSTERS_HEADER, RENEWAL_ID_HEADER};

/// Only the public protocol is forwarded. The internal gateway service runs with the authority of the link.
const PUBLIC_PATH_PREFIX: &str = "/mainstem.v1.";

/// The state of the [`forward`] middleware.
#[derive(Clone)]
pub struct Forwarder {
    pub gateway: Arc<Gateway>,
    /// Authenticates the callers.
    pub service: Arc<Service>,
}

/// Middleware that forwards requests addressed to another cluster and handles all others locally.
#[boxed]
pub async fn forward(State(forwarder): State<Forwarder>, request: Request, next: Next) -> Response {
    let Some(cluster) = request.headers().get(CLUSTER_HEADER) else {
        return next.run(request).await;
    };
    let cluster = String::from_utf8_lossy(cluster.as_bytes()).into_owned();
    let is_local = cluster.is_empty() || cluster == forwarder.gateway.local.cluster_name;
    if is_local || !request.uri().path().starts_with(PUBLIC_PATH_PREFIX) {
        return next.run(request).await;
    }
    forward_to(&forwarder, &cluster, request)
        .await
        .unwrap_or_else(|refusal| refusal.into_status().into_http())
}

/// Waits until a call that was forwarded in `mode` must end: either the caller has lost access in this cluster, or the
/// mode has become stricter than the one that the other cluster applies to the call.
pub(super) async fn access_ended(
    context: RequestContext,
    mode: AccessMode,
    is_session: bool,
    mut changes: watch::Receiver<u64>,
) -> ServiceError {
    let is_stricter = |now: AccessMode| match now {
        AccessMode::Open => false,
        // A unary call is not worth interrupting only to count its denials.
        AccessMode::Watched => is_session && mode == AccessMode::Open,
        AccessMode::Closed | AccessMode::Unspecified => mode != now,
    };
    let mode_changed = async {
        while !is_stricter(context.mode()) {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    };
    tokio::select! {
        biased;
        error = context.revoked() => error,
        () = mode_changed => {
            // The two branches are notified separately, so the first may not have observed this change yet.
            if let Some(error) = context.revoked().now_or_never() {
                return error;
            }
            let message = "the cluster's access mode has changed, so the forwarded call must be made again";
            ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
        }
    }
}

/// Converts the reason why a call was cut short into its error. Only a unary call needs an "outcome unknown" error,
/// because it may have been executed. The client of a session tracks its unacknowledged requests itself.
fn interrupted(why: ServiceError, is_session: bool) -> ServiceError {
    if is_session {
        return why;
    }
    let message = format!("the response was interrupted: {}", why.message);
    ServiceError::new(reason::OUTCOME_UNKNOWN, message)
}

fn not_responding(cluster: &str) -> ServiceError {
    let message = format!("the connected node of cluster {cluster:?} has stopped responding");
    ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
}

async fn forward_to(forwarder: &Forwarder, cluster: &str, mut request: Request) -> Result<Response, ServiceError> {
    let Forwarder { gateway, service } = forwarder;
    // A client that has reached the wrong cluster must not receive an error about its key.
    service.check_cluster_id(request.headers())?;
    let context = match request.extensions().get::<RequestContext>() {
        // This node has routed the call, and its credential may have been renewed since.
        Some(context) => context.without_held(),
        None => {
            let credentials = Credentials::from_http(request.headers(), request.extensions());
            service.authenticate(credentials).await?
        }
    };
    context.offer_renewal(request.headers())?;
    context.hold(Permission::Connect)?;
    if context.has_only_roles() {
        let message = format!(
            "the token selects roles instead of a user, and roles apply only in this cluster; connect to cluster \
             {cluster:?} directly"
        );
        return Err(ServiceError::new(reason::PERMISSION_DENIED, message));
    }
    let Some(link) = gateway.links.get(cluster) else {
        let known = gateway.links.names();
        let known = if known.is_empty() {
            "no clusters are linked; run `mainstem gateway add`".to_owned()
        } else {
            format!("linked clusters: {}", known.join(", "))
        };
        let message = format!(
            "this cluster, {}, has no link to {cluster:?}; {known}",
            gateway.local.cluster_name
        );
        return Err(ServiceError::new(reason::CLUSTER_NOT_FOUND, message));
    };
    let unreachable = |why: String| {
        let message = format!("cluster {cluster:?} is unreachable: {why}; the request was not sent");
        ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
    };
    let (lane, permit) = link.admit(Lane::preferred_for(request.uri().path())).ok_or_else(|| {
        let message =
            format!("too many requests to cluster {cluster:?} are in flight; the request was not sent; try again");
        ServiceError::new(reason::OVERLOADED, message)
    })?;
    let (mut channel, silent) = link.channel_for(lane).map_err(|LinkDown(why)| unreachable(why))?;
    let mode = context.mode();
    let caller = context.forwarded();
    metrics::counter!(names::GATEWAY_FORWARDED_REQUESTS_TOTAL).increment(1);
    let is_session = is_session(request.uri().path());
    let headers = request.headers_mut();
    headers.remove(CLUSTER_HEADER);
    // The header holds this cluster's id, which the other cluster would reject.
    headers.remove(CLUSTER_ID_HEADER);
    headers.remove(KNOWN_CLUSTERS_HEADER);
    headers.remove(AUTHORIZATION);
    headers.remove(RENEWAL_ID_HEADER);
    headers.remove(COOKIE);
    caller::write(headers, &gateway.local.cluster_name, &caller);
    let channel = channel
        .ready()
        .await
        .map_err(|error| unreachable(error_chain(&error)))?;
    let changes = gateway.local.control.view().watch_access();
    let revoked = access_ended(context, mode, is_session, changes).boxed().shared();
    let over = CancellationToken::new();
    let ends_request = over.clone().drop_guard();
    // The request also ends on revocation, because the response is not polled while the client is not reading it.
    let request_ended = over.run_until_cancelled_owned(revoked.clone()).map(drop);
    let response = tokio::select! {
        biased;
        why = revoked.clone() => return Err(interrupted(why, is_session)),
        response = channel.call(request.map(|body| RequestBody::until(request_ended, body))) => response,
        () = silent.cancelled() => return Err(interrupted(not_responding(cluster), is_session)),
    };
    // A connect error proves that the request was not sent.
    let response = response.map_err(|error| {
        if cause::<tonic::ConnectError>(&error).is_some() {
            link.report_broken();
            unreachable(error_chain(&error))
        } else {
            let message = format!("the connection to cluster {cluster:?} was lost before it responded: {error}");
            ServiceError::new(reason::OUTCOME_UNKNOWN, message)
        }
    })?;
    let (name, ended, mut draining) = (cluster.to_owned(), link.ended.clone(), gateway.draining.clone());
    let end = async move {
        let why = tokio::select! {
            why = revoked => why,
            () = ended.cancelled() => {
                let message = format!("the link to cluster {name:?} was paused, changed or removed");
                ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
            }
            () = silent.cancelled() => not_responding(&name),
            () = drained(&mut draining) => ServiceError::stopping(),
        };
        interrupted(why, is_session)
    };
    Ok(response.map(|body| ResponseBody::until(end, is_session, (permit, ends_request), body)))
}
