//! Verifies that a link has reached the cluster that it was created for.

use crate::wire::internal as pb;

/// The cluster that responded is not the cluster that the link was created for.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum IdentityError {
    #[error("that address belongs to this cluster itself")]
    OwnCluster,
    #[error("the cluster at that address is called {actual:?}, not {expected:?}: link it under its own name")]
    WrongName { actual: String, expected: String },
    #[error("that cluster is already linked as {0:?}")]
    AlreadyLinked(String),
    #[error(
        "that is not the {0:?} that was originally linked, but another cluster with the same name; if it was \
         rebuilt, run `mainstem gateway add {0} --renew`"
    )]
    Rebuilt(String),
}

/// Checks that the responding cluster is the cluster that the link `name` was created for.
pub(super) fn check_identity(
    name: &str,
    own: &pb::ClusterRecord,
    welcome: &pb::GatewayWelcome,
) -> Result<(), IdentityError> {
    if welcome.cluster_id == own.cluster_id {
        return Err(IdentityError::OwnCluster);
    }
    if welcome.cluster_name != name {
        return Err(IdentityError::WrongName {
            actual: welcome.cluster_name.clone(),
            expected: name.to_owned(),
        });
    }
    let duplicate = own
        .remotes
        .iter()
        .find(|other| other.name != name && other.cluster_id == welcome.cluster_id);
    if let Some(duplicate) = duplicate {
        return Err(IdentityError::AlreadyLinked(duplicate.name.clone()));
    }
    let known = own.remotes.iter().find(|other| other.name == name);
    match known.map(|known| known.cluster_id.as_str()) {
        Some(id) if !id.is_empty() && id != welcome.cluster_id => Err(IdentityError::Rebuilt(name.to_owned())),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1;

    #[test]
    fn only_the_intended_cluster_is_accepted() {
        let remote = |name: &str, id: &str| v1::Remote {
            name: name.into(),
            cluster_id: id.into(),
            ..v1::Remote::default()
        };
        let own = pb::ClusterRecord {
            cluster_id: "own".into(),
            remotes: vec![remote("ap", "3"), remote("us", ""), remote("za", "4")],
            ..pb::ClusterRecord::default()
        };
        let answers = |name: &str, called: &str, id: &str| {
            let answer = pb::GatewayWelcome {
                cluster_name: called.into(),
                cluster_id: id.into(),
                ..pb::GatewayWelcome::default()
            };
            check_identity(name, &own, &answer)
        };
        assert_eq!(answers("us", "us", "2"), Ok(()));
        assert_eq!(answers("ap", "ap", "3"), Ok(()));
        for (name, called, id, why) in [
            ("us", "us", "own", "this cluster itself"),
            ("us", "eu", "2", "is called \"eu\""),
            ("us", "us", "3", "already linked as \"ap\""),
            ("ap", "ap", "2", "--renew"),
        ] {
            let refused = answers(name, called, id).expect_err("the cluster must be rejected");
            assert!(refused.to_string().contains(why), "{refused}");
        }
    }
}
