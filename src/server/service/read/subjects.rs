//! Lists the subjects of a stream with their message counts.

use futures_util::future::try_join_all;

use super::ReadHandler;
use super::{consistency_of, filters_of, read_permission};
use crate::RequestContext;
use crate::ServiceError;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::wire::v1;

/// Minimum number of subjects requested from each shard, regardless of the number of shards.
const PER_SHARD_MIN: u32 = 16;

impl ReadHandler {
    pub async fn list_subjects(
        &self,
        context: &RequestContext,
        request: v1::ListSubjectsRequest,
    ) -> Result<v1::ListSubjectsResponse, ServiceError> {
        let permission = read_permission(&request.namespace, &request.stream, &request.filters)?;
        self.admission.ensure_accepting(context, permission)?;
        let mut retries = 0;
        loop {
            match self.page_of_subjects(request.clone()).await {
                Ok(page) => return Ok(page),
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        }
    }

    async fn page_of_subjects(
        &self,
        request: v1::ListSubjectsRequest,
    ) -> Result<v1::ListSubjectsResponse, ServiceError> {
        let consistency = consistency_of(request.consistency)?;
        let filters = match filters_of(&request.filters)? {
            Some(_) => request.filters,
            None => Vec::new(),
        };
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, consistency)
            .await?;
        let mut shards = self.broker.shards_of(&stream, &[])?;
        self.broker.replicas().all_ready(&mut shards, consistency).await?;
        let max = match request.page_size {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let count = u32::try_from(shards.len().max(1)).unwrap_or(u32::MAX);
        let per_shard = (2 * max / count).max(PER_SHARD_MIN).min(max);
        let pages = shards.iter().map(|access| {
            self.broker
                .lookups()
                .subjects(access, &filters, &request.after, per_shard)
        });
        let pages = try_join_all(pages).await?;
        // The merged list is complete only up to the earliest end of any shard's page.
        let mut upto = pages.iter().filter_map(|page| page.upto.clone()).min();
        let mut subjects: Vec<_> = pages.into_iter().flat_map(|page| page.subjects).collect();
        subjects.retain(|found| upto.as_ref().is_none_or(|upto| found.subject <= *upto));
        subjects.sort_by(|one, other| (&one.subject, one.shard).cmp(&(&other.subject, other.shard)));
        // Do not split a subject that is in several shards across pages.
        if let Some(last) = subjects.get(max as usize - 1).map(|last| last.subject.clone())
            && subjects.last().is_some_and(|found| found.subject > last)
        {
            subjects.retain(|found| found.subject <= last);
            upto = Some(last);
        }
        Ok(v1::ListSubjectsResponse {
            subjects,
            next: upto.unwrap_or_default(),
        })
    }
}
