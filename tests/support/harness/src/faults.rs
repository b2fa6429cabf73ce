//! Locates the fault injection library and sends commands to it.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Returns the path of the library, which Cargo builds as a dependency of the tests. `MAINSTEM_FAULTS_LIB` overrides it.
pub fn library() -> PathBuf {
    let built = || std::env::current_exe().unwrap().with_file_name("libmainstem_faults.so");
    let path = std::env::var_os("MAINSTEM_FAULTS_LIB").map_or_else(built, PathBuf::from);
    // The dynamic loader would ignore a missing library.
    assert!(path.exists(), "{} does not exist", path.display());
    path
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
