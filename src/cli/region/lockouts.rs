//! Warns of the users that a failover or failback would lock out.

use std::collections::BTreeMap;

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

/// Returns one warning per reason, so that a reason that many users share does not hide the others.
fn describe(lockouts: &[Lockout]) -> Vec<String> {
    let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for lockout in lockouts {
        by_reason
            .entry(lockout.reason.as_str())
            .or_default()
            .push(lockout.user.as_str());
    }
    let warnings = by_reason.into_iter().map(|(reason, users)| {
        let noun = if users.len() == 1 { "user" } else { "users" };
        format!("{noun} {} would be locked out: {reason}", users.join(", "))
    });
    warnings.collect()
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
        lockouts.push(Lockout { user, reason });
    }
    for warning in describe(&lockouts) {
        output::warning(warning);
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

#[cfg(test)]
mod tests {
    use super::{Lockout, describe};

    #[test]
    fn users_with_the_same_reason_share_a_warning() {
        let lockouts = [("a", "no key"), ("b", "no grant"), ("c", "no key")].map(|(user, reason)| Lockout {
            user: user.to_owned(),
            reason: reason.to_owned(),
        });
        assert_eq!(
            describe(&lockouts),
            [
                "user b would be locked out: no grant",
                "users a, c would be locked out: no key"
            ]
        );
    }
}
