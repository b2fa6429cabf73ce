//! A corrupt, truncated, missing or misplaced payload file is reported, and its contents are never served.

use std::fs;

use mainstem::model::batch::erased_batch;
use mainstem::storage::BatchId;

use super::*;

pub(super) fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 4;
    fs::write(file, bytes).unwrap();
}

/// Writes two files and closes the store. The entries are either purged, or not yet flushed.
fn closed_store(is_purged: bool) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(4);
    if is_purged {
        replica.purge(&[1, 2]).unwrap();
    }
    dir
}

#[test]
fn corrupt_body_of_an_applied_entry_affects_only_its_batch() {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(4);
    replica.0.close().unwrap();
    drop(replica);
    flip(&files(dir.path())[0], 100);
    let replica = Replica::open(dir.path());
    assert!(replica.read(1).is_err() && replica.0.first_damage().is_none());
    replica.assert_has(2, 1..=4);
}

#[test]
fn parity_repairs_any_file_of_the_databases() {
    let dir = tempfile::tempdir().unwrap();
    let mut replica = Replica::open(dir.path());
    replica.interleave(4);
    let kinds = [
        "log/0",
        "state/0",
        "log/MANIFEST",
        "state/MANIFEST",
        "log/CURRENT",
        "state/CURRENT",
        "IDENTITY",
        "FORMAT",
    ];
    for (kind, tenths) in kinds
        .into_iter()
        .flat_map(|kind| [0, 5, 9].map(|tenths| (kind, tenths)))
    {
        replica.0.close().unwrap();
        drop(replica);
        let mut all = mainstem_harness::files(dir.path());
        all.retain(|file| {
            file.strip_prefix(dir.path())
                .unwrap()
                .to_str()
                .unwrap()
                .starts_with(kind)
        });
        all.retain(|file| file.extension().is_none_or(|end| end != "blob") && file.metadata().unwrap().len() > 0);
        assert!(!all.is_empty(), "{kind}");
        for file in all {
            flip(&file, file.metadata().unwrap().len() as usize * tenths / 10);
        }
        replica = Replica::open(dir.path());
        for table in replica.0.state().tables().unwrap() {
            replica.0.state().scrub_table(&table).unwrap();
        }
        (1..=2).for_each(|shard| replica.assert_has(shard, 1..=4));
        assert!(replica.0.first_damage().is_none(), "{kind}");
    }
}

#[test]
fn damage_is_found_at_startup_or_by_the_reader() {
    for is_purged in [false, true] {
        for fault in ["body", "header", "swap", "truncate", "remove"] {
            let dir = closed_store(is_purged);
            let files = files(dir.path());
            match fault {
                "body" => flip(&files[0], 100),
                "header" => flip(&files[0], 9),
                "swap" => drop(fs::copy(&files[1], &files[0]).unwrap()),
                "truncate" => fs::write(&files[0], &fs::read(&files[0]).unwrap()[..4 * BATCH_BYTES]).unwrap(),
                _ => fs::remove_file(&files[0]).unwrap(),
            }
            let is_found_at_startup = !is_purged;
            let message = match Replica::with(options(dir.path())) {
                Err(error) => {
                    assert!(
                        is_found_at_startup && error.is_damage() && !error.is_missing(),
                        "{error}"
                    );
                    error.to_string()
                }
                Ok(replica) => {
                    assert!(!is_found_at_startup, "{fault}");
                    // The truncation affects only the last batch in the file.
                    let (shard, other) = if fault == "truncate" { (2, 1) } else { (1, 2) };
                    let error = replica.read(shard).unwrap_err();
                    assert!(matches!(error, StorageError::Corrupt { .. }), "{fault}");
                    assert!(replica.0.state().export_group(g(shard), |_| true).is_err());
                    // The damaged file is kept, and does not prevent other files from being reclaimed.
                    replica.trim(other, 5).unwrap();
                    replica.reclaim().unwrap();
                    assert_eq!(super::files(dir.path()), files[..usize::from(fault != "remove")]);
                    assert!(replica.0.state().has_damaged_batch(s(shard)) && replica.0.first_damage().is_none());
                    error.to_string()
                }
            };
            assert!(
                message.contains(files[0].file_name().unwrap().to_str().unwrap()),
                "{message}"
            );
        }
    }
}

#[test]
fn repair_accepts_only_the_local_version_of_a_batch() {
    let dirs = [closed_store(true), closed_store(true)];
    flip(&files(dirs[0].path())[0], 100);
    let (damaged, intact) = (Replica::open(dirs[0].path()), Replica::open(dirs[1].path()));
    let (state, source) = (damaged.0.state(), intact.0.state());
    state.scrub_batches(s(1), q(1)..q(5)).unwrap();
    let id = *state.damaged_batches().borrow().first().unwrap();
    let original = source.copy_of(id, 0).unwrap();
    let mut writes = source.batch();
    let stub = StoredBatch {
        batch: erased_batch(1).unwrap(),
        ..batch(1, 1)
    };
    writes.replace_batch(s(1), &stub);
    writes.put_holes(s(1), q(1), &[0]);
    source.write(writes).unwrap();
    for wrong in [id, BatchId { base: q(2), ..id }] {
        assert!(!state.repair_batch(id, &source.copy_of(wrong, 0).unwrap()).unwrap());
    }
    assert!(!source.repair_batch(id, &original).unwrap(), "an older version");
    assert!(state.repair_batch(id, &original).unwrap() && !state.has_damaged_batch(s(1)));
    damaged.assert_has(1, 1..=4);
}

#[test]
fn missing_directory_is_not_mistaken_for_corruption() {
    for is_purged in [false, true] {
        let dir = closed_store(is_purged);
        let (payload, unmounted) = (dir.path().join("payload"), dir.path().join("unmounted"));
        fs::rename(&payload, &unmounted).unwrap();
        let error = Replica::with(options(dir.path())).err().unwrap();
        assert!(error.is_missing() && error.to_string().contains("payload"), "{error}");
        fs::rename(&unmounted, &payload).unwrap();
        let replica = Replica::open(dir.path());
        if is_purged {
            replica.assert_has(1, 1..=4);
        }
    }
}

#[test]
fn parity_of_another_store_changes_nothing() {
    let dirs = [1, 4].map(|batches| {
        let dir = tempfile::tempdir().unwrap();
        let replica = Replica::open(dir.path());
        replica.interleave(batches);
        replica.0.close().unwrap();
        dir
    });
    let [other, own] = dirs.each_ref().map(|dir| dir.path().join("parity"));
    fs::remove_dir_all(&own).unwrap();
    fs::rename(other, own).unwrap();
    Replica::open(dirs[1].path()).assert_has(1, 1..=4);
    assert!(!dirs[1].path().join("aside").exists());
}
