//! `mainstem lock`.

use std::io::IsTerminal as _;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use tokio::process::{Child, Command};

use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::signals::{Ask, Signals};
use super::units;
use crate::client::{BucketSettings, Client, Lock};

/// The most replicas of a bucket that is created on the way.
const REPLICAS_MAX: u32 = 3;
const LEASE_MIN: Duration = Duration::from_secs(1);
/// Exit codes of a shell for a program that cannot be run, or is not there.
const CANNOT_RUN: u8 = 126;
const NOT_THERE: u8 = 127;

/// Run a command on one machine at a time
///
/// The lock is free again when the command has ended, or when its machine was cut off or dead for as long as the lease. If the lease cannot be
/// renewed, the command is ended before another machine gets the lock, with all that it has started. But if this program is killed with -9, the
/// command goes on: let it check MAINSTEM_LOCK_TOKEN where that would do harm.
///
/// Ends with the exit code of the command; with 5 if another machine has the lock.
#[derive(Debug, Args)]
pub struct LockArgs {
    /// The lock's name, e.g. `nightly.report`
    name: String,
    /// The command, with its arguments. Its environment has MAINSTEM_LOCK_TOKEN, a number that is higher each time
    #[arg(last = true, required = true)]
    command: Vec<String>,
    /// The bucket that has the lock; it is created if it is not there
    #[arg(long, default_value = "locks")]
    bucket: String,
    /// Another machine gets the lock when it was not renewed for this time
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = units::duration)]
    lease: Duration,
    /// SIGTERM and Ctrl-C are passed on to the command as SIGTERM; after this time it is killed
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = units::duration)]
    grace: Duration,
    /// How long to wait for the lock; 0s: do not wait [default: until it is free]
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    connect: Connect,
}

/// Sends a signal to a command and all that it has started.
fn signal(group: Option<u32>, signal: libc::c_int) {
    if let Some(group) = group.and_then(|pid| libc::pid_t::try_from(pid).ok()) {
        // SAFETY: plain system call, for a group that this program has made.
        #[allow(unsafe_code)]
        unsafe {
            libc::kill(-group, signal);
        }
    }
}

async fn end(child: &mut Child, grace: Duration) -> Result<(), Failure> {
    let group = child.id();
    signal(group, libc::SIGTERM);
    let ended = tokio::time::timeout(grace, child.wait()).await;
    signal(group, libc::SIGKILL);
    if ended.is_err() {
        child.wait().await?;
    }
    Ok(())
}

impl LockArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        if self.lease < LEASE_MIN {
            return Err(Failure::usage(format!("--lease is at least {LEASE_MIN:?}")));
        }
        let client = self.connect.client(globals)?;
        let mut signals = Signals::watch()?;
        let lock = tokio::select! {
            lock = self.take(&client) => lock?,
            ask = signals.next() => return Err(ended_by(ask)),
        };
        let Some(lock) = lock else {
            return Err(Failure::new(
                Exit::Expectation,
                format!("another client has lock {}", self.name),
            ));
        };
        let [program, arguments @ ..] = self.command.as_slice() else {
            return Err(Failure::usage("a command is missing"));
        };
        let child = Command::new(program)
            .args(arguments)
            .env("MAINSTEM_LOCK_TOKEN", lock.token().to_string())
            .process_group(0)
            // Only the group in the foreground may read from a terminal.
            .stdin(match std::io::stdin().is_terminal() {
                true => Stdio::null(),
                false => Stdio::inherit(),
            })
            .kill_on_drop(true)
            .spawn();
        let mut child = match child {
            Ok(child) => child,
            Err(error) => {
                lock.release().await?;
                let code = match error.kind() == std::io::ErrorKind::NotFound {
                    true => NOT_THERE,
                    false => CANNOT_RUN,
                };
                let failure = Failure::new(Exit::Failed, format!("{program} cannot be started: {error}"));
                return Err(failure.with_code(code));
            }
        };
        let status = tokio::select! {
            status = child.wait() => status?,
            () = lock.lost() => {
                end(&mut child, self.grace.min(self.lease / 4)).await?;
                let message = format!("lock {} could not be kept, so the command was ended", self.name);
                return Err(Failure::new(Exit::Unavailable, message));
            }
            ask = signals.next() => {
                end(&mut child, self.grace).await?;
                lock.release().await?;
                return Err(ended_by(ask));
            }
        };
        lock.release().await?;
        match status.success() {
            true => Ok(()),
            false => Err(Failure::new(Exit::Failed, format!("the command ended with {status}")).with_code_of(status)),
        }
    }

    /// Waits for the lock, and creates its bucket if there is none.
    async fn take(&self, client: &Client) -> Result<Option<Lock>, Failure> {
        if !client.buckets().await?.contains(&self.bucket) {
            let nodes = u32::try_from(client.nodes(false).await?.len()).unwrap_or(REPLICAS_MAX);
            let settings = BucketSettings {
                replicas: nodes.clamp(1, REPLICAS_MAX),
                ..BucketSettings::default()
            };
            client.create_bucket(&self.bucket, settings).await?;
        }
        let bucket = client.bucket(&self.bucket);
        Ok(match self.wait {
            None => Some(bucket.lock(&self.name, self.lease).await?),
            Some(wait) => bucket.try_lock(&self.name, self.lease, wait).await?,
        })
    }
}

fn ended_by(ask: Ask) -> Failure {
    match ask {
        Ask::Interrupt => Failure::new(Exit::Interrupted, "interrupted"),
        Ask::Terminate => Failure::new(Exit::Terminated, "ended by SIGTERM"),
    }
}
