//! Adds shards to a stream.

use futures_util::future::try_join_all;

use super::streams::StreamHandler;
use crate::base::reason;
use crate::broker::Consistency;
use crate::control::view::StreamView;
use crate::wire::v1::StreamSpec;
use crate::{NATS_CONFIG_KEY, ServiceError};

impl StreamHandler {
    /// Checks the conditions on a stream's contents under which an update of `paths` can add shards, or can enable
    /// compaction after shards were added. The update itself checks the settings.
    pub async fn check_growth(&self, wanted: &StreamSpec, paths: &[String]) -> Result<(), ServiceError> {
        let is_named = |field: &str| paths.iter().any(|path| path == field);
        if !is_named("shards") && !is_named("compact_after_us") {
            return Ok(());
        }
        self.control.catch_up().await?;
        let stream = self.resolver.stream(&wanted.namespace, &wanted.name).await?;
        let grows = is_named("shards") && stream.spec.explicit_shards && wanted.shards > stream.spec.shards;
        let was_compacted = stream.spec.compact_after_us.is_some();
        let starts_compaction = is_named("compact_after_us") && wanted.compact_after_us.is_some() && !was_compacted;
        let mut shards = self.broker.shards_of(&stream, &[])?;
        if (grows && was_compacted) || (starts_compaction && (grows || stream.spec.hashed_shards > 0)) {
            let replicas = self.broker.replicas();
            replicas.all_ready(&mut shards, Consistency::Linearizable).await?;
            if shards.iter().any(|shard| shard.positions().messages > 0) {
                let field = if grows { "shards" } else { "compact_after_us" };
                let why = format!(
                    "{field}: a stream must be empty to combine compaction with added shards, because a key that has \
                     moved to another shard would keep its old value forever; copy the records to a new stream instead"
                );
                return Err(ServiceError::new(reason::BAD_SPEC, why));
            }
        }
        if grows && let [only] = &shards[..] {
            let consumers = self.directory.records_of(only).await?;
            let mut specs = consumers.values().filter_map(|record| record.spec.as_ref());
            if let Some(spec) = specs.find(|spec| spec.metadata.contains_key(NATS_CONFIG_KEY)) {
                let name = &spec.name;
                let why =
                    format!("shards: NATS clients can read only one shard, so first remove their consumer {name:?}");
                return Err(ServiceError::new(reason::BAD_SPEC, why));
            }
        }
        Ok(())
    }

    /// Gives the added shards the stream's consumers. Otherwise they would wait for the periodic reconciliation.
    pub(super) async fn extend_consumers(&self, stream: &StreamView) -> Result<(), ServiceError> {
        let shards = self.broker.shards_of(stream, &[])?;
        let (original, added) = shards.split_at(shards.len().min(stream.spec.original_shards() as usize));
        let Some(first) = original.first().filter(|_| !added.is_empty()) else {
            return Ok(());
        };
        try_join_all(added.iter().map(|shard| self.directory.catch_up(first, shard))).await?;
        Ok(())
    }
}
