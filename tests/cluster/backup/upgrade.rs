//! The latest release's binary leaves an encrypted location unchanged.

use std::process::Command;

use super::encryption::{RUN, contents, prepare};
use super::{Shell, start_node};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a released binary: make test-upgrade"]
async fn released_binary_neither_prunes_nor_extends_an_encrypted_backup() {
    let released = std::env::var_os("MAINSTEM_RELEASED").expect("MAINSTEM_RELEASED names a released binary");
    let released = std::fs::canonicalize(released).unwrap();
    let node = start_node().await;
    let shell = Shell::new(&node);
    prepare(&shell);
    let run = shell.json(RUN);
    let before = contents(&shell);
    let named = format!("prune --from vault --yes --run {}", run["run"].as_str().unwrap());
    for (line, cause) in [
        ("prune --from vault --yes --keep-last 0", "backup format 4"),
        ("prune --from vault --yes --keep 30days", "backup format 4"),
        (named.as_str(), "no run in"),
        ("run nightly --to vault", "backup format 4"),
    ] {
        let current = shell.command(&format!("backup {line}"));
        let mut command = Command::new(&released);
        command.args(current.get_args()).current_dir(shell.home.path());
        command.envs(current.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let output = command.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains(cause), "{line}: {error}");
        assert!(contents(&shell) == before, "{line}");
    }
}
