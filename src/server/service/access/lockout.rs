//! Predicts whether a user of a linked cluster keeps its access when this cluster becomes the writer of some streams.

use std::collections::BTreeSet;

use super::rights::satisfies;
use super::{Permission, Subjects, explain};
use crate::machine::meta::{AccessView, Account, LinkScope, Route};
use crate::model::access::{ANONYMOUS, split_user_name};
use crate::wire::access::{Consumers, Grant, token_match};
use crate::wire::v1::credential::Kind;
use crate::wire::v1::{self, AccessMode, Action};

/// A failover to this cluster.
pub(crate) struct Failover<'a> {
    pub access: &'a AccessView,
    pub own_cluster: &'a str,
    /// The link to the current writer.
    pub link: LinkScope,
    pub is_writer_closed: bool,
    pub is_forced: bool,
    /// The name and the namespace of each stream.
    pub streams: BTreeSet<(&'a str, &'a str)>,
    pub now_us: u64,
}

impl Failover<'_> {
    /// Checks a user as the current writer lists it.
    pub fn lockout(&self, user: &v1::User) -> Option<v1::Lockout> {
        if user.disabled {
            return None;
        }
        self.find_use(user, |_| Some(String::new()))?;
        let writer = &self.link.cluster;
        let (name, reason) = match split_user_name(&user.name) {
            (None, name) => {
                let name = format!("{writer}/{name}");
                let reason = self.check_writers_user(user, &name)?;
                (name, reason)
            }
            (Some(home), name) if home == self.own_cluster => {
                let reason = if name == ANONYMOUS || self.access.user(name).is_some() {
                    self.missing_grant(user, name, Route::Direct)?
                } else {
                    user.credentials.first()?;
                    format!("the user no longer exists here; run `mainstem user restore --from {writer}`")
                };
                (name.to_owned(), reason)
            }
            (Some(_), _) => (
                user.name.clone(),
                self.missing_grant(user, &user.name, Route::FromHome)?,
            ),
        };
        let mut lockout = v1::Lockout::default();
        (lockout.user, lockout.reason) = (name, reason);
        Some(lockout)
    }

    /// Checks the tokens to which the writer gives roles by their group. Such roles apply only in the cluster that defines them.
    pub fn group_lockout(&self, group: &v1::User) -> Option<v1::Lockout> {
        let (issuer, name) = group.name.split_once(":groups=")?;
        let given = self.access.issuer(issuer).into_iter().flat_map(|own| &own.group_roles);
        let roles = given
            .filter(|given| given.group == name)
            .map(|given| given.role.clone());
        let account = Account::with_roles(group.name.clone(), roles.collect());
        let is_denied = |permission: Permission<'_>| !satisfies(self.access, &account, permission);
        let own = self.own_cluster;
        let reason = if self.is_closed()
            && self
                .find_use(group, |permission| is_denied(permission).then(String::new))
                .is_some()
        {
            format!(
                "group roles apply only in their own cluster; give the group its roles in cluster {own:?} with `mainstem \
                 issuer edit --add-group-role`, and connect its clients to that cluster"
            )
        } else if self.is_forced {
            return None;
        } else {
            self.find_use(group, |_| Some(String::new()))?;
            format!("tokens with group roles are not forwarded; connect their clients to cluster {own:?}")
        };
        let mut lockout = v1::Lockout::default();
        (lockout.user, lockout.reason) = (group.name.clone(), reason);
        Some(lockout)
    }

    fn check_writers_user(&self, user: &v1::User, name: &str) -> Option<String> {
        let is_valid = |held: &&v1::Credential| held.expires_us.is_none_or(|at| at > self.now_us);
        let mut credentials = user.credentials.iter().filter(is_valid).peekable();
        if user.name != ANONYMOUS {
            credentials.peek()?;
        }
        if !self.is_forced {
            let missing_right = self.find_use(user, |permission| explain::missing_right(&self.link, permission));
            return missing_right.or_else(|| self.missing_grant(user, name, Route::FromHome));
        }
        if user.name == ANONYMOUS {
            return self.missing_grant(user, ANONYMOUS, Route::Direct);
        }
        credentials.find_map(|held| match self.access.any_credential(&held.id) {
            Some((holder, _)) => self.missing_grant(user, holder.name(), Route::Direct),
            None if self.access.is_blocked(held) => None,
            None if matches!(held.kind, Some(Kind::CertificateName(_))) && !self.is_closed() => None,
            None if let Some(token) = token_match(held) => Some(format!(
                "cluster {:?} does not accept its tokens; share users on the link, protect its streams, and register \
                 issuer {:?} here with `--carried-from {}`",
                self.own_cluster, token.issuer, self.link.cluster
            )),
            None => Some(format!(
                "cluster {:?} does not accept its credentials; share users on the link and protect its streams, or \
                 create a user for it here",
                self.own_cluster
            )),
        })
    }

    fn is_closed(&self) -> bool {
        self.access.mode() == AccessMode::Closed
    }

    /// Explains the first use of the streams that `user` has at the writer, and that the account `name` is denied here.
    fn missing_grant(&self, user: &v1::User, name: &str, route: Route<'_>) -> Option<String> {
        let account = self.access.account(name, route);
        if account.as_ref().is_some_and(|account| account.is_disabled()) {
            return Some(format!(
                "the user is disabled here; run `mainstem user edit {name} --enable`"
            ));
        }
        if !(self.is_closed() || (self.is_writer_closed && route == Route::FromHome)) {
            return None;
        }
        self.find_use(user, |permission| {
            if account
                .as_ref()
                .is_some_and(|account| satisfies(self.access, account, permission))
            {
                return None;
            }
            let remedy = explain::remedy(name, account.as_ref(), permission, "an administrator");
            Some(format!("it may not {}; {remedy}", explain::describe(permission)))
        })
    }

    /// Calls `check` with each permission that a user has on the streams, and returns the first result.
    fn find_use(&self, user: &v1::User, check: impl Fn(Permission<'_>) -> Option<String>) -> Option<String> {
        // While the former writer is reachable, its clients declare their streams there.
        let is_needed = |action: &Action| {
            matches!(action, Action::Publish | Action::Read | Action::Consume)
                || (*action == Action::Manage && self.is_forced)
        };
        for stored in &user.grants {
            let Ok(grant) = Grant::parse(stored) else { continue };
            let streams: &BTreeSet<(&str, &str)> = &self.streams;
            let (pattern, consumers) = (&grant.stream.streams, grant.stream.consumers.as_ref());
            // A pattern covers another one if it matches the other's text.
            let consumers = consumers.map_or(Consumers::All, |consumers| Consumers::One(consumers.as_str()));
            let from_prefix = streams.range((pattern.as_str().trim_end_matches('*'), "")..);
            for &(stream, namespace) in from_prefix.take_while(|(stream, _)| pattern.matches(stream)) {
                let subjects = Subjects::Filters(&stored.subjects);
                let on = |action| Permission::on(action, namespace, stream, subjects).with_consumers(consumers);
                if grant.namespace.matches(namespace)
                    && let Some(found) = grant.actions.iter().filter(is_needed).map(on).find_map(&check)
                {
                    return Some(found);
                }
            }
        }
        None
    }
}
