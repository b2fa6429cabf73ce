//! Alternative syntax in the configuration file.

use std::path::Path;
use std::process::Command;

use crate::cli::arguments::assert_contains;

/// Runs `server --print-config` with this file in `dir`, and returns its standard output and error.
fn print_config(dir: &Path, file: impl AsRef<[u8]>) -> String {
    std::fs::write(dir.join("node.toml"), file).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args(["server", "--config", "node.toml", "--print-config"])
        .env_clear()
        .env("HOME", "/home/anna")
        .current_dir(dir)
        .output()
        .unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[test]
fn lists_may_be_arrays_and_tags_a_table() {
    let dir = tempfile::tempdir().unwrap();
    let file = r#"
        [node]
        data_dir = "/data"
        tags = { disk = "ssd", rack = 7 }
        [cluster]
        join = ["127.0.0.1:1", "127.0.0.1:2"]
    "#;
    let printed = print_config(dir.path(), file);
    assert_contains(&printed, r#"tags = "disk=ssd,rack=7""#);
    assert_contains(&printed, r#"join = "127.0.0.1:1,127.0.0.1:2""#);
    assert_contains(&print_config(dir.path(), "[cluster]\njoin = [1]"), "wrong type");
}

#[test]
fn tilde_expands_unless_literal_path_exists() {
    let dir = tempfile::tempdir().unwrap();
    let file = "[node]\ndata_dir = \"~/data\"";
    assert_contains(&print_config(dir.path(), file), r#"data_dir = "/home/anna/data""#);
    std::fs::create_dir_all(dir.path().join("~/data")).unwrap();
    let printed = print_config(dir.path(), file);
    assert_contains(&printed, r#"data_dir = "~/data""#);
    assert_contains(&printed, "a directory named `~`");
}
