//! Fault handling on a single node: full, failing or corrupt disks, clock jumps, and shutdown under load.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;
use rand::rngs::StdRng;
use rand::{RngCore as _, SeedableRng};
use tonic::Code;

use crate::harness::api::{Api, Event, Failure, Read};
use crate::harness::damage::flip_blob_bit;
use crate::harness::load::{Load, Pacing, Shape};
use crate::harness::{self, History, Node, Options, until};

fn message(subject: &str, payload: Vec<u8>) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: payload.into(),
        ..Default::default()
    }
}

/// Returns the deterministic payload of message `n`.
fn payload(n: u64, size: usize) -> Vec<u8> {
    let mut out = vec![0; size.max(8)];
    StdRng::seed_from_u64(n).fill_bytes(&mut out);
    out[..8].copy_from_slice(&n.to_le_bytes());
    out
}

/// Publishes payload `n` to stream `s`, and asserts that it gets sequence `n`.
async fn publish(api: &Api, n: u64, size: usize) -> Result<(), Failure> {
    let response = api.publish("s", vec![message("s", payload(n, size))]).await?;
    assert_eq!(response.acks[0].sequence, n);
    Ok(())
}

/// Asserts that sequences `1..=last` are stored with their payloads, followed by at most `more` further messages.
fn check(stored: &[Read], last: u64, more: u64, size: usize) {
    let n = stored.len() as u64;
    assert!(
        (last..=last + more).contains(&n),
        "{n} messages are stored, {last} were acknowledged"
    );
    for (m, n) in stored.iter().zip(1..) {
        assert_eq!(m.sequence, n);
        assert!(m.record.payload == payload(n, size), "sequence {n} was changed");
    }
}

fn has_alarm(info: &v1::GetServerInfoResponse, alarm: &str) -> bool {
    info.alarms.iter().any(|a| a == alarm)
}

/// Deleting a stream must free space on a full disk, where no other write would trigger reclamation.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_stream_frees_space_on_full_disk() {
    const SIZE: usize = 100_000;
    let options = Options::faulty()
        .flag("--storage-min-free", "32MiB")
        .flag("--storage-space-interval", "10ms")
        .flag("--storage-reclaim-interval", "100ms")
        .flag("--storage-log-write-buffer", "16MiB")
        .flag("--storage-state-write-buffer", "8MiB");
    let node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    api.create_simple("other", 1).await;
    node.faults("space 100000000");
    let mut n = 0;
    while publish(&api, n + 1, SIZE).await.is_ok() {
        n += 1;
    }
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    client.delete_stream("s", Some(0)).await.unwrap();
    until("there is space again", async || {
        let sent = api.publish("other", vec![message("other", payload(1, SIZE))]).await;
        sent.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_publishes_serves_reads_and_recovers() {
    const SIZE: usize = 100_000;
    let options = Options::faulty()
        .flag("--storage-min-free", "32MiB")
        .flag("--storage-space-interval", "10ms")
        .flag("--storage-log-write-buffer", "16MiB")
        .flag("--storage-state-write-buffer", "8MiB");
    let mut node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut n = 0;
    for round in 0..2 {
        node.faults("space 100000000");
        // Retry a few times, because purging the log frees some space first.
        let mut rejected = 0;
        let error = loop {
            match publish(&api, n + 1, SIZE).await {
                Ok(()) => (n, rejected) = (n + 1, 0),
                Err(e) if rejected == 20 => break e,
                Err(_) => {
                    rejected += 1;
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            assert!(n < 5_000, "the disk should be full by now: {}", node.faults("stats"));
        };
        let reported = (error.code, error.reason.as_str(), error.retry.as_str());
        assert_eq!(
            reported,
            (Code::ResourceExhausted, "DISK_LOW", "did_not_happen"),
            "{error:?}"
        );
        assert!(n > 0);
        // Sessions are rejected too, while reads still work.
        let mut session = api.session_on("s").await.unwrap();
        let batch = harness::batch::encode(&[harness::batch::Record::new("s", "x")], harness::batch::Codec::None);
        let e = session.ask(1, batch).await.unwrap_err();
        assert_eq!(
            (e.reason.as_str(), e.retry.as_str()),
            ("DISK_LOW", "did_not_happen"),
            "{e:?}"
        );
        check(&api.read_all("s").await.unwrap(), n, 0, SIZE);
        let last = api.get("s", 0, n).await.unwrap();
        assert_eq!(last.message.unwrap().payload, payload(n, SIZE));
        // If a log purge has freed space in the meantime, fill it again.
        let mut attempts = 0;
        while !has_alarm(&api.info().await.unwrap(), "disk_low") {
            n += u64::from(publish(&api, n + 1, SIZE).await.is_ok());
            attempts += 1;
            assert!(attempts < 1_000, "no alarm: {}", node.faults("stats"));
        }
        // Publishing resumes when space is available. The second round ends with a restart.
        node.faults("space unlimited");
        until("publishing resumes", async || publish(&api, n + 1, SIZE).await.is_ok()).await;
        n += 1;
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "disk_low")
        })
        .await;
        if round == 1 {
            node.kill9().await;
            node.restart().await;
        }
    }
    let api = node.api().await;
    check(&api.read_all("s").await.unwrap(), n, 0, SIZE);
    publish(&api, n + 1, SIZE).await.unwrap();
}

/// A write or fsync that fails despite reported free space stops the node. No acknowledged message is lost.
#[tokio::test(flavor = "multi_thread")]
async fn failed_fsync_stops_node_without_data_loss() {
    for (what, fault) in [
        ("an fsync of the log", "fail-sync 1 1000000 EIO /log/"),
        ("a write to the log", "fail-write 1 1000000 EIO /log/"),
        ("a write to the log, disk full", "fail-write 1 1000000 ENOSPC /log/"),
        ("only the third fsync from now", "fail-sync 3 1 EIO /log/"),
    ] {
        let mut node = Node::start(Options::faulty()).await;
        let api = node.api().await;
        api.create_simple("s", 1).await;
        for n in 1..=50 {
            publish(&api, n, 1_000).await.unwrap();
        }
        node.faults(fault);
        let mut last = 50;
        let failure = loop {
            match publish(&api, last + 1, 1_000).await {
                Ok(()) => last += 1,
                Err(e) => break e,
            }
            assert!(last < 10_000, "{what}: the fault had no effect");
        };
        assert_ne!(failure.retry, "cannot_work", "{what}: {failure:?}");
        assert_ne!(
            failure.retry, "did_not_happen",
            "{what}: it may be on the disk: {failure:?}"
        );
        let status = node.wait_exit().await;
        assert!(!status.success(), "{what}: {status}");
        assert!(
            node.log().contains("restart"),
            "{what}: the log names the next step:\n{}",
            node.log()
        );
        node.restart().await;
        let api = node.api().await;
        let stored = api.read_all("s").await.unwrap();
        check(&stored, last, 1, 1_000);
        publish(&api, stored.len() as u64 + 1, 1_000).await.unwrap();
    }
}

/// A failed flush of the state database loses nothing, because the state is rebuilt from the log.
#[tokio::test(flavor = "multi_thread")]
async fn failed_state_flush_loses_nothing() {
    let options = Options::faulty()
        .flag("--storage-state-write-buffer", "4MiB")
        .flag("--storage-flush-interval", "100ms")
        .flag("--storage-flush-min", "0");
    let mut node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    publish(&api, 1, 20_000).await.unwrap();
    node.faults("fail-sync 1 1000000 EIO /state/");
    let mut last = 1;
    while last < 1_000 && publish(&api, last + 1, 20_000).await.is_ok() {
        last += 1;
    }
    if node.is_running() {
        node.kill9().await;
    } else {
        node.wait_exit().await;
    }
    node.restart().await;
    check(&node.api().await.read_all("s").await.unwrap(), last, 1, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_process_per_directory() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut second = Node::new("second", Options::plain());
    second.set_data(node.data());
    second.launch();
    let status = second.try_ready().await.unwrap_err();
    assert!(!status.success());
    let log = second.log();
    assert!(
        log.contains(&node.pid().to_string()) && log.contains("in use"),
        "names the other process:\n{log}"
    );
    publish(&api, 1, 10).await.unwrap();
    check(&api.read_all("s").await.unwrap(), 1, 0, 10);
}

/// Returns a killed node that has every kind of file on disk, and its last acknowledged sequence.
async fn node_with_data(size: usize) -> (Node, u64) {
    let options = Options::plain()
        .flag("--storage-log-write-buffer", "16MiB")
        .flag("--storage-state-write-buffer", "4MiB")
        .flag("--storage-flush-interval", "200ms")
        .flag("--storage-flush-min", "0");
    let mut node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let last = 24_000_000 / size as u64;
    for n in 1..=last {
        publish(&api, n, size).await.unwrap();
    }
    let flushed = async || {
        harness::files(&node.data().join("state"))
            .iter()
            .any(|f| f.extension().is_some_and(|e| e == "sst"))
    };
    until("the state is flushed", flushed).await;
    for n in last + 1..=last + 20 {
        publish(&api, n, size).await.unwrap();
    }
    node.kill9().await;
    (node, last + 20)
}

/// Copies a data directory, using hard links for immutable files.
fn clone_data(from: &Path, to: &Path) {
    for file in harness::files(from) {
        let target = to.join(file.strip_prefix(from).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        if file.extension().is_some_and(|e| e == "sst" || e == "blob") {
            std::fs::hard_link(&file, &target).unwrap();
        } else {
            std::fs::copy(&file, &target).unwrap();
        }
    }
}

/// Returns the file name without its digits, so that `log/000012.log` and `log/000015.log` are the same kind.
fn kind(file: &Path) -> String {
    let name: String = file
        .to_str()
        .unwrap()
        .chars()
        .map(|c| if c.is_ascii_digit() { '#' } else { c })
        .collect();
    let mut kind = name.replace("##", "#");
    while kind.contains("##") {
        kind = kind.replace("##", "#");
    }
    kind
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    /// Flips a bit at this position, in thousandths of the file's length.
    Flip(u64),
    /// Flips a bit this many bytes before the end.
    FlipFromEnd(u64),
    Cut(u64),
    CutFromEnd(u64),
    Remove,
}

fn damage(file: &Path, how: Damage) {
    let mut bytes = std::fs::read(file).unwrap();
    let n = bytes.len() as u64;
    let mut flip = |at: u64| {
        if let Some(byte) = bytes.get_mut(at as usize) {
            *byte ^= 0x08;
        }
    };
    match how {
        Damage::Flip(part) => flip(n * part / 1000),
        Damage::FlipFromEnd(back) => flip(n.saturating_sub(back)),
        Damage::Cut(part) => bytes.truncate((n * part / 1000) as usize),
        Damage::CutFromEnd(back) => bytes.truncate(n.saturating_sub(back) as usize),
        Damage::Remove => {}
    }
    // Replace the file instead of writing in place, because it may be a hard link to the original.
    std::fs::remove_file(file).unwrap();
    if !matches!(how, Damage::Remove) {
        std::fs::write(file, bytes).unwrap();
    }
}

/// A standalone node has no replica to recover from, so it reports the corruption and rejects new publishes.
#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_withholds_corrupt_data() {
    const SIZE: usize = 20_000;
    const COUNT: u64 = 20;
    let mut rng = StdRng::seed_from_u64(harness::seed("standalone_node_withholds_corrupt_data"));
    let mut node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    for n in 1..=COUNT {
        publish(&api, n, SIZE).await.unwrap();
    }
    node.term();
    node.wait_exit().await;
    println!("{:?}", flip_blob_bit(node.data(), &mut rng));
    node.restart().await;
    let api = node.api().await;
    let mut rejected = 0;
    for n in 1..=COUNT {
        match api.get("s", 0, n).await {
            Ok(m) => assert!(m.message.unwrap().payload == payload(n, SIZE), "{n} was changed"),
            Err(failure) => {
                let reported = (failure.code, failure.reason.as_str(), failure.retry.as_str());
                assert_eq!(reported, (Code::DataLoss, "DAMAGED", "cannot_work"), "{failure:?}");
                rejected += 1;
            }
        }
    }
    // In rare cases the flipped bit is in padding that is never read.
    assert!(rejected <= 1, "{rejected} of {COUNT} are withheld for one bit");
    if rejected == 1 {
        let failure = api.read_all("s").await.unwrap_err();
        assert_eq!((failure.code, failure.reason.as_str()), (Code::DataLoss, "DAMAGED"));
        let failure = publish(&api, COUNT + 1, SIZE).await.unwrap_err();
        assert_eq!(
            (failure.reason.as_str(), failure.retry.as_str()),
            ("DAMAGED", "cannot_work")
        );
        assert!(has_alarm(&api.info().await.unwrap(), "damaged"));
    }
    assert!(node.is_running());
}

/// The behavior of a node that has a corrupt file.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Clone, Copy)]
enum Verdict {
    /// The node exited with code 6 and logged the cause.
    Stopped,
    /// The node started, and does not serve the corrupt data.
    Withheld,
    /// The node serves every acknowledged message unchanged.
    Intact,
}

async fn verdict(node: &mut Node, last: u64, size: usize) -> Result<Verdict, String> {
    node.launch();
    if let Err(status) = node.try_ready().await {
        let log = node.log();
        let lower = log.to_lowercase();
        if status.code() != Some(6) {
            return Err(format!("exited with {status} instead of code 6:\n{log}"));
        }
        if !["damage", "corrupt", "missing", "does not match", "cannot be read"]
            .iter()
            .any(|w| lower.contains(w))
        {
            return Err(format!("the log does not name the cause:\n{log}"));
        }
        if !["restore", "backup", "replace", "remove", "to do"]
            .iter()
            .any(|w| lower.contains(w))
        {
            return Err(format!("the log does not name the next step:\n{log}"));
        }
        return Ok(Verdict::Stopped);
    }
    let api = node.api().await;
    let result = api.read_all("s").await;
    // Also read through the indexes.
    let get = api.get("s", 0, last).await;
    if node.is_running() {
        node.kill9().await;
    } else {
        node.wait_exit().await;
    }
    let log = node.log();
    let withheld = |e: &Failure| {
        let lower = log.to_lowercase();
        let is_logged = lower.contains("damage") || lower.contains("corrupt");
        match (e.code, is_logged) {
            (Code::DataLoss, true) => Ok(Verdict::Withheld),
            // The catalog is corrupt. The node reports it and does not serve the shard.
            (Code::Unavailable, true) => Ok(Verdict::Withheld),
            _ => Err(format!("reading fails with {e:?}, log:\n{log}")),
        }
    };
    match (result, get) {
        (Err(e), _) => withheld(&e),
        (Ok(stored), get) => {
            if stored.len() as u64 != last {
                return Err(format!(
                    "{} of {last} messages are served, silently\n{log}",
                    stored.len()
                ));
            }
            for (m, n) in stored.iter().zip(1..) {
                if m.sequence != n || m.record.payload != payload(n, size) {
                    return Err(format!("sequence {n} is served with different content"));
                }
            }
            match get {
                Err(e) => withheld(&e),
                Ok(m) if m.message.as_ref().unwrap().payload == payload(last, size) => Ok(Verdict::Intact),
                Ok(m) => Err(format!("get({last}) returned the wrong message: {:?}", m.sequence)),
            }
        }
    }
}

/// Applies each kind of corruption to each kind of file. `DAMAGE=all` tests every file instead of one or two of each
/// kind.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_of_any_file_is_detected_or_harmless() {
    const SIZE: usize = 30_000;
    let seed = harness::seed("damage_to_any_file");
    let all = std::env::var("DAMAGE").is_ok_and(|d| d == "all");
    let (mut node, last) = node_with_data(SIZE).await;
    let original = node.data().to_path_buf();
    let mut kinds = std::collections::BTreeMap::<String, Vec<std::path::PathBuf>>::new();
    for file in harness::files(&original) {
        let file = file.strip_prefix(&original).unwrap().to_path_buf();
        kinds.entry(kind(&file)).or_default().push(file);
    }
    let how = [
        Damage::Flip(seed % 1000),
        Damage::Flip(500),
        Damage::FlipFromEnd(1 + seed % 64),
        Damage::Cut(500),
        Damage::CutFromEnd(1 + seed % 40),
        Damage::Cut(0),
        Damage::Remove,
    ];
    let mut wrong = Vec::new();
    let mut table = std::collections::BTreeMap::<String, Vec<Verdict>>::new();
    for (kind, files) in &kinds {
        let chosen = if all {
            files.clone()
        } else {
            vec![files[0].clone(), files[files.len() - 1].clone()]
        };
        let chosen: std::collections::BTreeSet<_> = chosen.into_iter().collect();
        for file in chosen {
            for how in how {
                let place = node.place().join("copy");
                let _ = std::fs::remove_dir_all(&place);
                clone_data(&original, &place);
                damage(&place.join(&file), how);
                node.set_data(&place);
                match verdict(&mut node, last, SIZE).await {
                    Ok(v) => table.entry(kind.clone()).or_default().push(v),
                    Err(e) => wrong.push(format!("{} {how:?}: {e}", file.display())),
                }
            }
        }
    }
    for (kind, verdicts) in &table {
        let count = |v| verdicts.iter().filter(|x| **x == v).count();
        println!(
            "{kind}: {} stopped, {} withheld, {} intact",
            count(Verdict::Stopped),
            count(Verdict::Withheld),
            count(Verdict::Intact)
        );
    }
    assert!(
        wrong.is_empty(),
        "SEED={seed}: {} cases:\n{}",
        wrong.len(),
        wrong.join("\n====\n")
    );
    // Check that the test is effective: corruption of the files that hold messages must be detected.
    for must in ["log/#.log", "state/#.sst"] {
        let verdicts = table
            .get(must)
            .unwrap_or_else(|| panic!("no {must} among {:?}", table.keys()));
        assert!(verdicts.iter().any(|v| *v != Verdict::Intact), "{must}: {verdicts:?}");
    }
}

fn rewrite_sealed(file: &Path, change: impl Fn(&str) -> String) {
    let text = std::fs::read_to_string(file).unwrap();
    let body = &text[..text.trim_end().rfind('\n').unwrap() + 1];
    let body = change(body);
    std::fs::write(file, format!("{body}crc {:08x}\n", crc32fast::hash(body.as_bytes()))).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_data_format_is_rejected_and_untouched() {
    let mut node = Node::start(Options::plain()).await;
    node.api().await.create_simple("s", 1).await;
    node.kill9().await;
    rewrite_sealed(&node.data().join("FORMAT"), |body| {
        assert!(body.starts_with("mainstem-data 1"), "{body}");
        body.replace("mainstem-data 1", "mainstem-data 9")
    });
    let before: Vec<_> = harness::files(node.data())
        .into_iter()
        .map(|f| (std::fs::read(&f).unwrap(), f))
        .collect();
    node.launch();
    let status = node.try_ready().await.unwrap_err();
    assert!(!status.success());
    let log = node.log();
    assert!(
        log.contains('9') && log.contains("newer"),
        "the log names the version:\n{log}"
    );
    for (bytes, file) in before {
        if file.file_name().is_some_and(|n| n != "LOCK") {
            assert!(std::fs::read(&file).unwrap() == bytes, "{} was changed", file.display());
        }
    }
}

/// A data directory that mixes in parts from another node, or from an older copy of itself, is detected.
#[tokio::test(flavor = "multi_thread")]
async fn mixed_data_directories_are_detected() {
    let mut old = Node::start(Options::plain()).await;
    let api = old.api().await;
    api.create_simple("s", 1).await;
    for n in 1..=100 {
        publish(&api, n, 1_000).await.unwrap();
    }
    old.kill9().await;
    let older = old.place().join("older");
    harness::copy_dir(old.data(), &older);
    old.restart().await;
    let api = old.api().await;
    for n in 101..=200 {
        publish(&api, n, 1_000).await.unwrap();
    }
    old.kill9().await;
    let mut other = Node::start(Options::plain()).await;
    let api = other.api().await;
    api.create_simple("s", 1).await;
    for n in 1..=300 {
        publish(&api, n, 1_000).await.unwrap();
    }
    other.kill9().await;
    let original = old.data().to_path_buf();
    for (what, from, part) in [
        ("another node's log", other.data().to_path_buf(), "log"),
        ("another node's state", other.data().to_path_buf(), "state"),
        ("an older copy of its log", older.clone(), "log"),
        ("an older copy of its state", older, "state"),
    ] {
        let place = old.place().join("mixed");
        let _ = std::fs::remove_dir_all(&place);
        harness::copy_dir(&original, &place);
        std::fs::remove_dir_all(place.join(part)).unwrap();
        harness::copy_dir(&from.join(part), &place.join(part));
        old.set_data(&place);
        match verdict(&mut old, 200, 1_000).await {
            Ok(v) => println!("{what}: {v:?}"),
            Err(e) => panic!("{what}: {e}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_jump_of_one_year_expires_nothing() {
    let year_us = 365 * 24 * 3600 * 1_000_000u64;
    let node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let aged = |name: &str, max_age_us| v1::StreamSpec {
        name: name.into(),
        limits: Some(v1::Limits {
            max_age_us: Some(max_age_us),
            ..Default::default()
        }),
        ..Default::default()
    };
    api.create(aged("s", 3_600_000_000)).await.unwrap();
    for n in 1..=100 {
        publish(&api, n, 100).await.unwrap();
    }
    // Check that expiry works at all. Otherwise the rest of the test proves nothing.
    api.create(aged("short", 500_000)).await.unwrap();
    api.publish("short", vec![message("short", vec![1])]).await.unwrap();
    until("a message of the short stream expires", async || {
        let shard = &api.stream("short").await.unwrap().shards[0];
        shard.floor == shard.tail && shard.tail == 2
    })
    .await;
    for offset in [format!("{year_us}"), format!("-{year_us}")] {
        node.faults(&format!("clock-offset-us {offset}"));
        until("the alarm", async || {
            has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        // Sleep through every periodic task. There is no event to wait for, because nothing should happen.
        tokio::time::sleep(Duration::from_secs(3)).await;
        check(&api.read_all("s").await.unwrap(), 100, 0, 100);
        node.faults("clock-offset-us 0");
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
    }
    // The node's clock did not follow the jump, so a new message gets the current time.
    publish(&api, 101, 100).await.unwrap();
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_micros() as u64;
    let stamped = api.get("s", 0, 101).await.unwrap().append_time_us;
    assert!(stamped.abs_diff(now) < 60_000_000, "stamped {stamped}, it is {now}");
    check(&api.read_all("s").await.unwrap(), 101, 0, 100);
}

/// The node records when it last ran. After a restart, it does not trust a wall clock far from that time until an
/// operator accepts it.
#[tokio::test(flavor = "multi_thread")]
async fn restart_with_wrong_clock_expires_nothing() {
    let year_us = 365 * 24 * 3600 * 1_000_000u64;
    let now_us = || {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since.unwrap().as_micros() as u64
    };
    let mut node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let limits = v1::Limits {
        max_age_us: Some(3_600_000_000),
        ..Default::default()
    };
    let spec = v1::StreamSpec {
        name: "s".into(),
        limits: Some(limits),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    for n in 1..=50 {
        publish(&api, n, 100).await.unwrap();
    }
    let mut last = 50;
    for (offset, orderly) in [(format!("{year_us}"), false), (format!("-{year_us}"), true)] {
        if orderly {
            node.term();
            assert!(node.wait_exit().await.success());
        } else {
            node.kill9().await;
        }
        node.options = Options::faulty().run(&format!("clock-offset-us {offset}"));
        node.restart().await;
        let api = node.api().await;
        until("the alarm", async || {
            has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        assert!(
            node.log().contains("--accept-clock"),
            "the log names the next step:\n{}",
            node.log()
        );
        // Sleep through every periodic task. There is no event to wait for, because nothing should happen.
        tokio::time::sleep(Duration::from_secs(3)).await;
        // New messages get their timestamps from the node's own clock, not from the wrong wall clock.
        last += 1;
        publish(&api, last, 100).await.unwrap();
        let stamped = api.get("s", 0, last).await.unwrap().append_time_us;
        assert!(
            stamped.abs_diff(now_us()) < 600_000_000,
            "stamped {stamped}, it is {}",
            now_us()
        );
        check(&api.read_all("s").await.unwrap(), last, 0, 100);
        // Correcting the wall clock clears the alarm without a restart.
        node.faults("clock-offset-us 0");
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        last += 1;
        publish(&api, last, 100).await.unwrap();
        check(&api.read_all("s").await.unwrap(), last, 0, 100);
    }
    // Once an operator accepts the clock, the messages expire. This shows that the clock check was what kept them.
    node.kill9().await;
    node.options = Options::faulty().run(&format!("clock-offset-us {year_us}"));
    node.options.flags.push("--accept-clock".into());
    node.restart().await;
    let api = node.api().await;
    until("everything expires", async || {
        let shard = &api.stream("s").await.unwrap().shards[0];
        shard.floor == shard.tail && shard.tail == last + 1
    })
    .await;
    assert!(!has_alarm(&api.info().await.unwrap(), "clock_jump"));
}

/// After a month of downtime, the node does not trust the clock until an operator accepts it. Messages from before the
/// downtime then expire, but those stored since the restart do not.
#[tokio::test(flavor = "multi_thread")]
async fn accepting_clock_expires_only_old_messages() {
    let month_us = 30 * 24 * 3600 * 1_000_000u64;
    let mut node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let spec = v1::StreamSpec {
        name: "s".into(),
        limits: Some(v1::Limits {
            max_age_us: Some(3_600_000_000),
            ..Default::default()
        }),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    publish(&api, 1, 100).await.unwrap();
    // The node records the time at shutdown. Messages from the last second before that count as new, because expiry
    // rounds to remove many messages with one entry.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    node.term();
    assert!(node.wait_exit().await.success());
    for accepts in [false, true] {
        if accepts {
            node.kill9().await;
        }
        node.options = Options::faulty().run(&format!("clock-offset-us {month_us}"));
        if accepts {
            node.options.flags.push("--accept-clock".into());
        }
        node.restart().await;
        let api = node.api().await;
        if !accepts {
            until("the alarm", async || {
                has_alarm(&api.info().await.unwrap(), "clock_jump")
            })
            .await;
            publish(&api, 2, 100).await.unwrap();
        }
    }
    let api = node.api().await;
    let floor = async || api.stream("s").await.unwrap().shards[0].floor;
    until("the month-old message expires", async || floor().await > 1).await;
    publish(&api, 3, 100).await.unwrap();
    // Sleep until expiry has run again. There is no event to wait for, because nothing should happen.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let left: Vec<u64> = api.read_all("s").await.unwrap().iter().map(|m| m.sequence).collect();
    assert_eq!(left, [2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_under_load_says_go_away_and_keeps_everything() {
    let mut node = Node::start(Options::plain()).await;
    let history = Arc::new(History::default());
    let api = node.api().await;
    let streams = vec![api.create_simple("one", 1).await, api.create_simple("many", 4).await];
    let mut follower = api
        .read(v1::ReadOpen {
            stream: "one".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let load = Load::new(history.clone(), &streams, 1, Shape::default());
    let running = load.start(&node.client_addr());
    history.wait_acked(300).await;
    node.term();
    let going_away = async {
        loop {
            match follower.next().await {
                Ok(Some(Event::GoAway(away))) => return away,
                Ok(Some(_)) => {}
                other => panic!("the reader did not receive go_away: {other:?}"),
            }
        }
    };
    let away = tokio::time::timeout(harness::TIMEOUT, going_away)
        .await
        .expect("the reader receives go_away");
    assert!(!away.cursor.is_empty(), "go_away has a cursor: {away:?}");
    let (_load, ends) = running.join().await;
    assert_eq!(ends.away, 4, "every producer receives go_away: {:?}", ends.failures);
    for failure in &ends.failures {
        assert_ne!(failure.retry, "cannot_work", "{failure:?}");
    }
    let status = node.wait_exit().await;
    assert!(status.success(), "{status}\n{}", node.log());
    node.restart().await;
    let api = node.api().await;
    for stream in ["one", "many"] {
        let stored = api.read_all(stream).await.unwrap();
        let tally = history
            .check(stream, &stored)
            .unwrap_or_else(|wrong| panic!("{wrong:#?}"));
        println!("{stream}: {tally:?}");
        assert_eq!(tally.unknown_there, 0, "every stored batch was acknowledged: {tally:?}");
        // A session stops reading shortly after `go_away`. A slow producer may still fill its window while it processes
        // the acks queued before that frame. The server never reads those batches.
        let window = Pacing::default().window as u64;
        assert!(
            tally.unknown_absent <= window,
            "at most one window is unread: {tally:?}"
        );
    }
}
