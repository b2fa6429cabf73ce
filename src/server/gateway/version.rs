//! Version negotiation for the protocol between clusters. Each side announces the oldest and newest version that it
//! supports.

use crate::machine::migrate::MIGRATED_VERSION;

pub(super) const OLDEST: u32 = 1;
pub(super) const NEWEST: u32 = 1;

/// Two clusters have no protocol version in common. The error message names both clusters, because it is displayed in
/// both.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{own:?} supports versions {OLDEST} to {NEWEST} of the protocol between clusters, and {other:?} supports {oldest} to \
     {newest}: upgrade {outdated:?}"
)]
pub(super) struct VersionMismatch {
    own: String,
    other: String,
    oldest: u32,
    newest: u32,
    outdated: String,
}

/// Checks that the protocol versions that another cluster supports overlap with those that this cluster supports.
pub(super) fn check((own, other): (&str, &str), (oldest, newest): (u32, u32)) -> Result<(), VersionMismatch> {
    if oldest <= NEWEST && newest >= OLDEST {
        return Ok(());
    }
    Err(VersionMismatch {
        own: own.to_owned(),
        other: other.to_owned(),
        oldest,
        newest,
        outdated: if newest < OLDEST { other } else { own }.to_owned(),
    })
}

/// A cluster is below the lowest cluster version that a link supports.
#[derive(Debug, thiserror::Error)]
#[error("cluster {0:?} is below cluster version {MIGRATED_VERSION}, which a link needs: upgrade that cluster")]
pub(super) struct OutdatedCluster(String);

/// Checks the feature level that another cluster has reported.
pub(super) fn check_level(cluster: &str, level: u32) -> Result<(), OutdatedCluster> {
    if level < MIGRATED_VERSION {
        return Err(OutdatedCluster(cluster.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_outdated_cluster() {
        let with = |versions| check(("eu", "us"), versions);
        assert_eq!((with((0, NEWEST)), with((NEWEST, NEWEST + 3))), (Ok(()), Ok(())));
        assert!(with((0, OLDEST - 1)).is_err_and(|error| error.to_string().ends_with("upgrade \"us\"")));
        assert!(with((NEWEST + 1, NEWEST + 2)).is_err_and(|error| error.to_string().ends_with("upgrade \"eu\"")));
    }
}
