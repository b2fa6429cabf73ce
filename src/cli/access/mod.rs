//! Access control: `mainstem user`, `role`, `grant`, `revoke`, `key`, `issuer`, `access` and `quota`.

mod audit;
mod grant;
mod issuer;
mod key;
mod mode;
mod new_key;
mod password;
mod quota;
mod report;
mod role;
mod show;
mod user;

use std::time::Duration;

pub(super) use grant::GrantArgs;
pub(super) use issuer::{IssuerArgs, matched_users, sort_group_roles};
pub(super) use key::KeyArgs;
pub(super) use mode::AccessArgs;
pub(super) use quota::QuotaArgs;
pub(super) use role::RoleArgs;
pub(super) use show::{mode_name, token_match};
pub(super) use user::UserArgs;

use super::failure::{Exit, Failure};
use super::output;
use super::units::show_size;
use crate::client::Client;
use crate::client::model::access::ROLE_ADMIN;
use crate::client::proto::{AccessMode, Propagation, WhoAmIResponse};

/// Timeout for requests that only add a note to a command's output.
const NOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The direction of a change, which decides how serious it is if a node has not confirmed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The change allows more. An unconfirmed node is a warning.
    Allows,
    /// The change allows less. An unconfirmed node fails the command, because the node may still allow the access.
    Restricts,
}

fn unconfirmed_nodes(propagation: Option<&Propagation>) -> &[String] {
    propagation.map_or(&[], |propagation| &propagation.unconfirmed_nodes)
}

/// Reports the nodes that have not confirmed a committed change.
pub(super) fn check_propagation(propagation: Option<&Propagation>, change: Change) -> Result<(), Failure> {
    let nodes = unconfirmed_nodes(propagation);
    if nodes.is_empty() {
        return Ok(());
    }
    let message = format!("the change is not confirmed by {}", nodes.join(", "));
    if change == Change::Allows {
        output::warning(format!("{message}; a node applies the change when it catches up"));
        return Ok(());
    }
    let mut failure = Failure::new(Exit::Unhealthy, message).hint(
        "`mainstem cluster health` shows the state of the nodes. A stopped node catches up when it starts; stop a node \
         that clients can reach but the cluster cannot",
    );
    failure.outcome = "the change is committed, but those nodes apply the previous rules until they catch up".into();
    Err(failure)
}

pub(crate) fn is_admin(caller: &WhoAmIResponse) -> bool {
    caller.roles.iter().any(|role| role == ROLE_ADMIN)
}

/// Returns the caller's identity for a note, or `None` if the server does not respond promptly.
pub(super) async fn caller(client: &Client) -> Option<WhoAmIResponse> {
    tokio::time::timeout(NOTE_TIMEOUT, client.who_am_i()).await.ok()?.ok()
}

/// Returns a note if the cluster hides streams from the caller, so that a stream may only appear to be missing.
pub(super) async fn hidden_streams_note(client: &Client) -> Option<String> {
    let caller = caller(client).await?;
    (caller.mode() == AccessMode::Closed && !is_admin(&caller)).then(|| {
        format!(
            "user {} sees only the streams on which it has a grant; `mainstem user whoami` lists the grants in \
             this cluster. A stream of a linked region also needs a grant in that region",
            caller.user
        )
    })
}

/// The direction of a session's traffic.
#[derive(Debug, Clone, Copy)]
pub(super) enum Traffic {
    Publish,
    Read,
}

/// Mentions the user's rate quota, because the server slows a session down without reporting why.
pub(super) async fn mention_rate_quota(client: &Client, traffic: Traffic) {
    let Some(caller) = caller(client).await else { return };
    let quota = caller.quota.unwrap_or_default();
    let (verb, rate) = match traffic {
        Traffic::Publish => ("publish", quota.publish_bytes_per_second),
        Traffic::Read => ("read", quota.read_bytes_per_second),
    };
    if rate > 0 {
        output::status(format!(
            "user {} may {verb} {}/s on each node; the server delays the rest",
            caller.user,
            show_size(rate)
        ));
    }
}

/// Points out that grants have no effect yet, unless the cluster is closed.
async fn mention_if_not_closed(client: &Client) {
    if let Some(caller) = caller(client).await
        && caller.mode() != AccessMode::Closed
    {
        output::status(format!(
            "the cluster is {}, so every request is allowed; `mainstem access close` enforces the grants",
            mode_name(caller.mode())
        ));
    }
}

/// Warns if other hosts can reach a cluster that allows every request.
pub(super) async fn warn_if_exposed(client: &Client) {
    let Some(caller) = caller(client).await else { return };
    if caller.mode() == AccessMode::Closed {
        return;
    }
    let Ok(Ok(info)) = tokio::time::timeout(NOTE_TIMEOUT, client.server_info()).await else {
        return;
    };
    let mut addresses = info.nodes.iter().map(|node| node.client_address.as_str());
    if let Some(address) = addresses.find(|address| is_remote(address)) {
        output::warning(format!(
            "the cluster is {}: any client that can connect to {address} can read and delete all data; see `mainstem \
             access --help`",
            mode_name(caller.mode())
        ));
    }
}

/// Returns whether `host:port` names something other than the loopback interface.
fn is_remote(address: &str) -> bool {
    address
        .rsplit_once(':')
        .is_some_and(|(host, _)| !crate::client::wire::is_loopback_host(host))
}

/// Parses a limit with `parse`. `none` becomes 0, which the protocol uses for "unlimited".
fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    match parse(text)? {
        0 => Err("the limit must be at least 1; use `none` to remove it".to_owned()),
        limit => Ok(limit),
    }
}

fn size_limit(text: &str) -> Result<u64, String> {
    limit(text, crate::units::size)
}

fn count_limit(text: &str) -> Result<u32, String> {
    u32::try_from(limit(text, crate::units::count)?).map_err(|_| format!("the limit must be at most {}", u32::MAX))
}
