//! Enforces a stream's `max_consumers` and `consumer_limits`.
//!
//! Only NATS requests are checked. Simultaneous creations on different nodes can exceed `max_consumers`, and an ordered
//! consumer counts only on its own node.

use tokio::sync::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64;

use crate::jetstream::api::Account;
use crate::jetstream::consumer_config::ConsumerConfig;
use crate::jetstream::delivery::Owner;
use crate::jetstream::error::{ApiError, ApiResult};
use crate::jetstream::json::limit;
use crate::jetstream::stream_config::ConsumerLimits;
use crate::service::RequestContext;
use crate::wire::v1;

/// Serialises this node's creations of consumers in streams with `max_consumers`. Streams share the locks by hash.
#[derive(Default)]
pub(in crate::jetstream) struct CreationLocks([Mutex<()>; 32]);

impl Account<'_> {
    /// Checks that a stream has capacity for a consumer. Hold the result until the consumer exists.
    pub(super) async fn reserve_consumer(
        &self,
        stream: &str,
        name: &str,
        max: i64,
    ) -> ApiResult<Option<MutexGuard<'_, ()>>> {
        let Some(max) = limit(max) else { return Ok(None) };
        let (deliveries, system) = (&self.nats.deliveries, RequestContext::system());
        let locks = &deliveries.creations.0;
        let guard = locks[xxh3_64(stream.as_bytes()) as usize % locks.len()].lock().await;
        let ordered = deliveries.ordered_names(&self.key(stream, "", Owner::Ordered));
        let view = self.stream(stream).await?;
        let stored = self.service().delivery.count_consumers(&view).await;
        if stored.is_some_and(|stored| stored + (ordered.len() as u64) < max) {
            return Ok(Some(guard));
        }
        // The consumers that this user cannot see count too.
        let mut names = self
            .service()
            .consumers
            .consumer_names(&system, &self.access.namespace, stream)
            .await?;
        names.extend(ordered);
        if names.iter().filter(|other| *other != name).count() as u64 >= max {
            return Err(ApiError::new(400, 10026, "maximum consumers limit reached"));
        }
        Ok(Some(guard))
    }

    /// Rejects new limits that a stored consumer exceeds.
    pub(in crate::jetstream) async fn check_consumer_limits(
        &self,
        stream: &str,
        limits: &ConsumerLimits,
    ) -> ApiResult<()> {
        let mut request = v1::ListConsumersRequest {
            namespace: self.namespace(),
            stream: stream.to_owned(),
            ..Default::default()
        };
        loop {
            let page = self
                .service()
                .consumers
                .list_consumers(self.context(), request.clone())
                .await?;
            for spec in page.consumers.into_iter().filter_map(|consumer| consumer.spec) {
                if let Err(error) = ConsumerConfig::of(&spec).apply_limits(limits) {
                    return Err(ApiError::new(500, 10069, format!("consumer {:?}: {error}", spec.name)));
                }
            }
            if page.next.is_empty() {
                return Ok(());
            }
            request.after = page.next;
        }
    }
}
