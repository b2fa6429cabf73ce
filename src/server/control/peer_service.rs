//! Serves the catalog proposals, read barriers and pings that other nodes send to this node.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prost::Message;

use super::catalog::outcome_to_pb;
use super::{AdminError, Control, unexpected_response};
use crate::base::RetryClass;
use crate::model::NodeId;
use crate::raft::transport::{CallFailure, PeerMethod, PeerService, Peers};
use crate::wire::internal as pb;

/// Registers the handlers for proposals, barriers, pings and recovery calls from peers.
pub(super) fn serve(control: &Arc<Control>, peers: &Peers) {
    let methods = [PeerMethod::MetaPropose, PeerMethod::MetaBarrier, PeerMethod::NodePing];
    peers.serve_calls(methods, Arc::new(ControlService(Arc::downgrade(control))));
    control.node_calls().serve(control);
}

struct ControlService(Weak<Control>);

impl PeerService for ControlService {
    fn call(
        &self,
        _from: NodeId,
        method: PeerMethod,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
        let control = self.0.upgrade();
        async move {
            let Some(control) = control else {
                return Err(CallFailure {
                    message: "the node is stopping".into(),
                    retry: RetryClass::DidNotHappen,
                });
            };
            handle(&control, method, payload).await.map_err(|error| CallFailure {
                retry: error.retry_class(),
                message: error.to_string(),
            })
        }
        .boxed()
    }
}

async fn handle(control: &Control, method: PeerMethod, payload: Bytes) -> Result<Bytes, AdminError> {
    let unreadable = |e: prost::DecodeError| AdminError::Invalid(format!("cannot decode the request: {e}"));
    let answer = match method {
        PeerMethod::MetaPropose => {
            let proposal = pb::MetaProposal::decode(payload).map_err(unreadable)?;
            let command = proposal.command.ok_or_else(unexpected_response)?;
            // The operation is from a newer version and cannot be decoded here. Committing it would stop every
            // catalog replica.
            if command.op.is_none() {
                return Err(AdminError::Invalid(
                    "the catalog leader runs an older version that does not support this command".into(),
                ));
            }
            // Never forward the proposal to another node, because the caller is responsible for finding the leader.
            let (index, outcome) = control.catalog.propose_as_leader(command).await?;
            let answer = pb::MetaAnswer {
                index: index.get(),
                result: Some(outcome_to_pb(&outcome)),
            };
            answer.encode_to_vec()
        }
        PeerMethod::MetaBarrier => {
            let index = control.catalog.barrier_as_leader().await?.get();
            pb::MetaBarrierDone { index }.encode_to_vec()
        }
        PeerMethod::NodePing => {
            let ping = pb::NodePing::decode(payload).map_err(unreadable)?;
            control.pings.handle(&ping).await.encode_to_vec()
        }
        PeerMethod::Unspecified
        | PeerMethod::Access
        | PeerMethod::Upgrade
        | PeerMethod::LockTurn
        | PeerMethod::Clients
        | PeerMethod::Tier
        | PeerMethod::Recovery
        | PeerMethod::NodeReport
        | PeerMethod::GroupAdmin
        | PeerMethod::Publish
        | PeerMethod::Export
        | PeerMethod::Positions
        | PeerMethod::Fetch
        | PeerMethod::Barrier
        | PeerMethod::Lookup
        | PeerMethod::Purge
        | PeerMethod::Restore
        | PeerMethod::Consumer => return Err(AdminError::Invalid("the method belongs to another service".into())),
    };
    Ok(answer.into())
}
