//! The operator commands and faults that happen during the workload.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use mainstem::client::{Message, Start};
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use tokio::time::{sleep, timeout};

use super::app::{App, CONSUMER, Delivery, bounded};
use super::case::{Entry, Event, Kind, Link, Protocol, Security};
use super::deployment::{LATE, eventually};
use super::model::{Ack, Position, position};
use super::workload::{BYSTANDER, SUBJECTS, Workload};
use crate::harness::files;

/// How long to wait for a request that must not succeed. Clients retry some rejections, and NATS does not report all.
const REJECTION_WAIT: Duration = Duration::from_secs(1);

pub async fn run(w: &mut Workload) {
    // Boxing keeps the stack frame of a debug build small.
    let event = match w.case.event {
        Event::Restore => restore(w).boxed_local(),
        Event::Purge => purge(w).boxed_local(),
        Event::Recreation => recreate(w).boxed_local(),
        Event::Reset => reset(w).boxed_local(),
        Event::Revocation => revoke(w).boxed_local(),
        Event::Promotion => promote(w).boxed_local(),
        Event::ForcedPromotion => force_promotion(w).boxed_local(),
        Event::Failover => fail_over(w).boxed_local(),
        Event::RegionLoss => lose_region(w).boxed_local(),
        Event::FrozenNode => freeze_node(w).boxed_local(),
        Event::HungDisk => hang_disk(w).boxed_local(),
        Event::DamagedDisk | Event::DamagedTable => damage_disk(w).boxed_local(),
        Event::FullDisk => fill_disk(w).boxed_local(),
    };
    event.await;
}

/// Repeats `step` until the command has succeeded.
async fn during(mut command: BoxFuture<'static, Result<()>>, mut step: impl AsyncFnMut()) {
    loop {
        step().await;
        if let Ok(result) = timeout(Duration::from_millis(10), &mut command).await {
            return result.unwrap();
        }
    }
}

/// A second worker, which receives a message before the event and acknowledges it afterwards.
struct SlowWorker {
    app: App,
    delivery: Delivery,
}

impl SlowWorker {
    async fn start(w: &mut Workload) -> Self {
        let delivery = eventually(async || w.try_receive().await?.context("nothing is delivered")).await;
        w.withheld = Some(position(&delivery.message));
        let replacement = App::new(w.case, w.app.route.clone());
        let app = std::mem::replace(&mut w.app, replacement);
        w.round().await;
        Self { app, delivery }
    }

    /// Sends an ack that must change nothing, while the application holds the message that now has its sequence.
    async fn send_stale_ack(self, w: &mut Workload) {
        w.consume_available().await;
        // A session's ack uses that session. Other acks go to the current writer.
        let _ = bounded("the stale ack", w.app.ack(self.delivery)).await;
        w.withheld = None;
        w.read().await;
    }
}

async fn restore(w: &mut Workload) {
    let stream = w.case.stream();
    let slow = SlowWorker::start(w).await;
    // A run takes about two seconds. Any second run is incremental.
    let rate = w.message_bytes() * SUBJECTS / 2;
    let backup = format!("backup run b --to vault --stream {stream} --rate {rate}");
    let mut earliest = Vec::new();
    for _ in 0..w.rng.random_range(1..=2) {
        earliest.clone_from(&w.model.tails);
        let mut budget = SUBJECTS;
        during(w.deployment.home.spawn(0, &backup), async || {
            if budget > 0 {
                budget -= 1;
                w.publish().await;
                w.consume().await;
            } else if w.case.kind != Kind::Limits && !w.case.kind.deletes_on_ack() {
                // These streams change without growing.
                w.publish().await;
            }
        })
        .await;
    }
    w.round().await;
    w.remove_stream().await;
    let home = &w.deployment.home;
    home.run("backup restore --all --from vault --keep-settings").await;
    let tails = home.shards(stream).await.iter().map(|shard| shard.tail).collect();
    w.model.restore(&earliest, tails);
    w.read().await;
    w.repeat_publishes().await;
    slow.send_stale_ack(w).await;
}

async fn purge(w: &mut Workload) {
    let subject = w.case.subject(w.rng.random_range(0..SUBJECTS));
    for subject in [Some(subject.as_str()), None] {
        w.round().await;
        let filter = subject
            .map(|subject| format!(" --filter {subject}"))
            .unwrap_or_default();
        let purge = format!("stream purge {} --yes{filter}", w.case.stream());
        w.model.start_purge(subject);
        during(w.deployment.home.spawn(0, &purge), async || {
            w.consume().await;
            w.read().await;
        })
        .await;
        w.model.finish_purge();
        w.read().await;
    }
}

async fn recreate(w: &mut Workload) {
    let slow = SlowWorker::start(w).await;
    w.remove_stream().await;
    w.create_stream().await;
    slow.send_stale_ack(w).await;
}

async fn reset(w: &mut Workload) {
    let slow = SlowWorker::start(w).await;
    let reset = format!("consumer reset {} {CONSUMER} --from beginning --yes", w.case.stream());
    during(w.deployment.home.spawn(0, &reset), async || w.publish().await).await;
    w.model.reset_consumer();
    slow.send_stale_ack(w).await;
}

/// Revokes the application's grants or its key. An open cluster checks only keys.
async fn revoke(w: &mut Workload) {
    w.round().await;
    let stream = w.case.stream();
    let is_remote_user = w.case.entry == Entry::OtherRegion && w.case.link != Link::Protected;
    let user = if is_remote_user { "us/app" } else { "app" };
    if w.case.security == Security::ClosedTls && w.rng.random_bool(0.5) {
        let grants = format!("{user} publish,read,consume {stream}");
        w.deployment.home.run(&format!("revoke {grants}")).await;
        check_denied(w).await;
        w.deployment.home.run(&format!("grant {grants}")).await;
    } else if is_remote_user {
        w.deployment.other.as_ref().unwrap().run("user rm app --yes").await;
        check_denied(w).await;
        w.deployment.other.as_mut().unwrap().create_app_user(stream).await;
    } else {
        w.deployment.home.run("user rm app --yes").await;
        check_denied(w).await;
        w.deployment.home.create_app_user(stream).await;
    }
    w.reconnect().await;
    w.read().await;
}

async fn check_denied(w: &mut Workload) {
    // Sessions end within a second. The other second allows for a busy machine.
    sleep(Duration::from_secs(2)).await;
    let published = timeout(REJECTION_WAIT, w.try_publish()).await;
    assert!(!matches!(published, Ok(Ok(()))), "a revoked user published a message");
    // A mirror must also reject the read.
    w.app.route.read_from = None;
    let read = timeout(REJECTION_WAIT, w.try_read()).await;
    assert!(!matches!(read, Ok(Ok(()))), "a revoked user read the stream");
    let received = timeout(REJECTION_WAIT, w.try_receive()).await;
    assert!(
        !matches!(received, Ok(Ok(Some(_)))),
        "a revoked user received a message"
    );
}

async fn create_mirror(w: &Workload) {
    if w.case.link != Link::Protected {
        let mirror = format!("mirror create {} --from eu --replicas 1", w.case.stream());
        w.deployment.other.as_ref().unwrap().run(&mirror).await;
    }
}

/// Consumes all messages, waits until the mirror has caught up, and returns its tails.
async fn drain_and_mirror(w: &mut Workload) -> Vec<u64> {
    let stream = w.case.stream();
    w.round().await;
    w.drain().await;
    // A promoted stream may keep messages whose deletion was in flight, which the model does not allow.
    let us = w.deployment.other.as_ref().unwrap();
    let mirrored = w.model.tails.clone();
    eventually(async || {
        us.admin.of_cluster(us.name)?.get_consumer(stream, CONSUMER).await?;
        let shards = us.shards(stream).await;
        let tails: Vec<u64> = shards.iter().map(|shard| shard.tail).collect();
        let messages: u64 = shards.iter().map(|shard| shard.messages).sum();
        ensure!(tails == mirrored && messages == w.model.retained().count() as u64);
        // Settings reach a mirror later than messages.
        let spec = us.admin.of_cluster(us.name)?.get_stream(stream).await?.spec.unwrap();
        let limit = spec.limits.and_then(|limits| limits.max_messages);
        ensure!(w.model.limit.is_none_or(|expected| limit == Some(expected as u64)));
        Ok(())
    })
    .await;
    mirrored
}

/// Moves the stream to the other region and back, with planned promotions.
async fn promote(w: &mut Workload) {
    create_mirror(w).await;
    let mut slow = SlowWorker::start(w).await;
    switch_writer(w).await;
    let is_confirmed = bounded("the late ack", slow.app.ack(slow.delivery)).await.is_ok();
    w.model.ack(
        w.withheld.take().unwrap(),
        if is_confirmed { Ack::Confirmed } else { Ack::Unknown },
    );
    w.round().await;
    switch_writer(w).await;
    w.reconnect().await;
}

async fn switch_writer(w: &mut Workload) {
    let promote = format!("mirror promote {}", w.case.stream());
    during(w.deployment.other.as_ref().unwrap().spawn(0, &promote), async || {
        if w.try_publish().await.is_ok() {
            let _ = w.try_consume().await;
        }
    })
    .await;
    let follows_writer = matches!(w.case.protocol, Protocol::Session | Protocol::Nats);
    if (w.case.link != Link::Separate && w.case.protocol != Protocol::Kafka)
        || (follows_writer && w.app.route.remote.is_none())
    {
        // With shared names, every protocol except Kafka's follows the writer.
        w.publish().await;
        w.consume().await;
    }
    use_other_region(w);
    w.publish().await;
    w.repeat_publishes().await;
}

/// Cuts the link, promotes the mirror while the old writer has newer messages and acks, and fails back.
async fn force_promotion(w: &mut Workload) {
    let stream = w.case.stream();
    create_mirror(w).await;
    let mirrored = drain_and_mirror(w).await;
    let us = w.deployment.other.as_ref().unwrap();
    us.run("gateway pause eu").await;
    us.run(&format!("mirror promote {stream} --force --yes")).await;

    w.app = App::new(w.case, w.deployment.home.route(0));
    let slow = if w.case.is_mirrored() {
        let published = timeout(REJECTION_WAIT, w.try_publish()).await;
        assert!(
            !matches!(published, Ok(Ok(()))),
            "the former writer acknowledged a message"
        );
        None
    } else {
        w.publish_lasting().await;
        Some(SlowWorker::start(w).await)
    };
    w.model.force_promotion(mirrored);
    use_other_region(w);
    w.read().await;
    w.publish_lasting().await;
    w.deployment.home.run("gateway resume eu").await;
    if let Some(slow) = slow {
        slow.send_stale_ack(w).await;
    }
    w.round().await;

    let eu = w.deployment.other.as_ref().unwrap();
    eu.run(&format!("mirror rejoin {stream} --yes")).await;
    eu.run(&format!("mirror promote {stream}")).await;
    use_other_region(w);
    w.reconnect().await;
    w.repeat_publishes().await;
}

/// Fails the region over and back. The application keeps its connections and its key.
async fn fail_over(w: &mut Workload) {
    w.round().await;
    move_region(w, "region failover --from eu --yes").await;
    w.deployment.home.run(&format!("stream create {LATE}")).await;
    check_late_stream(w, 1).await;
    move_region(w, "region failback --from us --yes").await;
    check_late_stream(w, 2).await;
}

/// Kills the home region, forces a failover, and fails back. The application keeps its key.
async fn lose_region(w: &mut Workload) {
    let mut mirrored = drain_and_mirror(w).await;
    if w.case.is_mirrored() {
        w.publish().await;
        mirrored.clone_from(&w.model.tails);
    }
    for node in 0..w.deployment.home.cluster.nodes.len() {
        w.deployment.home.cluster.kill(node).await;
    }
    w.model.force_promotion(mirrored);
    if w.case.entry == Entry::OtherRegion {
        swap_regions(w);
    } else {
        use_other_region(w);
    }
    w.deployment.home.run("region failover --from eu --force --yes").await;
    w.read().await;
    w.round().await;
    w.deployment.home.run(&format!("stream create {LATE}")).await;

    let eu = w.deployment.other.as_mut().unwrap();
    futures_util::future::join_all(eu.cluster.nodes.iter_mut().map(|node| node.restart())).await;
    check_late_stream(w, 1).await;
    move_region(w, "region failback --from us --yes").await;
    check_late_stream(w, 2).await;
}

/// Runs a command that makes the other region the writer, while the application publishes and consumes.
async fn move_region(w: &mut Workload, command: &str) {
    // A Kafka client does not follow the writer.
    let follows_writer = w.case.protocol != Protocol::Kafka;
    during(w.deployment.other.as_ref().unwrap().spawn(0, command), async || {
        if follows_writer {
            w.publish().await;
            w.consume().await;
        } else if w.try_publish().await.is_ok() {
            let _ = w.try_consume().await;
        }
    })
    .await;
    if follows_writer {
        swap_regions(w);
    } else {
        use_other_region(w);
        w.publish().await;
    }
    w.round().await;
    w.repeat_publishes().await;
}

/// Checks that the home region writes the stream that was created after the failover, that the application may publish
/// to it, and that the other region's mirror then has `messages` messages.
async fn check_late_stream(w: &Workload, messages: usize) {
    let (home, other) = (&w.deployment.home, w.deployment.other.as_ref().unwrap());
    let app = home.route(0).client().of_cluster(home.name).unwrap();
    let message = Message::new(LATE, "x").with_message_id(messages.to_string());
    eventually(async || {
        let writer = home.admin.get_stream(LATE).await?.written_in;
        ensure!(
            writer.is_empty() || writer == home.name,
            "{LATE} is written in {writer}"
        );
        app.publish(LATE, vec![message.clone()], None).await?;
        let mirror = other.admin.of_cluster(other.name)?;
        ensure!(
            mirror
                .fetch(LATE, Start::Beginning, Vec::new(), 10)
                .await?
                .messages
                .len()
                == messages
        );
        Ok(())
    })
    .await;
}

/// Records that the other region has become the writer.
fn swap_regions(w: &mut Workload) {
    std::mem::swap(&mut w.deployment.home, w.deployment.other.as_mut().unwrap());
    w.app.route.read_from = Some(w.deployment.home.name);
}

/// Moves the application to the new writer, because reads in the former writer's region can be stale.
fn use_other_region(w: &mut Workload) {
    swap_regions(w);
    w.app = App::new(w.case, w.deployment.home.route(0));
}

fn avoid_node(w: &mut Workload, node: usize) {
    w.app.avoid_node(&w.deployment.home.route(node));
}

async fn freeze_node(w: &mut Workload) {
    w.round().await;
    let victim = w.deployment.home.leader(w.case.stream(), 0).await;
    avoid_node(w, victim);
    w.deployment.home.cluster.pause(victim);
    work_without(w, victim).await;
    w.deployment.home.cluster.resume(victim);
}

async fn hang_disk(w: &mut Workload) {
    w.round().await;
    let victim = w.deployment.home.leader(w.case.stream(), 0).await;
    w.deployment.home.cluster.slow_disk(victim, Duration::from_hours(1));
    work_without(w, victim).await;
    avoid_node(w, victim);
    w.deployment.home.cluster.kill(victim).await;
    w.deployment.home.cluster[victim].restart().await;
}

/// Checks that the application makes progress, and that a new client that lists `victim` first does not stall.
async fn work_without(w: &mut Workload, victim: usize) {
    let command = w.deployment.home.spawn(victim, &format!("pub {BYSTANDER} x"));
    let _ = tokio::join!(bounded("`mainstem pub`", command), async {
        w.round().await;
        w.drain().await;
    });
}

/// Flips a bit in each copy of `content` in the files that hold batches, and returns the number of copies.
fn flip_bit_in(data: &Path, content: &[u8]) -> usize {
    let mut copies = 0;
    for path in files(data) {
        let end = path.extension().unwrap_or_default();
        if end == "blob" || end == "payload" || (end == "sst" && path.starts_with(data.join("state"))) {
            let bytes = std::fs::read(&path).unwrap();
            let file = std::fs::File::options().write(true).open(&path).unwrap();
            for (at, _) in (0u64..)
                .zip(bytes.windows(content.len()))
                .filter(|(_, window)| *window == content)
            {
                file.write_all_at(&[content[0] ^ 1], at).unwrap();
                copies += 1;
            }
        }
    }
    copies
}

/// Damages an unacknowledged message on its shard's leader.
async fn damage_disk(w: &mut Workload) {
    w.round().await;
    let lasting = w
        .model
        .retained()
        .filter(|(_, record)| record.ack == Ack::NotSent && record.draft.expires.is_none());
    let (at, record) = lasting.take(4).choose(&mut w.rng).unwrap();
    let id = record.draft.message.message_id.clone().unwrap();
    let victim = w.deployment.home.leader(w.case.stream(), at.0).await;
    avoid_node(w, victim);
    w.app.drop_consumer();
    let node = &mut w.deployment.home.cluster[victim];
    node.wait_for_log_purge().await;
    // The restart empties the caches.
    node.term();
    node.wait_exit().await;
    assert!(flip_bit_in(node.data(), id.as_bytes()) > 0, "no file holds {at:?}");
    node.restart().await;
    if w.case.entry == Entry::Standalone {
        return lose_only_copy(w, at).await;
    }
    // Make the damaged replica serve the reads. The transfer can fail if the node has already found the damage.
    let shard = mainstem::client::Target::Shard {
        stream: w.case.stream().into(),
        index: at.0,
    };
    let admin = &w.deployment.home.admin;
    let _ = bounded("a leadership transfer", async {
        Ok(admin.step_down(shard, &format!("node-{}", victim + 1)).await?)
    })
    .await;
    w.read().await;
}

/// Without a good copy, requests for the stream may fail. They must not skip the message or affect other streams.
async fn lose_only_copy(w: &mut Workload, (shard, sequence): Position) {
    w.check_bystander().await;
    let _ = w.try_read().await;
    // Make retention and a deletion reach the damaged batch.
    for _ in 0..SUBJECTS {
        if w.try_publish().await.is_err() {
            break;
        }
    }
    let admin = &w.deployment.home.admin;
    let _ = bounded("a deletion", async {
        Ok(admin.delete_message(w.case.stream(), shard, sequence).await?)
    })
    .await;
    w.check_bystander().await;
    avoid_node(w, 0);
    w.deployment.home.cluster.kill(0).await;
    w.deployment.home.cluster[0].restart().await;
    w.check_bystander().await;
    w.remove_stream().await;
    w.create_stream().await;
}

async fn fill_disk(w: &mut Workload) {
    w.round().await;
    let home = &w.deployment.home;
    let victim = home.leader(w.case.stream(), 0).await;
    // Below half of `storage.min_free`, the node rejects publishes immediately.
    home.cluster[victim].faults(&format!("space {}", 24 << 20));
    eventually(async || {
        let node = home.admin.node(&(victim + 1).to_string()).await?;
        ensure!(node.alarms.iter().any(|alarm| alarm == "disk_low"));
        Ok(())
    })
    .await;
    if w.case.entry == Entry::Standalone {
        // Reads, acks and purges continue.
        w.drain().await;
        w.model.start_purge(None);
        w.deployment
            .home
            .run(&format!("stream purge {} --yes", w.case.stream()))
            .await;
        w.model.finish_purge();
        let published = timeout(REJECTION_WAIT, w.try_publish()).await;
        assert!(!matches!(published, Ok(Ok(()))), "a full disk accepted a message");
        w.read().await;
    } else {
        w.round().await;
        w.drain().await;
    }
    w.deployment.home.cluster[victim].faults("space unlimited");
}
