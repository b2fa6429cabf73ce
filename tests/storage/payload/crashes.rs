//! Interrupts a workload at every I/O step, in a child process under the fault library.

use super::*;
use crate::damage::copy_dir;
use crate::failed_syncs::TestDir;

const LAST: u64 = 4;

/// Creates two files and reclaims both. Prints the shard of each acknowledged batch.
pub fn workload(dir: &TestDir, fault: &str) -> String {
    let replica = Replica::open(&dir.data());
    fault.split(';').for_each(|command| dir.command(command));
    let run = || {
        for base in 1..=LAST {
            for shard in [1, 2] {
                replica.publish(shard, base)?;
                println!("\n@{shard}");
            }
            // Shard 2 ends up with batches that are only in the state, and with entries that are only in the log.
            if base == 2 {
                replica.purge(&[2])?;
            }
        }
        replica.purge(&[1])?;
        replica.trim(1, LAST + 1)?;
        replica.reclaim()?;
        replica.trim(2, LAST + 1)?;
        replica.reclaim()
    };
    if run().is_err() || replica.0.poisoned().borrow().is_some() {
        assert!(
            replica.append(3, 1, batch(3, 1).batch).is_err(),
            "the store must be poisoned"
        );
        mainstem_harness::faults::command(&dir.0.join("socket"), "power-fail 1");
    }
    assert!(files(&dir.data()).is_empty());
    "done".to_owned()
}

/// Replays the logs, and checks that every acknowledged batch is intact or trimmed.
fn recover(dir: &Path, acknowledged: &str) -> anyhow::Result<()> {
    let replica = Replica::with(options(dir))?;
    let state = replica.0.state();
    for shard in [1, 2] {
        let log = replica.0.log().meta(g(shard))?;
        let last = log.last.map_or(0, LogIndex::get);
        anyhow::ensure!(
            last >= acknowledged.matches(&shard.to_string()).count() as u64,
            "an entry is lost"
        );
        for index in log.first.map_or(last + 1, LogIndex::get)..=last {
            let batch = batch(shard, index);
            anyhow::ensure!(replica.body(shard, index)? == batch.batch, "entry {index} differs");
            if state.applied_index(g(shard)) < Some(LogIndex::new(index)) {
                state.write(replica.prepare(shard, index, &batch))?;
            }
        }
        replica.reclaim()?;
        replica.assert_has(shard, state.batch_floor(s(shard)).get().max(1)..=last);
    }
    Ok(())
}

/// Runs the workload with `fault(1)`, `fault(2)` and so on until it completes. Returns the number of interrupted runs.
fn sweep(fault: impl Fn(u64) -> String) -> anyhow::Result<u64> {
    let root = tempfile::tempdir().unwrap();
    let empty = root.path().canonicalize().unwrap().join("empty");
    drop(Replica::open(&empty));
    for step in 1..1_000 {
        let dir = TestDir(empty.with_file_name(step.to_string()));
        copy_dir(&empty, &dir.data());
        let (output, result) = dir.run("payload", &fault(step));
        assert!(
            matches!(output.status.code(), None | Some(0)),
            "{}: {output:?}",
            fault(step)
        );
        recover(&dir.data(), &result).map_err(|error| error.context(fault(step)))?;
        if result.ends_with("done") {
            return Ok(step - 1);
        }
        std::fs::remove_dir_all(&dir.0).unwrap();
    }
    panic!("the workload never completed");
}

#[test]
fn power_failure_at_any_step_loses_nothing() {
    let seed = mainstem_harness::seed("power_failure_at_any_step_loses_nothing");
    let steps = sweep(|step| format!("power-fail-after {step} {}", seed.wrapping_add(step))).unwrap();
    assert!(steps > 100, "{steps}");
}

#[test]
fn failed_write_or_fsync_poisons_the_store_and_loses_nothing() {
    for (call, error) in [("sync", "EIO"), ("write", "ENOSPC")] {
        let calls = sweep(|nth| format!("fail-{call} {nth} 1 {error} /payload")).unwrap();
        // One call for each batch, and one for each new file.
        assert_eq!(calls, 2 * LAST + 2, "{call}");
    }
    assert!(sweep(|nth| format!("fail-sync {nth} 1 EIO /log/")).unwrap() > 2 * LAST);
    assert_eq!(sweep(|nth| format!("fail-sync {nth} 1 EIO /FORMAT")).unwrap(), 1);
}

#[test]
fn sweep_detects_a_disk_that_ignores_fsync() {
    assert!(sweep(|step| format!("syncs-lie on;power-fail-after {step} {step}")).is_err());
}
