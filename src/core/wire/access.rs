//! Parses and merges grants, defines the built-in roles, and builds the commands that error messages suggest.

mod commands;
mod credential;
mod grant;
mod grant_set;

pub use commands::{grant_command, quote, role_command};
pub use credential::{credential_id, credential_name, token_match, token_match_id};
pub use grant::{
    Actions, CLUSTER_ACTIONS, Consumers, Grant, GrantError, action_name, is_narrow, name_in_grants, names_consumers,
    normalise_grant,
};
pub use grant_set::{GrantSet, RevokeError};

use super::v1::{self, AccessMode, Action, credential::Kind};
use crate::model::access::{ROLE_ADMIN, ROLE_OBSERVER, ROLE_OPERATOR};

/// `admin` allows everything, whatever this list has. It omits `backup`, because the grants of roles are sent to linked
/// clusters, which may not know that action.
const ADMIN_ACTIONS: [Action; 6] = [
    Action::Publish,
    Action::Read,
    Action::Consume,
    Action::Observe,
    Action::Manage,
    Action::Operate,
];

const BUILT_IN_ROLES: [(&str, &[Action]); 3] = [
    (ROLE_ADMIN, &ADMIN_ACTIONS),
    (ROLE_OBSERVER, &[Action::Observe]),
    (ROLE_OPERATOR, &[Action::Observe, Action::Operate]),
];

/// Returns the built-in roles, sorted by name.
pub fn built_in_roles() -> Vec<v1::Role> {
    let role = |(name, actions): (&str, &[Action])| v1::Role {
        name: name.to_owned(),
        grants: vec![v1::Grant {
            actions: actions.iter().map(|action| i32::from(*action)).collect(),
            namespace: "*".into(),
            stream: "*".into(),
            subjects: vec![">".into()],
        }],
        built_in: true,
    };
    BUILT_IN_ROLES.into_iter().map(role).collect()
}

pub fn is_built_in_role(name: &str) -> bool {
    BUILT_IN_ROLES.iter().any(|(built_in, _)| *built_in == name)
}

/// Returns the name of an access mode, as the command line prints it.
pub fn mode_name(mode: AccessMode) -> &'static str {
    match mode {
        AccessMode::Unspecified | AccessMode::Open => "open",
        AccessMode::Watched => "watched",
        AccessMode::Closed => "closed",
    }
}

/// Returns a copy of a user without the hashes of its keys.
pub fn redacted(user: &v1::User) -> v1::User {
    let mut user = user.clone();
    for credential in &mut user.credentials {
        if let Some(Kind::KeySha256(hash)) = &mut credential.kind {
            hash.clear();
        }
    }
    user
}
