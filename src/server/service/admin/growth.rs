//! Adds shards to a stream.

use futures_util::future::try_join_all;

use super::streams::StreamHandler;
use crate::base::reason;
use crate::broker::Consistency;
use crate::control::view::StreamView;
use crate::wire::v1::StreamSpec;
use crate::{NATS_CONFIG_KEY, ServiceError};

fn rejected(why: &str) -> ServiceError {
    ServiceError::new(reason::BAD_SPEC, format!("shards: {why}"))
}

impl StreamHandler {
    /// Checks the conditions on a stream's contents under which it can have `wanted.shards`. The update itself checks
    /// the settings.
    pub async fn check_growth(&self, wanted: &StreamSpec) -> Result<(), ServiceError> {
        self.control.catch_up().await?;
        let stream = self.resolver.stream(&wanted.namespace, &wanted.name).await?;
        if !stream.spec.explicit_shards || wanted.shards <= stream.spec.shards {
            return Ok(());
        }
        let mut shards = self.broker.shards_of(&stream, &[])?;
        if stream.spec.compact_after_us.or(wanted.compact_after_us).is_some() {
            let replicas = self.broker.replicas();
            replicas.all_ready(&mut shards, Consistency::Linearizable).await?;
            if shards.iter().any(|shard| shard.positions().messages > 0) {
                return Err(rejected(
                    "a compacted stream must be empty, because a key that moves to another shard would keep its old value forever",
                ));
            }
        }
        if let [only] = &shards[..] {
            let consumers = self.directory.records_of(only).await?;
            let mut specs = consumers.values().filter_map(|record| record.spec.as_ref());
            if let Some(spec) = specs.find(|spec| spec.metadata.contains_key(NATS_CONFIG_KEY)) {
                let name = &spec.name;
                return Err(rejected(&format!(
                    "NATS clients can read only one shard, so first remove their consumer {name:?}"
                )));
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
        for record in self.directory.records_of(first).await?.values() {
            let copies = added
                .iter()
                .map(|shard| self.directory.copy_to_shard(first, shard, record));
            try_join_all(copies).await?;
        }
        Ok(())
    }
}
