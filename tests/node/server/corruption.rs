//! A single node detects corrupt files, and data directories that it cannot use.

use std::path::Path;

use rand::SeedableRng;
use rand::rngs::StdRng;
use tonic::Code;

use super::faults::{has_alarm, payload, publish};
use crate::harness::api::Failure;
use crate::harness::damage::flip_blob_bit;
use crate::harness::{self, Node, Options, until};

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
    let last = 18_000_000 / size as u64;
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
    if file.starts_with("parity") {
        return "parity".into();
    }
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

/// A standalone node has no replica to recover from, so it reports the corruption and serves everything else.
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
        publish(&api, COUNT + 1, SIZE).await.unwrap();
        let is_reported = async || has_alarm(&api.info().await.unwrap(), "damaged_messages");
        until("the alarm is on", is_reported).await;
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

async fn verdict(node: &mut Node, payloads: &[Vec<u8>]) -> Result<Verdict, String> {
    let last = payloads.len() as u64;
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
                if m.sequence != n || m.record.payload != payloads[n as usize - 1] {
                    return Err(format!("sequence {n} is served with different content"));
                }
            }
            match get {
                Err(e) => withheld(&e),
                Ok(m) if m.message.as_ref().unwrap().payload == payloads[last as usize - 1] => Ok(Verdict::Intact),
                Ok(m) => Err(format!("get({last}) returned the wrong message: {:?}", m.sequence)),
            }
        }
    }
}

/// Applies each kind of corruption to each kind of file. `DAMAGE=all` tests every file instead of the first or the last
/// of each kind.
#[tokio::test(flavor = "multi_thread")]
async fn corruption_of_any_file_is_detected_or_harmless() {
    const SIZE: usize = 30_000;
    let seed = harness::seed("damage_to_any_file");
    let all = std::env::var("DAMAGE").is_ok_and(|d| d == "all");
    let (mut node, last) = node_with_data(SIZE).await;
    let payloads = Vec::from_iter((1..=last).map(|n| payload(n, SIZE)));
    let original = node.data().to_path_buf();
    let mut kinds = std::collections::BTreeMap::<String, Vec<std::path::PathBuf>>::new();
    for file in harness::files(&original) {
        let file = file.strip_prefix(&original).unwrap().to_path_buf();
        // RocksDB never reads these files.
        if all
            || !["LOG", "OPTIONS"]
                .iter()
                .any(|name| file.to_string_lossy().contains(name))
        {
            kinds.entry(kind(&file)).or_default().push(file);
        }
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
        for (turn, how) in how.into_iter().enumerate() {
            let one = [0, files.len() - 1][turn % 2];
            for file in if all { &files[..] } else { &files[one..=one] } {
                let place = node.place().join("copy");
                let _ = std::fs::remove_dir_all(&place);
                clone_data(&original, &place);
                damage(&place.join(file), how);
                node.set_data(&place);
                match verdict(&mut node, &payloads).await {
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
        match verdict(&mut old, &Vec::from_iter((1..=200).map(|n| payload(n, 1_000)))).await {
            Ok(v) => println!("{what}: {v:?}"),
            Err(e) => panic!("{what}: {e}"),
        }
    }
}
