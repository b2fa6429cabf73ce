//! Merges the denial tables of all nodes into the access report, and suggests a command for each row.
//!
//! The report omits the console's status pages, and requests that need a credential but no grant, such as listing streams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use crate::access::add_subject;
use crate::control::view::{AccessView, UserView};
use crate::model::access::{ANONYMOUS, ROLE_ADMIN, check_user_name, split_user_name};
use crate::model::subject::Filter;
use crate::wire::access::{Grant, grant_command, role_command};
use crate::wire::{internal as pb, v1};

/// Maximum number of rows in a report.
const ROWS_MAX: usize = 1_000;

/// Returns the rows of the report, most frequent first, and the number of denials that have no row.
pub(super) fn merge(access: &AccessView, tables: Vec<pb::NodeDenials>) -> (Vec<v1::Denial>, u64) {
    let mut unlisted: u64 = tables.iter().map(|table| table.unlisted).sum();
    // A deleted or disabled user cannot authenticate, so no grant would change the outcome of its requests.
    let can_recur = |row: &v1::Denial| match access.user(&row.user) {
        _ if row.user == ANONYMOUS => true,
        Some(user) => !user.record.disabled,
        None => split_user_name(&row.user).0.is_some(),
    };
    let mut rows = merge_rows(tables.into_iter().flat_map(|table| table.rows).filter(can_recur));
    unlisted += rows.iter().skip(ROWS_MAX).map(|row| row.count).sum::<u64>();
    rows.truncate(ROWS_MAX);
    let mut created = HashSet::new();
    // Operators run privileged commands separately, if at all, so the other commands must not depend on them.
    let (privileged, ordinary): (Vec<_>, Vec<_>) = rows.iter_mut().partition(|row| is_privileged(row));
    for row in ordinary.into_iter().chain(privileged) {
        row.command = command(access, row, &mut created);
    }
    (rows, unlisted)
}

/// Returns whether a row needs the role `admin`, or a grant on all streams that no subject prefix limits.
fn is_privileged(row: &v1::Denial) -> bool {
    row.grant
        .as_ref()
        .is_none_or(|grant| grant.stream == "*" && grant.subjects.iter().any(|subject| subject.starts_with(['*', '>'])))
}

/// Combines the rows for the same user, actions and stream.
fn merge_rows(rows: impl Iterator<Item = v1::Denial>) -> Vec<v1::Denial> {
    let mut merged: BTreeMap<_, v1::Denial> = BTreeMap::new();
    for row in rows {
        let grant = row
            .grant
            .clone()
            .map(|grant| (grant.namespace, grant.stream, grant.actions));
        let total = merged.entry((row.user.clone(), grant)).or_insert_with(|| v1::Denial {
            count: 0,
            ..row.clone()
        });
        total.count += row.count;
        total.last_us = total.last_us.max(row.last_us);
        if let (Some(total), Some(grant)) = (&mut total.grant, row.grant) {
            total.subjects.extend(grant.subjects);
        }
    }
    let mut rows: Vec<v1::Denial> = merged.into_values().collect();
    for grant in rows.iter_mut().filter_map(|row| row.grant.as_mut()) {
        grant.subjects = summarise(&grant.subjects);
    }
    rows.sort_by_key(|row| Reverse(row.count));
    rows
}

/// Returns a few filters that cover all of `subjects`, in the same way as a node's denial table.
fn summarise(subjects: &[String]) -> Vec<String> {
    let mut filters = Vec::new();
    for subject in subjects.iter().filter_map(|text| Filter::parse(text).ok()) {
        add_subject(&mut filters, subject);
    }
    let mut texts: Vec<String> = filters.iter().map(|filter| filter.as_str().to_owned()).collect();
    texts.sort_unstable();
    texts
}

/// Returns the command that allows a row's requests. `created` holds the users that the commands of earlier rows
/// create, so that the commands work when they are run in order.
///
/// For anonymous requests, the command sets up a named user. A grant to `anonymous` would apply to everyone who can
/// reach the cluster.
fn command(access: &AccessView, row: &v1::Denial, created: &mut HashSet<String>) -> String {
    let grant = row.grant.as_ref();
    let name = if row.user == ANONYMOUS {
        suggested_name(grant)
    } else {
        row.user.clone()
    };
    let user = access.user(&name);
    if row.user == ANONYMOUS
        && let Some(user) = user.filter(|user| allows(access, user, grant))
    {
        // Only the program's key is missing. A shell comment keeps a pasted report from creating more keys.
        let create = format!("mainstem key create {name}");
        if user.record.credentials.is_empty() {
            return create;
        }
        return format!("# configure the program with the key of user {name}, or create another with: {create}");
    }
    let exists = user.is_some() || !created.insert(name.clone());
    match grant {
        Some(grant) => grant_command(&name, exists, grant),
        None => role_command(&name, exists, ROLE_ADMIN),
    }
}

/// Names the user for an anonymous program after the stream that the program uses.
fn suggested_name(grant: Option<&v1::Grant>) -> String {
    let name = match grant {
        None => ROLE_ADMIN.to_owned(),
        Some(grant) if grant.namespace == "*" => "ops".to_owned(),
        Some(grant) if grant.stream == "*" => "nats-app".to_owned(),
        Some(grant) if grant.namespace == "default" => format!("{}-app", grant.stream.replace('/', "-")),
        Some(grant) => format!("{}-{}-app", grant.namespace, grant.stream.replace('/', "-")),
    };
    if check_user_name(&name).is_ok() {
        name
    } else {
        "app".to_owned()
    }
}

/// Returns whether a user already has a grant, or the role `admin` if there is no grant.
fn allows(access: &AccessView, user: &UserView, wanted: Option<&v1::Grant>) -> bool {
    let Some(Ok(wanted)) = wanted.map(Grant::parse) else {
        return user.is_admin();
    };
    let covers = |own: &Grant, action, subject| {
        own.actions.contains(action)
            && own.namespace.covers(&wanted.namespace)
            && own.stream.covers(&wanted.stream)
            && own.covers_subject(subject)
    };
    wanted.actions.iter().all(|action| {
        let mut subjects = wanted.subjects.iter();
        subjects.all(|subject| access.grants_of(user).any(|own| covers(own, action, subject)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(user: &str, subject: &str, count: u64) -> v1::Denial {
        v1::Denial {
            user: user.into(),
            grant: Some(v1::Grant {
                actions: vec![v1::Action::Publish.into()],
                namespace: "default".into(),
                stream: "orders".into(),
                subjects: vec![subject.into()],
            }),
            count,
            last_us: count,
            command: String::new(),
        }
    }

    #[test]
    fn rows_of_different_nodes_are_merged() {
        let rows = [row("billing", "a", 2), row("shop", "a", 4), row("billing", "b", 3)];
        let merged = merge_rows(rows.into_iter());
        let summary = |row: &v1::Denial| {
            let subjects = row.grant.as_ref().map(|grant| grant.subjects.join(" "));
            format!(
                "{} {} {} {}",
                row.user,
                row.count,
                row.last_us,
                subjects.unwrap_or_default()
            )
        };
        assert_eq!(
            merged.iter().map(summary).collect::<Vec<_>>(),
            ["billing 5 3 a b", "shop 4 4 a"]
        );
    }

    #[test]
    fn many_subjects_become_one_filter_that_covers_them() {
        let merged = merge_rows((0..20).map(|n| row("billing", &format!("orders.eu.{n}"), 1)));
        let expected = v1::Denial {
            last_us: 1,
            ..row("billing", "orders.eu.>", 20)
        };
        assert_eq!(merged, [expected]);
    }
}
