//! Checks that `docs/reference/cli.md` matches the binary, and tests commands that need no server. `UPDATE_DOCS=1 cargo
//! test --workspace --test conventions cli_reference` regenerates the page.

use std::collections::BTreeSet;
use std::process::Command;

use super::documented_names::command_tree;

fn reference() -> String {
    let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .arg("help-markdown")
        .output()
        .unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

#[test]
fn cli_reference_is_up_to_date() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(page, reference()).unwrap();
    }
    let written = std::fs::read_to_string(page).unwrap_or_default();
    for (at, (written, generated)) in (1..).zip(written.lines().zip(reference().lines())) {
        assert_eq!(
            written, generated,
            "line {at} differs; regenerate the page with `UPDATE_DOCS=1 cargo test --workspace --test conventions \
             cli_reference`"
        );
    }
    assert_eq!(
        written.len(),
        reference().len(),
        "the lengths differ; regenerate the page with UPDATE_DOCS=1"
    );
}

/// Returns the paths of the visible commands that have no subcommands, such as `stream create`.
fn leaf_commands(parent: &clap::Command) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for command in parent.get_subcommands() {
        let name = command.get_name();
        if command.is_hide_set() || name == "help" {
            continue;
        }
        let below = leaf_commands(command);
        if below.is_empty() {
            paths.insert(name.to_owned());
        }
        paths.extend(below.iter().map(|path| format!("{name} {path}")));
    }
    paths
}

/// `tests/external/commands/test_no_quorum.py` takes its list of commands from the index.
#[test]
fn index_lists_every_command() {
    let page = reference();
    let listed: BTreeSet<String> = page
        .lines()
        .filter_map(|line| line.strip_prefix("- `")?.split_once("`: "))
        .map(|(path, _)| path.to_owned())
        .collect();
    assert!(listed.contains("consumer dlq replay"));
    assert_eq!(listed, leaf_commands(&command_tree()));
}

#[test]
fn completions_are_generated_for_each_shell() {
    for shell in ["bash", "zsh", "fish"] {
        let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
            .args(["completions", shell])
            .output()
            .unwrap();
        assert!(out.status.success());
        assert!(String::from_utf8(out.stdout).unwrap().contains("purge"), "{shell}");
    }
}

#[test]
fn man_pages_cover_the_visible_commands() {
    let dir = tempfile::tempdir().unwrap();
    let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .arg("help-man")
        .arg(dir.path().join("man1"))
        .env("SOURCE_DATE_EPOCH", "86400")
        .output()
        .unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
    let page = |name: &str| std::fs::read_to_string(dir.path().join(format!("man1/{name}.1")));
    for name in ["mainstem", "mainstem-server", "mainstem-shard-leader-step-down"] {
        let title = format!(".TH {} 1 1970-01-02", name.to_uppercase());
        assert!(page(name).unwrap().contains(&title), "{name}");
    }
    for path in leaf_commands(&command_tree()) {
        assert!(page(&format!("mainstem-{}", path.replace(' ', "-"))).is_ok(), "{path}");
    }
    assert!(page("mainstem-user-create").unwrap().contains(r"\-\-key\-file"));
    assert!(page("mainstem-help-man").is_err() && page("mainstem-help").is_err());
}

/// Invalid arguments are rejected before any request is sent.
#[test]
fn invalid_arguments_exit_with_2() {
    for line in [
        "stream",
        "stream create",
        "stream create x --max-age never",
        "stream create x --partition-by nothing",
        "stream edit x",
        "stream get x",
        "stream view x --count 0",
        "pub x --delimiter \\q",
        "pub x --codec gzip",
        "pub x y --header nothing",
        "sub x --from yesterday",
        "sub x --raw --jsonl",
        "bench pub --size 3",
        "bench pub --count 0",
        "bench pub --subjects 4000000000",
        "context add ../x --server a:1",
        "info --server nowhere",
        "nonsense",
    ] {
        let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
            .args(line.split(' '))
            .env_remove("MAINSTEM_SERVER")
            .env_remove("MAINSTEM_CONTEXT")
            .env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"))
            .output()
            .unwrap();
        assert_eq!(
            out.status.code(),
            Some(2),
            "{line}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
        assert!(out.stdout.is_empty() && !out.stderr.is_empty(), "{line}");
    }
}

/// Uses a port that has no listener.
#[test]
fn unreachable_server_exits_with_4_and_a_hint() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    drop(listener);
    for line in [
        "info",
        "stream ls",
        "stream info x",
        "pub x y",
        "sub x",
        "bench sub --stream x",
    ] {
        let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
            .args(line.split(' '))
            .args(["--server", &address])
            .env_remove("MAINSTEM_CONTEXT")
            .env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"))
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&out.stderr);
        assert_eq!(out.status.code(), Some(4), "{line}: {stderr}");
        assert!(
            stderr.contains(&address) && stderr.contains("mainstem dev"),
            "{line}: {stderr}"
        );
        assert!(stderr.contains("nothing was changed"), "{line}: {stderr}");
    }

    // The user of a context already has a cluster.
    let home = tempfile::tempdir().unwrap();
    let contexts = home.path().join("mainstem/contexts");
    std::fs::create_dir_all(&contexts).unwrap();
    std::fs::write(contexts.join("prod.toml"), format!("servers = [{address:?}]")).unwrap();
    let out = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args(["stream", "ls", "--context", "prod"])
        .env("XDG_CONFIG_HOME", home.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert_eq!(out.status.code(), Some(4), "{stderr}");
    assert!(
        stderr.contains(&address) && !stderr.contains("mainstem dev"),
        "{stderr}"
    );
}
