//! Runs the command of `consume --exec` for one message.

use std::io;
use std::process::{ExitStatus, Stdio};

use rustix::process::Signal;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::client::StoredMessage;
use crate::signals::signal_group;

/// A running command. Dropping it kills the command and every process that it has started.
struct Job(Child);

impl Drop for Job {
    fn drop(&mut self) {
        // The child leads the process group and has not been reaped, so the group ID cannot have been reused.
        signal_group(self.0.id(), Signal::KILL);
    }
}

/// Runs a shell command for one message, in a new POSIX session.
///
/// The new session keeps the terminal's Ctrl-C from interrupting the command. A background process group would do that
/// too, but a command that prompts on `/dev/tty` would then be suspended and never finish its message. Without a
/// controlling terminal, such a command fails instead.
#[allow(unsafe_code)]
pub(super) async fn run(command: &str, message: &StoredMessage, attempt: u32) -> io::Result<ExitStatus> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .env("MAINSTEM_SUBJECT", &message.subject)
        .env("MAINSTEM_SHARD", message.shard.to_string())
        .env("MAINSTEM_SEQUENCE", message.sequence.to_string())
        .env("MAINSTEM_ATTEMPT", attempt.to_string())
        .stdin(Stdio::piped());
    // SAFETY: `setsid` is async-signal-safe, and the closure does not allocate.
    unsafe {
        shell.pre_exec(|| Ok(rustix::process::setsid().map(drop)?));
    }
    let mut job = Job(shell.spawn()?);
    if let Some(mut input) = job.0.stdin.take() {
        // Ignore write errors, because a command need not read its input.
        let _ = input.write_all(&message.payload).await;
    }
    job.0.wait().await
}
