//! Plans the changes to roles and issuers, and to the roles, grants and token matches of users.

use std::collections::{BTreeMap, BTreeSet};

use super::file::{Key, Rights};
use super::plan::Planner;
use super::step::Action;
use crate::client::model::Filter;
use crate::client::model::access::{NamePattern, StreamPattern, check_user_name};
use crate::client::proto::{self, Grant};
use crate::failure::Failure;

/// One action on one subject filter: the namespace, stream, action and filter. The server regroups grants, so only these
/// can be compared.
type Right = (String, String, proto::Action, String);

pub(super) fn action_name(action: proto::Action) -> String {
    action.as_str_name().trim_start_matches("ACTION_").to_ascii_lowercase()
}

/// Splits grants into rights, and omits those that a wider one implies.
fn rights(grants: &[Grant]) -> BTreeSet<Right> {
    let mut all = BTreeSet::new();
    for grant in grants {
        for action in grant.actions() {
            all.extend(
                grant
                    .subjects
                    .iter()
                    .map(|subject| (grant.namespace.clone(), grant.stream.clone(), action, subject.clone())),
            );
        }
    }
    all.iter()
        .filter(|right| !all.iter().any(|wider| wider != *right && implies(wider, right)))
        .cloned()
        .collect()
}

fn implies(wide: &Right, narrow: &Right) -> bool {
    (&wide.0, &wide.1) == (&narrow.0, &narrow.1) && covers_action(wide, narrow)
}

/// Like [`implies`], but also for a right with wider patterns. The server stores both such rights.
fn covers(wide: &Right, narrow: &Right) -> bool {
    let namespaces = [&wide.0, &narrow.0].map(|text| NamePattern::parse_namespace(text));
    let streams = [&wide.1, &narrow.1].map(|text| StreamPattern::parse(text));
    matches!(&namespaces, [Ok(wide), Ok(narrow)] if wide.covers(narrow))
        && matches!(&streams, [Ok(wide), Ok(narrow)] if wide.covers(narrow))
        && covers_action(wide, narrow)
}

/// Compares only the actions and the subjects of two rights.
fn covers_action(wide: &Right, narrow: &Right) -> bool {
    wide.2 == narrow.2
        && matches!((Filter::parse(&wide.3), Filter::parse(&narrow.3)), (Ok(wide), Ok(narrow)) if wide.covers(&narrow))
}

fn to_grant((namespace, stream, action, subject): Right) -> Grant {
    Grant {
        namespace,
        stream,
        actions: vec![action.into()],
        subjects: vec![subject],
    }
}

/// Removes the rights that a user holds only through a linked cluster. A local copy would survive their revocation there.
fn without_carried(declared: Vec<Grant>, local: &[Grant], held: &[Grant]) -> Vec<Grant> {
    let local = rights(local);
    let held = rights(held);
    let is_in = |set: &BTreeSet<Right>, right: &Right| set.iter().any(|wide| implies(wide, right));
    let (carried, others): (Vec<_>, Vec<_>) = rights(&declared)
        .into_iter()
        .partition(|right| is_in(&held, right) && !is_in(&local, right));
    if carried.is_empty() {
        return declared;
    }
    others.into_iter().map(to_grant).collect()
}

fn describe(sign: char, (namespace, stream, action, subject): &Right) -> String {
    format!(
        "{sign} {} on {namespace}/{stream}, subjects {subject}",
        action_name(*action)
    )
}

fn by_name(users: Vec<proto::User>) -> BTreeMap<String, proto::User> {
    users.into_iter().map(|user| (user.name.clone(), user)).collect()
}

impl<'a> Planner<'a> {
    pub async fn plan_access(&mut self) -> Result<(), Failure> {
        let sections = &self.file.sections;
        if sections.roles.is_none() && sections.users.is_none() && sections.issuers.is_none() {
            return Ok(());
        }
        let roles = self.client.list_roles().await?.into_iter();
        let roles = BTreeMap::from_iter(roles.map(|role| (role.name.clone(), role)));
        let mut users = by_name(self.client.list_users_with_local_grants().await?);
        let with_carried = by_name(self.client.list_users().await?);
        for (key, declared) in sections.roles.iter().flatten() {
            let current = roles.get(key.get_ref());
            if declared.roles.is_some() || declared.tokens.is_some() || current.is_some_and(|role| role.built_in) {
                return Err(self
                    .file
                    .mistake(key, "a role has only grants, and a built-in role cannot be changed"));
            }
            for (details, edit) in self
                .edits(key, declared, current.map(|role| (&[][..], &role.grants[..])), &[])
                .await?
            {
                let proto::UpdateUserRequest {
                    name,
                    add_grants,
                    remove_grants,
                    request_id,
                    ..
                } = edit;
                let action = match current {
                    Some(_) => Action::UpdateRole(proto::UpdateRoleRequest {
                        name,
                        add_grants,
                        remove_grants,
                        request_id,
                    }),
                    None => Action::CreateRole(proto::Role {
                        name,
                        grants: add_grants,
                        built_in: false,
                    }),
                };
                self.add(format!("role {key}"), details, action);
            }
        }
        let is_declared = |name: &str| sections.roles.as_ref().is_some_and(|all| all.contains_key(name));
        // Issuers need their roles, and users need their issuers.
        let known_roles = roles.keys().cloned();
        let known_roles = known_roles.chain(sections.roles.iter().flatten().map(|(key, _)| key.to_string()));
        let known_roles = BTreeSet::from_iter(known_roles);
        let (issuers, mut used) = self.plan_issuers(&known_roles).await?;
        for (key, declared) in sections.users.iter().flatten() {
            for role in declared.roles.iter().flatten() {
                if !is_declared(role.get_ref()) && !roles.contains_key(role.get_ref()) {
                    return Err(self
                        .file
                        .mistake(role, "there is no such role in the file or in the cluster"));
                }
                used.insert(role.to_string());
            }
            let held = with_carried.get(key.get_ref());
            let current = users.get(key.get_ref());
            for (details, edit) in self
                .edits(
                    key,
                    declared,
                    current.map(|user| (&user.roles[..], &user.grants[..])),
                    held.map_or(&[], |user| &user.grants),
                )
                .await?
            {
                let action = match current {
                    Some(_) => Action::UpdateUser(edit),
                    None => Action::CreateUser(proto::User {
                        name: edit.name,
                        roles: edit.add_roles,
                        grants: edit.add_grants,
                        ..Default::default()
                    }),
                };
                self.add(format!("user {key}"), details, action);
            }
            self.plan_tokens(key, declared, &with_carried, &issuers)?;
            if declared.roles.is_some() {
                users.remove(key.get_ref());
            }
        }
        used.extend(users.into_values().flat_map(|user| user.roles));
        for role in roles.into_values() {
            if sections.roles.is_some() && !role.built_in && !is_declared(&role.name) && !used.contains(&role.name) {
                self.add(format!("role {}", role.name), Vec::new(), Action::DeleteRole(role.name));
            }
        }
        Ok(())
    }

    /// Returns the edit that adds what is missing and the edit that removes what the file omits, each if it is needed.
    /// `held` also has the grants that are carried from a linked cluster.
    async fn edits(
        &self,
        name: &Key,
        declared: &'a Rights,
        current: Option<(&[String], &[Grant])>,
        held: &[Grant],
    ) -> Result<Vec<(Vec<String>, proto::UpdateUserRequest)>, Failure> {
        if current.is_none() {
            check_user_name(name.get_ref()).map_err(|error| self.file.mistake(name, error))?;
        }
        let (old_roles, old_grants) = current.unwrap_or_default();
        let roles = declared
            .roles
            .as_ref()
            .map_or_else(|| old_roles.to_vec(), |all| all.iter().map(Key::to_string).collect());
        let grants = if declared.grants.is_some() {
            without_carried(self.grants(declared).await?, old_grants, held)
        } else {
            old_grants.to_vec()
        };
        let (old, new) = (rights(old_grants), rights(&grants));
        let edit = proto::UpdateUserRequest {
            name: name.to_string(),
            add_grants: grants,
            ..Default::default()
        };

        let add_roles = Vec::from_iter(roles.iter().filter(|role| !old_roles.contains(role)).cloned());
        let mut added = Vec::from_iter(add_roles.iter().map(|role| format!("+ role {role}")));
        let (implied, missing): (Vec<_>, Vec<_>) = new
            .difference(&old)
            .partition(|right| old.iter().any(|wide| implies(wide, right)));
        added.extend(missing.into_iter().map(|right| describe('+', right)));

        let remove_roles = Vec::from_iter(old_roles.iter().filter(|role| !roles.contains(role)).cloned());
        let mut removed = Vec::from_iter(remove_roles.iter().map(|role| format!("- role {role}")));
        // The same role can be declared once for each namespace.
        let is_covered =
            |right: &&Right| [&self.namespace, "*"].contains(&&*right.0) || new.iter().any(|named| named.0 == right.0);
        let omitted = Vec::from_iter(
            old.iter()
                .filter(is_covered)
                .filter(|right| !new.iter().any(|wide| implies(wide, right))),
        );
        removed.extend(omitted.iter().map(|right| describe('-', right)));
        removed.extend(implied.iter().map(|right| describe('+', right)));
        // The server removes before it adds, so the declared grants survive the removal of a wider one. It rejects the
        // removal of a right that a remaining one covers, so the covering rights are removed and added again.
        let covering = new
            .iter()
            .filter(|wide| !implied.contains(wide) && omitted.iter().any(|right| covers(wide, right)));
        let remove_grants = Vec::from_iter(omitted.iter().copied().chain(covering).cloned().map(to_grant));

        let mut edits = Vec::new();
        if current.is_none() || !added.is_empty() {
            edits.push((
                added,
                proto::UpdateUserRequest {
                    add_roles,
                    ..edit.clone()
                },
            ));
        }
        if !removed.is_empty() {
            edits.push((
                removed,
                proto::UpdateUserRequest {
                    remove_roles,
                    remove_grants,
                    ..edit
                },
            ));
        }
        Ok(edits)
    }

    async fn grants(&self, declared: &'a Rights) -> Result<Vec<Grant>, Failure> {
        let mut all = Vec::new();
        for grant in declared.grants.iter().flatten() {
            let action = |name: &Key| {
                let action = proto::Action::from_str_name(&format!("ACTION_{}", name.get_ref().to_ascii_uppercase()));
                action
                    .map(i32::from)
                    .ok_or_else(|| self.file.mistake(name, "unknown action; see `mainstem grant --help`"))
            };
            let grants = vec![Grant {
                actions: grant.actions.iter().map(action).collect::<Result<_, _>>()?,
                namespace: grant.namespace.as_ref().unwrap_or(&self.namespace).clone(),
                stream: grant.stream.to_string(),
                subjects: grant.subjects.clone().unwrap_or_else(|| vec![">".to_owned()]),
            }];
            all.extend(
                self.check(
                    proto::Specs {
                        grants,
                        ..Default::default()
                    },
                    |_| &grant.stream,
                )
                .await?
                .grants,
            );
        }
        Ok(all)
    }
}
