//! Configuration, verification and maintenance of the cluster's tier.

use super::integrity::IntegrityHandler;
use crate::base::{boxed, reason};
use crate::broker::error::ReadError;
use crate::wire::outline::cluster_folder;
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError};

fn no_tier() -> ServiceError {
    ServiceError::new(
        reason::BAD_SETTINGS,
        "the cluster has no tier; set its location with `mainstem cluster tier set`",
    )
}

impl IntegrityHandler {
    async fn admit_administrator(&self, context: &RequestContext) -> Result<(), ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        Ok(self.control.catch_up().await?)
    }

    async fn update_tier(&self, context: &RequestContext, update: pb::UpdateTier) -> Result<(), ServiceError> {
        let op = pb::meta_command::Op::UpdateTier(update);
        let origin = context.origin(String::new());
        self.control.streams().change_cluster(op, origin).await?;
        Ok(self.control.catch_up().await?)
    }

    async fn current_tier(&self) -> Result<Option<v1::Tier>, ServiceError> {
        self.control.catch_up().await?;
        let record = self.control.view().cluster().and_then(|cluster| cluster.tier);
        Ok(record.map(|tier| v1::Tier {
            location: tier.location,
            delete_after_us: tier.delete_after_us,
            next_location: tier.next_location,
        }))
    }

    pub async fn get_tier(
        &self,
        context: &RequestContext,
        _: v1::GetTierRequest,
    ) -> Result<v1::GetTierResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        Ok(v1::GetTierResponse {
            tier: self.current_tier().await?,
        })
    }

    /// Requires an administrator, because the owner of the location can read the messages.
    pub async fn set_tier(
        &self,
        context: &RequestContext,
        request: v1::SetTierRequest,
    ) -> Result<v1::SetTierResponse, ServiceError> {
        self.admission.ensure_accepting_changes(context, Permission::Admin)?;
        let current = self.current_tier().await?;
        let is_moving = current.as_ref().is_some_and(|tier| !tier.next_location.is_empty());
        let mut update = pb::UpdateTier {
            delete_after_us: request.delete_after_us,
            ..pb::UpdateTier::default()
        };
        if let Some(location) = &request.location {
            update.location = Some(self.tier.prepare(location, request.accept_loss).await?);
            update.next_location = is_moving.then(String::new);
        } else {
            current.ok_or_else(no_tier)?;
        }
        self.update_tier(context, update).await?;
        let tier = self.current_tier().await?;
        if request.claim {
            let location = tier.clone().unwrap_or_default().location;
            self.audit
                .record(context, "tier.claim", location, String::new())
                .await?;
            Box::pin(self.tier.claim()).await.map_err(ReadError::from)?;
        }
        Ok(v1::SetTierResponse { tier })
    }

    pub async fn verify_tier(
        &self,
        context: &RequestContext,
        request: v1::VerifyTierRequest,
    ) -> Result<v1::VerifyTierResponse, ServiceError> {
        self.admission.ensure_member(context, Permission::OPERATE)?;
        self.current_tier().await?.ok_or_else(no_tier)?;
        Ok(Box::pin(self.tier.verify(request)).await?)
    }

    #[boxed]
    pub async fn list_stored_shards(
        &self,
        context: &RequestContext,
        request: v1::ListStoredShardsRequest,
    ) -> Result<v1::ListStoredShardsResponse, ServiceError> {
        self.admit_administrator(context).await?;
        let shards = self.tier.list_stored(&request.after.unwrap_or_default()).await;
        Ok(v1::ListStoredShardsResponse {
            shards: shards.map_err(ReadError::from)?,
        })
    }

    #[boxed]
    pub async fn delete_stored_shard(
        &self,
        context: &RequestContext,
        request: v1::DeleteStoredShardRequest,
    ) -> Result<v1::DeleteStoredShardResponse, ServiceError> {
        self.admit_administrator(context).await?;
        let shard = request.shard.unwrap_or_default();
        let detail = format!("objects of cluster {:.64}", shard.cluster_id);
        self.audit
            .record(context, "tier.delete", shard.shard_id.to_string(), detail)
            .await?;
        let done = self.tier.delete_stored(&shard, request.force).await;
        Ok(v1::DeleteStoredShardResponse {
            done: done.map_err(ReadError::from)?,
        })
    }

    #[boxed]
    pub async fn run_tier_job(
        &self,
        context: &RequestContext,
        request: v1::RunTierJobRequest,
    ) -> Result<v1::RunTierJobResponse, ServiceError> {
        self.admit_administrator(context).await?;
        self.current_tier().await?.ok_or_else(no_tier)?;
        let done = self.tier.run_job(request.clone()).await?;
        if done {
            let action = match request.kind() {
                v1::TierJobKind::Recall => "tier.recall",
                v1::TierJobKind::Erase | v1::TierJobKind::Unspecified => "tier.erase",
            };
            self.audit
                .record(context, action, request.shard_id.to_string(), String::new())
                .await?;
        }
        Ok(v1::RunTierJobResponse { done })
    }

    #[boxed]
    pub async fn move_tier(
        &self,
        context: &RequestContext,
        mut request: v1::MoveTierRequest,
    ) -> Result<v1::MoveTierResponse, ServiceError> {
        self.admit_administrator(context).await?;
        let current = self.current_tier().await?.ok_or_else(no_tier)?;
        if request.move_id == 0 {
            request.location = self
                .tier
                .prepare_move(&request.location)
                .await
                .map_err(ReadError::from)?;
        }
        if request.location == current.location {
            return Ok(v1::MoveTierResponse::default());
        }
        if request.move_id == 0 {
            // This also ends any earlier move, whose position may no longer be valid.
            request = v1::MoveTierRequest {
                shard_id: 0,
                sequence: 0,
                move_id: rand::random_range(1..=u64::MAX),
                ..request
            };
            let begin = pb::UpdateTier {
                move_id: request.move_id,
                next_location: Some(request.location.clone()),
                ..pb::UpdateTier::default()
            };
            self.update_tier(context, begin).await?;
            self.tier.finish_all_uploads().await.map_err(ReadError::from)?;
        }
        let location = request.location.clone();
        let move_id = request.move_id;
        let response = self.tier.move_part(request).await?;
        if response.next.is_none() {
            let finish = pb::UpdateTier {
                location: Some(location),
                move_id,
                ..pb::UpdateTier::default()
            };
            self.update_tier(context, finish).await?;
            // The caller may now remove the old location, so no node may still use it.
            self.tier.finish_all_uploads().await.map_err(ReadError::from)?;
        }
        Ok(response)
    }

    #[boxed]
    pub async fn unset_tier(
        &self,
        context: &RequestContext,
        _: v1::UnsetTierRequest,
    ) -> Result<v1::UnsetTierResponse, ServiceError> {
        self.admit_administrator(context).await?;
        let Some(current) = self.current_tier().await? else {
            return Ok(v1::UnsetTierResponse::default());
        };
        let update = pb::UpdateTier {
            unset_at_revisions: Some(self.tier.check_unused().await?),
            ..pb::UpdateTier::default()
        };
        self.update_tier(context, update).await?;
        let cluster_id = self.control.view().cluster().unwrap_or_default().cluster_id;
        Ok(v1::UnsetTierResponse {
            folder: format!("{}/{}", current.location, cluster_folder(&cluster_id)),
        })
    }
}
