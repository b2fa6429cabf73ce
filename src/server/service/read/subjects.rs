//! Lists the subjects of a stream with their message counts, and finds their last messages.

use std::collections::HashMap;

use futures_util::future::try_join_all;

use super::ReadHandler;
use super::{consistency_of, filters_of, read_permission, resolve_start};
use crate::RequestContext;
use crate::ServiceError;
use crate::base::boxed;
use crate::broker::Consistency;
use crate::broker::read::reader::{FILL_BYTES, Step};
use crate::model::Sequence;
use crate::model::limits::PAGE_SIZE_MAX;
use crate::resolver::check_bucket_keys;
use crate::wire::v1::{self, start_position::At};

/// Minimum number of subjects requested from each shard, regardless of the number of shards.
const PER_SHARD_MIN: u32 = 16;
/// Number of sequences in the first range that is scanned for earlier messages. Each further range is twice as long.
const SCAN_SEQUENCES_MIN: u64 = 1_024;

impl ReadHandler {
    #[boxed]
    pub async fn list_subjects(
        &self,
        context: &RequestContext,
        request: v1::ListSubjectsRequest,
    ) -> Result<v1::ListSubjectsResponse, ServiceError> {
        let permission = read_permission(&request.namespace, &request.stream, &request.filters)?;
        self.admission.ensure_accepting(context, permission)?;
        let mut retries = 0;
        loop {
            match self.page_of_subjects(context, request.clone()).await {
                Ok(page) => return Ok(page),
                Err(error) => self.resolver.refresh_view_or_fail(error, &mut retries).await?,
            }
        }
    }

    /// Lists the subjects of a single-shard stream, each with its last sequence before `end`, or 0 if it has none. Also
    /// returns the sequence of `end`. Returns `None` if more than `max` subjects match. The caller must set a timeout.
    #[boxed]
    pub async fn subjects_before(
        &self,
        context: &RequestContext,
        mut request: v1::ListSubjectsRequest,
        end: At,
        max: usize,
    ) -> Result<Option<(u64, Vec<v1::SubjectMessages>)>, ServiceError> {
        let permission = read_permission(&request.namespace, &request.stream, &request.filters)?;
        self.admission.ensure_accepting(context, permission)?;
        let consistency = Consistency::Linearizable;
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, request.consistency())
            .await?;
        crate::require_one_shard(&stream)?;
        let mut shards = self.broker.shards_of(&stream, &[])?;
        let end = Some(v1::StartPosition { at: Some(end) });
        let end = resolve_start(&self.broker, &stream, &mut shards, end, consistency).await?[0].get();
        let mut subjects = Vec::new();
        loop {
            let page = self.page_of_subjects(context, request.clone()).await?;
            subjects.extend(page.subjects);
            if subjects.len() > max {
                return Ok(None);
            }
            if page.next.is_empty() {
                break;
            }
            request.after = page.next;
        }
        let mut unresolved = HashMap::new();
        for found in subjects.iter_mut().filter(|found| found.last >= end) {
            found.last = 0;
            unresolved.insert(found.subject.clone(), found);
        }
        let (mut to, mut length) = (end, SCAN_SEQUENCES_MIN);
        loop {
            unresolved.retain(|_, found| found.last == 0 && found.first.max(1) < to);
            if unresolved.is_empty() {
                break;
            }
            let from = Sequence::new(to.saturating_sub(length).max(1));
            let mut reader = self
                .broker
                .replicas()
                .reader(&shards[0], from, filters_of(&request.filters)?)
                .without_payloads();
            reader.read_range(from, Sequence::new(to));
            while reader.next().get() < to {
                match reader.step(u64::MAX, FILL_BYTES as u64).await? {
                    Step::Deliver(delivery) => delivery.visit(|sequence, record| {
                        if sequence.get() < to
                            && let Some(found) = unresolved.get_mut(record.subject)
                        {
                            found.last = sequence.get();
                        }
                    })?,
                    Step::Skipped | Step::Truncated { .. } => {}
                    Step::AtTail(_) => break,
                }
                tokio::task::consume_budget().await;
            }
            (to, length) = (from.get(), length.saturating_mul(2));
        }
        Ok(Some((end, subjects)))
    }

    async fn page_of_subjects(
        &self,
        context: &RequestContext,
        request: v1::ListSubjectsRequest,
    ) -> Result<v1::ListSubjectsResponse, ServiceError> {
        let consistency = consistency_of(request.consistency)?;
        let filters = match filters_of(&request.filters)? {
            Some(_) => request.filters.clone(),
            None => Vec::new(),
        };
        let stream = self
            .resolver
            .stream_to_read(&request.namespace, &request.stream, request.consistency())
            .await?;
        check_bucket_keys(&stream, &request.filters)?;
        let mut shards = self.broker.shards_of(&stream, &[])?;
        self.await_writer(context, &stream, &shards, consistency).await?;
        self.broker.replicas().all_ready(&mut shards, consistency).await?;
        let max = match request.page_size {
            0 => PAGE_SIZE_MAX,
            size => size.min(PAGE_SIZE_MAX),
        };
        let count = u32::try_from(shards.len().max(1)).unwrap_or(u32::MAX);
        let per_shard = (2 * max / count).max(PER_SHARD_MIN).min(max);
        let pages = shards.iter().map(|access| async {
            let page = self
                .broker
                .lookups()
                .subjects(access, &filters, &request.after, per_shard)
                .await?;
            if let Some(last) = page.subjects.iter().map(|found| found.last).max() {
                self.broker
                    .replicas()
                    .confirmed(access, Sequence::new(last + 1))
                    .await?;
            }
            Ok::<_, ServiceError>(page)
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
