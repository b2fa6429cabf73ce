//! Leadership transfers.

use serde::Deserialize;
use serde_json::json;

use crate::jetstream::api::Account;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::{Unknown, parse, reject_unknown};
use crate::model::GroupId;
use crate::service::require_one_shard;
use crate::wire::v1::{self, step_down_request::Target};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Successor {
    preferred: String,
    #[serde(flatten)]
    unknown: Unknown,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StepDownRequest {
    placement: Successor,
    #[serde(flatten)]
    unknown: Unknown,
}

impl Account<'_> {
    async fn step_down(&self, target: Target, body: &[u8]) -> ApiResult {
        self.check_link(crate::service::LinkOperation::Needs(v1::RemoteRight::Admin))?;
        let StepDownRequest { placement, unknown } = parse(body)?;
        reject_unknown(&unknown, ApiError::bad_request)?;
        reject_unknown(&placement.unknown, |text| {
            ApiError::bad_request(format!("placement: {text}; use preferred"))
        })?;
        let request = v1::StepDownRequest {
            target: Some(target),
            to_node: placement.preferred,
        };
        self.service().cluster.step_down(self.context(), request).await?;
        Ok(json!({ "success": true }))
    }

    pub(in crate::jetstream) async fn step_down_meta(&self, body: &[u8]) -> ApiResult {
        self.step_down(Target::GroupId(GroupId::META.get()), body).await
    }

    pub(in crate::jetstream) async fn step_down_stream(&self, name: &str, body: &[u8]) -> ApiResult {
        require_one_shard(&*self.stream(name).await?)?;
        let shard = v1::ShardAddress {
            namespace: self.namespace(),
            stream: name.to_owned(),
            index: 0,
        };
        self.step_down(Target::Shard(shard), body).await
    }

    /// A consumer has the leader of its stream.
    pub(in crate::jetstream) async fn step_down_consumer(&self, stream: &str, name: &str, body: &[u8]) -> ApiResult {
        self.consumer_info(stream, name).await?;
        self.step_down_stream(stream, body).await
    }
}
