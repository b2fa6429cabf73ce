//! The rules that decide whether a user's grants satisfy a permission.

use std::sync::Arc;

use super::{Permission, Subjects};
use crate::ServiceError;
use crate::base::reason;
use crate::machine::meta::{AccessView, Account, Resource};
use crate::model::subject::Filter;
use crate::wire::v1::{self, AccessMode, Action};

/// A caller's user record and mode in one version of the catalog.
pub(super) struct Rights {
    pub access: Arc<AccessView>,
    /// `None` for a caller without a user record, such as an anonymous one.
    pub user: Option<Account>,
    /// The mode that applies to the caller.
    pub mode: AccessMode,
    /// When the caller's credential expires.
    pub expires_us: Option<u64>,
    /// When the caller's running requests end. With a token, that is shortly after its expiry.
    pub ends_us: Option<u64>,
}

pub(super) fn not_ready() -> ServiceError {
    let message = "the cluster's metadata is not ready on this node: it has not received the catalog yet; try again, \
        or use another node";
    ServiceError::new(reason::NOT_READY, message)
}

/// Returns the hash of a credential that is an API key.
pub(super) fn key_hash(credential: &v1::Credential) -> Option<&[u8; 32]> {
    match credential.kind.as_ref()? {
        v1::credential::Kind::KeySha256(hash) => hash[..].try_into().ok(),
        v1::credential::Kind::CertificateName(_) | v1::credential::Kind::Nkey(_) | v1::credential::Kind::Token(_) => {
            None
        }
    }
}

/// Returns the subject filters on which `user` may perform `action` in a stream.
pub(super) fn granted_filters<'a>(
    access: &'a AccessView,
    user: &'a Account,
    action: Action,
    (namespace, stream): (&'a str, &'a str),
) -> impl Iterator<Item = &'a Filter> {
    user.grants(access, action, Resource::Stream(namespace, stream))
        .flat_map(|grant| &grant.subjects)
}

/// Returns `true` if the grants and roles of `user` satisfy `permission`.
pub(super) fn satisfies(access: &AccessView, user: &Account, permission: Permission<'_>) -> bool {
    if user.is_admin() {
        return true;
    }
    let covers = |action, resource| {
        let granted = || {
            user.grants_for(access, action, resource, permission.consumers())
                .flat_map(|grant| &grant.subjects)
        };
        let is_covered = |text: &str| {
            granted().any(Filter::is_all)
                || Filter::parse(text).is_ok_and(|filter| granted().any(|granted| granted.covers(&filter)))
        };
        granted().next().is_some() && permission.subjects().filters().all(is_covered)
    };
    let resource = permission.resource();
    match permission {
        Permission::Connect => true,
        Permission::Admin => false,
        // A subscriber to `>` also receives the responses to other users' requests for any stream.
        Permission::Core {
            action: Action::Read,
            namespace,
            subjects: Subjects::One(">"),
        } => covers(Action::Read, resource) && covers(Action::Read, Resource::Stream(namespace, "*")),
        Permission::Cluster(action) | Permission::Core { action, .. } | Permission::Stream { action, .. } => {
            covers(action, resource)
        }
        Permission::AnyAction { actions, .. } => actions.iter().any(|action| covers(*action, resource)),
    }
}

/// Returns the filter for the subjects that match both `one` and `other`, or `None` if there are none.
pub(super) fn intersection(one: &Filter, other: &Filter) -> Option<Filter> {
    if !one.overlaps(other) {
        return None;
    }
    let (mut left, mut right) = (one.tokens(), other.tokens());
    let mut tokens = Vec::new();
    while let (Some(a), Some(b)) = (left.next(), right.next()) {
        tokens.push(if a == ">" || (a == "*" && b != ">") { b } else { a });
        if a == ">" {
            tokens.extend(&mut right);
        } else if b == ">" {
            tokens.extend(&mut left);
        }
    }
    // Parsing fails only if the result is longer than any subject can be.
    Filter::parse(&tokens.join(".")).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns all texts of one to `length` tokens.
    fn texts(tokens: &[&str], length: usize) -> Vec<String> {
        let mut all: Vec<String> = tokens.iter().map(|token| (*token).to_owned()).collect();
        if length > 1 {
            for rest in texts(tokens, length - 1) {
                all.extend(tokens.iter().map(|token| format!("{token}.{rest}")));
            }
        }
        all
    }

    #[test]
    fn intersection_and_coverage_agree_with_enumeration() {
        let filters = texts(&["a", "b", "*", ">"], 3);
        let filters: Vec<_> = filters.iter().filter_map(|text| Filter::parse(text).ok()).collect();
        let subjects = texts(&["a", "b", "q"], 4);
        for (one, other) in filters
            .iter()
            .flat_map(|one| filters.iter().map(move |other| (one, other)))
        {
            let both = intersection(one, other);
            for subject in &subjects {
                let is_in_both = both.as_ref().is_some_and(|both| both.matches(subject));
                assert_eq!(
                    is_in_both,
                    one.matches(subject) && other.matches(subject),
                    "{one} {other} {subject}"
                );
            }
            let is_covered = subjects
                .iter()
                .all(|subject| one.matches(subject) || !other.matches(subject));
            assert!(is_covered || !one.covers(other), "{one} {other}");
        }
    }
}
