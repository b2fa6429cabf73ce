//! Warns of the users that a failover or failback would lock out.

use serde::Serialize;

use super::plan::{Mode, Selection};
use crate::client::Client;
use crate::client::proto::RegionStream;
use crate::output;
use crate::units::show_quantity;

/// A user that would lose access.
#[derive(Debug, Serialize)]
pub(super) struct Lockout {
    user: String,
    reason: String,
}

/// Prints and returns the users that would lose access to `streams`. A failed check never stops a failover.
pub(super) async fn warn(client: &Client, selection: &Selection, streams: &[&RegionStream]) -> Vec<Lockout> {
    if streams.is_empty() {
        return Vec::new();
    }
    let names = streams
        .iter()
        .map(|stream| format!("{}/{}", stream.namespace, stream.name));
    let checked = client.failover_lockouts(
        &selection.query.cluster,
        names.collect(),
        selection.mode == Mode::Forced,
    );
    let response = match checked.await {
        Ok(response) => response,
        Err(error) => {
            output::warning(format!("cannot check which users would be locked out: {error}"));
            return Vec::new();
        }
    };
    let mut lockouts = Vec::new();
    for lockout in response.lockouts {
        let (user, reason) = (lockout.user, lockout.reason);
        output::warning(format!("user {user} would be locked out: {reason}"));
        lockouts.push(Lockout { user, reason });
    }
    if response.unlisted > 0 {
        output::warning(format!(
            "{} would be locked out",
            show_quantity(response.unlisted.into(), "more user")
        ));
    }
    if !response.problem.is_empty() {
        output::warning(format!("not all users could be checked: {}", response.problem));
    }
    lockouts
}
