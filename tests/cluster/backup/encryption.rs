//! Encrypted backups. The unit tests of `src/backup/keyring.rs` cover races and damaged keys.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::{Shell, start_node};

pub(super) const RUN: &str = "backup run nightly --to vault --encryption-key-file a.key";
const SOURCE: &str = "--from vault --encryption-key-file a.key";
const PAYLOAD: &str = "4539-1488-0343-6467";
const ZSTD_MAGIC: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Writes the keys `a.key` and `b.key`, and creates the stream `orders` with one message.
pub(super) fn prepare(shell: &Shell) {
    for (name, byte) in [("a.key", 1_u8), ("b.key", 2)] {
        fs::write(shell.home.path().join(name), BASE64.encode([byte; 32]) + "\n").unwrap();
    }
    shell.ok("stream create orders");
    shell.ok(&format!("pub orders {PAYLOAD}"));
}

/// Returns the path and content of each file of the backup.
pub(super) fn contents(shell: &Shell) -> Vec<(PathBuf, Vec<u8>)> {
    let files = shell.files("").into_iter();
    files.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn reveals(shell: &Shell, bytes: &[u8]) -> bool {
    let files = contents(shell);
    let mut windows = files.iter().flat_map(|(_, content)| content.windows(bytes.len()));
    windows.any(|window| window == bytes)
}

fn file_name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_backup_is_incremental_and_survives_a_prune_and_a_rotation() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    prepare(&shell);
    shell.ok("backup run nightly --to vault");
    assert!(reveals(&shell, ZSTD_MAGIC) && reveals(&shell, b"orders"));
    let before = contents(&shell);
    shell.fails(2, RUN, "holds an unencrypted backup");
    shell.fails(2, &format!("backup verify {SOURCE}"), "holds an unencrypted backup");
    assert!(contents(&shell) == before);
    fs::remove_dir_all(shell.home.path().join("vault")).unwrap();

    shell.ok(&format!("{RUN} --users"));
    assert!(!reveals(&shell, ZSTD_MAGIC) && !reveals(&shell, b"orders") && !reveals(&shell, PAYLOAD.as_bytes()));
    shell.publish("orders", 100);
    let large = shell.json(RUN);
    // Enough small runs for a merge, which reads the sealed segments.
    for _ in 0..9 {
        shell.ok("pub orders small");
        shell.ok(RUN);
    }
    shell.ok("pub orders last");
    let last = shell.json(RUN);
    let new_bytes = |run: &serde_json::Value| run["new_bytes"].as_u64().unwrap();
    assert!(new_bytes(&last) * 10 < new_bytes(&large), "{last}");

    let before = contents(&shell);
    for command in [
        "run nightly --to",
        "run other --to",
        "ls --from",
        "verify --from",
        "restore orders --as copy --from",
        "prune --keep-last 0 --yes --from",
    ] {
        for (flag, cause) in [
            ("", "no encryption key was given"),
            (" --encryption-key-file b.key", "encrypted with another key"),
        ] {
            let (_, error) = shell.exits(2, &format!("backup {command} vault{flag}"));
            assert!(error.contains(cause) && !error.contains("damaged"), "{error}");
            assert!(!error.contains("continues it"), "{error}");
        }
    }
    shell.fails(
        2,
        "backup ls --from vault --encryption-key-file input",
        "32 random bytes",
    );
    assert!(contents(&shell) == before);

    let objects = shell.files("data").len();
    let pruned = shell.json(&format!("backup prune {SOURCE} --keep-last 1 --yes"));
    assert_eq!(pruned["runs"].as_array().unwrap().len(), 11);
    assert!(
        shell.files("data").len() < objects - 5,
        "the merged segments are deleted"
    );

    let rotate = format!("backup rotate-key {SOURCE} --new-encryption-key-file b.key");
    shell.fails(0, &rotate, "now uses");
    shell.fails(0, &rotate, "already uses");
    shell.fails(2, RUN, "encrypted with another key");
    // The new key, as PowerShell saves it.
    let text = format!("\u{feff}{}\r\n", BASE64.encode([2_u8; 32]));
    let wide = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(shell.home.path().join("a.key"), wide).unwrap();
    assert!(new_bytes(&shell.json(RUN)) * 10 < new_bytes(&large));
    assert_eq!(shell.json(&format!("backup ls {SOURCE}")).as_array().unwrap().len(), 2);
    shell.ok(&format!("backup verify {SOURCE} --all"));
    shell.ok(&format!("backup restore orders {SOURCE} --as copy"));
    assert!(shell.messages("copy") == shell.messages("orders"));
}

#[tokio::test(flavor = "multi_thread")]
async fn tampering_is_detected() {
    let node = start_node().await;
    let shell = Shell::new(&node);
    prepare(&shell);
    shell.ok(RUN);
    shell.ok(&format!("pub orders {PAYLOAD}"));
    shell.ok(RUN);
    shell.ok("backup run nightly --to plain");
    let verify = format!("backup verify {SOURCE}");
    let restore = format!("backup restore orders {SOURCE} --as copy");
    let plain = crate::harness::files(&shell.home.path().join("plain/runs"));
    let plain_manifest = fs::read(&plain[0]).unwrap();
    let (manifests, data) = (shell.files("runs"), shell.files("data"));
    let [older, newest, _marker] = &manifests[..] else {
        panic!("{manifests:?}");
    };
    let find_segment = |range: &str| data.iter().find(|path| file_name(path).starts_with(range)).unwrap();
    let (first, second) = (find_segment("1-2-"), find_segment("2-3-"));

    // With the original size, only the authentication can fail.
    let mut swapped = fs::read(first).unwrap();
    swapped.resize(fs::read(second).unwrap().len(), 0);
    for (path, replacement) in [
        (newest, fs::read(older).unwrap()),
        (newest, plain_manifest.clone()),
        (second, swapped),
    ] {
        let intact = fs::read(path).unwrap();
        fs::write(path, replacement).unwrap();
        let cause = format!("{} fails authentication", file_name(path));
        shell.fails(1, &verify, &cause);
        shell.fails(1, &restore, &cause);
        fs::write(path, intact).unwrap();
    }

    let planted = newest.with_file_name("29990101T000000.000Z.json");
    fs::write(&planted, plain_manifest).unwrap();
    shell.fails(1, &verify, "is not encrypted");
    shell.fails(1, &restore, "is not encrypted");
    shell.ok(&format!("backup prune {SOURCE} --run 29990101T000000.000Z --yes"));
    assert!(!planted.exists());

    fs::write(&shell.files("encryption-keys")[0], "damaged").unwrap();
    shell.fails(1, &verify, "encryption-keys/");
    shell.ok(&restore);
    assert_eq!(shell.messages("copy"), shell.messages("orders"));
    shell.fails(0, RUN, "writing the data key again");
    shell.ok(&format!("{verify} --all"));
}
