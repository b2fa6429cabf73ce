//! The calls of `BackupService`, with changes between the pieces of an export and with invalid pieces.

use std::time::Duration;

use bytes::Bytes;
use mainstem::client::{Client, ClientError, Message, Purge, Rollup, ShardExport, Start};
use mainstem::wire::{internal as pb, v1};
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::harness::{Cluster, Options, seed, until};

/// A payload of this size fills a piece of the minimum size.
const LARGE: usize = 70_000;

async fn start(nodes: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(nodes, Options::plain()).await;
    let client = Client::connect(&cluster[0].client_addr()).await.unwrap();
    until("the cluster supports backups", async || {
        client.server_info().await.is_ok_and(|info| info.cluster_version >= 4)
    })
    .await;
    (cluster, client)
}

async fn create(client: &Client, change: impl FnOnce(&mut v1::StreamSpec)) -> v1::Stream {
    let mut spec = v1::StreamSpec {
        name: "orders".into(),
        replicas: 1,
        ..Default::default()
    };
    change(&mut spec);
    client.create_stream(spec).await.unwrap().0
}

/// Publishes one incompressible message as its own batch.
async fn publish(client: &Client, subject: &str, bytes: usize) {
    let payload = crate::harness::random_bytes(bytes);
    let messages = vec![Message::new(subject, payload)];
    client.publish("orders", messages, None).await.unwrap();
}

/// Returns the sequence, append time, subject and payload checksum of every message.
async fn messages(client: &Client, stream: &str) -> Vec<(u64, u64, String, u32)> {
    let reader = client.reader(stream).from(Start::Beginning).stop_at_tail();
    let (mut reader, mut all) = (reader.open().await.unwrap(), Vec::new());
    while let Some(m) = reader.next().await.unwrap() {
        all.push((m.sequence, m.append_time_us, m.subject, crc32fast::hash(&m.payload)));
    }
    all
}

#[track_caller]
fn reason<T: std::fmt::Debug>(result: Result<T, ClientError>) -> String {
    result.unwrap_err().reason
}

/// The runs of one shard. It keeps every piece with messages, even those that are no longer needed.
#[derive(Default)]
struct Backup {
    messages: Vec<v1::BackupPiece>,
    state: Vec<v1::BackupPiece>,
    start: v1::ExportStart,
    done: v1::ExportedShard,
}

impl Backup {
    fn begin(&mut self, client: &Client, stream: &v1::Stream) -> ShardExport {
        self.state.clear();
        let continuation = self.done.continuation.clone();
        client.export_shard(stream, 0, continuation).piece_bytes(1)
    }

    /// Continues the export until the backup has `pieces` pieces with messages, or to its end.
    async fn advance(&mut self, export: &mut ShardExport, pieces: usize) {
        while self.messages.len() < pieces
            && let Some(response) = export.next().await.unwrap()
        {
            self.start = response.start.unwrap_or(self.start);
            if let Some(done) = response.done {
                self.done = done;
            }
            match response.piece {
                Some(piece) if piece.range.is_some() => self.messages.push(piece),
                piece => self.state.extend(piece),
            }
        }
    }

    async fn run(&mut self, client: &Client, stream: &v1::Stream) {
        let mut export = self.begin(client, stream);
        self.advance(&mut export, usize::MAX).await;
    }

    fn expected(&self) -> Vec<v1::RestoredShard> {
        let (tail, messages) = (self.done.tail, self.done.messages);
        vec![v1::RestoredShard { tail, messages }]
    }

    async fn complete(&self, client: &Client, target: &v1::Stream) {
        for pieces in [&self.messages, &self.state] {
            client.restore_shard(target, 0, pieces.clone(), None).await.unwrap();
        }
        let finished = client.finish_restore(target, self.expected()).await.unwrap();
        assert!(!finished.restoring);
    }

    async fn restore(&self, client: &Client, stream: &v1::Stream, name: &str) -> v1::BeginRestoreResponse {
        let begun = client.begin_restore(request(stream, name, "run")).await.unwrap();
        self.complete(client, begun.stream.as_ref().unwrap()).await;
        begun
    }
}

fn request(stream: &v1::Stream, name: &str, key: &str) -> v1::BeginRestoreRequest {
    v1::BeginRestoreRequest {
        spec: Some(v1::StreamSpec {
            name: name.into(),
            subjects: Vec::new(),
            ..stream.spec.clone().unwrap()
        }),
        restore_key: key.into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn incremental_export_carries_deletions_and_message_ids() {
    let (cluster, client) = start(1).await;
    let stream = create(&client, |spec| {
        spec.first_sequence = 100;
        spec.duplicate_window_us = Some(3_600_000_000);
    })
    .await;
    let message = |subject: &str, id: &str| Message::new(subject, "x").with_message_id(id);
    let batch = ["a", "b", "c", "d"].map(|id| message(&format!("orders.{id}"), id));
    client.publish("orders", batch.to_vec(), None).await.unwrap();
    let mut backup = Backup::default();
    backup.run(&client, &stream).await;
    assert!(!backup.start.incremental);

    for filter in ["orders.a", "orders.c"] {
        cluster[0].cli_output(&format!("stream purge orders --filter {filter} --yes"));
    }
    publish(&client, "orders.e", 10).await;
    backup.run(&client, &stream).await;
    assert_eq!((backup.start.incremental, backup.start.from), (true, 104));
    assert_eq!((backup.done.tail, backup.done.messages), (105, Some(3)));

    backup.restore(&client, &stream, "copy").await;
    assert_eq!(messages(&client, "copy").await, messages(&client, "orders").await);
    // An ID belongs to its subject, so the copy takes the original's subjects.
    cluster[0].cli_output("stream edit orders --subjects former");
    cluster[0].cli_output("stream edit copy --subjects orders.>");
    for (subject, id, sequence) in [("orders.b", "b", 101), ("orders.c", "c", 105)] {
        let acks = client.publish("copy", vec![message(subject, id)], None).await.unwrap();
        assert_eq!(acks[0].sequence, Some(sequence), "only the purged ID can be reused");
    }

    // A continuation does not apply to another stream, or to another history of the same stream.
    let mut replaced = pb::ExportContinuation::decode(backup.done.continuation.clone()).unwrap();
    replaced.last_time_us += 1;
    let copy = client.get_stream("copy").await.unwrap();
    for (stream, continuation) in [
        (&copy, backup.done.continuation),
        (&stream, replaced.encode_to_vec().into()),
    ] {
        let first = client.export_shard(stream, 0, continuation).next().await.unwrap();
        assert!(!first.unwrap().start.unwrap().incremental);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn export_is_unaffected_by_overwrites_and_purges_through_any_node() {
    let (cluster, client) = start(3).await;
    let stream = create(&client, |spec| spec.max_per_subject = 1).await;
    let put_all = async || {
        for key in ["d", "c", "b", "a"] {
            publish(&client, &format!("orders.{key}"), LARGE).await;
        }
    };
    let mut backup = Backup::default();
    // The stream has one replica, so two of the nodes must forward.
    for node in 0..3 {
        let through = Client::connect(&cluster[node].client_addr()).await.unwrap();
        put_all().await;
        let expected = messages(&client, "orders").await;
        let (mut export, pieces) = (backup.begin(&through, &stream), backup.messages.len());
        backup.advance(&mut export, pieces + 1).await;
        publish(&client, "orders.b", 10).await;
        put_all().await;
        backup.advance(&mut export, pieces + 3).await;
        client.purge_stream("orders", Purge::default()).await.unwrap();
        backup.advance(&mut export, usize::MAX).await;
        assert_eq!(backup.done.messages, Some(4));
        let copy = format!("copy{node}");
        backup.restore(&client, &stream, &copy).await;
        assert_eq!(messages(&client, &copy).await, expected);
    }
}

/// Publishes a random batch, which may have duplicates, or deletes messages.
async fn change_randomly(client: &Client, spec: &v1::StreamSpec, rng: &mut StdRng) {
    let name = &spec.name;
    let subject = |rng: &mut StdRng| format!("{name}.{}", rng.random_range(0..6));
    if rng.random_ratio(1, 5) {
        let purge = Purge::matching(subject(rng)).unwrap();
        client.purge_stream(name, purge).await.unwrap();
        return;
    }
    let mut batch = Vec::new();
    for _ in 0..rng.random_range(1..12) {
        let message = Message::new(subject(rng), "x".repeat(if spec.counters { 0 } else { 200 }));
        let message = message.with_message_id(rng.random_range(0..300).to_string());
        batch.push(if spec.counters {
            message.with_header("Mainstem-Increment", "3")
        } else if spec.allow_rollup && rng.random_ratio(1, 8) {
            message.with_rollup(Rollup::Subject)
        } else if spec.allow_schedules && rng.random_ratio(1, 4) {
            message.with_delay(Duration::from_hours(1))
        } else {
            message
        });
    }
    client.publish(name, batch, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn incremental_runs_restore_the_exact_messages_under_every_kind_of_deletion() {
    let (_cluster, client) = start(1).await;
    let mut rng = StdRng::seed_from_u64(seed("backup_api"));
    let changes: [fn(&mut v1::StreamSpec); 5] = [
        |spec| spec.max_per_subject = 2,
        |spec| spec.limits.get_or_insert_default().max_messages = Some(40),
        |spec| spec.allow_rollup = true,
        |spec| spec.allow_schedules = true,
        |spec| spec.counters = true,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (name, copy) = (format!("stream{index}"), format!("copy{index}"));
        let stream = create(&client, |spec| {
            spec.name.clone_from(&name);
            change(spec);
        })
        .await;
        let spec = stream.spec.as_ref().unwrap();
        let mut backup = Backup::default();
        for _ in 0..4 {
            for _ in 0..10 {
                change_randomly(&client, spec, &mut rng).await;
            }
            backup.run(&client, &stream).await;
            assert!(backup.done.messages.is_some());
        }
        backup.restore(&client, &stream, &copy).await;
        assert_eq!(messages(&client, &copy).await, messages(&client, &name).await);
        for subject in (0..6).map(|token| format!("{name}.{token}")) {
            let original = client.get_last_by_subject(&name, &subject).await.ok();
            assert_eq!(client.get_last_by_subject(&copy, &subject).await.ok(), original);
        }
    }
}

/// Returns a changed piece with a valid checksum.
fn rewritten(piece: &v1::BackupPiece, change: fn(&mut pb::ShardPiece)) -> v1::BackupPiece {
    let mut decoded = pb::ShardPiece::decode(piece.data.slice(4..)).unwrap();
    change(&mut decoded);
    let body = decoded.encode_to_vec();
    let data = [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat().into();
    v1::BackupPiece { data, range: None }
}

fn first_batch(piece: &mut pb::ShardPiece) -> &mut pb::MirroredBatch {
    let Some(pb::shard_piece::Content::Messages(messages)) = &mut piece.content else {
        panic!("the piece has no messages");
    };
    &mut messages.batches[0]
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_restore_rejects_invalid_pieces_and_clients_and_can_be_resumed() {
    let (mut cluster, client) = start(1).await;
    let stream = create(&client, |_| {}).await;
    for _ in 0..6 {
        publish(&client, "orders", LARGE).await;
    }
    let mut backup = Backup::default();
    backup.run(&client, &stream).await;
    let begun = client.begin_restore(request(&stream, "copy", "run")).await.unwrap();
    let copy = begun.stream.unwrap();
    assert!(copy.restoring && copy.stream_id != stream.stream_id);
    let store = async |piece: v1::BackupPiece| client.restore_shard(&copy, 0, vec![piece], None).await;
    let tail = store(backup.messages[0].clone()).await.unwrap().tail;

    let next = &backup.messages[1];
    let mut flipped = next.data.to_vec();
    flipped[12] ^= 1;
    let raw = |data: Bytes| v1::BackupPiece { data, range: None };
    let without_fingerprints = rewritten(next, |piece| {
        let block = pb::IdBlock {
            runs: vec![2, 1 << 30],
            ..Default::default()
        };
        let trimmed_ids = Some(pb::DedupPage {
            upto: 1 << 31,
            ids: [(2, block)].into(),
            ..Default::default()
        });
        let state = pb::PieceState {
            trimmed_ids,
            ..Default::default()
        };
        piece.content = Some(pb::shard_piece::Content::State(state));
    });
    for piece in [
        without_fingerprints,
        raw(flipped.into()),
        raw(Bytes::new()),
        backup.messages[2].clone(),
        rewritten(next, |piece| piece.version += 1),
        rewritten(next, |piece| piece.shard = 1),
        rewritten(next, |piece| first_batch(piece).record_count += 1),
        rewritten(next, |piece| first_batch(piece).rejected = vec![7]),
        rewritten(next, |piece| first_batch(piece).deleted = vec![0, 0]),
        rewritten(next, |piece| first_batch(piece).base = u64::MAX),
        rewritten(next, |piece| first_batch(piece).batch.truncate(100)),
    ] {
        assert_eq!(reason(store(piece).await), "BAD_BACKUP");
    }
    let finished = client.finish_restore(&copy, backup.expected()).await;
    assert_eq!(reason(finished), "RESTORE_INCOMPLETE");
    let wrong_count = vec![v1::RestoredShard {
        tail,
        messages: Some(9),
    }];
    assert_eq!(
        reason(client.finish_restore(&copy, wrong_count).await),
        "RESTORE_INCOMPLETE"
    );
    assert_eq!(reason(client.finish_restore(&copy, Vec::new()).await), "BAD_REQUEST");
    let into_original = client.restore_shard(&stream, 0, vec![next.clone()], None).await;
    assert_eq!(reason(into_original), "BAD_REQUEST");

    cluster[0].kill9().await;
    cluster[0].restart().await;
    let client = Client::connect(&cluster[0].client_addr()).await.unwrap();
    for stream in ["copy", ""] {
        let published = client.publish(stream, vec![Message::new("copy", "x")], None).await;
        assert_eq!(reason(published), "STREAM_RESTORING");
    }
    assert_eq!(reason(client.get_by_sequence("copy", 0, 1).await), "STREAM_RESTORING");
    assert_eq!(reason(client.list_consumers("copy").await), "STREAM_RESTORING");
    assert_eq!(reason(client.detach_mirror("copy").await), "STREAM_RESTORING");
    let edited = client.update_stream(copy.spec.clone().unwrap(), vec!["description".into()], None);
    assert_eq!(reason(edited.await), "STREAM_RESTORING");
    let exported = client.export_shard(&copy, 0, Bytes::new()).next().await;
    assert_eq!(reason(exported), "STREAM_RESTORING");
    assert_eq!(client.mirrors(None).await.unwrap().mirrors, []);
    for (name, key) in [("copy", "other run"), ("orders", "run")] {
        assert_eq!(
            reason(client.begin_restore(request(&stream, name, key)).await),
            "NAME_TAKEN"
        );
    }

    let resumed = backup.restore(&client, &stream, "copy").await;
    assert_eq!(
        (resumed.resumed, resumed.finished, resumed.tails),
        (true, false, vec![tail])
    );
    assert_eq!(messages(&client, "copy").await, messages(&client, "orders").await);
    let repeated = client.begin_restore(request(&stream, "copy", "run")).await.unwrap();
    assert!(repeated.finished);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_disables_timers_until_they_are_enabled_again() {
    let (_cluster, client) = start(1).await;
    let stream = create(&client, |spec| {
        spec.allow_ttl = true;
        spec.limits.get_or_insert_default().max_age_us = Some(3_600_000_000);
    })
    .await;
    let expiring = Message::new("orders", "x").with_ttl(Duration::from_secs(5));
    client.publish("orders", vec![expiring], None).await.unwrap();
    let mut backup = Backup::default();
    backup.run(&client, &stream).await;
    let begun = backup.restore(&client, &stream, "copy").await;
    assert_eq!(begun.disabled_settings, ["limits.max_age_us", "allow_ttl"]);
    until("the original expires", async || {
        messages(&client, "orders").await.is_empty()
    })
    .await;
    assert_eq!(messages(&client, "copy").await.len(), 1);

    // A backup also keeps timers that are disabled.
    let (copy, mut backup) = (client.get_stream("copy").await.unwrap(), Backup::default());
    backup.run(&client, &copy).await;
    backup.restore(&client, &copy, "second").await;
    for name in ["copy", "second"] {
        let spec = request(&stream, name, "").spec.unwrap();
        client
            .update_stream(spec, begun.disabled_settings.clone(), None)
            .await
            .unwrap();
        until("the copy expires", async || messages(&client, name).await.is_empty()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn work_queue_is_exported_and_restored_through_every_node() {
    let (cluster, client) = start(3).await;
    let stream = create(&client, |spec| spec.set_retention(v1::RetentionPolicy::WorkQueue)).await;
    let worker = v1::ConsumerSpec {
        name: "worker".into(),
        ..Default::default()
    };
    client.create_consumer("orders", worker).await.unwrap();
    for _ in 0..4 {
        publish(&client, "orders", LARGE).await;
    }
    let mut consumer = client.consumer("orders", "worker").open().await.unwrap();
    let _unacknowledged = consumer.next().await.unwrap().unwrap();
    consumer.next().await.unwrap().unwrap().ack_confirmed().await.unwrap();

    // Each stream has one replica, so two of the nodes must forward.
    let mut clients = Vec::new();
    for node in 0..3 {
        clients.push(Client::connect(&cluster[node].client_addr()).await.unwrap());
    }
    let begun = client.begin_restore(request(&stream, "copy", "run")).await.unwrap();
    let copy = begun.stream.unwrap();
    let mut backup = Backup::default();
    for (node, client) in clients.iter().enumerate() {
        backup.run(client, &stream).await;
        assert_eq!(
            (backup.done.consumers, backup.done.messages),
            (1, Some(3 + node as u64))
        );
        let stored = client.restore_shard(&copy, 0, backup.messages.clone(), None).await;
        assert_eq!(stored.unwrap().tail, backup.done.tail);
        publish(client, "orders", 10).await;
    }
    backup.complete(&clients[1], &copy).await;

    let mut consumer = client.consumer("copy", "worker").open().await.unwrap();
    let mut sequences = Vec::new();
    for _ in 0..5 {
        let delivered = consumer.next().await.unwrap().unwrap();
        sequences.push(delivered.sequence);
        delivered.ack_confirmed().await.unwrap();
    }
    sequences.sort_unstable();
    assert_eq!(sequences, [1, 3, 4, 5, 6]);
    until("the queue is empty", async || {
        messages(&client, "copy").await.is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn overdue_backup_is_reported_until_it_runs_or_is_forgotten() {
    let (cluster, client) = start(1).await;
    let record = async |name: &str, interval_us| {
        let record = v1::BackupRecord {
            name: name.into(),
            run: "first".into(),
            interval_us,
            ..Default::default()
        };
        client.record_backup(record).await
    };
    let overdue = async || {
        let problems = client.cluster_health().await.unwrap().problems;
        let reported = problems.iter().filter(|p| p.text.contains("is overdue")).count();
        let metric = cluster[0].metric("mainstem_control_overdue_backups").await;
        let listed = client.backups().await.unwrap().overdue;
        assert_eq!((reported, metric), (listed.len(), listed.len() as f64));
        listed
    };
    for (name, interval_us) in [("manual", 0), ("hourly", 1), ("nightly", 1)] {
        record(name, interval_us).await.unwrap();
    }
    assert_eq!(overdue().await, ["hourly", "nightly"]);
    record("hourly", 3_600_000_000).await.unwrap();
    assert_eq!(overdue().await, ["nightly"]);
    client.forget_backup("nightly").await.unwrap();
    assert!(overdue().await.is_empty());
    assert_eq!(reason(client.forget_backup("nightly").await), "BACKUP_NOT_FOUND");
    assert_eq!(reason(record("", 0).await), "BAD_SETTINGS");
}

#[tokio::test(flavor = "multi_thread")]
async fn export_and_restore_need_their_rights_on_all_subjects() {
    let (mut cluster, client) = start(1).await;
    let stream = create(&client, |_| {}).await;
    publish(&client, "orders", 10).await;
    cluster.secure(v1::AccessMode::Closed).await;
    let admin = cluster[0].api().await;
    let user = async |name: &str, actions: [v1::Action; 2], subject: &str| {
        let grant = v1::Grant {
            actions: actions.map(Into::into).to_vec(),
            stream: "*".into(),
            subjects: vec![subject.into()],
            ..Default::default()
        };
        let user = v1::User {
            name: name.into(),
            grants: vec![grant],
            ..Default::default()
        };
        client.with_key(admin.create_user(user).await).unwrap()
    };
    let (export, restore) = (
        [v1::Action::Read, v1::Action::Observe],
        [v1::Action::Manage, v1::Action::Publish],
    );
    let limited = user("limited-export", export, "orders").await;
    let exported = limited.export_shard(&stream, 0, Bytes::new()).next().await;
    assert_eq!(reason(exported), "PERMISSION_DENIED");
    let limited = user("limited-restore", restore, "copy.>").await;
    let begun = limited.begin_restore(request(&stream, "copy", "run")).await;
    assert_eq!(reason(begun), "PERMISSION_DENIED");

    let mut backup = Backup::default();
    backup.run(&user("export", export, ">").await, &stream).await;
    backup
        .restore(&user("restore", restore, ">").await, &stream, "copy")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_that_missed_consumer_changes_keeps_their_messages() {
    let (_cluster, client) = start(1).await;
    let stream = create(&client, |spec| {
        spec.shards = 2;
        spec.set_retention(v1::RetentionPolicy::Interest);
    })
    .await;
    let add = async |name: &str| {
        let spec = v1::ConsumerSpec {
            name: name.into(),
            ..Default::default()
        };
        client.create_consumer("orders", spec).await.unwrap();
    };
    let fill = async |stream: &str| {
        for key in 0..8 {
            let messages = vec![Message::new(format!("{stream}.{key}"), "x")];
            client.publish(stream, messages, None).await.unwrap();
        }
    };
    let copy = client.begin_restore(request(&stream, "copy", "run")).await.unwrap();
    let copy = copy.stream.unwrap();
    let copy_shard = async |shard: u32| {
        let (mut backup, mut export) = (Backup::default(), client.export_shard(&stream, shard, Bytes::new()));
        backup.advance(&mut export, usize::MAX).await;
        let pieces = [backup.messages.clone(), backup.state.clone()].concat();
        client.restore_shard(&copy, shard, pieces, None).await.unwrap();
        backup.expected()[0]
    };
    let drain = async |stream: &str, name: &str, count: usize| {
        let mut consumer = client.consumer(stream, name).open().await.unwrap();
        for _ in 0..count {
            let next = tokio::time::timeout(Duration::from_secs(30), consumer.next()).await;
            next.unwrap().unwrap().unwrap().ack_confirmed().await.unwrap();
        }
    };
    add("reset").await;
    add("slow").await;
    fill("orders").await;
    drain("orders", "reset", 8).await;
    let second = copy_shard(1).await;
    assert!(second.tail > 1);
    client
        .reset_consumer("orders", "reset", Some(Start::Beginning))
        .await
        .unwrap();
    add("late").await;
    let first = copy_shard(0).await;
    client.finish_restore(&copy, vec![first, second]).await.unwrap();

    client.delete_consumer("copy", "slow").await.unwrap();
    fill("copy").await;
    for name in ["reset", "late"] {
        assert_eq!(messages(&client, "copy").await.len(), 16, "before {name}");
        drain("copy", name, 16).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_can_be_kept_or_disabled_until_the_restore_finishes() {
    let (_cluster, client) = start(1).await;
    let stream = create(&client, |spec| {
        spec.limits.get_or_insert_default().max_age_us = Some(3_600_000_000)
    })
    .await;
    publish(&client, "orders", 10).await;
    let mut backup = Backup::default();
    backup.run(&client, &stream).await;
    let keeps_max_age = async |keep_settings: bool| {
        let request = v1::BeginRestoreRequest {
            keep_settings,
            ..request(&stream, "copy", "run")
        };
        client
            .begin_restore(request)
            .await
            .unwrap()
            .disabled_settings
            .is_empty()
    };
    for keep in [false, true, false, true] {
        assert_eq!(keeps_max_age(keep).await, keep);
    }
    backup
        .complete(&client, &client.get_stream("copy").await.unwrap())
        .await;
    assert!(keeps_max_age(false).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_is_denied_for_a_deliver_subject_before_it_begins() {
    let (mut cluster, client) = start(1).await;
    cluster.secure(v1::AccessMode::Closed).await;
    let grant = v1::Grant {
        actions: vec![v1::Action::Manage.into()],
        stream: "orders".into(),
        subjects: vec![">".into()],
        ..Default::default()
    };
    let user = v1::User {
        name: "owner".into(),
        grants: vec![grant],
        ..Default::default()
    };
    let owner = client.with_key(cluster[0].api().await.create_user(user).await).unwrap();
    let convert = async |subject: &str| {
        let position = serde_json::json!({"consumer_seq": 0, "stream_seq": 0});
        let info = serde_json::json!({
            "name": "push",
            "created": "2026-01-01T00:00:00Z",
            "config": {"durable_name": "push", "ack_policy": "explicit", "deliver_subject": subject},
            "delivered": position,
            "ack_floor": position,
            "num_ack_pending": 0,
        });
        owner
            .convert_nats_stream(r#"{"name":"orders"}"#.into(), vec![info.to_string()])
            .await
    };
    convert("_INBOX.own").await.unwrap();
    assert_eq!(reason(convert("cmd.run").await), "PERMISSION_DENIED");
}
