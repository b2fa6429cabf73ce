//! Counts the requests that were denied, or that a closed cluster would deny.
//!
//! A node has one row for each user, action, stream and consumer. A row keeps a few subjects, and then widens them to their common
//! prefix. The audit log drains the counts periodically. A session that was opened before the cluster was watched is
//! counted when the mode changes. Requests with invalid names get no row, because a request for the stream `*` would
//! suggest a grant on every stream. Core NATS subjects do need a grant on `*`, so they have their own `Permission::Core`.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::failures::{AuthenticationFailure, CredentialError, FailureTable};
use super::permission::Scope;
use super::rights::satisfies;
use super::{Permission, Subjects, explain};
use crate::base::Clock;
use crate::base::metric_names::ACCESS_DENIALS_TOTAL;
use crate::control::view::{AccessView, View};
use crate::machine::meta::Route;
use crate::model::subject::Filter;
use crate::wire::access::{Consumers, action_name};
use crate::wire::v1;

/// Maximum number of rows. A row counts the denials of one action on one stream for one user.
const ROWS_MAX: usize = 1_000;
/// Once the table has this many rows, new ones do not name their consumer, because random names would fill it.
const CONSUMER_ROWS_MAX: usize = ROWS_MAX / 2;
/// Maximum number of subjects in a row. Beyond that, they are replaced by one filter that covers them all.
const SUBJECTS_MAX: usize = 8;
/// When the table is full, rows without a denial in this period are removed.
const STALE_AFTER_US: u64 = 3_600_000_000;

/// A list of denials.
#[derive(Debug, Clone, Default)]
pub struct DenialCounts {
    pub denials: Vec<v1::Denial>,
    /// The number of denials that are not listed because the table was full.
    pub unlisted: u64,
}

#[derive(Default)]
struct Row {
    /// Some requests needed the action on the stream, regardless of the subject.
    needs_any: bool,
    /// The subjects that other requests needed.
    subjects: Vec<Filter>,
    count: u64,
    /// The part of `count` that has not been drained, indexed by whether the denials were enforced.
    recent: [u64; 2],
    last_us: u64,
}

impl Row {
    /// Returns the filters that a grant must have to allow the row's requests, ignoring those for which `is_granted`
    /// returns `true`. An empty list means that no grant is needed.
    fn missing(&self, is_granted: impl Fn(Subjects<'_>) -> bool) -> Vec<String> {
        if self.needs_any && !is_granted(Subjects::Any) {
            return vec![">".to_owned()];
        }
        let subjects = self.subjects.iter().map(Filter::as_str);
        let missing = subjects.filter(|subject| !is_granted(Subjects::One(subject)));
        missing.map(str::to_owned).collect()
    }
}

/// Adds a subject to a short list of filters. A list that becomes too long is replaced by one filter that covers it.
pub(crate) fn add_subject(subjects: &mut Vec<Filter>, subject: Filter) {
    if subjects.iter().any(|known| known.covers(&subject)) {
        return;
    }
    subjects.retain(|known| !subject.covers(known));
    subjects.push(subject);
    if subjects.len() > SUBJECTS_MAX {
        *subjects = vec![common_filter(subjects)];
    }
}

/// Returns the longest filter of the form `PREFIX.>` that covers all of `filters`.
fn common_filter(filters: &[Filter]) -> Filter {
    let tokens: Vec<_> = filters.iter().take(1).flat_map(Filter::tokens).collect();
    let candidates = (0..tokens.len())
        .rev()
        .map(|length| [&tokens[..length], &[">"]].concat().join("."));
    let mut candidates = candidates.filter_map(|text| Filter::parse(&text).ok());
    let common = candidates.find(|candidate| filters.iter().all(|filter| candidate.covers(filter)));
    common.expect("the last candidate, `>`, covers every filter")
}

#[derive(Default)]
struct Table {
    rows: HashMap<(String, Scope), Row>,
    unlisted: u64,
    recent_unlisted: [u64; 2],
}

/// The node's counts of denied requests and failed authentications. Both tables are bounded.
pub struct Denials {
    view: Arc<View>,
    clock: Clock,
    table: Mutex<Table>,
    failures: Mutex<FailureTable>,
}

fn denial(access: &AccessView, (user, scope): &(String, Scope), filters: &[String], row: &Row) -> v1::Denial {
    let account = access.account(user, Route::FromHome);
    let permission = scope.permission(Subjects::Filters(filters));
    let grant = explain::narrowest_grant(explain::suggested(access, account.as_ref(), permission));
    v1::Denial {
        user: user.clone(),
        command: explain::command(user, account.is_some(), grant.as_ref()),
        grant,
        count: row.count,
        last_us: row.last_us,
    }
}

impl Denials {
    pub(super) fn new(view: Arc<View>, clock: Clock) -> Self {
        Self {
            view,
            clock,
            table: Mutex::default(),
            failures: Mutex::default(),
        }
    }

    pub(super) fn record(&self, user: &str, permission: Permission<'_>, is_enforced: bool) {
        let action = permission.action().map_or("admin", action_name);
        let enforced = if is_enforced { "true" } else { "false" };
        metrics::counter!(ACCESS_DENIALS_TOTAL, "action" => action, "enforced" => enforced).increment(1);
        let unnamed = match permission.consumers() {
            Consumers::One(_) => permission.for_any_consumer(),
            Consumers::All | Consumers::Any => permission,
        };
        // No grant can make such a request succeed.
        if !explain::is_well_formed(unnamed) {
            return;
        }
        let (scope, subjects) = permission.split();
        let mut key = (user.to_owned(), scope);
        let has_valid_consumer = explain::is_well_formed(permission);
        let mut table = self.table.lock();
        if !has_valid_consumer || (table.rows.len() >= CONSUMER_ROWS_MAX && !table.rows.contains_key(&key)) {
            key.1 = unnamed.split().0;
        }
        if table.rows.len() >= ROWS_MAX && !table.rows.contains_key(&key) {
            table.unlisted += 1;
            table.recent_unlisted[usize::from(is_enforced)] += 1;
            return;
        }
        let row = table.rows.entry(key).or_default();
        row.count += 1;
        row.recent[usize::from(is_enforced)] += 1;
        row.last_us = self.clock.now_us();
        row.needs_any |= subjects == Subjects::Any;
        for subject in subjects.filters().filter_map(|text| Filter::parse(text).ok()) {
            add_subject(&mut row.subjects, subject);
        }
    }

    /// Returns `true` if a row already covers a permission on literal subjects.
    pub(super) fn lists(&self, user: &str, permission: Permission<'_>) -> bool {
        let (scope, subjects) = permission.split();
        let covers = |row: &Row| {
            subjects
                .filters()
                .all(|subject| row.subjects.iter().any(|filter| filter.matches(subject)))
        };
        self.table
            .lock()
            .rows
            .get(&(user.to_owned(), scope))
            .is_some_and(covers)
    }

    pub(super) fn record_failure(&self, peer: Option<IpAddr>, error: &CredentialError) {
        let is_logged = self.failures.lock().record(peer, error, self.clock.now_us());
        if is_logged {
            tracing::warn!(
                peer = peer.map(tracing::field::display),
                "a client failed to authenticate: {error}"
            );
        }
    }

    /// Returns the denials since the node started, except those that the current grants allow.
    pub fn snapshot(&self) -> DenialCounts {
        let access = self.view.access();
        let table = self.table.lock();
        let mut listed = Vec::new();
        for (key @ (user, scope), row) in &table.rows {
            let user = access.account(user, Route::FromHome).filter(|user| !user.is_disabled());
            let missing = row.missing(|subjects| {
                user.as_ref()
                    .is_some_and(|user| satisfies(&access, user, scope.permission(subjects)))
            });
            if !missing.is_empty() {
                listed.push((key, missing, row));
            }
        }
        // The actions that are missing on each stream, and those for which a row names a consumer.
        let (mut needed, mut named) = (HashSet::new(), HashSet::new());
        for ((user, scope), ..) in &listed {
            if let Scope::Stream(action, stream, consumers) = scope {
                needed.insert((user.clone(), *action, stream.clone()));
                if matches!(consumers, Consumers::One(_)) {
                    named.insert((user.clone(), *action, stream.clone()));
                }
            }
        }
        let is_implied = |(user, scope): &(String, Scope)| match scope {
            // Otherwise the report would suggest `observe` for every publisher that looks up its stream.
            Scope::AnyAction(actions, stream, _) => actions
                .iter()
                .any(|action| needed.contains(&(user.clone(), *action, stream.clone()))),
            // Otherwise it would suggest the whole stream for a Kafka fetch, beside the grant for the client's group.
            Scope::Stream(action, stream, Consumers::Any) => {
                let account = access.account(user, Route::FromHome);
                account.is_some_and(|account| account.names_consumers(&access))
                    && named.contains(&(user.clone(), *action, stream.clone()))
            }
            Scope::Connect | Scope::Admin | Scope::Cluster(_) | Scope::Core(..) | Scope::Stream(..) => false,
        };
        let listed = listed.iter().filter(|(key, ..)| !is_implied(key));
        DenialCounts {
            denials: listed
                .map(|(key, missing, row)| denial(&access, key, missing, row))
                .collect(),
            unlisted: table.unlisted,
        }
    }

    /// Returns either the enforced denials, or those that were only counted, since the previous such call.
    pub fn drain(&self, is_enforced: bool) -> DenialCounts {
        let kind = usize::from(is_enforced);
        let (access, now_us) = (self.view.access(), self.clock.now_us());
        let table = &mut *self.table.lock();
        let recent = table.rows.iter_mut().filter(|(_, row)| row.recent[kind] > 0);
        let denials = recent.map(|(key, row)| v1::Denial {
            count: std::mem::take(&mut row.recent[kind]),
            ..denial(&access, key, &row.missing(|_| false), row)
        });
        let denials = denials.collect();
        if table.rows.len() >= ROWS_MAX {
            let stale = table.rows.extract_if(|_, row| row.last_us + STALE_AFTER_US < now_us);
            table.unlisted += stale.map(|(_, row)| row.count).sum::<u64>();
        }
        DenialCounts {
            denials,
            unlisted: std::mem::take(&mut table.recent_unlisted[kind]),
        }
    }

    /// Returns the failed authentications since the previous call.
    pub fn drain_failures(&self) -> Vec<AuthenticationFailure> {
        self.failures.lock().drain()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::v1::Action;

    fn denials() -> Denials {
        Denials::new(Arc::default(), Clock::system())
    }

    #[test]
    fn many_subjects_share_one_row() {
        let denials = denials();
        for n in 0..100 {
            let subject = format!("orders.eu.{n}");
            denials.record(
                "billing",
                Permission::on(Action::Read, "", "orders", Subjects::One(&subject)),
                false,
            );
        }
        denials.record("billing", Permission::visible("", "orders"), false);
        denials.record("billing", Permission::stream(Action::Read, "", "*"), false);
        let report = denials.snapshot().denials;
        assert_eq!(report.len(), 1, "{report:?}");
        assert_eq!(report[0].count, 100);
        assert_eq!(report[0].grant.as_ref().expect("a grant").subjects, ["orders.eu.>"]);
    }

    #[test]
    fn consumers_with_random_names_do_not_fill_the_table() {
        let denials = denials();
        let consume = Permission::stream(Action::Consume, "", "orders");
        denials.record("billing", consume.for_consumer("not in a grant"), false);
        for n in 0..ROWS_MAX {
            denials.record("billing", consume.for_consumer(&format!("c{n}")), false);
        }
        let report = denials.snapshot();
        assert_eq!((report.denials.len(), report.unlisted), (CONSUMER_ROWS_MAX, 0));
        let count: u64 = report.denials.iter().map(|row| row.count).sum();
        assert_eq!(count, ROWS_MAX as u64 + 1);
        let command = "mainstem user create billing && mainstem grant billing consume orders";
        assert!(report.denials.iter().all(|row| row.command == command));
    }

    #[test]
    fn table_is_bounded_and_drained_once() {
        let denials = denials();
        for n in 0..ROWS_MAX + 5 {
            denials.record("billing", Permission::stream(Action::Read, "", &format!("s{n}")), true);
        }
        let sizes = |counts: DenialCounts| (counts.denials.len(), counts.unlisted);
        assert_eq!(sizes(denials.drain(false)), (0, 0));
        assert_eq!(sizes(denials.drain(true)), (ROWS_MAX, 5));
        assert_eq!(sizes(denials.drain(true)), (0, 0));
        assert_eq!(sizes(denials.snapshot()), (ROWS_MAX, 5));
    }
}
