//! Exit codes and command errors. An error states the cause, whether the operation may have taken effect, and the next
//! step.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitCode;

use crate::api_key::redact;
use crate::client::{ClientError, RetryClass, TlsMismatch, reason};

/// The exit code of a command that did not succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Any error without a more specific code.
    Failed = 1,
    /// Invalid arguments.
    Usage = 2,
    /// The stream, message or context does not exist.
    NotFound = 3,
    /// No server responded, or the server cannot handle the request now.
    Unavailable = 4,
    /// An `--expect-…` condition failed.
    Expectation = 5,
    /// The server rejected the credential, or the user lacks a grant.
    Denied = 7,
    /// The cluster is unhealthy, or an operation needs operator intervention.
    Unhealthy = 10,
    /// Stopped by SIGINT (128 + 2, as in shells).
    Interrupted = 130,
    /// Stopped by SIGTERM.
    Terminated = 143,
}

/// The reasons that exit with [`Exit::Denied`].
const DENIALS: [&str; 4] = [
    reason::AUTHENTICATION_REQUIRED,
    reason::BAD_CREDENTIAL,
    reason::PERMISSION_DENIED,
    reason::TOKEN_EXPIRED,
];

/// The reasons that the address of another cluster, or of another port, can cause.
const WRONG_SERVER_REASONS: [&str; 3] = ["STREAM_NOT_FOUND", "NO_STREAM_FOR_SUBJECT", "UNIMPLEMENTED"];

/// The error of a failed command.
#[derive(Debug)]
pub struct Failure {
    /// The process's exit code.
    pub exit: Exit,
    /// The cause.
    pub message: String,
    /// Text that tells the user if the operation may have taken effect, such as "nothing was changed". It is printed
    /// after `outcome:`, and is empty if the outcome is obvious.
    pub outcome: Cow<'static, str>,
    /// The suggested next step.
    pub hint: Option<String>,
    /// The reason of the client error that caused the failure.
    reason: Option<Box<str>>,
    /// Overrides `exit`, to pass on the exit code of a child process.
    code: Option<u8>,
    /// Suppresses the error. Set if the output pipe was closed by its reader.
    quiet: bool,
    /// Whether to print the server's address, because the user may have selected the wrong one.
    names_server: bool,
}

impl Failure {
    /// Creates a failure without an outcome or a hint.
    pub fn new(exit: Exit, message: impl Into<String>) -> Self {
        Failure {
            exit,
            message: message.into(),
            outcome: Cow::Borrowed(""),
            hint: None,
            reason: None,
            code: None,
            quiet: false,
            names_server: false,
        }
    }

    /// Overrides the exit code.
    pub fn with_code(mut self, code: u8) -> Self {
        self.code = Some(code);
        self
    }

    /// Uses a child process's exit code, or 128 + N if signal N killed it.
    pub fn with_code_of(mut self, status: std::process::ExitStatus) -> Self {
        let code = status.code().or(status.signal().map(|signal| 128 + signal));
        self.code = code.and_then(|code| u8::try_from(code).ok());
        self
    }

    /// Creates a usage error.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Returns whether the failure is a not-found error.
    pub fn is_not_found(&self) -> bool {
        self.exit == Exit::NotFound
    }

    /// Returns whether the cause is a client error with this reason.
    pub(crate) fn has_reason(&self, reason: &str) -> bool {
        self.reason.as_deref() == Some(reason)
    }

    /// Sets the suggested next step.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }

    /// Prints the server's address with the failure.
    pub(crate) fn with_server(mut self) -> Self {
        self.names_server = true;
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
        self.print();
        ExitCode::from(self.code.unwrap_or(self.exit as u8))
    }

    /// Prints a failure that does not end the command.
    pub(crate) fn print(&self) {
        let mut err = io::stderr().lock();
        // If standard error is closed too, there is nowhere to report that.
        let _ = writeln!(err, "error: {}", crate::output::printable_lines(&redact(&self.message)));
        if self.names_server
            && let Some(server) = crate::connect::Connect::describe_server()
        {
            let _ = writeln!(err, "  server: {}", crate::output::printable_lines(&redact(&server)));
        }
        if !self.outcome.is_empty() {
            let _ = writeln!(err, "  outcome: {}", self.outcome);
        }
        if let Some(hint) = &self.hint {
            let _ = writeln!(err, "  next: {}", crate::output::printable_lines(&redact(hint)));
        }
    }
}

impl From<ClientError> for Failure {
    fn from(e: ClientError) -> Self {
        let is_at_limit = ["LIMIT_REACHED", "QUOTA_EXCEEDED", "SUBJECT_FULL"].contains(&e.reason.as_str());
        let exit = if e.is_expectation_failed() {
            Exit::Expectation
        } else if DENIALS.contains(&e.reason.as_str()) {
            Exit::Denied
        } else if e.is_not_found() || e.reason == "NOT_RETAINED" {
            Exit::NotFound
        } else if e.is_unavailable() || e.code == tonic::Code::ResourceExhausted || is_at_limit {
            Exit::Unavailable
        } else if e.code == tonic::Code::InvalidArgument {
            Exit::Usage
        } else {
            Exit::Failed
        };
        let tls = e.details.tls;
        let outcome = match e.retry {
            _ if tls == Some(TlsMismatch::Required) => "nothing was changed",
            RetryClass::DidNotHappen => "nothing was changed",
            RetryClass::MayHaveHappened => "unknown; the operation may have taken effect",
            RetryClass::CannotWork => "nothing was changed",
        };
        Failure {
            exit,
            outcome: outcome.into(),
            hint: tls.and_then(tls_hint).or_else(|| hint(&e)),
            message: e.to_string(),
            names_server: WRONG_SERVER_REASONS.contains(&e.reason.as_str()),
            reason: Some(e.reason.into()),
            code: None,
            quiet: false,
        }
    }
}

pub(crate) const NO_QUORUM_ADVICE: &str = "start the missing nodes, which `mainstem cluster health` lists; if they are \
    permanently lost, see `mainstem cluster recover --help` and docs/operate/recovery.md";

fn tls_hint(mismatch: TlsMismatch) -> Option<String> {
    let advice = match mismatch {
        TlsMismatch::Required => {
            "the server appears to require TLS: pass its CA certificate with --tls-ca FILE, or use a context that has \
             it with --context NAME"
        }
        TlsMismatch::NotOffered => {
            "the server is reachable but speaks no TLS: check that the address has the client port (7411 by default). If \
             it does, omit --tls-ca, and do not use a context with TLS settings"
        }
        TlsMismatch::ServerCertificate => {
            "the server is reachable but its certificate is not trusted: pass its CA certificate with --tls-ca, or \
             the name in the certificate with --tls-server-name"
        }
        TlsMismatch::ClientCertificate => {
            "the server requires a client certificate that is valid: check --tls-cert and --tls-key, and that the \
             address has the client port (7411 by default); the node's log says why it rejected a certificate"
        }
        _ => return None,
    };
    Some(advice.to_owned())
}

fn hint(e: &ClientError) -> Option<String> {
    if e.is_expectation_failed()
        && let Some(actual) = e.actual
    {
        return Some(format!(
            "the last sequence is {actual}: review the newer messages, then retry and expect {actual}"
        ));
    }
    let advice = match e.reason.as_str() {
        "UNIMPLEMENTED" => {
            "the server does not support this request: the address is a peer or gateway port, or the server is too \
             old"
        }
        reason::UNREACHABLE if crate::connect::Connect::may_have_no_cluster() => {
            "start a server with `mainstem dev`, or select another with --server ADDRESS or `mainstem context use \
             NAME`"
        }
        reason::UNREACHABLE => {
            "check that the nodes are running and reachable, or select others with --server ADDRESS or `mainstem \
             context use NAME`"
        }
        reason::STOPPING if e.message.contains("permanently removed") => {
            "select a current node with --server ADDRESS, and remove this address from your context or MAINSTEM_SERVER"
        }
        "STREAM_NOT_FOUND" => {
            "`mainstem stream ls --removed` lists the streams, including removed ones that `mainstem stream undelete \
             NAME` can restore; `mainstem stream create NAME` creates a stream"
        }
        "NAME_TAKEN" => {
            "`mainstem stream info NAME` shows the stream that has the name. A mirror must use its origin's name, \
             and a restored stream (`stream undelete NAME --id STREAM_ID`) its former name"
        }
        "STREAM_REMOVED" => {
            "`mainstem stream undelete NAME` restores the stream until its grace period ends, unless another stream \
             has taken its name"
        }
        "NO_STREAM_FOR_SUBJECT" | "SUBJECT_NOT_IN_STREAM" => {
            "`mainstem stream info NAME` shows a stream's subjects; --subject sets the subject of a message"
        }
        "NOT_RETAINED" | "NO_MESSAGE" | "DELETED" => {
            "`mainstem stream info NAME` shows the first and the next sequence of each shard"
        }
        "CONSUMER_NOT_FOUND" => "`mainstem consumer ls STREAM` lists the consumers of a stream",
        "CONSUMER_DIFFERS" => "change the consumer with `mainstem consumer edit`, or create one with another name",
        "STREAM_DIFFERS" => {
            "change the stream with `mainstem stream edit NAME`; for settings that cannot be edited, create a stream \
             with another name"
        }
        "SUBJECTS_OVERLAP" => {
            "publish to the existing stream (`mainstem stream info NAME` shows its subjects), or choose other \
             subjects with --subject"
        }
        "MESSAGE_TOO_LARGE" => {
            "the size includes the subject, key, message id and headers, plus a few bytes for each; `mainstem stream \
             edit NAME --max-message-size SIZE` raises the limit, up to 4 MiB"
        }
        "REVISION_MISMATCH" => "`mainstem stream info NAME` shows the current revision",
        reason::STREAM_FULL => {
            "free space with `mainstem stream purge`, or raise the limits with `mainstem stream edit`"
        }
        "NODE_NOT_FOUND" | "NO_REPLICA_THERE" => {
            "`mainstem cluster nodes` lists the nodes; `mainstem shard ls` lists their replicas"
        }
        "CLUSTER_NOT_FOUND" => "`mainstem gateway ls` lists the linked clusters",
        "CLUSTER_UNREACHABLE" => "`mainstem gateway report` shows each link and why it is down",
        "REMOTE_DENIED" => "an operator of the other cluster must grant the right with `mainstem gateway add --allow`",
        "NODE_HOLDS_REPLICAS" => {
            "move its replicas first with `mainstem node drain NODE`, or pass --force to remove it anyway"
        }
        "WOULD_BREAK_QUORUM" => {
            "restore the missing nodes first (`mainstem cluster health` lists them); if they are permanently lost, \
             `mainstem cluster recover` keeps the groups that --accept-loss would abandon"
        }
        "NOT_ENOUGH_NODES" => {
            "bring offline nodes back, add nodes or request fewer replicas; `mainstem cluster nodes` lists the nodes"
        }
        "STANDBY_UNAVAILABLE" => "`mainstem cluster health` shows the cause, and the command that resumes publishes",
        "GROUP_SHARED" => "pass --whole-group to move all shards of the Raft group",
        "LEADERLESS" | "NO_QUORUM" => NO_QUORUM_ADVICE,
        "HAND_OVER_FAILED" | "NODE_SILENT" => {
            "`mainstem shard ls` shows the current leader and the replicas that can take over"
        }
        "MESSAGE_IDS_FULL" => {
            "the stream accepts --duplicate-ids messages with an id per shard within each --duplicate-window: shorten the window \
             (`mainstem stream edit NAME --duplicate-window 30s`), or raise the limit (`--duplicate-ids 8000000`)"
        }
        "DISK_LOW" => "free disk space on the node, or purge streams; reads are not affected",
        reason::AUTHENTICATION_REQUIRED => {
            "run `mainstem login`, or pass an API key with --key-file FILE, MAINSTEM_KEY or MAINSTEM_KEY_FILE. A context's \
             key or login is used only for the context's own servers, or with --context NAME"
        }
        reason::TOKEN_EXPIRED => {
            "run `mainstem login`, or write a new token to the token file; --connect-for waits for that"
        }
        reason::BAD_CREDENTIAL if e.message.starts_with("the token") || e.message.starts_with("the groups") => {
            "`mainstem issuer info NAME` shows an administrator which tokens are accepted; `mainstem login` replaces the \
             token of a login"
        }
        reason::BAD_CREDENTIAL => {
            "the key comes from --key-file, MAINSTEM_KEY, MAINSTEM_KEY_FILE or the context, in that order; an \
             administrator can create a new key with `mainstem key create USER`"
        }
        reason::PERMISSION_DENIED => "`mainstem user whoami` shows your grants",
        reason::INSECURE_KEY => {
            "connect with TLS (--tls-ca FILE, or an https:// address), or pass --insecure-key if you trust the network"
        }
        "USER_NOT_FOUND" => "`mainstem user ls` lists the users; `mainstem user create NAME` creates one",
        "USER_DIFFERS" => {
            "`mainstem key create NAME` gives the existing user another key; `mainstem grant` and `mainstem user edit` \
             change its rights"
        }
        "ROLE_NOT_FOUND" => "`mainstem role ls` lists the roles; `mainstem role create NAME` creates one",
        "ROLE_DIFFERS" => "change the role with `mainstem grant role:NAME` and `mainstem revoke role:NAME`",
        "ROLE_IN_USE" => "first run `mainstem user edit USER --remove-role ROLE` for each of its users",
        "ISSUER_NOT_FOUND" => "`mainstem issuer ls` lists the issuers; `mainstem issuer add NAME` registers one",
        "ISSUER_DIFFERS" => "change the issuer with `mainstem issuer edit NAME`",
        "ISSUER_UNREACHABLE" => "the nodes fetch the keys; see --ca-file, --discovery-url and --jwks-file",
        "NOT_GRANTED" => "`mainstem user info NAME` and `mainstem role info NAME` show the current grants",
        "CREDENTIAL_NOT_FOUND" | "CREDENTIAL_TAKEN" => "`mainstem key ls` lists the keys and certificates",
        "LAST_ADMINISTRATOR" => {
            "first run `mainstem key create USER` for an administrator, or `mainstem user create NAME --role admin`"
        }
        "QUOTA_EXCEEDED" => "an administrator can raise the quota with `mainstem quota set` or `mainstem user edit`",
        "AUDIT_BACKLOG" => "`mainstem cluster health` shows why the audit stream is unavailable",
        "UPGRADE_BLOCKED" => "`mainstem cluster upgrade` shows the active cluster version and each node's version",
        // With TLS 1.3, a server rejects a client after the handshake, and the client often sees only the close.
        reason::CONNECTION_LOST => {
            "check the result before you retry; a publish with --msg-id is safe to retry with the same id. If a TLS \
             server closes every connection, check that the address has the client port (7411 by default). The server \
             may also require a valid client certificate: check --tls-cert and --tls-key"
        }
        "NOT_SETTLED" => "check the result before you retry",
        "STREAM_IS_MIRROR" if e.cluster().is_some() => "send the command to the stream's writer",
        reason::BAD_CONFIG | reason::BAD_MESSAGE | "CLIENT_NOT_FOUND" => return None,
        _ if e.is_not_found() => "`mainstem stream ls` lists the streams",
        _ => match e.retry {
            RetryClass::DidNotHappen => "try again",
            RetryClass::MayHaveHappened => {
                "check the result before you retry; a publish with --msg-id is safe to retry with the same id, \
                 because duplicates are dropped"
            }
            RetryClass::CannotWork => return None,
        },
    };
    Some(match (e.cluster(), &e.leader) {
        (Some(cluster), _) => format!("pass `--cluster {cluster}` to send the command to that cluster"),
        (None, Some(leader)) => format!("{advice}; the leader is {leader}"),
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
