//! Keeps the directory current by long-polling linked clusters for changes to their streams, and serves their polls.
//!
//! A poll has a digest for each partition of the listing, and the response has the partitions that differ. Unlike
//! revisions, digests stay valid across nodes and after a catalog rescue. The responding node first runs a read
//! barrier, so that a partitioned node cannot return an old listing.
//!
//! If both clusters share names, the catalog leader stores the listing in the catalog, where a read barrier makes a
//! remote name visible like a local one. Other nodes store it if the leader has not done so within one poll. Each
//! command is conditional on the state from before the poll, so a delayed response cannot undo a newer one. Removing an
//! entry only frees the name, and never deletes data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::error::CallError;
use super::in_flight::InFlightCalls;
use super::link::LinkSet;
use super::local::LocalCluster;
use crate::base::reason;
use crate::control::region::{RemoteStreams, StreamIds};
use crate::control::view::Directory;
use crate::machine::meta::{Listing, StoredNames};
use crate::model::limits::STREAMS_MAX;
use crate::service::{ServiceError, drained};
use crate::wire::internal as pb;

/// Time for which a poll waits for a change.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum delay between polls, which batches rapid changes.
const POLL_DELAY: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);
/// Size after which a response leaves the remaining partitions to the next request.
const PAGE_BYTES: usize = 1 << 20;
/// Maximum number of requests for one listing: twice the number of partitions.
const PAGES_MAX: usize = 512;
/// Time that a declaration waits for a linked cluster.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);
const DECLARE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Once a cluster has been unreachable for this long, declarations no longer wait for its link to reconnect.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(3);

/// The streams of a linked cluster, as of one poll.
#[derive(Debug, Clone, Default)]
struct Received {
    listing: Listing,
    /// The other cluster shares names with this one.
    shares: bool,
}

/// This node's polls of one linked cluster.
#[derive(Debug, Default)]
struct Polls {
    received: Received,
    /// Derived from `received` on demand.
    ids: Option<Arc<StreamIds>>,
    listed_us: Option<u64>,
    /// The time since which polls have failed, and the latest error.
    failure: Option<(Instant, String)>,
}

fn written(listing: &Listing) -> impl Iterator<Item = &Arc<pb::DirectoryEntry>> {
    listing.entries().filter(|entry| !entry.failing_over)
}

fn ids_of(listing: &Listing) -> Arc<StreamIds> {
    let ids = written(listing).map(|entry| ((entry.namespace.clone(), entry.name.clone()), entry.stream_id.clone()));
    Arc::new(ids.collect())
}

/// Exchanges stream names with every linked cluster.
pub(super) struct StreamNames {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    by_cluster: Mutex<BTreeMap<String, Polls>>,
}

impl StreamNames {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            by_cluster: Mutex::default(),
        }
    }

    fn directory(&self) -> &Directory {
        self.local.control.view().directory()
    }

    fn stored(&self, cluster: &str) -> Arc<StoredNames> {
        self.directory()
            .stored()
            .clusters
            .get(cluster)
            .cloned()
            .unwrap_or_default()
    }

    fn received(&self, cluster: &str) -> Received {
        let by_cluster = self.by_cluster.lock();
        by_cluster
            .get(cluster)
            .map(|polls| polls.received.clone())
            .unwrap_or_default()
    }

    /// Waits until a condition on the catalog is met.
    async fn until(&self, is_met: impl Fn() -> bool) {
        let mut changes = self.local.control.view().watch();
        while !is_met() && changes.changed().await.is_ok() {}
    }

    /// Follows the linked clusters, and releases this node's claims, until cancelled.
    pub(super) async fn run(self: Arc<Self>, token: CancellationToken) {
        let (this, mut calls) = (&*self, InFlightCalls::new());
        let mut link_up = this.links.watch_up();
        let follow_all = async {
            loop {
                let mut clusters = this.links.names();
                this.by_cluster.lock().retain(|cluster, _| clusters.contains(cluster));
                // The stored names of a removed link must be deleted.
                clusters.extend(this.directory().stored().clusters.keys().cloned());
                for cluster in clusters {
                    calls.start(cluster.clone(), async move { this.follow(&cluster).await });
                }
                let next = async {
                    let _ = timeout(RETRY_DELAY, link_up.changed()).await;
                };
                calls.drive_until(next).await;
            }
        };
        let release_claims = this.local.control.clone().release_claims(token.clone());
        tokio::join!(token.run_until_cancelled(follow_all), release_claims);
    }

    /// Polls a cluster until a poll fails.
    async fn follow(&self, cluster: &str) {
        let mut wait = false;
        loop {
            let is_offered = self.directory().is_offered_to(cluster);
            if !is_offered && self.local.control.leads_meta() {
                while self.store(cluster, &self.stored(cluster), None).await == Some(true) {}
            }
            // The response is at least as recent as anything that was stored before the request.
            let (base, known) = (self.stored(cluster), self.received(cluster));
            let digest = known.listing.digest();
            let result = tokio::select! {
                result = self.fetch(cluster, known, wait) => result,
                () = self.until(|| self.directory().is_offered_to(cluster) != is_offered) => {
                    wait = false;
                    continue;
                }
            };
            self.record(cluster, &result);
            let Ok(received) = result else {
                return;
            };
            // Other nodes store only what the leader has missed for a whole poll, for example because its link is down.
            let may_store = self.local.control.leads_meta() || received.listing.digest() == digest;
            let wanted = received.shares.then_some(&received.listing);
            let stored = if is_offered && may_store {
                self.store(cluster, &base, wanted).await
            } else {
                None
            };
            if stored == Some(false) {
                return;
            }
            wait = stored.is_none() || self.stored(cluster).next_command(cluster, wanted).is_none();
            sleep(POLL_DELAY).await;
        }
    }

    /// Proposes one command that brings the stored names closer to `wanted`. Returns whether the stored names have
    /// changed since `base`, or `None` if no command is needed.
    async fn store(&self, cluster: &str, base: &StoredNames, wanted: Option<&Listing>) -> Option<bool> {
        let command = base.next_command(cluster, wanted)?;
        if self.stored(cluster).link == base.link
            && let Err(error) = self.local.control.store_names(command).await
        {
            tracing::debug!(cluster, %error, "cannot store the stream names of a linked cluster; retrying");
        }
        Some(self.stored(cluster).link != base.link)
    }

    fn record(&self, cluster: &str, result: &Result<Received, CallError>) {
        let mut by_cluster = self.by_cluster.lock();
        let polls = by_cluster.entry(cluster.to_owned()).or_default();
        match result {
            Ok(received) => {
                if received.listing.digest() != polls.received.listing.digest() {
                    polls.ids = None;
                }
                polls.received = received.clone();
                polls.listed_us = Some(self.local.clock.now_us());
                polls.failure = None;
                self.directory().set_received(cluster, received.listing.clone());
            }
            Err(error) => {
                let since = polls.failure.take().map_or_else(Instant::now, |(since, _)| since);
                polls.failure = Some((since, error.to_string()));
            }
        }
    }

    /// Returns the last list that was received from a linked cluster.
    pub(super) fn cached(&self, cluster: &str) -> RemoteStreams {
        let mut by_cluster = self.by_cluster.lock();
        let Some(polls) = by_cluster.get_mut(cluster) else {
            return RemoteStreams::default();
        };
        RemoteStreams {
            streams: polls.ids.get_or_insert_with(|| ids_of(&polls.received.listing)).clone(),
            listed_us: polls.listed_us,
            problem: polls.failure.as_ref().map(|(_, error)| error.clone()),
        }
    }

    /// Asks a linked cluster for its streams. If that fails, returns the previous list together with the error.
    pub(super) async fn refresh(&self, cluster: &str) -> RemoteStreams {
        let result = self.fetch(cluster, self.received(cluster), false).await;
        self.record(cluster, &result);
        self.cached(cluster)
    }

    /// Brings a copy of a cluster's listing up to date.
    async fn fetch(&self, cluster: &str, mut received: Received, wait: bool) -> Result<Received, CallError> {
        let mut client = self.links.client(cluster)?;
        for page in 0..PAGES_MAX {
            let request = self.local.as_cluster(pb::ListNamesRequest {
                known: Some(pb::KnownListing {
                    digests: received.listing.digests(),
                    shares: received.shares,
                    wait: wait && page == 0,
                }),
            });
            let response = timeout(RESPONSE_TIMEOUT, client.list_names(request)).await;
            let response = response.map_err(|_| CallError::NoResponse(RESPONSE_TIMEOUT))??;
            let update = response
                .into_inner()
                .update
                .ok_or_else(|| CallError::Status("it has sent no list of streams".to_owned()))?;
            let more = update.more;
            received.shares = update.shares;
            received.listing.apply(update);
            if received.listing.len() > 2 * STREAMS_MAX {
                break;
            }
            if !more {
                return Ok(received);
            }
        }
        Err(CallError::Status("its list of streams is too large".to_owned()))
    }

    /// Handles a poll from a linked cluster.
    pub(super) async fn list(
        &self,
        caller: &str,
        request: pb::ListNamesRequest,
        mut draining: watch::Receiver<bool>,
    ) -> Result<pb::ListNamesResponse, ServiceError> {
        let directory = self.directory();
        let known = request
            .known
            .ok_or_else(|| ServiceError::new(reason::BAD_REQUEST, "the request has no `known`"))?;
        // A partitioned node must not make the caller forget recent streams.
        self.local.control.catch_up().await?;
        if known.wait {
            let differs =
                || directory.is_offered_to(caller) != known.shares || directory.own().digests() != known.digests;
            tokio::select! {
                _ = timeout(POLL_INTERVAL, self.until(differs)) => {}
                () = drained(&mut draining) => {}
            }
        }
        let mut update = directory.own().update_for(&known.digests, PAGE_BYTES);
        update.shares = directory.is_offered_to(caller);
        Ok(pb::ListNamesResponse { update: Some(update) })
    }

    fn has_outage(&self, cluster: &str) -> bool {
        let by_cluster = self.by_cluster.lock();
        let failure = by_cluster.get(cluster).and_then(|polls| polls.failure.as_ref());
        failure.is_some_and(|(since, _)| since.elapsed() >= OUTAGE_THRESHOLD)
    }

    /// Sends a declaration to a linked cluster. Retries briefly, so that the restart of one node is not mistaken for a
    /// partition.
    pub(super) async fn declare(
        &self,
        cluster: &str,
        stream: &pb::DirectoryEntry,
    ) -> Result<pb::DeclareResponse, CallError> {
        let deadline = Instant::now() + DECLARE_TIMEOUT;
        loop {
            let attempt = tokio::time::timeout_at(deadline, self.declare_once(cluster, stream)).await;
            let result = attempt.unwrap_or(Err(CallError::NoResponse(DECLARE_TIMEOUT)));
            if result.is_ok() || self.has_outage(cluster) || Instant::now() + DECLARE_RETRY_DELAY >= deadline {
                return result;
            }
            match self.links.get(cluster) {
                Some(link) if matches!(result, Err(CallError::Transport(_))) => link.report_broken(),
                Some(link) => link.try_again(),
                None => {}
            }
            sleep(DECLARE_RETRY_DELAY).await;
        }
    }

    async fn declare_once(&self, cluster: &str, stream: &pb::DirectoryEntry) -> Result<pb::DeclareResponse, CallError> {
        let mut client = self.links.client(cluster)?;
        let stream = Some(stream.clone());
        let response = client
            .declare(self.local.as_cluster(pb::DeclareRequest { stream }))
            .await?;
        Ok(response.into_inner())
    }

    /// Handles a declaration or a removal notice from a linked cluster.
    pub(super) async fn handle_declaration(
        &self,
        caller: &str,
        request: pb::DeclareRequest,
    ) -> Result<pb::DeclareResponse, ServiceError> {
        let (stream, view) = (request.stream.unwrap_or_default(), self.local.control.view());
        self.local.control.catch_up().await?;
        let shares = self.directory().is_offered_to(caller);
        if shares && stream.stream_id.is_empty() {
            return Ok(view.check_declaration(&stream));
        }
        if shares && stream.name.is_empty() {
            self.local.control.streams().set_orphan_aside(caller, &stream).await?;
        } else if shares && (!self.has_outage(caller) || self.links.client(caller).is_ok()) {
            view.await_listed(caller, &stream, DECLARE_TIMEOUT).await;
        }
        Ok(pb::DeclareResponse {
            shares,
            ..pb::DeclareResponse::default()
        })
    }
}
