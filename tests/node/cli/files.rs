//! Tests of files as editors and other tools save them, and of oversized inputs.

use std::path::Path;

use super::Cli;
use crate::harness::{self, Node, Options};

fn utf_16(text: &str) -> Vec<u8> {
    format!("\u{feff}{text}")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect()
}

/// Runs a command that reaches no server, and checks its exit code and a part of its output.
#[track_caller]
fn expect(dir: &Path, line: &str, code: i32, part: &str) {
    let mut command = harness::cli("", dir, line);
    let out = command.env_remove("MAINSTEM_SERVER").current_dir(dir).output().unwrap();
    let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    assert_eq!(out.status.code(), Some(code), "{line}: {text}");
    assert!(text.contains(part), "{line}: {text}");
}

#[test]
fn unusable_files_are_named_with_the_cause() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| std::fs::write(dir.path().join(name), bytes).unwrap();
    expect(dir.path(), "certs --clusters eu --out .", 0, "eu.pem");
    write("ca.der", b"\x30\x82\x01\x00");
    write(
        "locked.pem",
        b"-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
    );
    write(
        "topic.yaml",
        b"apiVersion: kafka.strimzi.io/v1beta2\nkind: KafkaTopic\n",
    );
    write("latin.toml", b"# caf\xe9\n");
    let large = std::fs::File::create(dir.path().join("large")).unwrap();
    large.set_len(65 << 20).unwrap();
    for (line, cause) in [
        (
            "info -s 127.0.0.1:1 --tls-ca ca.der",
            "ca.der: it has no usable certificate",
        ),
        (
            "info -s 127.0.0.1:1 --tls-cert eu.pem --tls-key locked.pem",
            "locked.pem: the private key is encrypted",
        ),
        (
            "info -s 127.0.0.1:1 --tls-ca large",
            "large: it exceeds the limit of 4 MiB",
        ),
        ("apply topic.yaml -s 127.0.0.1:1", "topic.yaml:1: expected TOML"),
        ("apply large -s 127.0.0.1:1", "large: it exceeds the limit of 64 MiB"),
        ("deploy latin.toml", "latin.toml: it is not valid UTF-8"),
        (
            "server --print-config --config large",
            "large: it exceeds the limit of 4 MiB",
        ),
    ] {
        expect(dir.path(), line, 2, cause);
    }
}

#[test]
fn configuration_and_contexts_may_be_utf_16() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("wide.toml"), utf_16("[cluster]\r\nname = 'west'\r\n")).unwrap();
    expect(
        dir.path(),
        "server --print-config --config wide.toml --data-dir data",
        0,
        "west",
    );

    expect(dir.path(), "context add lab --server 127.0.0.1:1", 0, "");
    let context = dir.path().join("mainstem/contexts/lab.toml");
    std::fs::write(&context, utf_16(&std::fs::read_to_string(&context).unwrap())).unwrap();
    expect(dir.path(), "context ls", 0, "127.0.0.1:1");
}

#[test]
fn deploy_copies_a_token_unchanged() {
    let (dir, token) = (tempfile::tempdir().unwrap(), utf_16("a token from PowerShell\r\n"));
    std::fs::create_dir_all(dir.path().join("shop/tokens")).unwrap();
    std::fs::write(dir.path().join("shop/tokens/eu"), &token).unwrap();
    std::fs::write(dir.path().join("shop.toml"), "[regions.eu]\nnodes = ['eu1']\n").unwrap();
    expect(dir.path(), "deploy shop.toml", 0, "eu1");
    assert_eq!(std::fs::read(dir.path().join("shop/nodes/eu1/token")).unwrap(), token);
}

#[tokio::test]
async fn oversized_input_is_not_read_whole() {
    let node = Node::start(Options::plain()).await;
    let cli = Cli { node: &node };
    cli.ok(&["stream", "create", "s"]);
    let path = node.place().join("lines");
    std::fs::write(&path, format!("{}\n", "x".repeat(1 << 20)).repeat(17)).unwrap();
    for (args, limit) in [
        (["kv", "put", "b", "k"], "exceeds the limit of 4 MiB"),
        (["pub", "s", "--atomic", "--quiet"], "exceed 16 MiB"),
    ] {
        let out = cli
            .command(&args)
            .stdin(std::fs::File::open(&path).unwrap())
            .output()
            .unwrap();
        let stderr = String::from_utf8(out.stderr).unwrap();
        assert!(out.status.code() == Some(2) && stderr.contains(limit), "{stderr}");
    }
}
