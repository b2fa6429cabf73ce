//! Serves peer requests for this node's report and for leadership transfers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use prost::Message;

use super::Reporter;
use crate::base::RetryClass;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::raft::transport::{CallFailure, PeerMethod, PeerService};
use crate::raft::{ChangeError, Groups};
use crate::wire::internal as pb;

/// Upper limit for the timeout of a requested leadership transfer.
pub(crate) const MAX_TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The peer methods that `ReportService` handles.
pub(crate) const METHODS: [PeerMethod; 2] = [PeerMethod::NodeReport, PeerMethod::GroupAdmin];

pub(crate) struct ReportService(pub Arc<Reporter>);

fn failure(retry: RetryClass, message: impl ToString) -> CallFailure {
    CallFailure {
        message: message.to_string(),
        retry,
    }
}

fn malformed(error: &prost::DecodeError) -> CallFailure {
    failure(RetryClass::CannotWork, format!("cannot decode the request: {error}"))
}

impl PeerService for ReportService {
    fn call(
        &self,
        _from: NodeId,
        method: PeerMethod,
        payload: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CallFailure>> {
        let reporter = self.0.clone();
        async move {
            if method == PeerMethod::NodeReport {
                let call = pb::NodeReportCall::decode(payload).map_err(|e| malformed(&e))?;
                return Ok(reporter.report(&call).encode_to_vec().into());
            }
            if method != PeerMethod::GroupAdmin {
                return Err(failure(RetryClass::CannotWork, "the method belongs to another service"));
            }
            let call = pb::GroupAdminCall::decode(payload).map_err(|e| malformed(&e))?;
            let id = GroupId::new(call.group_id);
            let Some(pb::group_admin_call::Op::TransferLeader(transfer)) = call.op else {
                return Err(failure(
                    RetryClass::CannotWork,
                    "this node's version does not support the requested group operation",
                ));
            };
            transfer_leadership(&reporter.groups, id, &transfer)
                .await
                .map(|answer| answer.encode_to_vec().into())
                .map_err(|e| failure(e.retry_class(), e))
        }
        .boxed()
    }
}

/// Transfers leadership of a group. Fails unless this node is the leader.
pub(crate) async fn transfer_leadership(
    groups: &Groups,
    id: GroupId,
    transfer: &pb::TransferLeader,
) -> Result<pb::GroupAdminAnswer, ChangeError> {
    let group = groups.get(id).ok_or(ChangeError::NotLeader {
        group: id,
        leader: None,
    })?;
    let status = group.status();
    if !status.is_leader {
        return Err(ChangeError::NotLeader {
            group: id,
            leader: status.leader,
        });
    }
    let timeout = Duration::from_micros(transfer.timeout_us).min(MAX_TRANSFER_TIMEOUT);
    match transfer.to_replica {
        Some(replica) => group.transfer_leader(ReplicaId::new(replica), timeout).await?,
        None => group.step_down(timeout).await?,
    }
    if transfer.to_replica != Some(group.replica.get()) {
        group.record_transfer_request();
    }
    let now = group.status();
    Ok(pb::GroupAdminAnswer {
        leader_replica: now.leader.map(|r| r.get()),
        term: now.term.get(),
    })
}
