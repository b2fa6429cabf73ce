//! A snapshot can omit a corrupt batch, unless that could destroy a good copy.

use std::collections::BTreeSet;

use mainstem::storage::{BatchId, ExportRange};

use super::*;

/// Returns a replica with batches `1..=last`, in payload files or in blob files.
fn replica(in_payload_files: bool, last: u64, corrupt: &[u64]) -> (Replica, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica(Store::open(options(dir.path()), None).unwrap());
    if in_payload_files {
        replica.0.log().enable_payload_files();
    }
    (1..=last).for_each(|base| replica.publish(1, base).unwrap());
    replica.0.state().flush().unwrap();
    let mut files = mainstem_harness::files(dir.path());
    files.retain(|file| file.extension().is_some_and(|end| end == "blob" || end == "payload"));
    for file in files {
        let mut bytes = std::fs::read(&file).unwrap();
        for content in corrupt.iter().map(|base| batch(1, *base).batch) {
            if let Some(at) = bytes.windows(BATCH_BYTES).position(|at| at == content) {
                bytes[at] ^= 1;
            }
        }
        std::fs::write(file, bytes).unwrap();
    }
    (replica, dir)
}

#[test]
fn corrupt_batch_is_sent_only_to_an_existing_replica_without_a_good_copy() {
    const CORRUPT: [u64; 4] = [1, 3, 4, 6];
    for in_payload_files in [false, true] {
        let (sender, mut chunks) = (replica(in_payload_files, 6, &CORRUPT), Vec::new());
        let shards = sender.0.0.state().view_group(g(1), |view| {
            view.mark_damage();
            view.export(&[ExportRange::everything()], |chunk| {
                chunks.push(chunk);
                true
            })?;
            Ok(view.shards().clone())
        });
        for (last, corrupt, is_accepted) in [(0, &[][..], false), (3, &[1], false), (3, &[1, 3], true)] {
            let receiver = replica(in_payload_files, last, corrupt);
            let (state, mut chunks) = (receiver.0.0.state(), chunks.iter().cloned());
            let staged = state.stage_group(g(1), shards.clone().unwrap(), || Ok(chunks.next()));
            assert_eq!(staged.is_ok(), is_accepted, "{last}, {corrupt:?}: {staged:?}");
            let Ok(staged) = staged else { continue };
            state
                .install_group(staged, &BTreeSet::new(), LogIndex::new(6), b"")
                .unwrap();
            let intact = replica(in_payload_files, 6, &[]);
            for id in CORRUPT.map(|base| BatchId {
                shard: s(1),
                base: q(base),
            }) {
                assert!(state.is_unreadable(id));
                assert!(
                    state
                        .repair_batch(id, &intact.0.0.state().copy_of(id, 0).unwrap())
                        .unwrap()
                );
            }
            receiver.0.assert_has(1, 1..=6);
        }
    }
}
