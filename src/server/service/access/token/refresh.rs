//! Keeps the keys of issuers current.
//!
//! The catalog leader fetches them periodically. Any node also fetches them when it receives a token with an unknown key,
//! at a limited rate. Either way they are stored in the catalog, so nodes work and restart while a provider is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};

use super::discovery::discover;
use crate::access::Gate;
use crate::base::{AlarmKind, boxed};
use crate::control::Origin;
use crate::model::micros;
use crate::wire::internal::meta_command::Op;
use crate::wire::{internal as pb, v1};
use crate::{Service, ServiceError};

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time between two attempts of the leader after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Keys are stale after this many refresh intervals.
const STALE_INTERVALS: u32 = 6;
/// Minimum interval between two fetches that unknown keys cause, for each issuer and node.
const ON_DEMAND_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that a request waits for new keys. It is below the timeouts of the client libraries.
const ON_DEMAND_TIMEOUT: Duration = Duration::from_secs(3);
const WAITERS_MAX: usize = 256;

/// The start of an issuer's last fetch. Its lock is held during a fetch.
type LastFetch = Arc<tokio::sync::Mutex<Option<Instant>>>;

/// Limits the fetches that unknown keys cause.
pub(super) struct OnDemand {
    waiters: Semaphore,
    fetches: Mutex<BTreeMap<String, LastFetch>>,
}

impl Default for OnDemand {
    fn default() -> Self {
        Self {
            waiters: Semaphore::new(WAITERS_MAX),
            fetches: Mutex::default(),
        }
    }
}

/// The leader's last failure to refresh an issuer.
struct Failure {
    at: Instant,
    why: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Store {
    /// Also record that unchanged keys are current.
    Always,
    IfChanged,
}

fn fetched_us(issuer: &v1::Issuer) -> u64 {
    issuer.state.as_ref().map_or(0, |state| state.fetched_us)
}

impl Gate {
    async fn refresh(&self, issuer: &v1::Issuer, store: Store) -> Result<(), ServiceError> {
        let previous_fetched_us = fetched_us(issuer);
        let mut state = discover(issuer, previous_fetched_us).await?;
        if store == Store::IfChanged && issuer.state.as_ref() == Some(&state) {
            return Ok(());
        }
        state.fetched_us = self.clock.now_us();
        let op = Op::RefreshIssuer(pb::RefreshIssuer {
            name: issuer.name.clone(),
            previous_fetched_us,
            state: Some(state),
        });
        self.control.access().commit(Origin::default(), op).await?;
        self.control.catch_up().await?;
        Ok(())
    }

    /// Fetches an issuer's keys after a token with an unknown key, or waits for the fetch that is in progress. Returns
    /// `true` if this node then has all the keys that the provider had when the token arrived.
    pub(super) async fn fetch_unknown_key(&self, issuer: &v1::Issuer) -> bool {
        if issuer.refresh_interval().is_none() {
            return true;
        }
        let on_demand = &self.tokens.on_demand;
        let Ok(_waiting) = on_demand.waiters.try_acquire() else {
            return false;
        };
        let last = on_demand.fetches.lock().entry(issuer.name.clone()).or_default().clone();
        let fetch = async {
            let mut last = last.lock().await;
            if last.is_some_and(|started| started.elapsed() < ON_DEMAND_INTERVAL) {
                return false;
            }
            *last = Some(Instant::now());
            self.refresh(issuer, Store::IfChanged).await.is_ok()
        };
        timeout(ON_DEMAND_TIMEOUT, fetch).await.unwrap_or(false)
    }

    fn has_older_keys(&self, issuer: &v1::Issuer, intervals: u32) -> bool {
        // A time in the future must not suspend the refreshes.
        let age_us = self.clock.now_us().abs_diff(fetched_us(issuer));
        let interval = issuer.refresh_interval();
        interval.is_some_and(|interval| age_us >= micros(interval.saturating_mul(intervals)))
    }

    /// Refreshes the issuers that are due. `failures` has an entry for each issuer whose last refresh failed.
    async fn refresh_due(&self, failures: &mut BTreeMap<String, Failure>) {
        let access = self.control.view().access();
        let is_due = |issuer: &v1::Issuer| self.has_older_keys(issuer, 1);
        failures.retain(|name, _| access.issuer(name).is_some_and(|issuer| is_due(issuer)));
        let mut due = Vec::new();
        for issuer in access.issuers() {
            let delay = issuer.refresh_interval().unwrap_or_default().min(RETRY_INTERVAL);
            if is_due(issuer) && failures.get(&issuer.name).is_none_or(|last| last.at.elapsed() >= delay) {
                due.push(issuer.clone());
            }
        }
        let mut refreshes = Vec::new();
        for issuer in &due {
            refreshes.push(self.refresh(issuer, Store::Always));
        }
        let results = join_all(refreshes).await;
        for (issuer, result) in due.iter().zip(results) {
            let Err(error) = result else { continue };
            let (at, why) = (Instant::now(), error.message);
            if !failures.contains_key(&issuer.name) {
                tracing::warn!(
                    issuer = issuer.name,
                    why,
                    "cannot refresh the keys of an issuer; retrying"
                );
            }
            failures.insert(issuer.name.clone(), Failure { at, why });
        }
    }
}

impl Service {
    /// Refreshes the keys of issuers while this node leads the catalog, and raises an alarm for stale keys.
    #[boxed]
    pub async fn refresh_issuers(self: Arc<Self>) {
        let (gate, alarms) = (&self.gate, &self.admission.alarms);
        let (mut failures, mut alarmed) = (BTreeMap::new(), Vec::<String>::new());
        loop {
            sleep(SCAN_INTERVAL).await;
            if gate.control.leads_meta() {
                gate.refresh_due(&mut failures).await;
            } else {
                failures.clear();
            }
            let access = gate.control.view().access();
            let fetches = &gate.tokens.on_demand.fetches;
            fetches.lock().retain(|name, _| access.issuer(name).is_some());
            let earlier = std::mem::take(&mut alarmed);
            for (name, Failure { why, .. }) in &failures {
                let issuer = access.issuer(name);
                if issuer.is_some_and(|issuer| gate.has_older_keys(issuer, STALE_INTERVALS)) {
                    let reason = format!("the keys of issuer {name:?} are stale, but are still used: {why}");
                    alarms.raise_for(AlarmKind::IssuerKeysStale, name, reason);
                    alarmed.push(name.clone());
                }
            }
            for name in earlier.iter().filter(|name| !alarmed.contains(name)) {
                alarms.clear_for(AlarmKind::IssuerKeysStale, name);
            }
        }
    }
}
