//! Keeps the applications of a retired region working.

use mainstem_protocol::kv::BucketName;

use crate::client::Client;
use crate::client::proto::Grant;
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output;

pub(super) async fn adopt_users(client: &Client, from: &str) -> Result<(), Failure> {
    let response = client.adopt_users(from).await?;
    for name in &response.restored {
        output::status(format!("adopted user {name}"));
    }
    for (name, why) in &response.failures {
        output::warning(format!("cannot adopt user {name:?}: {why}"));
    }
    if response.failures.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Failed,
        format!("some users were not adopted from {from}"),
    ))
}

/// Returns whether a grant and a policy's pattern `NAMESPACE/STREAM` can match the same stream or bucket.
pub(super) fn overlaps(grant: &Grant, pattern: &str) -> bool {
    let covers =
        |one: &str, other: &str| one == other || one.strip_suffix('*').is_some_and(|prefix| other.starts_with(prefix));
    let meet = |one: &str, other: &str| covers(one, other) || covers(other, one);
    // A grant can name consumers after its streams.
    let granted = grant.stream.split('/').next().unwrap_or_default();
    pattern.split_once('/').is_some_and(|(namespace, stream)| {
        meet(&grant.namespace, namespace) && (meet(granted, stream) || meet(granted, &BucketName::new(stream).stream()))
    })
}

/// Names the users carried from `cluster` that a change takes a grant from, and asks for confirmation.
pub(crate) async fn confirm_lockouts(
    client: &Client,
    cluster: &str,
    is_lost: impl Fn(&Grant) -> bool,
    question: &str,
    yes: bool,
) -> Result<(), Failure> {
    let prefix = format!("{cluster}/");
    let users = match client.list_users().await {
        Ok(mut users) => {
            // A user of another cluster has credentials here only while it is carried.
            users.retain(|user| user.name.starts_with(&prefix) && !user.credentials.is_empty());
            users.retain(|user| user.grants.iter().any(&is_lost));
            Vec::from_iter(users.into_iter().map(|user| user.name)).join(", ")
        }
        // Only an administrator can list users.
        Err(_) => format!("any user that is carried from {cluster}"),
    };
    if users.is_empty() {
        return Ok(());
    }
    output::warning(format!(
        "this locks out {users}; to keep their keys, first run `mainstem region adopt --from {cluster} --users`"
    ));
    confirm(yes, question)
}
