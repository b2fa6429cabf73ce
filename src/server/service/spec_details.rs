//! Error details for a rejected request to create or update a stream or a consumer.
//!
//! The details come from validating the request again, because the catalog's rejections contain only text. Each method
//! takes the reason with which the request failed. The reasons that have details occur only after authorization.

use crate::base::reason::{self, Reason};
use crate::wire::spec_details::Details;
use crate::wire::{consumer_spec, spec, v1};
use crate::{ConsumerHandler, RequestContext, StreamHandler};

impl StreamHandler {
    pub async fn create_details(
        &self,
        _: &RequestContext,
        request: v1::CreateStreamRequest,
        reason: Reason,
    ) -> Option<Details> {
        let (requested, level) = (request.spec?, self.broker.view().feature_level());
        match reason {
            reason::BAD_SPEC => spec::create_details(None, &requested, level),
            reason::STREAM_DIFFERS => {
                let requested = self.with_bucket_defaults(requested).await.ok()?;
                let current = self.broker.stream(&requested.namespace, &requested.name).ok();
                // A mirror is compared by other rules.
                let current = current.filter(|stream| stream.written_elsewhere().is_none())?;
                spec::create_details(Some(&current.spec), &requested, level)
            }
            _ => None,
        }
    }

    pub async fn update_details(
        &self,
        _: &RequestContext,
        request: v1::UpdateStreamRequest,
        reason: Reason,
    ) -> Option<Details> {
        if reason != reason::BAD_SPEC {
            return None;
        }
        let (wanted, paths) = (request.spec?, request.update_mask.unwrap_or_default().paths);
        let current = self.broker.stream(&wanted.namespace, &wanted.name).ok()?;
        spec::update_details(&current.spec, &wanted, &paths, self.broker.view().feature_level())
    }
}

impl ConsumerHandler {
    pub async fn create_details(
        &self,
        context: &RequestContext,
        request: v1::CreateConsumerRequest,
        reason: Reason,
    ) -> Option<Details> {
        let requested = request.spec?;
        let current = match reason {
            reason::BAD_CONSUMER => None,
            reason::CONSUMER_DIFFERS => self.current_spec(context, &requested).await,
            _ => return None,
        };
        consumer_spec::create_details(current.as_ref(), &requested)
    }

    pub async fn update_details(
        &self,
        context: &RequestContext,
        request: v1::UpdateConsumerRequest,
        reason: Reason,
    ) -> Option<Details> {
        if reason != reason::BAD_CONSUMER {
            return None;
        }
        let wanted = request.spec?;
        let current = self.current_spec(context, &wanted).await?;
        Some(consumer_spec::update_details(&current, &wanted, &request.paths))
    }

    async fn current_spec(&self, context: &RequestContext, of: &v1::ConsumerSpec) -> Option<v1::ConsumerSpec> {
        let found = self
            .directory
            .consumer(&of.namespace, &of.stream, &of.name)
            .await
            .ok()?;
        // The consumer may have been replaced by one that the caller must not see.
        context
            .require_consumer(&of.namespace, &of.stream, found.target())
            .ok()?;
        Some(found.spec())
    }
}
