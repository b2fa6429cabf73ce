//! Forwards clients' calls to other clusters. Requests and answers stay unchanged, except for the headers that say
//! where a call is from and where it goes.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use tokio_util::sync::CancellationToken;
use tower::{Service as _, ServiceExt as _};

use super::Gateway;
use super::answer::{RequestBody, ResponseBody};
use crate::base::retry::cause;
use crate::base::{error_chain, metric_names as names, reason};
use crate::service::{Refusal, drained};
use crate::wire::{CLUSTER_HEADER, CLUSTER_ID_HEADER, PASSED_ON_HEADER};

/// Forwards calls for another cluster. This node handles all others.
pub async fn pass_on(State(gateway): State<Arc<Gateway>>, request: Request, next: Next) -> Response {
    let Some(cluster) = request.headers().get(CLUSTER_HEADER) else {
        return next.run(request).await;
    };
    let cluster = String::from_utf8_lossy(cluster.as_bytes()).into_owned();
    if cluster.is_empty() || cluster == gateway.cluster_name {
        return next.run(request).await;
    }
    gateway
        .pass(&cluster, request)
        .await
        .unwrap_or_else(|refusal| refusal.into_status().into_http())
}

impl Gateway {
    async fn pass(&self, cluster: &str, mut request: Request) -> Result<Response, Refusal> {
        let link = self.links.read().get(cluster).cloned();
        let Some(link) = link else {
            let known: Vec<_> = self.links.read().keys().cloned().collect();
            let known = match known.is_empty() {
                true => "none is linked; `mainstem gateway add` does that".to_owned(),
                false => format!("linked are: {}", known.join(", ")),
            };
            let message = format!(
                "this cluster, {}, has no link to {cluster:?}; {known}",
                self.cluster_name
            );
            return Err(Refusal::new(reason::CLUSTER_NOT_FOUND, message));
        };
        let unreachable = |why: String| {
            let message = format!("cluster {cluster:?} cannot be reached from here now: {why}; nothing was done");
            Refusal::new(reason::CLUSTER_UNREACHABLE, message)
        };
        let room = link.room.clone().try_acquire_owned().map_err(|_| {
            let message =
                format!("as many calls as may be are under way to cluster {cluster:?}; nothing was done, try again");
            Refusal::new(reason::OVERLOADED, message)
        })?;
        let method = request.uri().path().rsplit('/').next();
        let is_bulk = matches!(method, Some("ReadSession" | "ConsumeSession"));
        let (mut channel, wide_window) = link.channel_for(is_bulk).map_err(unreachable)?;
        metrics::counter!(names::GATEWAY_FORWARDED_REQUESTS_TOTAL).increment(1);
        let is_session = request.uri().path().ends_with("Session");
        let headers = request.headers_mut();
        headers.remove(CLUSTER_HEADER);
        // The client learned this id from this cluster: the other one would reject it.
        headers.remove(CLUSTER_ID_HEADER);
        let own = HeaderValue::from_str(&self.cluster_name).unwrap_or(HeaderValue::from_static("?"));
        headers.insert(PASSED_ON_HEADER, own);
        let channel = channel
            .ready()
            .await
            .map_err(|error| unreachable(error_chain(&error)))?;
        let over = CancellationToken::new();
        let ends_request = over.clone().drop_guard();
        let answer = channel.call(request.map(|body| RequestBody::until(over, body))).await;
        // Without a connection the call was certainly not sent.
        let answer = answer.map_err(|error| match cause::<tonic::ConnectError>(&error).is_some() {
            true => {
                link.broken();
                unreachable(error_chain(&error))
            }
            false => {
                let message = format!("the connection to cluster {cluster:?} broke before it answered: {error}");
                Refusal::new(reason::OUTCOME_UNKNOWN, message)
            }
        })?;
        let (name, ended, mut draining) = (cluster.to_owned(), link.ended.clone(), self.draining.clone());
        let end = async move {
            let refusal = tokio::select! {
                () = ended.cancelled() => {
                    let message = format!("the link to cluster {name:?} was paused, changed or removed");
                    Refusal::new(reason::CLUSTER_UNREACHABLE, message)
                }
                () = drained(&mut draining) => Refusal::stopping(),
            };
            // A session's client knows what is unanswered. A single call whose answer has begun was carried out.
            match is_session {
                true => refusal,
                false => Refusal::new(
                    reason::OUTCOME_UNKNOWN,
                    format!("the answer broke off: {}", refusal.message),
                ),
            }
        };
        Ok(answer.map(|body| ResponseBody::until(end, (room, wide_window, ends_request), body)))
    }
}
