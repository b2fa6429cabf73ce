//! The fallback context, for scripts that run `mainstem deploy` and then name no context.
//!
//! A script for release 0.2.0 expects to reach the first region. A script for 0.3.0 expects the default address, and so
//! does a user at a terminal. The two kinds of script differ only in whether they run a node at that address.

use std::fs::{self, File};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::{Context, config_dir, load_in, write};
use crate::client::DEFAULT_ADDRESS;
use crate::failure::Failure;
use crate::output;

const FILE: &str = "fallback-context";
/// Time for which a session's first command waits for a local node, which the script may have started in the background.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_BYTES_MAX: u64 = 1_024;
/// Positions in `/proc/PID/stat`, counted from the field after the command's name.
const STAT_START_TIME: usize = 19;
const STAT_IGNORED_SIGNALS: usize = 30;

/// The process that leads a job or a session. The commands of a script share one job, but a shell starts a new job for
/// each typed command.
#[derive(PartialEq, Serialize, Deserialize)]
struct Leader {
    id: libc::pid_t,
    /// Distinguishes processes with the same ID, for example in two containers. `None` if it is unknown.
    start_time: Option<u64>,
    /// An interactive shell ignores SIGTTOU, and a script does not. A script can become such a shell with `exec`.
    is_interactive: bool,
}

impl Leader {
    fn with_id(id: libc::pid_t) -> Self {
        let stat = fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        let fields = stat.rsplit(')').next().unwrap_or_default();
        let number = |index| fields.split_whitespace().nth(index)?.parse::<u64>().ok();
        let ignored = number(STAT_IGNORED_SIGNALS).unwrap_or(0);
        Self {
            id,
            start_time: number(STAT_START_TIME),
            is_interactive: ignored & (1 << (libc::SIGTTOU - 1)) != 0,
        }
    }

    /// Returns `None` if the process has no controlling terminal. Redirections do not affect the result.
    #[allow(unsafe_code)]
    fn of_job() -> Option<Self> {
        File::open("/dev/tty").ok()?;
        // SAFETY: the call only returns an attribute of this process.
        Some(Self::with_id(unsafe { libc::getpgrp() }))
    }

    #[allow(unsafe_code)]
    fn of_session() -> Self {
        // SAFETY: the call only returns an attribute of this process.
        Self::with_id(unsafe { libc::getsid(0) })
    }

    /// A typed command leads its own job, and a typed `$(…)` runs in that of the interactive shell.
    fn is_script(&self) -> bool {
        self.id as u32 != std::process::id() && self.start_time.is_some() && !self.is_interactive
    }
}

#[derive(Serialize, Deserialize)]
struct Fallback {
    context: String,
    /// The last session in which a command has waited for [`STARTUP_TIMEOUT`].
    waited_in: Option<Leader>,
    /// The job that ran `mainstem deploy`. The fallback applies only to commands with the same value.
    job: Option<Leader>,
}

impl Fallback {
    fn read(home: &Path) -> Option<Self> {
        toml::from_str(&fs::read_to_string(home.join(FILE)).ok()?).ok()
    }

    fn save(&self, home: &Path) -> Result<(), Failure> {
        write(
            &home.join(FILE),
            &toml::to_string(self).expect("a fallback serializes to TOML"),
        )
    }

    /// Returns whether the context replaces the default address. Errors are ignored, because the directory may be read-only.
    fn replaces_default(mut self, home: &Path) -> bool {
        let started = Instant::now();
        loop {
            match probe_local_node() {
                LocalNode::Absent => {}
                LocalNode::Unknown => return false,
                LocalNode::Running => {
                    // Later commands must not reach the deployment when the local node stops.
                    let _ = forget(home, &self.context);
                    return false;
                }
            }
            if self.waited_in == Some(Leader::of_session()) {
                output::warning(format!(
                    "using context {0}, which `mainstem deploy` saved; select it with `mainstem context use {0}`",
                    self.context
                ));
                return true;
            }
            std::thread::sleep(PROBE_INTERVAL);
            if started.elapsed() >= STARTUP_TIMEOUT {
                self.waited_in = Some(Leader::of_session());
                let _ = self.save(home);
            }
        }
    }
}

/// Whether a development node is at the default address. A deployed node requires TLS, and does not count.
#[derive(PartialEq)]
enum LocalNode {
    Absent,
    Running,
    /// A process listens there, but has not responded.
    Unknown,
}

fn probe_local_node() -> LocalNode {
    let probe = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect(DEFAULT_ADDRESS)?;
        socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
        socket.write_all(b"GET /healthz HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        socket.take(PROBE_BYTES_MAX).read_to_string(&mut response)?;
        Ok(response)
    };
    match probe() {
        Ok(response) if response.contains("this port speaks TLS") => LocalNode::Absent,
        Ok(response) if !response.is_empty() => LocalNode::Running,
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => LocalNode::Absent,
        Ok(_) | Err(_) => LocalNode::Unknown,
    }
}

fn is_fallback(home: &Path, name: &str) -> bool {
    Fallback::read(home).is_some_and(|fallback| fallback.context == name)
}

/// Makes a generated context the fallback if it is the first context, or renews it for another run of the script.
pub(super) fn record(home: &Path, name: &str, is_first: bool) -> Result<(), Failure> {
    let job = Leader::of_job();
    let is_typed = job.as_ref().is_some_and(|job| !job.is_script());
    if is_typed || !(is_first || is_fallback(home, name)) {
        return Ok(());
    }
    let fallback = Fallback {
        context: name.to_owned(),
        waited_in: None,
        job,
    };
    fallback.save(home)
}

/// Removes the fallback if it is this context.
pub(super) fn forget(home: &Path, name: &str) -> Result<(), Failure> {
    if is_fallback(home, name) { clear(home) } else { Ok(()) }
}

pub(super) fn clear(home: &Path) -> Result<(), Failure> {
    match fs::remove_file(home.join(FILE)) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

/// Returns the fallback context, if it applies to this command. `servers` are the command's explicit addresses.
pub(crate) fn load(servers: &[String]) -> Option<Context> {
    // All connections of one command must reach the same cluster.
    static REPLACES_DEFAULT: OnceLock<bool> = OnceLock::new();

    let home = config_dir().ok()?;
    let fallback = Fallback::read(&home).filter(|fallback| fallback.job == Leader::of_job())?;
    let context = load_in(&home, &fallback.context).ok()?;
    let applies = if servers.is_empty() {
        *REPLACES_DEFAULT.get_or_init(|| fallback.replaces_default(&home))
    } else {
        servers.iter().all(|server| {
            context.has_server(server) && (server != DEFAULT_ADDRESS || probe_local_node() == LocalNode::Absent)
        })
    };
    applies.then_some(context)
}
