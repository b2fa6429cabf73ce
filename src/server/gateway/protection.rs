//! Exchanges protection reports. A report tells a linked cluster how this cluster protects it: the policy, the mirrors,
//! and the streams that have failed over from it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::error::CallError;
use super::in_flight::InFlightCalls;
use super::link::LinkSet;
use super::local::{LocalCluster, is_shared};
use super::policy::MAX_REPORTED_FAILURES;
use crate::control::Origin;
use crate::control::region::{Protection, held_streams};
use crate::machine::meta::RequiredStandbys;
use crate::model::{Revision, StreamId};
use crate::service::ServiceError;
use crate::wire::{internal as pb, v1};

/// Interval at which the catalog leader requests the report of each linked cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Number of polls between updates of the stored mirror count. Each update makes every node rebuild its view.
const POLLS_PER_COUNT_UPDATE: u32 = 15;
/// Timeout for a report, and for storing its summary.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a stream of a failover may have no mirror in its original region before health fails.
const GAP_TIMEOUT: Duration = Duration::from_secs(10);

/// The latest protection report of each linked cluster.
pub(super) struct ProtectionReports {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    reports: Mutex<BTreeMap<String, Protection>>,
    /// When each stream of a failover was first found without a mirror, by original region.
    gaps: Mutex<BTreeMap<String, BTreeMap<StreamId, Instant>>>,
    /// The catalog revision and the report version from which each entry of `gaps` was computed. The version is `None`
    /// after a failed request.
    gap_inputs: Mutex<BTreeMap<String, (Revision, Option<u64>)>>,
    /// The catalog revision and the version of the last report that was built for each linked cluster.
    sent: Mutex<BTreeMap<String, (Revision, u64)>>,
}

impl ProtectionReports {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            reports: Mutex::default(),
            gaps: Mutex::default(),
            gap_inputs: Mutex::default(),
            sent: Mutex::default(),
        }
    }

    /// Polls the linked clusters while this node leads the catalog, until cancelled.
    pub(super) async fn run(&self, token: &CancellationToken) {
        let (mut calls, mut polls) = (InFlightCalls::new(), 0);
        while token
            .run_until_cancelled(calls.drive_until(tokio::time::sleep(POLL_INTERVAL)))
            .await
            .is_some()
        {
            let (links, is_leader) = (self.links.names(), self.local.control.leads_meta());
            self.reports
                .lock()
                .retain(|cluster, _| is_leader && links.contains(cluster));
            self.gaps
                .lock()
                .retain(|cluster, _| is_leader && links.contains(cluster));
            self.gap_inputs
                .lock()
                .retain(|cluster, _| is_leader && links.contains(cluster));
            self.sent.lock().retain(|cluster, _| links.contains(cluster));
            polls = (polls + 1) % POLLS_PER_COUNT_UPDATE;
            if is_leader {
                for cluster in links {
                    calls.start(cluster.clone(), async move { self.poll(&cluster, polls == 0).await });
                }
            }
        }
    }

    async fn poll(&self, cluster: &str, update_count: bool) {
        let protection = self.refresh(cluster).await;
        self.track_gaps(cluster, &protection);
        let summary = protection.report.summary.clone().unwrap_or_default();
        let stored = self
            .local
            .record()
            .link(cluster)
            .and_then(|link| link.protection.clone());
        let mut stored = stored.unwrap_or_default();
        if !update_count && stored.mirrors > 0 {
            stored.mirrors = summary.mirrors;
        }
        if protection.problem.is_none() && summary.is_valid() && summary != stored {
            let update = pb::UpdateLink {
                cluster: cluster.to_owned(),
                protection: Some(summary),
                ..pb::UpdateLink::default()
            };
            // The next poll repeats a failed update.
            let remotes = self.local.control.remotes();
            let _ = tokio::time::timeout(RESPONSE_TIMEOUT, remotes.update(update, Origin::default())).await;
        }
    }

    fn track_gaps(&self, cluster: &str, protection: &Protection) {
        let version = protection.problem.is_none().then_some(protection.report.version);
        let inputs = (self.local.catalog_revision(), version);
        if self.gap_inputs.lock().insert(cluster.to_owned(), inputs) == Some(inputs) {
            return;
        }
        let mut held = held_streams(self.local.control.view(), cluster);
        held.retain(|stream| stream.written_elsewhere().is_none() && !protection.has_mirror(stream));
        let mut gaps = self.gaps.lock();
        let known = gaps.remove(cluster).unwrap_or_default();
        let since = |id: StreamId| (id, known.get(&id).copied().unwrap_or_else(Instant::now));
        gaps.insert(cluster.to_owned(), held.iter().map(|stream| since(stream.id)).collect());
    }

    /// Returns the streams of failovers that have no mirror in their original region.
    pub(super) fn failures(&self) -> Vec<pb::PolicyFailure> {
        let gaps = self.gaps.lock().clone();
        let mut failures = Vec::new();
        for (cluster, gaps) in gaps {
            let overdue = gaps.iter().filter(|(_, since)| since.elapsed() >= GAP_TIMEOUT);
            let overdue: BTreeSet<StreamId> = overdue.map(|(id, _)| *id).collect();
            if overdue.is_empty() {
                continue;
            }
            let mut held = held_streams(self.local.control.view(), &cluster);
            held.retain(|stream| overdue.contains(&stream.id));
            let failure = |(namespace, name): (String, String), reason: String| pb::PolicyFailure {
                cluster: cluster.clone(),
                namespace,
                name,
                reason,
                cause: pb::PolicyFailureCause::LocalFailover.into(),
            };
            match self.cached(&cluster).unknown_because() {
                _ if held.is_empty() => {}
                Some(reason) => failures.push(failure((String::new(), String::new()), reason)),
                None => {
                    let reported = held.iter().take(MAX_REPORTED_FAILURES);
                    failures
                        .extend(reported.map(|stream| failure(stream.key(), format!("{cluster} has no mirror of it"))));
                }
            }
        }
        failures
    }

    pub(super) fn cached(&self, cluster: &str) -> Protection {
        self.reports.lock().get(cluster).cloned().unwrap_or_default()
    }

    /// Requests a report. If that fails, returns the previous report together with the error.
    pub(super) async fn refresh(&self, cluster: &str) -> Protection {
        let mut protection = self.cached(cluster);
        let response = self.request(cluster, protection.report.version).await;
        protection.problem = response.as_ref().err().map(ToString::to_string);
        if let Ok(report) = response
            && report.version != protection.report.version
        {
            protection.report = Arc::new(report);
        }
        self.reports.lock().insert(cluster.to_owned(), protection.clone());
        protection
    }

    /// The report is empty if the cluster does not grant the `mirror` right.
    async fn request(&self, cluster: &str, version: u64) -> Result<pb::ProtectionReport, CallError> {
        let mut client = self.links.client(cluster)?;
        let request = self.local.as_cluster(pb::CompareCopiesRequest {
            protection_version: Some(version),
            ..pb::CompareCopiesRequest::default()
        });
        match tokio::time::timeout(RESPONSE_TIMEOUT, client.compare_copies(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner().protection.unwrap_or_default()),
            Ok(Err(status)) if status.code() == tonic::Code::PermissionDenied => Ok(pb::ProtectionReport::default()),
            Ok(Err(status)) => Err(status.into()),
            Err(_) => Err(CallError::NoResponse(RESPONSE_TIMEOUT)),
        }
    }

    /// Builds this cluster's report for `caller`, which already has the report with the version `known`.
    pub(super) async fn respond(&self, caller: &str, known: u64) -> Result<pb::CompareCopiesResponse, ServiceError> {
        // With a stale catalog, a failback could miss a stream and still succeed.
        self.local.control.catch_up().await?;
        let revision = self.local.catalog_revision();
        let mut report = pb::ProtectionReport {
            version: known,
            ..pb::ProtectionReport::default()
        };
        if self.sent.lock().get(caller) != Some(&(revision, known)) {
            let current = self.build_report(caller);
            self.sent.lock().insert(caller.to_owned(), (revision, current.version));
            if current.version != known {
                report = current;
            }
        }
        Ok(pb::CompareCopiesResponse {
            protection: Some(report),
            ..pb::CompareCopiesResponse::default()
        })
    }

    fn build_report(&self, caller: &str) -> pb::ProtectionReport {
        let (view, record) = (self.local.control.view(), self.local.record());
        let mut report = pb::ProtectionReport::default();
        for stream in view.copies() {
            let is_mirror = |copy: &pb::StreamCopy| copy.role() == pb::CopyRole::Mirror && copy.cluster == caller;
            if is_shared(&stream) && stream.copy.as_ref().is_some_and(is_mirror) {
                report.mirrors.push(stream.id.to_string());
            }
        }
        report.mirrors.sort_unstable();
        report.feature_level = view.feature_level();
        for stream in held_streams(view, caller) {
            let ((namespace, name), stream_id) = (stream.key(), stream.id.to_string());
            report.held.push(pb::HeldStream {
                namespace,
                name,
                stream_id,
            });
        }
        let policy = record.region_policy(caller).and_then(|record| record.policy.clone());
        report.summary = Some(pb::RemoteProtection {
            policy: policy.map(|policy| v1::RegionPolicy {
                cluster: String::new(),
                ..policy
            }),
            failover_scopes: match record.link(caller).and_then(|link| link.failover.as_ref()) {
                Some(failover) if !report.held.is_empty() => failover.scopes.clone(),
                Some(_) | None => Vec::new(),
            },
            mirrors: report.mirrors.len() as u64,
        });
        let enforced = report.enforced.insert(v1::RegionPolicy::default());
        // A stream has only one standby, so two policies for it cannot both be enforced.
        if record.allows_takeover_by(caller)
            && !RequiredStandbys::of(&record).is_contested(caller)
            && let Some(policy) = record.remote_policy(caller)
        {
            enforced.mirrored_patterns.clone_from(&policy.mirrored_patterns);
            enforced.exclusions.clone_from(&policy.exclusions);
        }
        let mut protected = view.streams_with_standby();
        protected.retain(|stream| stream.is_protected_by(caller));
        let mut ids = Vec::from_iter(protected.iter().map(|stream| stream.id.to_string()));
        ids.sort_unstable();
        report.standby_of = Some(pb::StreamIds { ids });
        let version = xxhash_rust::xxh3::xxh3_64(&report.encode_to_vec()).max(1);
        pb::ProtectionReport { version, ..report }
    }
}
