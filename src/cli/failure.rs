//! Exit codes, and errors that say what was wrong, whether the operation may have happened, and what to do next.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitCode;

use crate::client::{ClientError, RetryClass, reason};

/// The exit code of a command that did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// An error.
    Failed = 1,
    /// Wrong usage.
    Usage = 2,
    /// There is no such stream, message or context.
    NotFound = 3,
    /// No server answered, or it cannot serve at present.
    Unavailable = 4,
    /// A condition (`--expect-…`) did not hold.
    Expectation = 5,
    /// The cluster is not healthy, or an operation needs the operator's help.
    Unhealthy = 10,
    /// Ended by SIGINT, in the convention of shells.
    Interrupted = 130,
    /// Ended by SIGTERM.
    Terminated = 143,
}

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    /// The process's exit code.
    pub exit: Exit,
    /// What was wrong.
    pub message: String,
    /// Whether the operation may have happened; empty if that is clear.
    pub outcome: Cow<'static, str>,
    /// What to do next.
    pub hint: Option<String>,
    /// The exit code of a command that was run, in place of `exit`.
    code: Option<u8>,
    /// The reader of the output has closed it: the error is not printed.
    quiet: bool,
}

impl Failure {
    /// A failure without further details.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Failure {
            exit,
            message: message.into(),
            outcome: Cow::Borrowed(""),
            hint: None,
            code: None,
            quiet: false,
        }
    }

    /// Ends with this exit code.
    pub fn with_code(mut self, code: u8) -> Self {
        self.code = Some(code);
        self
    }

    /// Ends with the exit code of a command that was run; if a signal has ended it, as shells do.
    pub fn with_code_of(mut self, status: std::process::ExitStatus) -> Self {
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        self.code = code.and_then(|code| u8::try_from(code).ok());
        self
    }

    /// Wrong usage.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Whether something that was named does not exist.
    pub fn is_not_found(&self) -> bool {
        self.exit == Exit::NotFound
    }

    /// Adds advice.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Adds a prefix to the message.
    pub fn context(mut self, what: impl std::fmt::Display) -> Self {
        self.message = format!("{what}: {}", self.message);
        self
    }

    /// Prints the failure, and returns the exit code.
    pub fn report(self) -> ExitCode {
        if self.quiet {
            return ExitCode::SUCCESS;
        }
        let mut err = io::stderr().lock();
        // If the standard error is closed, too, nothing can be done.
        let _ = writeln!(err, "error: {}", self.message);
        if !self.outcome.is_empty() {
            let _ = writeln!(err, "  outcome: {}", self.outcome);
        }
        if let Some(hint) = &self.hint {
            let _ = writeln!(err, "  next: {hint}");
        }
        ExitCode::from(self.code.unwrap_or(self.exit as u8))
    }
}

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        let exit = if e.is_expectation_failed() {
            Exit::Expectation
        } else if e.is_not_found() || e.reason == "NOT_RETAINED" {
            Exit::NotFound
        } else if e.is_unavailable() || e.code == tonic::Code::ResourceExhausted {
            Exit::Unavailable
        } else if e.code == tonic::Code::InvalidArgument {
            Exit::Usage
        } else {
            Exit::Failed
        };
        let outcome = match e.retry {
            _ if wants_tls(&e) => "nothing was changed",
            RetryClass::DidNotHappen => "nothing was changed",
            RetryClass::MayHaveHappened => "it may have happened; this is not known",
            RetryClass::CannotWork => "nothing was changed",
        };
        Failure {
            exit,
            outcome: outcome.into(),
            hint: hint(&e),
            message: e.to_string(),
            code: None,
            quiet: false,
        }
    }
}

/// Whether a client without TLS has reached a server with TLS. The server says so in its answer; older ones sent an
/// alert that looks like a frame of more than a megabyte.
fn wants_tls(e: &ClientError) -> bool {
    e.message.contains("this port speaks TLS")
        || (e.reason == reason::CONNECTION_LOST && e.message.contains("frame with invalid size"))
}

fn hint(e: &ClientError) -> Option<String> {
    if wants_tls(e) {
        let advice = "the server seems to speak TLS: name the authorities that vouch for it with --tls-ca FILE, or the context that does \
                      with --context NAME";
        return Some(advice.to_owned());
    }
    if let Some(actual) = e.actual.filter(|_| e.is_expectation_failed()) {
        return Some(format!(
            "the last sequence is {actual}: look at what came since, then expect {actual}"
        ));
    }
    let advice = match e.reason.as_str() {
        "UNIMPLEMENTED" if e.message.is_empty() => {
            "the server does not know this request: the address is a peer or gateway port, or the server is too old"
        }
        reason::UNREACHABLE if e.message.contains("InvalidContentType") => {
            "a server is there, but it speaks no TLS: leave --tls-ca out, and use no context that has it"
        }
        reason::UNREACHABLE if e.message.contains("invalid peer certificate") => {
            "a server is there, but its certificate is not accepted: --tls-ca names the authorities that vouch for it, \
             --tls-server-name the name that it has"
        }
        reason::UNREACHABLE => {
            "start a server with `mainstem dev`, or name another with --server ADDRESS or `mainstem context use NAME`"
        }
        "STREAM_NOT_FOUND" => {
            "`mainstem stream ls --removed` lists the streams, also those that `mainstem stream undelete NAME` brings back; `mainstem \
             stream create NAME` makes a new one"
        }
        "NAME_TAKEN" => {
            "`mainstem stream info NAME` shows that one. A mirror has its origin's name, and a stream that comes back (`stream \
             undelete NAME --id STREAM_ID`) its former one, so neither can be beside it"
        }
        "STREAM_REMOVED" => {
            "until its grace period ends `mainstem stream undelete NAME` brings it back, unless another stream has its name"
        }
        "NO_STREAM_FOR_SUBJECT" | "SUBJECT_NOT_IN_STREAM" => {
            "`mainstem stream info NAME` shows the subjects of a stream, --subject says which a message has"
        }
        "NOT_RETAINED" | "NO_MESSAGE" | "DELETED" => {
            "`mainstem stream info NAME` shows the first and the next sequence of each shard"
        }
        "CONSUMER_NOT_FOUND" => "`mainstem consumer ls STREAM` lists the consumers of a stream",
        "CONSUMER_DIFFERS" => "`mainstem consumer edit` changes a consumer, another name makes another",
        "STREAM_DIFFERS" => {
            "`mainstem stream edit NAME` changes the settings that it has options for; for the others, create a stream with another name"
        }
        "SUBJECTS_OVERLAP" => {
            "publish to that stream, `mainstem stream info NAME` shows its subjects; or choose others for this one with --subject"
        }
        "MESSAGE_TOO_LARGE" => {
            "its subject, key, message id and headers count, too, and a few bytes for each; `mainstem stream edit NAME \
             --max-message-size SIZE` lets a stream take larger ones, up to 4 MiB"
        }
        "REVISION_MISMATCH" => "`mainstem stream info NAME` shows the revision it has now",
        reason::STREAM_FULL => {
            "make room with `mainstem stream purge`, or raise the limits with `mainstem stream edit`"
        }
        "NODE_NOT_FOUND" | "NO_REPLICA_THERE" => {
            "`mainstem cluster nodes` lists the nodes, `mainstem shard ls` what they hold"
        }
        "CLUSTER_NOT_FOUND" => "`mainstem gateway ls` lists the linked clusters",
        "CLUSTER_UNREACHABLE" => "`mainstem gateway report` shows the links, and why they are not up",
        "REMOTE_DENIED" => {
            "the other cluster's operators decide what this one may do there, with `mainstem gateway add`"
        }
        "NODE_HOLDS_REPLICAS" => "`mainstem node drain NODE` empties it first; --force removes it as it is",
        "WOULD_BREAK_QUORUM" => {
            "bring other nodes back first: `mainstem cluster health` shows what is missing; --accept-loss gives up what \
             cannot be kept"
        }
        "NOT_ENOUGH_NODES" => {
            "`mainstem cluster nodes` shows which nodes there are; add nodes, or ask for fewer replicas"
        }
        "GROUP_SHARED" => "--whole-group moves all of them",
        "LEADERLESS" | "NO_QUORUM" => "`mainstem cluster health` shows which nodes are missing",
        "HAND_OVER_FAILED" | "NODE_SILENT" => "`mainstem shard ls` shows who leads now and who could",
        "MESSAGE_IDS_FULL" => {
            "the stream accepts --duplicate-ids messages with an id per shard within each --duplicate-window: shorten the window \
             (`mainstem stream edit NAME --duplicate-window 30s`), or raise the limit (`--duplicate-ids 8000000`)"
        }
        "DISK_LOW" => "make room on the node's disk, or purge streams; reading goes on",
        reason::BAD_CONFIG | reason::BAD_MESSAGE => return None,
        _ if e.is_not_found() => "`mainstem stream ls` lists the streams",
        _ => match e.retry {
            RetryClass::DidNotHappen => "try again",
            RetryClass::MayHaveHappened => {
                "check before you repeat it; a publish that had a --msg-id can be repeated with the same one, nothing is stored twice then"
            }
            RetryClass::CannotWork => return None,
        },
    };
    Some(match (e.cluster(), &e.leader) {
        (Some(cluster), _) => format!("with `--cluster {cluster}` the command goes there"),
        (None, Some(leader)) => format!("{advice}; the node to ask is {leader}"),
        (None, None) => advice.to_owned(),
    })
}

impl From<io::Error> for Failure {
    fn from(e: io::Error) -> Self {
        let quiet = e.kind() == io::ErrorKind::BrokenPipe;
        Failure {
            quiet,
            ..Failure::new(Exit::Failed, e.to_string())
        }
    }
}
