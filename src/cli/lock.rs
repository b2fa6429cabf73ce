//! `mainstem lock`.

use std::io::{IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use clap::Args;
use rustix::process::Signal;
use tokio::process::{Child, Command};

use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::signals::signal_group;
use super::signals::{Signals, StopSignal};
use super::{output, units};
use crate::client::{Bucket, BucketSettings, Client, ClientError, Lock, RetryClass};

pub(crate) const DEFAULT_LOCK_BUCKET: &str = "locks";
const LEASE_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Shell exit codes for a program that is not executable (126) or not found (127).
const EXIT_NOT_EXECUTABLE: u8 = 126;
const EXIT_NOT_FOUND: u8 = 127;

/// Run a command while holding a distributed lock
///
/// The lock is released when the command exits, or when its lease expires because the machine is down or unreachable.
/// If the lease cannot be renewed, the command and its child processes are stopped before another client can acquire
/// the lock. They are also killed if `mainstem lock` itself is killed. A paused process can outlive its lease, so
/// use MAINSTEM_LOCK_TOKEN as a fencing token where that could do harm.
///
/// Exits with the command's exit code, or with 5 if another client holds the lock.
#[derive(Debug, Args)]
pub struct LockArgs {
    /// Lock name, e.g. `nightly.report`
    name: String,
    /// Command and its arguments. It receives MAINSTEM_LOCK_TOKEN, a fencing token that increases with each acquisition
    #[arg(last = true, required = true)]
    command: Vec<String>,
    /// Bucket that stores the lock; created if it does not exist
    #[arg(long, default_value = DEFAULT_LOCK_BUCKET)]
    bucket: String,
    /// Release the lock if it is not renewed within this time
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = units::duration)]
    lease: Duration,
    /// Time between forwarding SIGTERM or Ctrl-C to the command (as SIGTERM) and killing it
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = units::duration)]
    grace: Duration,
    /// Maximum time to wait for the lock; 0s does not wait [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    connect: Connect,
}

/// A process that kills the command's process group if this process dies, which closes the pipe between them. Dropping
/// the watchdog disarms it.
struct Watchdog(std::process::Child);

impl Watchdog {
    const SCRIPT: &str = r#"trap '' HUP INT TERM; read group || exit; read _; kill -s KILL -- "-$group""#;

    fn start() -> std::io::Result<Self> {
        std::process::Command::new("/bin/sh")
            .args(["-c", Self::SCRIPT])
            // The watchdog must survive a signal to this process's group.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Self)
    }

    fn arm(mut self, command: &Child) -> std::io::Result<Self> {
        if let (Some(pipe), Some(group)) = (&mut self.0.stdin, command.id()) {
            writeln!(pipe, "{group}")?;
        }
        Ok(self)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        if self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

/// Makes the kernel kill the command if this process dies, even before the watchdog is armed.
#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
fn kill_with_parent(command: &mut Command) -> &mut Command {
    let parent = rustix::process::getpid();
    // SAFETY: the closure only makes two system calls, which are async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before that call took effect.
            if rustix::process::getppid() != Some(parent) {
                return Err(rustix::io::Errno::SRCH.into());
            }
            Ok(())
        })
    }
}

/// Other systems have no parent-death signal, and rely on the watchdog alone.
#[cfg(not(target_os = "linux"))]
fn kill_with_parent(command: &mut Command) -> &mut Command {
    command
}

async fn terminate(child: &mut Child, grace: Duration) -> Result<(), Failure> {
    let group = child.id();
    signal_group(group, Signal::TERM);
    let ended = tokio::time::timeout(grace, child.wait()).await;
    signal_group(group, Signal::KILL);
    if ended.is_err() {
        child.wait().await?;
    }
    Ok(())
}

impl LockArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        if self.lease < LEASE_MIN {
            return Err(Failure::usage(format!("--lease must be at least {LEASE_MIN:?}")));
        }
        let client = self.connect.client(globals)?;
        let mut signals = Signals::watch()?;
        let lock = tokio::select! {
            lock = self.acquire(&client) => lock?,
            ask = signals.next() => return Err(signal_failure(ask)),
        };
        let Some(lock) = lock else {
            return Err(Failure::new(
                Exit::Expectation,
                format!("another client holds lock {}", self.name),
            ));
        };
        let [program, arguments @ ..] = self.command.as_slice() else {
            return Err(Failure::usage("no command was given"));
        };
        let watchdog = Watchdog::start();
        let child = kill_with_parent(&mut Command::new(program))
            .args(arguments)
            .env("MAINSTEM_LOCK_TOKEN", lock.token().to_string())
            .process_group(0)
            // Only the foreground process group may read from a terminal.
            .stdin(if std::io::stdin().is_terminal() {
                Stdio::null()
            } else {
                Stdio::inherit()
            })
            .kill_on_drop(true)
            .spawn();
        let mut child = match child {
            Ok(child) => child,
            Err(error) => {
                self.release(lock).await;
                let code = if error.kind() == std::io::ErrorKind::NotFound {
                    EXIT_NOT_FOUND
                } else {
                    EXIT_NOT_EXECUTABLE
                };
                let failure = Failure::new(Exit::Failed, format!("cannot start {program}: {error}"));
                return Err(failure.with_code(code));
            }
        };
        let watchdog = watchdog.and_then(|watchdog| watchdog.arm(&child));
        if let Err(error) = &watchdog {
            output::warning(format!(
                "cannot run /bin/sh ({error}), so the command's child processes keep running if this process is killed"
            ));
        }
        let status = tokio::select! {
            status = child.wait() => status?,
            () = lock.lost() => {
                terminate(&mut child, self.grace.min(lock.lease() / 4)).await?;
                let message = format!("lost lock {}, so the command was stopped", self.name);
                return Err(match lock.renewal_error() {
                    Some(error) if error.is_access_denied() => Failure::new(Exit::Denied, format!("{message}: {error}")),
                    Some(error) => Failure::new(Exit::Unavailable, format!("{message}: {error}")),
                    None => Failure::new(Exit::Unavailable, format!("{message}: its lease was not renewed in time")),
                });
            }
            ask = signals.next() => {
                terminate(&mut child, self.grace).await?;
                self.release(lock).await;
                return Err(signal_failure(ask));
            }
        };
        drop(watchdog);
        self.release(lock).await;
        if status.success() {
            Ok(())
        } else {
            Err(Failure::new(Exit::Failed, format!("the command failed with {status}")).with_code_of(status))
        }
    }

    /// Acquires the lock, first creating its bucket if necessary. Returns `None` if `--wait` elapses.
    async fn acquire(&self, client: &Client) -> Result<Option<Lock>, Failure> {
        let mut creation_denial = None;
        if !client.buckets().await?.contains(&self.bucket) {
            match client.create_bucket(&self.bucket, BucketSettings::default()).await {
                // The bucket may exist but be hidden from this user, who then needs other grants than `manage`.
                Err(error) if error.is_access_denied() => creation_denial = Some(error),
                created => created?,
            }
        }
        let lock = self.wait_for_lock(&client.bucket(&self.bucket)).await;
        lock.map_err(|error| match creation_denial {
            Some(denial) if error.is_not_found() => {
                Failure::from(denial).context(format!("bucket {} does not exist", self.bucket))
            }
            Some(_) | None => error.into(),
        })
    }

    /// Waits for the lock, also while the servers are unavailable.
    async fn wait_for_lock(&self, bucket: &Bucket) -> Result<Option<Lock>, ClientError> {
        let started = Instant::now();
        let left = || self.wait.map(|wait| wait.saturating_sub(started.elapsed()));
        let mut has_warned = false;
        loop {
            let lock = match left() {
                None => bucket.lock(&self.name, self.lease).await.map(Some),
                Some(left) => bucket.try_lock(&self.name, self.lease, left).await,
            };
            match lock {
                Err(error) if error.retry != RetryClass::CannotWork && left().is_none_or(|left| left > RETRY_DELAY) => {
                    if !std::mem::replace(&mut has_warned, true) {
                        output::warning(format_args!("{error}; still waiting for the lock"));
                    }
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                lock => return lock,
            }
        }
    }

    /// Releases the lock. A failure must not change the exit code, because a scheduler would repeat a finished job.
    async fn release(&self, lock: Lock) {
        if let Err(error) = lock.release().await {
            output::warning(format_args!(
                "cannot release lock {}, so it ends with its lease: {error}",
                self.name
            ));
        }
    }
}

fn signal_failure(ask: StopSignal) -> Failure {
    match ask {
        StopSignal::Interrupt => Failure::new(Exit::Interrupted, "interrupted"),
        StopSignal::Terminate => Failure::new(Exit::Terminated, "stopped by SIGTERM"),
    }
}
