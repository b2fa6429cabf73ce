//! Imports all topics together, so that they share each pass over the groups and the wait for changes.
//!
//! 1. Read the members and the offsets of all groups.
//! 2. Copy the records.
//! 3. Wait briefly, and read the groups again.
//! 4. For each topic whose groups, settings and offsets have not changed, store the groups and finish the restore.
//! 5. Read the groups a third time, and check that the streams have reached their offsets.
//!
//! No import can change a finished stream, so the last step also detects older offsets that an overlapping run has
//! stored. A repeated run ends with the same step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use mainstem_client::Client;
use tokio::sync::Semaphore;

use super::groups::{Groups, Partitions};
use super::settings::Settings;
use super::transfer::{Context, Copied, Transfer};
use super::{Error, Event, Outcome, Source};
use crate::Options;

/// Number of topics that are processed concurrently.
const TOPICS: usize = 32;
/// Number of partitions, of all topics, that are copied concurrently. Each holds two fetches in memory.
const PARTITIONS: usize = 8;
/// Time for which the source must not change before the import finishes.
const QUIET_PERIOD: Duration = Duration::from_millis(500);
/// Time to wait for a rebalancing group to report its topics.
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The next step of a topic.
enum Next<T> {
    Continue(T),
    Done(Outcome),
}

/// Runs a step for each topic. Reports the topics that are done or have failed, and returns the others.
async fn step<'a, T, U>(
    topics: Vec<(&'a str, T)>,
    on_event: &dyn Fn(&str, Event),
    work: impl AsyncFn(&'a str, T) -> Result<Next<U>, Error>,
) -> Vec<(&'a str, U)> {
    let run = async |(name, state)| {
        let result = match work(name, state).await {
            Ok(Next::Continue(state)) => return Some((name, state)),
            Ok(Next::Done(outcome)) => Ok(outcome),
            Err(error) => Err(error),
        };
        on_event(name, Event::Ended(result));
        None
    };
    let results = stream::iter(topics).map(|topic| run(topic)).buffer_unordered(TOPICS);
    let mut remaining: Vec<_> = results.filter_map(std::future::ready).collect().await;
    remaining.sort_by_key(|(name, _)| *name);
    remaining
}

/// Reads the groups, and waits briefly until the topics of all their members are known.
async fn settled_groups(source: &Source, topics: &Partitions<'_>) -> Result<Groups, Error> {
    let started = Instant::now();
    loop {
        let groups = source.groups(topics).await?;
        let is_decided = !groups.has_unknown_reader() || topics.keys().all(|topic| groups.user(topic).is_some());
        if is_decided || started.elapsed() >= REBALANCE_TIMEOUT {
            return Ok(groups);
        }
        tokio::time::sleep(QUIET_PERIOD).await;
    }
}

pub async fn run(
    client: &Client,
    source: &Source,
    options: &Options,
    on_event: &dyn Fn(&str, Event),
) -> Result<(), Error> {
    let names = BTreeSet::from_iter(options.streams.iter().map(|name| (name.as_str(), ())));
    let topics = step(Vec::from_iter(names), on_event, async |name, ()| {
        let topic = source.topic(name).await?;
        let settings = Settings::new(source.settings(&topic).await?);
        Ok(Next::Continue((topic, settings)))
    });
    let topics = topics.await;
    if topics.is_empty() {
        return Ok(());
    }
    let is_unknown = |name: &&String| !topics.iter().any(|(_, (_, settings))| settings.has(name));
    if let Some(name) = options.drop_settings.iter().find(is_unknown) {
        return Err(Error::InvalidOption(format!(
            "cannot drop {name:?}: the source's topics have no such setting"
        )));
    }
    let partitions = Partitions::from_iter(topics.iter().map(|(name, (topic, _))| (*name, topic.partitions().end)));
    let before = if options.dry_run || options.no_finish {
        source.groups(&partitions).await?
    } else {
        settled_groups(source, &partitions).await?
    };

    let context = Context {
        client,
        source,
        options,
        on_event,
        copies: Semaphore::new(PARTITIONS),
    };
    let copied = step(topics, on_event, async |_, (topic, settings)| {
        let mut transfer = Transfer::new(&context, topic, &settings).await?;
        if options.dry_run {
            return transfer.check(&before).await.map(Next::Done);
        }
        Ok(match transfer.copy(&before).await? {
            Copied::Partly => Next::Done(Outcome::Copied),
            copied @ (Copied::Completely | Copied::Earlier) => Next::Continue((transfer, copied)),
        })
    });
    let mut copied = copied.await;

    if copied.iter().any(|(_, (_, copied))| *copied == Copied::Completely) {
        tokio::time::sleep(QUIET_PERIOD).await;
        let after = settled_groups(source, &partitions).await?;
        let finished = step(copied, on_event, async |_, (transfer, copied)| {
            if copied == Copied::Completely {
                transfer.finish(&before, &after).await?;
            }
            Ok(Next::Continue((transfer, copied)))
        });
        copied = finished.await;
    }
    if copied.is_empty() {
        return Ok(());
    }

    // No import can change a finished stream, so this also detects the offsets that an overlapping run has stored.
    let last = source.groups(&partitions).await?;
    let verified = step::<_, ()>(copied, on_event, async |name, (transfer, copied)| {
        transfer.verify(&last).await?;
        Ok(Next::Done(if copied == Copied::Earlier {
            Outcome::AlreadyImported
        } else {
            Outcome::Imported {
                partitions: partitions[name] as usize,
                groups: last.commits(name).len(),
            }
        }))
    });
    verified.await;
    Ok(())
}
