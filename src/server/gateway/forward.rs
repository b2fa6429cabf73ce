//! Forwards client requests to other clusters. Requests and responses pass through unchanged, except for the routing
//! headers.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use tokio_util::sync::CancellationToken;
use tower::{Service as _, ServiceExt as _};

use super::Gateway;
use super::body::{RequestBody, ResponseBody};
use super::error::LinkDown;
use crate::base::retry::cause;
use crate::base::{error_chain, metric_names as names, reason};
use crate::service::{ServiceError, drained};
use crate::wire::{CLUSTER_HEADER, CLUSTER_ID_HEADER, PASSED_ON_HEADER};

/// Middleware that forwards requests addressed to another cluster and handles all others locally.
pub async fn forward(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let Some(cluster) = request.headers().get(CLUSTER_HEADER) else {
        return next.run(request).await;
    };
    let cluster = String::from_utf8_lossy(cluster.as_bytes()).into_owned();
    if cluster.is_empty() || cluster == gateway.local.cluster_name {
        return next.run(request).await;
    }
    forward_to(&gateway, &cluster, request)
        .await
        .unwrap_or_else(|refusal| refusal.into_status().into_http())
}

async fn forward_to(gateway: &Gateway, cluster: &str, mut request: Request) -> Result<Response, ServiceError> {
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
    let permit = link.call_permits.clone().try_acquire_owned().map_err(|_| {
        let message =
            format!("too many requests to cluster {cluster:?} are in flight; the request was not sent; try again");
        ServiceError::new(reason::OVERLOADED, message)
    })?;
    let method = request.uri().path().rsplit('/').next();
    let is_bulk = matches!(method, Some("ReadSession" | "ConsumeSession"));
    let (mut channel, wide_window) = link.channel_for(is_bulk).map_err(|LinkDown(why)| unreachable(why))?;
    metrics::counter!(names::GATEWAY_FORWARDED_REQUESTS_TOTAL).increment(1);
    let is_session = request.uri().path().ends_with("Session");
    let headers = request.headers_mut();
    headers.remove(CLUSTER_HEADER);
    // The header holds this cluster's id, which the other cluster would reject.
    headers.remove(CLUSTER_ID_HEADER);
    let own = HeaderValue::from_str(&gateway.local.cluster_name).unwrap_or(HeaderValue::from_static("?"));
    headers.insert(PASSED_ON_HEADER, own);
    let channel = channel
        .ready()
        .await
        .map_err(|error| unreachable(error_chain(&error)))?;
    let over = CancellationToken::new();
    let ends_request = over.clone().drop_guard();
    let response = channel.call(request.map(|body| RequestBody::until(over, body))).await;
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
        let refusal = tokio::select! {
            () = ended.cancelled() => {
                let message = format!("the link to cluster {name:?} was paused, changed or removed");
                ServiceError::new(reason::CLUSTER_UNREACHABLE, message)
            }
            () = drained(&mut draining) => ServiceError::stopping(),
        };
        // Only a unary call needs an "outcome unknown" error, because it has already been executed once its response
        // has started. The client of a session tracks its unacknowledged requests itself.
        if is_session {
            refusal
        } else {
            ServiceError::new(
                reason::OUTCOME_UNKNOWN,
                format!("the response was interrupted: {}", refusal.message),
            )
        }
    };
    Ok(response.map(|body| ResponseBody::until(end, (permit, wide_window, ends_request), body)))
}
