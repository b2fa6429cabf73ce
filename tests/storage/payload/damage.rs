//! A corrupt, truncated, missing or misplaced payload file is reported, and its contents are never served.

use std::fs;

use super::*;

pub(super) fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 4;
    fs::write(file, bytes).unwrap();
}

/// Writes two files and closes the store.
fn closed_store(is_purged: bool) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let replica = Replica::open(dir.path());
    replica.interleave(4);
    replica.purge(if is_purged { &[1, 2] } else { &[] }).unwrap();
    dir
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
            let is_found_at_startup = !is_purged || ["truncate", "remove"].contains(&fault);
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
                    assert!(matches!(replica.read(1), Err(StorageError::Corrupt { .. })), "{fault}");
                    assert!(replica.0.state().export_group(g(1), |_| true).is_err());
                    // The damaged file is kept, and does not prevent other files from being reclaimed.
                    replica.trim(2, 5).unwrap();
                    replica.reclaim().unwrap();
                    assert_eq!(super::files(dir.path()), files[..1]);
                    replica.0.first_damage().unwrap().what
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
fn missing_directory_is_not_mistaken_for_corruption() {
    for is_purged in [false, true] {
        let dir = closed_store(is_purged);
        let (payload, unmounted) = (dir.path().join("payload"), dir.path().join("unmounted"));
        fs::rename(&payload, &unmounted).unwrap();
        let error = Replica::with(options(dir.path())).err().unwrap();
        assert!(error.is_missing() && error.to_string().contains("payload"), "{error}");
        fs::rename(&unmounted, &payload).unwrap();
        Replica::open(dir.path()).assert_has(1, 1..=4);
    }
}
