//! Typed calls between the instances of one component on different nodes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};
use prost::Message;

use super::local::LocalNode;
use super::{AdminError, Control};
use crate::base::RetryClass;
use crate::model::NodeId;
use crate::raft::transport::{CallFailure, PeerMethod, PeerService};
use crate::wire::internal as pb;

/// A component that responds to one peer method.
pub trait Responder: Send + Sync + 'static {
    const METHOD: PeerMethod;
    type Call: Message + Default + Clone;
    type Response: Message + Default;

    fn respond(&self, call: Self::Call) -> impl Future<Output = Self::Response> + Send;
}

/// Makes and serves the calls of [`Responder`]s.
#[derive(Clone, Copy)]
pub struct NodeCalls<'a>(pub(crate) &'a LocalNode);

impl Control {
    pub fn node_calls(&self) -> NodeCalls<'_> {
        NodeCalls(&self.local)
    }
}

impl NodeCalls<'_> {
    /// Lets other nodes call `responder` for as long as it exists.
    pub fn serve<R: Responder>(self, responder: &Arc<R>) {
        if let Some(peers) = &self.0.peers {
            peers.serve_calls([R::METHOD], Arc::new(Served(Arc::downgrade(responder))));
        }
    }

    /// Calls the counterpart of `own` on a node. Returns `None` if that node does not respond, or the call fails.
    pub async fn call<R: Responder>(
        self,
        own: &R,
        node: NodeId,
        call: R::Call,
        timeout: Duration,
    ) -> Option<R::Response> {
        let Some(peers) = self.0.peers_for(node) else {
            return Some(own.respond(call).await);
        };
        let response = peers.call(node, R::METHOD, call.encode_to_vec().into(), timeout).await;
        R::Response::decode(response.ok()?).ok()
    }

    /// Calls all nodes concurrently. Returns each node's name and response, sorted by name.
    pub async fn call_all<R: Responder>(
        self,
        own: &R,
        call: R::Call,
        timeout: Duration,
    ) -> Vec<(String, Option<R::Response>)> {
        let mut nodes = self.0.view.nodes();
        nodes.retain(|node| node.state() != pb::NodeState::Removed);
        nodes.sort_unstable_by(|a, b| a.name.cmp(&b.name));
        let calls = nodes.into_iter().map(|node| {
            let response = self.call(own, NodeId::new(node.node_id), call.clone(), timeout);
            async move { (node.name, response.await) }
        });
        join_all(calls).await
    }
}

struct Served<R>(Weak<R>);

impl<R: Responder> PeerService for Served<R> {
    fn call(&self, _: NodeId, _: PeerMethod, payload: Bytes) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
        let responder = self.0.upgrade();
        async move {
            let responder = responder.ok_or_else(|| CallFailure {
                message: AdminError::Stopping.to_string(),
                retry: RetryClass::DidNotHappen,
            })?;
            let call = R::Call::decode(payload).map_err(|error| CallFailure {
                message: format!("cannot decode the request: {error}"),
                retry: RetryClass::CannotWork,
            })?;
            Ok(responder.respond(call).await.encode_to_vec().into())
        }
        .boxed()
    }
}
