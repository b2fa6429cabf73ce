//! Test harness that runs real `mainstem` processes.
//!
//! [`Node`] and [`Cluster`] start servers on private ports and directories, and can kill, pause, power-fail and restart
//! them. [`Api`] uses only the generated gRPC code, so the server is not checked by its own client. [`History`] records
//! what was published and verifies what is stored.

pub mod access;
pub mod api;
pub mod batch;
pub mod cli;
pub mod cluster;
pub mod copies;
pub mod crowd;
pub mod damage;
pub mod faults;
pub mod history;
pub mod load;
pub mod messages;
pub mod net;
pub mod node;
pub mod retained;
pub mod traffic;

pub use api::{Api, Failure};
pub use cli::cli;
pub use cluster::Cluster;
pub use crowd::Crowd;
pub use history::History;
pub use load::{Load, Producer, Unary};
pub use node::{Node, Options};

use std::path::{Path, PathBuf};
use std::time::Duration;

/// Default timeout for any step of a test. It is generous because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the `mainstem` binary that Cargo built with the running test.
pub fn binary() -> PathBuf {
    // Test executables are in `<profile>/deps`, and binaries in `<profile>`.
    let test = std::env::current_exe().unwrap();
    test.parent().unwrap().with_file_name("mainstem")
}

/// Reads a number from an environment variable, or returns the default.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(default)
}

/// Returns the seed for a randomized test, from `SEED` or the current time. Prints it so that a failure can be
/// reproduced.
pub fn seed(test: &str) -> u64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    let seed = setting("SEED", now.as_micros() as u64 % 1_000_000_000);
    println!("{test}: SEED={seed}");
    seed
}

/// Polls until `condition` holds. Panics with `what` after [`TIMEOUT`].
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out after {TIMEOUT:?} waiting until: {what}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Lists all regular files below a directory, sorted.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![dir.to_path_buf()];
    while let Some(dir) = todo.pop() {
        for entry in std::fs::read_dir(&dir).unwrap().flatten() {
            let path = entry.path();
            if entry.file_type().unwrap().is_dir() {
                todo.push(path);
            } else {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Copies a directory recursively.
pub fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}
