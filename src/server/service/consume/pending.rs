//! Retries and skips pending messages on behalf of an operator, who has no ack token for them.

use super::DeliveryHandler;
use super::unary::acks_by_shard;
use crate::base::{boxed, reason};
use crate::wire::v1::{self, AckKind};
use crate::{RequestContext, ServiceError};

impl DeliveryHandler {
    /// Retries or skips one of a shard's oldest pending messages, whichever client holds it.
    #[boxed]
    pub async fn settle_pending(
        &self,
        context: &RequestContext,
        request: v1::SettlePendingRequest,
    ) -> Result<v1::SettlePendingResponse, ServiceError> {
        let (namespace, stream, name) = (&request.namespace, &request.stream, &request.name);
        let permission = context.consumer_lookup(namespace, stream, name);
        self.admission.ensure_accepting(context, permission)?;
        let resolved = self.directory.consumer(namespace, stream, name).await?;
        context.require(resolved.consume_permission())?;
        let bad_request = |why: &str| ServiceError::new(reason::BAD_REQUEST, why);
        let action = match request.kind() {
            AckKind::Return => "message.retry",
            AckKind::Dead => "message.skip",
            AckKind::Unspecified | AckKind::Done | AckKind::InProgress | AckKind::Unused => {
                return Err(bad_request("`kind` must be ACK_KIND_RETURN or ACK_KIND_DEAD"));
            }
        };
        let position = request
            .position
            .ok_or_else(|| bad_request("the request has no `position`"))?;
        let (shard, sequence) = (position.shard, position.sequence);
        self.resolver.check_current(&resolved.stream)?;
        self.directory.check_delivers(&resolved)?;

        let reports = self.directory.report_consumer(&resolved, false).await.shards;
        let report = reports.iter().find(|report| report.index == shard);
        if report.is_some_and(|report| report.silent) {
            let why = format!("the leader of shard {shard} does not respond");
            return Err(ServiceError::new(reason::NOT_READY, why));
        }
        if !report.is_some_and(|report| report.oldest_pending.iter().any(|message| message.sequence == sequence)) {
            let why = format!("{shard}:{sequence} is not one of the oldest pending messages, so nothing was done");
            return Err(ServiceError::new(reason::NO_MESSAGE, why));
        }

        let ack = v1::Ack {
            shard,
            sequence,
            kind: request.kind,
            reason: request.reason.clone(),
            ..v1::Ack::default()
        };
        let acks = acks_by_shard(vec![ack], resolved.shards.len())?;
        self.audit
            .record_messages(context, action, resolved.audit_target(), shard, &[sequence, 1])
            .await?;
        if self.commit_acks(&resolved, acks).await?.is_none() {
            let why = "the consumer was reset or replaced in the meantime";
            return Err(ServiceError::new(reason::STALE_ACK, why));
        }
        Ok(v1::SettlePendingResponse {})
    }
}
