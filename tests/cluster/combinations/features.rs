//! Uses the optional feature of a case before and after its event.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mainstem::client::{ConsumerConfig, Start, proto};

use super::app::{App, CONSUMER, bounded};
use super::case::{Entry, Event, Feature, Fill, Kind, Protocol};
use super::deployment::eventually;
use super::workload::{BYSTANDER, Workload};

const ADVISORIES: &str = "advisories";
const TERMINATED: usize = 3;

pub async fn before_event(w: &mut Workload) {
    match w.case.feature {
        Feature::Edits => edit(w, "*").await,
        Feature::AtomicBatches => publish_batch(w).await,
        Feature::Advisories => queue_advisories(w).await,
        Feature::Tiered => offload(w).await,
        Feature::Plain | Feature::LongSubjects | Feature::Password => {}
    }
}

pub async fn after_event(w: &mut Workload) {
    match w.case.feature {
        Feature::Edits => edit(w, ">").await,
        Feature::AtomicBatches => publish_batch(w).await,
        Feature::Advisories => check_advisories(w).await,
        Feature::Tiered => offload(w).await,
        Feature::Plain | Feature::LongSubjects | Feature::Password => {}
    }
}

/// Makes edits that leave the model unchanged: a filter that matches every subject, and a briefly longer history.
async fn edit(w: &mut Workload, wildcard: &str) {
    let (stream, prefix) = (w.case.stream(), w.case.subject_prefix());
    let filter = format!("consumer edit {stream} {CONSUMER} --filter {prefix}.{wildcard} --yes");
    w.deployment.home.run(&filter).await;
    if w.case.kind.keeps_one_per_subject() {
        let history = |limit: u32| format!("stream edit {stream} --max-per-subject {limit} --yes");
        w.deployment.home.run(&history(2)).await;
        if w.case.fill == Fill::Unlimited {
            w.publish().await;
        }
        w.deployment.home.run(&history(1)).await;
    }
    w.read().await;
}

/// Compresses new messages, offloads all messages from now on, and reads them back.
async fn offload(w: &mut Workload) {
    let (home, stream) = (&w.deployment.home, w.case.stream());
    home.run(&format!(
        "cluster tier set {} --delete-after 5s",
        home.dir.join("objects").display()
    ))
    .await;
    home.run(&format!(
        "stream edit {stream} --local-bytes 1 --compression zstd --yes"
    ))
    .await;
    w.publish().await;
    // A stream that deletes on ack, or whose messages expire, may have nothing to offload.
    if matches!(w.case.kind, Kind::Limits | Kind::Bucket) {
        let client = w.deployment.home.admin.clone();
        eventually(async || {
            let shards = client.get_stream(stream).await?.shards;
            ensure!(
                shards.iter().any(|shard| shard.offloaded_bytes > 0),
                "nothing is offloaded"
            );
            Ok(())
        })
        .await;
    }
    w.read().await;
}

async fn publish_batch(w: &mut Workload) {
    if w.app.read_protocol() == Protocol::Nats {
        let mut admin = App::new(w.case, w.deployment.home.admin_route.clone());
        eventually(async || bounded("an update", admin.allow_atomic()).await).await;
    }
    // A batch is not retried, so this first checks that the stream is available.
    w.read().await;
    let subject = w.case.subject(0);
    let drafts: Vec<_> = (0..3).map(|_| w.draft(subject.clone(), false)).collect();
    let messages = drafts.iter().map(|draft| draft.message.clone()).collect();
    bounded("a batch", w.app.publish_atomic(messages)).await.unwrap();
    let shard = w.model.shard_of(&subject);
    for draft in drafts {
        w.model.store(draft, shard, None);
    }
    w.read().await;
}

/// Terminates more messages than the advisory stream can hold, so that advisories stay queued during the event.
async fn queue_advisories(w: &Workload) {
    // Queued advisories are not backed up or mirrored, and a second consumer would affect deletions on ack.
    let is_lost = w.case.entry == Entry::Standalone && matches!(w.case.event, Event::DamagedDisk | Event::DamagedTable);
    let is_replaced = is_lost || w.case.changes_writer() || matches!(w.case.event, Event::Restore | Event::Recreation);
    let stream = if is_replaced || w.case.kind.deletes_on_ack() {
        BYSTANDER
    } else {
        w.case.stream()
    };
    let subjects = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.>";
    let create = format!("stream create {ADVISORIES} --subjects {subjects} --max-messages 1 --discard new");
    w.declare(ADVISORIES, &create).await;
    let admin = &w.deployment.home.admin;
    let consumer = ConsumerConfig::new("failing").build();
    admin.create_consumer(stream, consumer).await.unwrap();
    for _ in 0..TERMINATED {
        w.check_bystander().await;
        let pulled = eventually(async || {
            let mut pulled = admin.pull(stream, "failing", 1, Duration::from_secs(1)).await?;
            pulled.pop().context("nothing is delivered")
        })
        .await;
        let term = proto::TokenAck::new(&pulled.ack_token, proto::AckKind::Dead);
        assert!(admin.settle(&[term]).await.unwrap().is_empty());
    }
}

async fn check_advisories(w: &Workload) {
    let home = &w.deployment.home;
    home.run(&format!("stream edit {ADVISORIES} --max-messages 100 --yes"))
        .await;
    eventually(async || {
        let stored = home
            .admin
            .fetch(ADVISORIES, Start::Beginning, Vec::new(), 100)
            .await?
            .messages;
        ensure!(stored.len() == TERMINATED, "the advisories are {stored:?}");
        Ok(())
    })
    .await;
}
