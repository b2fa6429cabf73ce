//! The ordered log of a simulation's events. The same seed produces the same trace.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hasher as _};

use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

/// Prints the nodes' log messages to standard error, with simulated times, if `LOG` holds a filter.
pub fn print_server_logs() {
    let Ok(filter) = std::env::var("LOG") else { return };
    // `EnvFilter` creates hash maps, which would change the seeds of the nodes' hash maps and therefore the trace.
    let filter: Targets = filter.parse().expect("LOG is a filter such as mainstem=debug");
    let output = tracing_subscriber::fmt::layer()
        .with_timer(tracing_subscriber::fmt::time::uptime())
        .with_ansi(false)
        .with_writer(std::io::stderr);
    let filter = filter.with_target("simulation", tracing::Level::INFO);
    tracing_subscriber::registry().with(output).with(filter).init();
}

/// Returns a digest of a trace. Digests are comparable only between runs of the same binary.
pub fn digest(trace: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(trace.as_bytes());
    hasher.finish()
}

#[derive(Debug, Default)]
pub struct Trace {
    text: String,
    /// Whether events are also printed to standard error as they happen.
    pub loud: bool,
    /// Whether every scheduling step and network segment is traced too.
    pub deep: bool,
}

impl Trace {
    pub fn note(&mut self, now_ns: u64, what: std::fmt::Arguments<'_>) {
        let from = self.text.len();
        // Writing to a string cannot fail.
        let _ = writeln!(
            self.text,
            "{}.{:06} {what}",
            now_ns / 1_000_000_000,
            now_ns / 1_000 % 1_000_000
        );
        if self.loud {
            eprint!("{}", &self.text[from..]);
        }
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}
