//! Restores users, and reports the credentials that come back with them.

use std::collections::BTreeSet;

use crate::client::proto::AccessBackup;
use crate::client::{Client, ClientError};
use crate::output;

async fn credentials(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let users = client.list_users().await?;
    let named = users.iter().flat_map(|user| {
        user.credentials
            .iter()
            .map(|held| format!("{} ({})", user.name, held.id))
    });
    Ok(named.collect())
}

/// Returns the entries that were skipped. Each user carried from the cluster `lost` becomes the user `CLUSTER-NAME`.
pub(super) async fn restore(
    client: &Client,
    backup: &AccessBackup,
    lost: Option<&str>,
) -> Result<Vec<String>, ClientError> {
    let mut backup = backup.clone();
    for mut user in backup
        .carried_users
        .extract_if(.., |user| user.name.split('/').next() == lost)
    {
        user.name = user.name.replace('/', "-");
        backup.users.push(user);
    }
    if !backup.carried_users.is_empty() {
        let names = Vec::from_iter(backup.carried_users.iter().map(|user| user.name.as_str())).join(", ");
        output::status(format!(
            "the carried users {names} return with the link to their cluster; if it is lost, add --adopt-users CLUSTER"
        ));
    }
    let before = credentials(client).await?;
    let restored = client.restore_access(&backup).await;
    let added = Vec::from_iter(&credentials(client).await? - &before).join(", ");
    if !added.is_empty() {
        output::warning(format!(
            "these credentials work again, even if they were revoked after the backup: {added}. To revoke one, run \
             `mainstem key revoke`"
        ));
    }
    restored
}
