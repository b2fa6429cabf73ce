//! Runs the command-line client.

use std::path::Path;
use std::process::{Command, Stdio};

/// Builds a `mainstem` command from the space-separated arguments in `line`. `server` is a comma-separated list of
/// addresses. The command uses only the settings in the `config` directory and has no standard input.
pub fn cli(server: &str, config: impl AsRef<Path>, line: &str) -> Command {
    let mut command = Command::new(crate::binary());
    command
        .args(line.split(' '))
        .env("MAINSTEM_SERVER", server)
        .env_remove("MAINSTEM_CONTEXT")
        .env_remove("MAINSTEM_KEY")
        .env_remove("MAINSTEM_KEY_FILE")
        .env_remove("MAINSTEM_CLIENT_TOKEN_FILE")
        .env("XDG_CONFIG_HOME", config.as_ref())
        .stdin(Stdio::null());
    command
}
