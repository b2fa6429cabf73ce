//! The space that a tier takes, and the recovery of a stream from it.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mainstem_client::Message;
use tokio::time::sleep;

use super::tiering::{MESSAGE_BYTES, MESSAGES_PER_MIB, POLL_INTERVAL, Store, Tiered, rows};
use crate::lab::Lab;
use crate::mainstem::STREAM;
use crate::payload::Payloads;
use crate::report::{Goal, Row};

const KEYS: u64 = 1_000;
const OVERWRITES: u64 = 12;
/// The store has settled once its size has not changed for this long. A sweep runs every second.
const SETTLE_TIME: Duration = Duration::from_secs(8);

fn stored_bytes(store: &Store) -> usize {
    store.bucket.objects().values().map(|(content, _)| content.len()).sum()
}

/// Overwrites all keys of a tiered stream but the first.
pub async fn space(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let tiered = Tiered::start_with(lab, Store::start().await?, 3, None).await?;
    let server = &tiered.server;
    for line in [
        "cluster tier set --delete-after 1s",
        "stream create keys --replicas 3 --max-per-subject 1 --max-bytes 2MiB --local-bytes 0",
    ] {
        server.command(lab, &Vec::from_iter(line.split(' '))).await?;
    }
    let publisher = server.publisher("keys").await?;
    publisher.publish(&Message::new("keys.constant", "1")).await?.await?;
    let payloads = Payloads::new(MESSAGE_BYTES, 0);
    for round in 0..OVERWRITES {
        for key in 0..KEYS {
            let payload = payloads.nth(round * KEYS + key);
            publisher.send(&format!("keys.{key}"), &payload).await?;
        }
        publisher.flush().await?;
        // The values of each round are offloaded before the next one replaces them.
        sleep(Duration::from_secs(1)).await;
    }
    let (mut bytes, mut changed) = (0, Instant::now());
    while changed.elapsed() < SETTLE_TIME {
        sleep(POLL_INTERVAL).await;
        let now = stored_bytes(&tiered.store);
        if std::mem::replace(&mut bytes, now) != now {
            changed = Instant::now();
        }
    }
    let ratio = bytes as f64 / (KEYS as f64 * MESSAGE_BYTES as f64);
    let mut rows = rows(lab, name);
    rows.push(name, "x", &[ratio], None, Some(Goal::ValueAtMost(2.0)), None);
    Ok(rows.done())
}

/// Destroys a cluster, and restores its stream in clusters of one and of three nodes.
pub async fn restoring(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (mib, local_mib) = if lab.quick { (64, 4) } else { (10_240, 256) };
    let mut rows = rows(lab, name);
    for nodes in [1, 3] {
        let store = Store::start().await?;
        let lost = Tiered::start_with(lab, store.clone(), 1, Some(local_mib)).await?;
        lost.fill(mib + local_mib).await?;
        drop(lost);
        let originals = Vec::from_iter(store.bucket.objects().keys().cloned());

        let tiered = Tiered::start_with(lab, store, nodes, None).await?;
        let server = &tiered.server;
        server.command(lab, &["stream", "rm", STREAM, "--now", "--yes"]).await?;
        let replicas = nodes.to_string();
        let words = ["cluster", "tier", "restore", STREAM, "--replicas", &replicas];
        let restore = async {
            tokio::select! {
                result = server.command(lab, &words) => result,
                result = release_restored(&tiered, originals) => result,
            }
        };
        let begin = Instant::now();
        let (disk, memory) = tiered.peaks_during(restore).await?;
        let seconds = begin.elapsed().as_secs_f64();

        let messages = server.stored(STREAM).await?.messages;
        ensure!(
            messages >= (mib - 16) * MESSAGES_PER_MIB,
            "only {messages} messages were restored"
        );
        server.read(&Payloads::new(MESSAGE_BYTES, 0), messages).await?;
        let rate = (messages / MESSAGES_PER_MIB) as f64 / seconds;
        rows.condition("replicas", nodes);
        for (suffix, unit, value, goal) in [
            ("", "MiB/s", rate, Goal::ValueAtLeast(80.0)),
            ("/disk", "MiB", disk, Goal::ValueBelow(1_536.0)),
            ("/memory", "MiB", memory, Goal::ValueBelow(512.0)),
        ] {
            rows.push(
                &format!("{name}/r{nodes}{suffix}"),
                unit,
                &[value],
                None,
                Some(goal),
                None,
            );
        }
    }
    Ok(rows.done())
}

/// Deletes each of the lost cluster's segments once it has been restored, so that the store holds the stream only once. Returns
/// only after an error.
async fn release_restored(tiered: &Tiered, originals: Vec<String>) -> Result<()> {
    let client = tiered.server.client().await?;
    let end_of = |key: &str| key.rsplit('/').next()?.split('-').nth(1)?.parse::<u64>().ok();
    loop {
        sleep(Duration::from_secs(1)).await;
        let shards = match client.get_stream(STREAM).await {
            Err(error) if error.is_not_found() => continue,
            stream => stream?.shards,
        };
        let tail = shards.first().map_or(0, |shard| shard.tail);
        let mut objects = tiered.store.bucket.objects();
        for key in originals
            .iter()
            .filter(|key| end_of(key).is_some_and(|end| end <= tail))
        {
            objects.remove(key);
        }
    }
}
