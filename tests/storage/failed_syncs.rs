//! Injects fsync and write failures. Each scenario runs in a child process under the fault library in `tests/support/faults`.

use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bytes::Bytes;
use mainstem::machine::port::ShardSink;
use mainstem::model::{GroupId, LogIndex, Sequence, ShardId, StoredBatch, Term, TimeUs};
use mainstem::storage::Store;

use super::damage::{content, copy_dir, open, wait};

use mainstem_harness::faults;

const GROUP: GroupId = GroupId::new(7);

/// A test directory. The fault library watches `data`, and `from` holds the snapshot sender's store.
pub(super) struct TestDir(pub PathBuf);

impl TestDir {
    pub fn data(&self) -> PathBuf {
        self.0.join("data")
    }

    fn from(&self) -> PathBuf {
        self.0.join("from")
    }

    pub fn command(&self, line: &str) {
        let response = faults::command(&self.0.join("socket"), line);
        assert!(matches!(response, Some(Ok(_))), "{line}: {response:?}");
    }

    /// Runs a role in a child process under the fault library. Returns its output and the result that it printed.
    pub fn run(&self, role: &str, fault: &str) -> (Output, String) {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command
            .args([
                "failed_syncs::a_role",
                "--exact",
                "--ignored",
                "--nocapture",
                "--test-threads=1",
            ])
            .env("LD_PRELOAD", faults::library())
            .env("STORAGE_ROLE", role)
            .env("STORAGE_PLACE", &self.0)
            .env("STORAGE_FAULT", fault)
            .env("MAINSTEM_FAULTS_DIR", self.data())
            .env("MAINSTEM_FAULTS_SOCKET", self.0.join("socket"))
            .env("MAINSTEM_FAULTS_POWER", "1");
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let result = text.lines().filter_map(|line| Some(line.split_once('@')?.1)).collect();
        (output, result)
    }
}

#[test]
#[ignore = "run as a child process by the other tests"]
fn a_role() {
    let Ok(role) = std::env::var("STORAGE_ROLE") else {
        return;
    };
    let dir = TestDir(std::env::var("STORAGE_PLACE").unwrap().into());
    let fault = std::env::var("STORAGE_FAULT").unwrap();
    let result = match role.as_str() {
        "append" => append(&dir, &fault),
        "look" => append_then_lose_power(&dir, &fault),
        "zeros" => super::zero_fill::workload(&dir, &fault),
        "install" => install(&dir, &fault),
        "work" => work(&dir, &fault),
        "payload" => super::payload::crashes::workload(&dir, &fault),
        "open" => {
            dir.command(&fault);
            match open(&dir.data()) {
                Ok(_) => "opened".to_owned(),
                Err(error) if error.is_damage() => format!("damaged: {error}"),
                Err(_) => "not now".to_owned(),
            }
        }
        other => panic!("{other}"),
    };
    println!("\n@{result}");
}

/// Appends entries until a write fails.
fn append(test_dir: &TestDir, fault: &str) -> String {
    let store = open(&test_dir.data()).unwrap();
    for n in 0..20 {
        if n == 10 {
            test_dir.command(fault);
        }
        let (tx, rx) = std::sync::mpsc::channel();
        let entries = vec![(LogIndex::new(n), content(n, 3_000))];
        let done = Box::new(move |result| tx.send(result).unwrap());
        store.log().append(GROUP, entries, done);
        if rx.recv().unwrap().is_err() {
            return format!("failed at {n}");
        }
    }
    "nothing failed".to_owned()
}

fn last(store: &Store) -> u64 {
    store.log().meta(GROUP).unwrap().last.unwrap().get()
}

/// Prints the last index, appends one more entry, and then triggers a power failure.
fn append_then_lose_power(test_dir: &TestDir, fault: &str) -> String {
    let store = open(&test_dir.data()).unwrap();
    let last = last(&store);
    println!("\n@{last}");
    let next = vec![(LogIndex::new(last + 1), content(last + 1, 3_000))];
    wait(|done| store.log().append(GROUP, next, done));
    // This never returns, because the process is killed.
    faults::command(&test_dir.0.join("socket"), fault);
    "the power is on".to_owned()
}

/// After a failed fsync, Linux marks the pages clean. The next start can read them, and must make them durable before
/// relying on them.
#[test]
fn data_from_failed_fsync_is_rewritten_on_open() {
    for seed in 0..6 {
        let dir = tempfile::tempdir().unwrap();
        let test_dir = TestDir(dir.path().canonicalize().unwrap());
        drop(open(&test_dir.data()).unwrap());
        let (output, result) = test_dir.run("append", "fail-sync 1 1 EIO /log/");
        assert_eq!(result, "failed at 10", "{output:?}");
        let (output, result) = test_dir.run("look", &format!("power-fail {seed}"));
        assert_eq!(output.status.signal(), Some(9), "{output:?}");
        assert_eq!(result, "10", "the unsynced write is readable");
        let store = open(&test_dir.data()).unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert_eq!(last(&store), 11, "seed {seed}");
        let read = store.log().read(GROUP, LogIndex::new(0), LogIndex::new(12), usize::MAX);
        for (index, entry) in read.unwrap() {
            assert!(entry == content(index.get(), 3_000), "seed {seed}: {index}");
        }
    }
}

fn fill(store: &Store, shards: &[u64], seed: u64) {
    for shard in shards.iter().map(|shard| ShardId::new(*shard)) {
        for n in 0..20 {
            let mut batch = store.state().batch();
            let base = Sequence::new(1 + n * 10);
            batch.put_shard(shard, GROUP, &seed.to_le_bytes());
            batch.put_posting(shard, "a.b", base, &[0, 3]);
            let stored = StoredBatch {
                base,
                append_time: TimeUs::new(n),
                term: Term::new(seed),
                record_count: 10,
                rejected: vec![],
                batch: content(seed + n, 2_000),
                producer: None,
            };
            batch.put_batch(shard, &stored);
            batch.set_applied(GROUP, LogIndex::new(seed), b"marker");
            store.state().write(batch).unwrap();
        }
    }
    store.state().flush().unwrap();
}

fn chunks(store: &Store) -> Vec<Bytes> {
    let mut all = Vec::new();
    let sink = |chunk| {
        all.push(chunk);
        true
    };
    store.state().export_group(GROUP, sink).unwrap().unwrap();
    all
}

/// Replaces the state in `data` with a snapshot from `from`.
fn install(test_dir: &TestDir, fault: &str) -> String {
    let (from, to) = (open(&test_dir.from()).unwrap(), open(&test_dir.data()).unwrap());
    let shards = from.state().view_group(GROUP, |view| Ok(view.shards().clone()));
    let mut all = chunks(&from).into_iter();
    let staged = to.state().stage_group(GROUP, shards.unwrap(), || Ok(all.next()));
    test_dir.command(fault);
    let installed = to
        .state()
        .install_group(staged.unwrap(), &BTreeSet::new(), LogIndex::new(90), b"new");
    match installed {
        Ok(()) => "installed".to_owned(),
        Err(_) => "failed".to_owned(),
    }
}

/// Writes more than the buffers hold, until something fails. Returns the number of acknowledged entries.
fn work(test_dir: &TestDir, fault: &str) -> String {
    test_dir.command(fault);
    let mut acknowledged = 0;
    if let Ok(store) = open(&test_dir.data()) {
        for n in 0..300 {
            let (tx, rx) = std::sync::mpsc::channel();
            let entries = vec![(LogIndex::new(n), content(n, 3_000))];
            let done = Box::new(move |result| tx.send(result).unwrap());
            store.log().append(GROUP, entries, done);
            if rx.recv().unwrap().is_err() || n % 100 == 50 && store.state().flush().is_err() {
                break;
            }
            acknowledged = n + 1;
        }
    }
    acknowledged.to_string()
}

/// Whichever manifest fsync fails, the manifest must stay consistent with the files on disk.
#[test]
fn store_reopens_after_failed_manifest_fsync() {
    let mut failed = 0;
    for area in ["log", "state"] {
        for nth in 1..=5 {
            let dir = tempfile::tempdir().unwrap();
            let test_dir = TestDir(dir.path().canonicalize().unwrap());
            drop(open(&test_dir.data()).unwrap());
            let (output, result) = test_dir.run("work", &format!("fail-sync {nth} 1 EIO /{area}/MANIFEST"));
            let acknowledged: u64 = result.parse().unwrap_or_else(|_| panic!("{output:?}"));
            failed += u64::from(acknowledged < 300);
            let store = open(&test_dir.data()).unwrap_or_else(|e| panic!("{area} {nth}: {e}"));
            let end = store.log().meta(GROUP).unwrap().last.map_or(0, |last| last.get() + 1);
            assert!(end >= acknowledged, "{area} {nth}: {end} of {acknowledged}");
        }
    }
    assert!(failed > 2, "only {failed} faults took effect");
}

fn install_started(data: &Path) -> bool {
    data.join("incoming").join(GROUP.to_string()).join("INSTALL").exists()
}

/// Fails each manifest write or fsync of a snapshot installation in turn. The next start must complete the
/// installation, or fail with an I/O error rather than report corruption.
#[test]
fn install_completes_after_any_manifest_failure() {
    let dir = tempfile::tempdir().unwrap();
    let golden = TestDir(dir.path().canonicalize().unwrap().join("golden"));
    std::fs::create_dir_all(&golden.0).unwrap();
    let (from, to) = (open(&golden.from()).unwrap(), open(&golden.data()).unwrap());
    fill(&from, &[1, 2], 40);
    fill(&to, &[2, 3], 20);
    let (before, after) = (chunks(&to), chunks(&from));
    drop((from, to));
    let mut begun = 0;
    for kind in ["fail-sync", "fail-write"] {
        for nth in 1.. {
            assert!(nth < 40, "{kind}: the installation never succeeded");
            let case = format!("{kind} {nth}");
            let test_dir = TestDir(golden.0.with_file_name(format!("{kind}-{nth}")));
            copy_dir(&golden.0, &test_dir.0);
            let (output, result) = test_dir.run("install", &format!("{kind} {nth} 1 EIO /state/MANIFEST"));
            assert!(output.status.success(), "{case}: {output:?}");
            if install_started(&test_dir.data()) {
                begun += 1;
                let (output, result) = test_dir.run("open", "fail-write 1 1000000 ENOSPC /state/");
                assert_eq!(result, "not now", "{case}: {output:?}");
            }
            let expected = if install_started(&test_dir.data()) || result == "installed" {
                &after
            } else {
                &before
            };
            let store = open(&test_dir.data()).unwrap_or_else(|e| panic!("{case}: {e}"));
            assert!(chunks(&store) == *expected, "{case}");
            drop(store);
            std::fs::remove_dir_all(&test_dir.0).unwrap();
            if result == "installed" {
                break;
            }
        }
    }
    assert!(begun > 3, "only {begun} installations were interrupted");
}
