//! Enforces region policies: the catalog leader mirrors each matching stream that a linked cluster lists. After a
//! failover to that cluster, it also mirrors the streams that join the failover.
//!
//! A policy only ever creates mirrors. A stream that is missing from the list keeps its mirror.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::CallError;
use super::in_flight::InFlightCalls;
use super::link::LinkSet;
use super::local::LocalCluster;
use super::names::StreamNames;
use super::protection::ProtectionReports;
use crate::control::mirrors::localize_sources;
use crate::control::region::{Coverage, MirrorRule, Protection, RemoteFailover, RemoteStreams};
use crate::control::{AdminError, Origin};
use crate::machine::meta::StreamSelector;
use crate::model::Revision;
use crate::wire::spec::{self, SpecError};
use crate::wire::{internal as pb, v1};

/// Interval at which the inputs of each policy are checked for changes.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a mirror that could not be created is attempted again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Timeout for the creation of one mirror.
const CREATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of mirrors that one policy creates concurrently.
const MAX_CONCURRENT_CREATES: usize = 16;
/// Maximum number of failures per policy in a node's report.
pub(super) const MAX_REPORTED_FAILURES: usize = 200;

/// The namespace and name of a stream.
type StreamKey = (String, String);

#[derive(Debug, thiserror::Error)]
enum CreateError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Spec(#[from] SpecError),
    #[error(transparent)]
    Catalog(#[from] AdminError),
    #[error("its mirror was not created within {} s", CREATE_TIMEOUT.as_secs())]
    TimedOut,
}

/// The reason why a stream is not mirrored.
#[derive(Debug, Clone)]
struct Failure {
    reason: String,
    retry_at: Instant,
}

/// Everything that determines the result of a scan.
struct ScanInputs {
    revision: Revision,
    remote: RemoteStreams,
    protection: Protection,
}

impl ScanInputs {
    /// Compares the inputs in constant time. A changed list of streams is always a new allocation.
    fn is_same(&self, other: &Self) -> bool {
        self.revision == other.revision
            && Arc::ptr_eq(&self.remote.streams, &other.remote.streams)
            && self.remote.problem == other.remote.problem
            && self.protection.report.version == other.protection.report.version
            && self.protection.problem == other.protection.problem
    }
}

/// Creates the mirrors that the region policies select, and tracks the failures.
pub(super) struct Policies {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    names: Arc<StreamNames>,
    pub(super) reports: ProtectionReports,
    /// The failures of each linked cluster's policy. A new catalog leader finds them again.
    failures: Mutex<BTreeMap<String, BTreeMap<StreamKey, Failure>>>,
    /// The inputs of each linked cluster's last scan, if that scan found no missing mirror.
    settled: Mutex<BTreeMap<String, ScanInputs>>,
}

impl Policies {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>, names: Arc<StreamNames>) -> Self {
        Self {
            reports: ProtectionReports::new(local.clone(), links.clone()),
            local,
            links,
            names,
            failures: Mutex::default(),
            settled: Mutex::default(),
        }
    }

    /// Enforces the policies while this node leads the catalog, until cancelled.
    pub(super) async fn run(self: Arc<Self>, token: CancellationToken) {
        tokio::join!(self.run_scans(&token), self.reports.run(&token));
    }

    async fn run_scans(&self, token: &CancellationToken) {
        let mut calls = InFlightCalls::new();
        while token
            .run_until_cancelled(calls.drive_until(tokio::time::sleep(SCAN_INTERVAL)))
            .await
            .is_some()
        {
            let clusters = self.enforced();
            self.failures.lock().retain(|cluster, _| clusters.contains(cluster));
            self.settled.lock().retain(|cluster, _| clusters.contains(cluster));
            for cluster in clusters {
                calls.start(cluster.clone(), async move { self.enforce(&cluster).await });
            }
        }
    }

    /// Returns the linked clusters for which this node creates mirrors.
    fn enforced(&self) -> Vec<String> {
        if !self.local.control.leads_meta() {
            return Vec::new();
        }
        let record = self.local.record();
        let clusters = record.remotes.iter().map(|remote| remote.name.clone());
        clusters
            .filter(|name| record.region_policy(name).is_some() || !self.reports.cached(name).report.held.is_empty())
            .collect()
    }

    async fn enforce(&self, cluster: &str) {
        let inputs = ScanInputs {
            revision: self.local.catalog_revision(),
            remote: self.names.cached(cluster),
            protection: self.reports.cached(cluster),
        };
        if self
            .settled
            .lock()
            .get(cluster)
            .is_some_and(|last| last.is_same(&inputs))
        {
            return;
        }
        self.settled.lock().remove(cluster);
        let failover = &RemoteFailover::new(self.local.control.view(), inputs.protection.clone());
        let missing = self.scan(cluster, failover, inputs);
        let create = |key: StreamKey| async move {
            let created = tokio::time::timeout(CREATE_TIMEOUT, self.create_mirror(cluster, failover, &key)).await;
            self.record_result(cluster, key, created.unwrap_or(Err(CreateError::TimedOut)));
        };
        futures_util::stream::iter(missing)
            .for_each_concurrent(MAX_CONCURRENT_CREATES, create)
            .await;
    }

    /// Drops the failures that no longer apply, records name conflicts, and returns the mirrors to create now.
    fn scan(&self, cluster: &str, failover: &RemoteFailover, inputs: ScanInputs) -> Vec<StreamKey> {
        let (record, remote) = (self.local.record(), &inputs.remote);
        let mut is_settled = true;
        let rule = MirrorRule::new(&record, cluster, failover);
        let previous = self.failures.lock().get(cluster).cloned().unwrap_or_default();
        let (now, mut failures, mut missing) = (Instant::now(), BTreeMap::new(), Vec::new());
        let failure = |reason: &str| Failure {
            reason: reason.to_owned(),
            retry_at: now,
        };
        if let Some(problem) = &remote.problem {
            failures.insert(StreamKey::default(), failure(problem));
        }
        for (key, id) in remote.streams.iter().filter(|(key, _)| rule.selects(&key.0, &key.1)) {
            let local = self.local.control.view().stream(&key.0, &key.1);
            let coverage = rule.coverage(local.as_deref(), key, id);
            if coverage.is_conflict() {
                failures.insert(key.clone(), failure(coverage.obstacle().unwrap_or_default()));
            } else if coverage == Coverage::Missing {
                is_settled = false;
                let failed = previous.get(key);
                if remote.problem.is_none() && failed.is_none_or(|failed| failed.retry_at <= now) {
                    missing.push(key.clone());
                }
                failures.extend(failed.map(|failed| (key.clone(), failed.clone())));
            }
        }
        self.failures.lock().insert(cluster.to_owned(), failures);
        if is_settled {
            self.settled.lock().insert(cluster.to_owned(), inputs);
        }
        missing
    }

    fn record_result(&self, cluster: &str, key: StreamKey, result: Result<(), CreateError>) {
        let mut failures = self.failures.lock();
        let Some(failures) = failures.get_mut(cluster) else {
            return;
        };
        let Err(error) = result else {
            failures.remove(&key);
            return;
        };
        let reason = error.to_string();
        if failures.get(&key).is_none_or(|known| known.reason != reason) {
            tracing::warn!(cluster, stream = %key.1, reason, "the region policy cannot mirror a stream");
        }
        let retry_at = Instant::now() + RETRY_DELAY;
        failures.insert(key, Failure { reason, retry_at });
    }

    /// Creates one mirror, unless the policy no longer asks for it.
    async fn create_mirror(
        &self,
        cluster: &str,
        failover: &RemoteFailover,
        key: &StreamKey,
    ) -> Result<(), CreateError> {
        let (namespace, name) = (key.0.as_str(), key.1.as_str());
        let origin = self.links.describe(cluster, namespace, name).await?;
        self.links.may_follow(cluster, &origin.stream_id).await?;
        let theirs = origin.spec.clone().ok_or(CallError::MissingStream)?;
        // Read the stream before the policy, which records the stream's removal in the same catalog entry.
        let view = self.local.control.view();
        let local = view.stream(namespace, name);
        let catalog = self.local.record();
        let rule = MirrorRule::new(&catalog, cluster, failover);
        if !rule.selects(namespace, name)
            || rule.coverage(local.as_deref(), key, &origin.stream_id) != Coverage::Missing
        {
            return Ok(());
        }
        let policy = catalog.region_policy(cluster).and_then(|record| record.policy.as_ref());
        let mut wanted = v1::StreamSpec {
            placement: None,
            sources: localize_sources(&theirs, (cluster, &self.local.cluster_name)),
            ..theirs
        };
        let streams = self.local.control.streams();
        streams.choose_mirror_replicas(&mut wanted, policy.map_or(0, |policy| policy.replicas));
        let wanted = spec::normalise(&wanted)?;
        let copy = pb::StreamCopy {
            role: pb::CopyRole::Mirror.into(),
            cluster: cluster.to_owned(),
            ..pb::StreamCopy::default()
        };
        streams.create_mirror(wanted, &origin, copy, Origin::default()).await?;
        tracing::info!(cluster, namespace, stream = name, "the region policy created a mirror");
        Ok(())
    }

    /// Returns the streams that should have a mirror and have none. Empty unless this node leads the catalog.
    pub(super) fn failures(&self) -> Vec<pb::PolicyFailure> {
        let (record, mut reported) = (self.local.record(), self.reports.failures());
        for (cluster, failures) in self.failures.lock().iter() {
            let policy = record.region_policy(cluster).and_then(|record| record.policy.as_ref());
            let policy = policy.map(StreamSelector::of).unwrap_or_default();
            for ((namespace, name), failure) in failures.iter().take(MAX_REPORTED_FAILURES) {
                reported.push(pb::PolicyFailure {
                    cluster: cluster.clone(),
                    namespace: namespace.clone(),
                    name: name.clone(),
                    reason: failure.reason.clone(),
                    cause: if name.is_empty() || policy.matches(namespace, name) {
                        pb::PolicyFailureCause::Policy.into()
                    } else {
                        pb::PolicyFailureCause::RemoteFailover.into()
                    },
                });
            }
        }
        reported
    }
}
