//! Test harness that runs real `mainstem` processes.
//!
//! [`Node`] and [`Cluster`] start servers on private ports and directories, and can kill, pause, power-fail and restart
//! them. [`Api`] uses only the generated gRPC code, so the server is not checked by its own client. [`History`] records
//! what was published and verifies what is stored.

pub mod access;
pub mod api;
pub mod batch;
pub mod bucket;
pub mod cli;
pub mod cluster;
pub mod copies;
pub mod crowd;
pub mod damage;
pub mod faults;
pub mod history;
pub mod http;
pub mod kafka;
pub mod load;
pub mod messages;
pub mod net;
pub mod node;
pub mod ports;
pub mod retained;
pub mod tokens;
pub mod traffic;

pub use api::{Api, Failure};
pub use cli::cli;
pub use cluster::Cluster;
pub use crowd::Crowd;
pub use history::History;
pub use load::{Load, Producer, Unary};
pub use node::{Node, Options};

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

/// Default timeout for any step of a test. It is generous because the machine may be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the `mainstem` binary that Cargo built with the running test. `MAINSTEM_BIN` overrides it.
pub fn binary() -> PathBuf {
    std::env::var_os("MAINSTEM_BIN")
        .or_else(|| std::env::var_os("CARGO_BIN_EXE_mainstem"))
        .expect("run this test with `cargo test` or `make test`, or set MAINSTEM_BIN")
        .into()
}

/// Reads a number from an environment variable, or returns the default.
pub fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(default)
}

const DEFAULT_SEED: u64 = 1;

/// Returns the seed for a randomized test, which is fixed unless `SEED` is set. Prints it so that a failure can be
/// reproduced.
pub fn seed(test: &str) -> u64 {
    let seed = setting("SEED", DEFAULT_SEED);
    println!("{test}: SEED={seed}");
    seed
}

/// Returns a generator that derives from the seed. Each call returns a different one.
pub fn rng() -> StdRng {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    StdRng::seed_from_u64(setting("SEED", DEFAULT_SEED) ^ (CALLS.fetch_add(1, Ordering::Relaxed) << 32))
}

/// Returns an incompressible payload.
pub fn random_bytes(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rng().fill_bytes(&mut bytes);
    bytes
}

/// Reports that a test cannot run on this machine. Fails the test if `MAINSTEM_REQUIRE_TOOLS` is 1.
pub fn skip(reason: &str) {
    assert!(setting("MAINSTEM_REQUIRE_TOOLS", 0) != 1, "{reason}");
    // `cargo test` would capture `eprintln!`. The current line may already hold the name of the test.
    let line = format!("\nSKIPPED: {reason}\n");
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Polls until `condition` holds. Panics with `what` after [`TIMEOUT`].
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = tokio::time::Instant::now();
    loop {
        let poll_start = tokio::time::Instant::now();
        if condition().await {
            return;
        }
        let waited = start.elapsed();
        assert!(waited < TIMEOUT, "timed out after {TIMEOUT:?} waiting until: {what}");
        tokio::time::sleep(poll_interval(waited, poll_start.elapsed())).await;
    }
}

/// Returns the pause after a poll that took `cost`. Without a longer pause, polls that run a command or fetch the
/// metrics would occupy a core for the whole wait. Cheap polls and those of the first second stay frequent, so that
/// they observe brief states.
fn poll_interval(waited: Duration, cost: Duration) -> Duration {
    let allowed = waited.saturating_sub(Duration::from_secs(1)) / 10;
    allowed
        .min(4 * cost)
        .clamp(Duration::from_millis(5), Duration::from_millis(200))
}

/// Returns how long to wait for another message: [`TIMEOUT`] until all expected messages have arrived, and then briefly,
/// to detect surplus ones.
pub fn receive_timeout(received: usize, expected: usize) -> Duration {
    if received < expected {
        TIMEOUT
    } else {
        Duration::from_secs(1)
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
