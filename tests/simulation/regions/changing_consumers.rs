//! An operator who keeps creating, editing and removing consumers, and the check that a recovery leaves a set that existed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mainstem::client::{Client, ConsumerConfig};
use parking_lot::Mutex;

use super::api::Api;
use super::sessions::STREAM;
use crate::invariants::{Verdict, violation};

const PREFIX: &str = "changing-";
const EXISTED: &str = "a recovery leaves a set of consumers that existed";
const SKIPS_NOTHING: &str = "every shard keeps all messages for every consumer";

/// The ack wait of each consumer in seconds, by its name.
type Set = BTreeMap<String, u64>;

/// Every set that the stream may have had, except the initial, empty one.
#[derive(Clone, Default)]
pub struct ChangingConsumers(Arc<Mutex<Vec<Set>>>);

impl ChangingConsumers {
    /// Makes one change after another, until it is aborted.
    pub async fn run(self, api: Api, client: Client) -> Verdict {
        let mut set = Set::new();
        for number in 1..u64::MAX {
            let existing = set.keys().nth(api.random(6) as usize).cloned();
            let name = existing.clone().unwrap_or_else(|| format!("{PREFIX}{number}"));
            let is_removal = existing.is_some() && api.random(3) > 0;
            if is_removal {
                set.remove(&name);
            } else {
                set.insert(name.clone(), number);
            }
            self.0.lock().push(set.clone());
            let config = || ConsumerConfig::new(&name).ack_wait(Duration::from_secs(number));
            loop {
                let result = match (&existing, is_removal) {
                    (None, _) => client.create_consumer(STREAM, config().build()).await.map(drop),
                    (Some(_), false) => client.edit_consumer(STREAM, config()).await.map(drop),
                    (Some(_), true) => client.delete_consumer(STREAM, &name).await,
                };
                api.pause(50).await;
                match result {
                    Ok(()) => break,
                    Err(error) if is_removal && error.is_not_found() => break,
                    Err(error) => api.note(format!("change {number} of the consumers fails: {error}")),
                }
            }
            api.count("changes of consumers");
        }
        Ok(())
    }

    /// Checks the consumers of a stream with this many messages.
    pub async fn check(&self, client: &Client, messages: usize) -> Verdict {
        let mut set = Set::new();
        for consumer in client.list_consumers(STREAM).await? {
            let Some(spec) = consumer.spec.filter(|spec| spec.name.starts_with(PREFIX)) else {
                continue;
            };
            let backlog: Option<u64> = consumer.shards.iter().map(|shard| shard.backlog).sum();
            if backlog != Some(messages as u64) {
                return Err(violation(
                    SKIPS_NOTHING,
                    format!("{} has {backlog:?} of {messages}", spec.name),
                ));
            }
            set.insert(spec.name, spec.ack_wait_us.unwrap_or_default() / 1_000_000);
        }
        if !set.is_empty() && !self.0.lock().contains(&set) {
            return Err(violation(EXISTED, format!("{set:?}")));
        }
        Ok(())
    }
}
