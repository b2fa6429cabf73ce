//! Locates the fault injection library and sends commands to it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// Returns the path of the library. `make test` passes it in `MAINSTEM_FAULTS_LIB`; `cargo test` has no such variable.
pub fn library() -> &'static Path {
    static PATH: LazyLock<PathBuf> =
        LazyLock::new(|| std::env::var_os("MAINSTEM_FAULTS_LIB").map_or_else(build, PathBuf::from));
    // The dynamic loader would ignore a missing library.
    assert!(PATH.exists(), "{} does not exist", PATH.display());
    &PATH
}

/// Builds the library with the profile of the running test, and returns the path that Cargo reports.
fn build() -> PathBuf {
    let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
    let cargo = Command::new(env!("CARGO"))
        .args(["build", "--locked", "--package=mainstem-faults", "--profile", profile])
        .arg("--message-format=json-render-diagnostics")
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .unwrap();
    assert!(cargo.status.success(), "{}", String::from_utf8_lossy(&cargo.stderr));
    serde_json::Deserializer::from_slice(&cargo.stdout)
        .into_iter::<serde_json::Value>()
        .filter_map(|message| message.unwrap()["filenames"].as_array().cloned())
        .flatten()
        .filter_map(|file| file.as_str().map(PathBuf::from))
        .find(|file| file.ends_with("libmainstem_faults.so"))
        .expect("Cargo reports the library")
}

/// Sends a command to a server's fault library and returns the response, or `None` if the server died first. The
/// `mainstem-faults` crate documents the commands.
pub fn command(socket: &Path, line: &str) -> Option<Result<String, String>> {
    // Retry, because the process may have only just started.
    let begun = Instant::now();
    let mut stream = loop {
        match UnixStream::connect(socket) {
            Ok(stream) => break stream,
            Err(_) if begun.elapsed() > Duration::from_secs(5) => return None,
            Err(_) => std::thread::sleep(Duration::from_millis(2)),
        }
    };
    writeln!(stream, "{line}").ok()?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer).ok()?;
    let answer = answer.trim_end();
    match answer.split_once(' ').unwrap_or((answer, "")) {
        ("ok", text) => Some(Ok(text.to_string())),
        ("error", text) => Some(Err(text.to_string())),
        _ => None,
    }
}
