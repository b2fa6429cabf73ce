//! Restores users, without the credentials that were withdrawn after the backup.

use std::collections::BTreeSet;

use mainstem_backup::ClusterRuns;

use crate::client::proto::{AccessBackup, User};
use crate::client::{Client, ClientError};
use crate::output;

fn credentials(users: &[User]) -> BTreeSet<String> {
    let named = users.iter().flat_map(|user| {
        user.credentials
            .iter()
            .map(|held| format!("{} ({})", user.name, held.id))
    });
    named.collect()
}

/// Returns the entries that were skipped. Each user carried from the cluster `lost` becomes the user `CLUSTER-NAME`.
/// `origin` is the cluster that wrote the backup.
pub(super) async fn restore(
    client: &Client,
    backup: &AccessBackup,
    origin: &ClusterRuns,
    lost: Option<&str>,
) -> Result<Vec<String>, ClientError> {
    let (mut backup, before) = (backup.clone(), client.list_users().await?);
    let is_missing = |user: &User| before.iter().all(|present| present.name != user.name);
    let mut wanted = credentials(&Vec::from_iter(
        backup.users.iter().filter(|user| is_missing(user)).cloned(),
    ));
    let own = client.server_info().await?;
    if own.cluster != origin.cluster {
        // A schedule names its owner together with the cluster.
        for user in backup.users.iter_mut().filter(|user| !user.name.contains('/')) {
            user.former_names.push(format!("{}/{}", origin.cluster, user.name));
        }
    }
    // In its own cluster, a user is missing only if it was removed. The cluster remembers only the latest removals.
    if own.cluster_id == origin.cluster_id {
        for user in backup.users.iter_mut().filter(|user| is_missing(user)) {
            user.credentials.clear();
        }
        let present = client.list_issuers().await?;
        for issuer in backup
            .issuers
            .extract_if(.., |issuer| present.iter().all(|other| other.name != issuer.name))
        {
            output::status(format!(
                "issuer {} was removed after the backup, and is not restored",
                issuer.name
            ));
        }
    }
    for mut user in backup
        .carried_users
        .extract_if(.., |user| user.name.split('/').next() == lost)
    {
        user.former_names.push(user.name.clone());
        user.name = user.name.replace('/', "-");
        wanted.extend(credentials(std::slice::from_ref(&user)));
        backup.users.push(user);
    }
    if !backup.carried_users.is_empty() {
        let names = Vec::from_iter(backup.carried_users.iter().map(|user| user.name.as_str())).join(", ");
        output::status(format!(
            "the carried users {names} return with the link to their cluster; if it is lost, add --adopt-users CLUSTER"
        ));
    }
    let restored = client.restore_access(&backup).await;
    let now = credentials(&client.list_users().await?);
    let added = Vec::from_iter(&now - &credentials(&before)).join(", ");
    if !added.is_empty() {
        output::warning(format!(
            "these credentials work again, even if they were revoked in another cluster after the backup: {added}. To revoke \
             one, run `mainstem key revoke`"
        ));
    }
    let omitted = Vec::from_iter(&wanted - &now).join(", ");
    if restored.is_ok() && !omitted.is_empty() {
        output::status(format!(
            "these credentials were not restored: {omitted}. To give a user a new key, run `mainstem key create`; \
             to add a token match, run `mainstem user edit --token`"
        ));
    }
    restored
}
