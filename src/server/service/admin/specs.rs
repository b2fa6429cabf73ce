//! Requests for programs and files that declare their streams.

use crate::base::reason;
use crate::model::Filter;
use crate::wire::{spec, v1};
use crate::{RequestContext, ServiceError, StreamHandler};

impl StreamHandler {
    pub async fn ensure_stream(
        &self,
        context: &RequestContext,
        request: v1::CreateStreamRequest,
    ) -> Result<v1::CreateStreamResponse, ServiceError> {
        let wanted = request.spec.clone().unwrap_or_default();
        let differs = match self.create_stream(context, request).await {
            Err(error) if error.reason == reason::STREAM_DIFFERS => error,
            result => return result,
        };
        let (Ok(stream), Ok(wanted)) = (
            self.broker.stream(&wanted.namespace, &wanted.name),
            spec::normalise(&wanted),
        ) else {
            return Err(differs);
        };
        let details = spec::create_details(Some(&stream.spec), &wanted, self.broker.view().feature_level());
        let [present, needed] = [&stream.spec.subjects, &wanted.subjects]
            .map(|all| Vec::from_iter(all.iter().flat_map(|text| Filter::parse(text))));
        let has_subjects = needed
            .iter()
            .all(|needed| present.iter().any(|present| present.covers(needed)));
        if !has_subjects || details.is_none_or(|details| details.contains_key("immutable")) {
            return Err(differs);
        }
        let stream = Some(self.describe(&stream).await);
        Ok(v1::CreateStreamResponse { stream, existed: true })
    }
}
