//! Keeps the applications of a retired region working.

use crate::client::Client;
use crate::confirm::{can_ask, confirm};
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

/// Names the users that depend on the link to `cluster`, and asks for confirmation in a terminal.
pub(crate) async fn confirm_lockouts(client: &Client, cluster: &str, yes: bool) -> Result<(), Failure> {
    let prefix = format!("{cluster}/");
    let users = match client.list_users().await {
        Ok(mut users) => {
            // A user of another cluster has credentials here only while it is carried.
            users.retain(|user| user.name.starts_with(&prefix) && !user.credentials.is_empty());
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
    confirm(yes || !can_ask(), &format!("Remove the link to {cluster}?"))
}
