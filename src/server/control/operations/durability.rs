//! Chooses the standby of a stream with mirrored durability, and lowers the level during an outage.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use tokio::time::{Instant, timeout_at};

use super::{OperationError, Operations};
use crate::Origin;
use crate::base::{Backoff, boxed};
use crate::error::AdminError;
use crate::machine::meta::StreamSelector;
use crate::region::held_streams;
use crate::view::StreamView;
use crate::wire::{internal as pb, v1};

const CONCURRENT_UPDATES_MAX: usize = 64;
/// Time that a request waits for a response from the standby.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that an edit waits for the standby, which polls the settings every second.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_millis(200);

/// A condition that a stream's standby must meet before a request succeeds.
#[derive(Debug, Clone, Copy)]
pub enum StandbyNeed<'a> {
    /// The cluster knows that it is the standby, and so has not taken over. The other needs include this one.
    Role,
    /// The mirror has the options for which acks wait.
    Settings,
    /// The first shard has this change of a consumer. That shard decides after a promotion.
    Consumer(&'a pb::ConsumerRecord),
    /// Every shard has this revision of a consumer, and so the earlier replays of its dead letters.
    Replay(&'a pb::ConsumerRecord),
    /// The mirror has all acknowledged messages, settings and consumers.
    Everything,
}

impl Operations {
    /// Returns the first linked cluster that can be a stream's standby. If `wanted` is not empty, considers only that one.
    pub async fn choose_standby(&self, namespace: &str, name: &str, wanted: &str) -> Result<String, OperationError> {
        let record = if wanted.is_empty() {
            self.view().cluster().unwrap_or_default()
        } else {
            self.record_with_link(wanted).await?
        };
        let mut clusters = Vec::from_iter(record.remotes.iter().map(|remote| remote.name.as_str()));
        clusters.retain(|cluster| wanted.is_empty() || *cluster == wanted);
        clusters.sort_unstable();
        let mut obstacles = Vec::new();
        if clusters.is_empty() {
            let why = "mirrored durability needs a standby region, but this cluster is not linked to another one";
            return Err(OperationError::Invalid(why.into()));
        }
        let links = self.links().map_err(|error| AdminError::NotReady(error.to_string()))?;
        let reports = join_all(Vec::from_iter(
            clusters.iter().map(|cluster| links.protection(cluster, true)),
        ))
        .await;
        let (own, current) = (&record.cluster_name, self.view().stream(namespace, name));
        let selects = |policy: &v1::RegionPolicy| StreamSelector::of(policy).matches(namespace, name);
        for (cluster, theirs) in clusters.into_iter().zip(&reports) {
            let failover = record.link(cluster).and_then(|link| link.failover.as_ref());
            let joins_failover = current.is_none()
                && failover.is_some_and(|failover| failover.scopes.iter().any(selects))
                && !held_streams(self.view(), cluster).is_empty();
            let mut policy = theirs.report.summary.iter().flat_map(|summary| &summary.policy);
            let has_mirror = current.as_ref().is_some_and(|stream| theirs.has_mirror(stream));
            // The region that has failed over may stay away for long, and mirrors the stream when it returns.
            if joins_failover && theirs.problem.is_some() && record.allows_takeover_by(cluster) {
                return Ok(cluster.to_owned());
            }
            obstacles.push(if let Some(why) = theirs.unknown_because() {
                format!("{cluster}: {why}")
            } else if !record.allows_takeover_by(cluster) {
                format!("{cluster} does not have the right `take-over` in this cluster")
            } else if has_mirror || joins_failover || policy.any(selects) {
                return Ok(cluster.to_owned());
            } else {
                format!("{cluster} does not mirror the stream: run `mainstem region protect --from {own} {namespace}/{name}` there")
            });
        }
        let why = format!("mirrored durability needs a standby region: {}", obstacles.join("; "));
        if reports.iter().any(|theirs| theirs.problem.is_some()) {
            return Err(AdminError::NotReady(why).into());
        }
        Err(OperationError::Invalid(why))
    }

    /// Fails if a standby cannot mirror a new stream, because it has another one with that name. An unreachable standby
    /// passes, so that streams can be created during an outage.
    #[boxed]
    pub async fn check_name_is_free(&self, standby: &str, namespace: &str, name: &str) -> Result<(), OperationError> {
        let Ok(Ok(theirs)) = tokio::time::timeout(STANDBY_TIMEOUT, self.describe_in(standby, namespace, name)).await
        else {
            return Ok(());
        };
        self.control.catch_up().await?;
        if self.view().stream(namespace, name).is_some() {
            // A concurrent request has created the stream.
            return Ok(());
        }
        let holder = if theirs.written_in.is_empty() {
            "another stream"
        } else {
            "the mirror of an earlier stream"
        };
        Err(OperationError::Invalid(format!(
            "the standby {standby} cannot mirror {namespace}/{name}, because {holder} has that name there; remove it with \
             `mainstem stream rm {name}` in {standby}, or choose another name"
        )))
    }

    /// Waits until the stream's standby meets `need`. Returns the cause if it does not.
    #[boxed]
    pub async fn confirm_standby(&self, stream: &StreamView, need: StandbyNeed<'_>) -> Result<(), String> {
        let links = self.links().map_err(|error| error.to_string())?;
        let timeout = match need {
            StandbyNeed::Role | StandbyNeed::Consumer(_) => STANDBY_TIMEOUT,
            StandbyNeed::Settings | StandbyNeed::Replay(_) | StandbyNeed::Everything => SETTINGS_TIMEOUT,
        };
        let deadline = Instant::now() + timeout;
        let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        let mut cause = "it is unreachable".to_owned();
        while links.is_up(stream.announced_standby()) && Instant::now() < deadline {
            match timeout_at(deadline, links.check_standby(stream, need)).await {
                Ok(Ok(())) => return Ok(()),
                // The mirror of a new stream may not exist yet.
                Ok(Err(error)) => cause = error.to_string(),
                Err(_) => break,
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        Err(cause)
    }

    /// Lowers the level of the selected streams until at least `until_us`.
    pub async fn lower_durability(
        &self,
        request: &v1::LowerDurabilityRequest,
        until_us: u64,
        origin: &Origin,
    ) -> Result<v1::LowerDurabilityResponse, OperationError> {
        let selector = StreamSelector::parse(&request.patterns, &[])?;
        self.control.catch_up().await?;
        let (mut response, mut updates) = (v1::LowerDurabilityResponse::default(), Vec::new());
        for stream in self.view().streams_with_standby() {
            let (namespace, name) = stream.key();
            let is_selected = request.patterns.is_empty() || selector.matches(&namespace, &name);
            if is_selected && stream.spec.standby == request.standby && stream.written_elsewhere().is_none() {
                let name = format!("{namespace}/{name}");
                response.streams.push(name.clone());
                updates.push(async move {
                    let lowered = self.control.streams().lower(&stream, until_us, origin.clone());
                    lowered.await.err().map(|error| (name, error.to_string()))
                });
            }
        }
        response.streams.sort_unstable();
        let mut updates = futures_util::stream::iter(updates).buffer_unordered(CONCURRENT_UPDATES_MAX);
        while !request.dry_run
            && let Some(failure) = updates.next().await
        {
            response.failures.extend(failure);
        }
        Ok(response)
    }
}
