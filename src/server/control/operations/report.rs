//! Paginated reports of Raft groups and shards.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::status::is_live;
use super::{OperationError, Operations};
use crate::base::boxed;
use crate::model::GroupId;
use crate::reports::problems::PROBLEMS_MAX;
use crate::reports::{ClusterState, NodeReports, replication};
use crate::view::{ShardPlace, StreamView};
use crate::wire::{internal as pb, v1};

/// Selects the shards that a report covers.
#[derive(Debug, Clone, Default)]
pub struct ReportQuery {
    /// Namespace and name of the stream to report on. `None` selects all streams.
    pub stream: Option<(String, String)>,
    /// Shard indexes. Empty selects all shards.
    pub shards: Vec<u32>,
    pub page_size: usize,
    /// Page token from the previous page.
    pub after: String,
    /// Report only the page's shards and their groups, without totals or problems.
    pub page_only: bool,
    pub timeout: Duration,
}

/// A shard together with its stream.
struct ListedShard<'a> {
    stream: &'a StreamView,
    place: ShardPlace,
}

impl ListedShard<'_> {
    /// Returns the shard's sort key, which also serves as a page token. It consists of the namespace, name, stream id
    /// and shard index, separated by spaces, which names cannot contain.
    fn key(&self) -> String {
        let spec = &self.stream.spec;
        format!(
            "{} {} {} {:06}",
            spec.namespace, spec.name, self.stream.id, self.place.index
        )
    }
}

/// Extracts the namespace and stream name from a page token.
fn stream_of(key: &str) -> (&str, &str) {
    let mut parts = key.split(' ');
    (parts.next().unwrap_or_default(), parts.next().unwrap_or_default())
}

/// The shards of one page, and the token for the next page.
struct Page<'a> {
    shards: &'a [ListedShard<'a>],
    next: String,
}

impl<'a> Page<'a> {
    fn of(listed: &'a [ListedShard<'a>], query: &ReportQuery) -> Self {
        let begin = if query.after.is_empty() {
            0
        } else {
            listed.partition_point(|l| l.key() <= query.after)
        };
        let end = listed.len().min(begin + query.page_size.max(1));
        Self {
            shards: &listed[begin..end],
            next: match listed.get(end) {
                Some(_) => listed[end - 1].key(),
                None => String::new(),
            },
        }
    }

    fn groups(&self) -> BTreeSet<u64> {
        self.shards.iter().map(|l| l.place.group.get()).collect()
    }

    /// Builds the request that asks the nodes to report on this page's shards and groups.
    fn call(&self) -> pb::NodeReportCall {
        pb::NodeReportCall {
            shards: !self.shards.is_empty(),
            shard_ids: self.shards.iter().map(|l| l.place.shard.get()).collect(),
            group_bytes: true,
            ..pb::NodeReportCall::default()
        }
    }
}

impl Operations {
    /// Reports the state of groups and shards. Totals cover the whole cluster, so a page with totals queries every
    /// group. Per-shard details are requested only for the page.
    #[boxed]
    pub async fn report(&self, query: &ReportQuery) -> Result<v1::GetReportResponse, OperationError> {
        let mut streams = match &query.stream {
            Some((namespace, name)) => vec![self.find_stream(namespace, name).await?],
            None if query.page_only => self.view().streams_from(stream_of(&query.after), query.page_size),
            None => self.view().streams_from(("", ""), usize::MAX),
        };
        if let [stream] = streams.as_slice()
            && query.stream.is_some()
            && let Some(index) = query.shards.iter().find(|i| **i as usize >= stream.shards.len())
        {
            return Err(OperationError::NoSuchShard {
                stream: stream.spec.name.clone(),
                shards: stream.shards.len(),
                index: *index,
            });
        }
        let moving = self.moves(query.stream.as_ref().and(streams.first()).map(|stream| stream.id));
        streams.retain(|stream| is_live(stream));
        let listed = list_shards(&streams, &query.shards);
        let page = Page::of(&listed, query);
        let moving_ids: HashSet<u64> = moving.iter().map(|m| m.shard_id).collect();
        if query.page_only {
            return Ok(self.report_page_only(&page, &moving_ids, query.timeout).await);
        }
        let first_page = query.after.is_empty();
        let call = pb::NodeReportCall {
            links: true,
            ..page.call()
        };
        let gathered = self.gatherer.collect_all(&call, query.timeout).await;
        let picture = ClusterState::new(&gathered);
        let names = self.names();
        let all = self.reports(&picture, &names);
        let by_group: HashMap<u64, &v1::GroupReport> = all.iter().map(|g| (g.group_id, g)).collect();
        // A report for one stream includes only the groups that hold its shards.
        let of_stream: Option<HashSet<u64>> = query
            .stream
            .is_some()
            .then(|| listed.iter().map(|l| l.place.group.get()).collect());
        let matters = |group: &&v1::GroupReport| {
            of_stream
                .as_ref()
                .is_none_or(|of_stream| of_stream.contains(&group.group_id))
        };
        let mut relevant: Vec<&v1::GroupReport> = all.iter().filter(matters).collect();
        let mut summary = summary(&listed, &by_group, &relevant, &gathered);
        summary.moves = moving.len() as u64;
        summary.maintenance_nodes = self.nodes_in(v1::NodeState::Maintenance).len() as u32;
        summary.draining_nodes = self.nodes_in(v1::NodeState::Draining).len() as u32;
        let meta = self.meta_report(&picture, &names);
        relevant.push(&meta);
        let mut problems = self.problems(&gathered, &relevant, &names);
        problems.extend(replication::problems(
            self.view(),
            &gathered,
            &streams,
            query.stream.is_none(),
        ));
        if query.stream.is_none() {
            problems.extend(crate::backups::problems(self.view(), gathered.time_us));
            problems.extend(crate::directory::problems(self.view()));
        }
        problems.truncate(PROBLEMS_MAX);
        relevant.pop();
        let on_page = page.groups();
        relevant.retain(|g| on_page.contains(&g.group_id) || (first_page && of_stream.is_none() && g.shards == 0));
        Ok(v1::GetReportResponse {
            shards: shard_reports(&page, &by_group, &picture, &moving_ids),
            groups: relevant.into_iter().cloned().collect(),
            summary: Some(summary),
            problems,
            silent_nodes: self.unresponsive_nodes(&gathered, &names),
            time_us: gathered.time_us,
            revision: self.revision(),
            next_page_token: page.next,
            moves: if first_page { moving } else { Vec::new() },
            meta: first_page.then_some(meta),
            answered_by: self.node().get(),
        })
    }

    /// Reports only the shards of a page and their groups. The cost depends on the page size, not on the size of the
    /// cluster.
    async fn report_page_only(
        &self,
        page: &Page<'_>,
        moving: &HashSet<u64>,
        timeout: Duration,
    ) -> v1::GetReportResponse {
        let on_page = page.groups();
        let call = pb::NodeReportCall {
            no_groups: on_page.is_empty(),
            groups: on_page.iter().copied().collect(),
            group_bytes_lately: true,
            ..page.call()
        };
        let gathered = self.gatherer.collect_all(&call, timeout).await;
        let picture = ClusterState::new(&gathered);
        let names = self.names();
        let records = on_page
            .iter()
            .filter_map(|id| self.view().group_record(GroupId::new(*id)));
        let groups = self.reports_of(records, &picture, &names);
        let by_group = groups.iter().map(|g| (g.group_id, g)).collect();
        v1::GetReportResponse {
            shards: shard_reports(page, &by_group, &picture, moving),
            silent_nodes: self.unresponsive_nodes(&gathered, &names),
            time_us: gathered.time_us,
            revision: self.revision(),
            next_page_token: page.next.clone(),
            answered_by: self.node().get(),
            groups,
            ..v1::GetReportResponse::default()
        }
    }

    fn revision(&self) -> u64 {
        self.view().cluster().map_or(0, |cluster| cluster.revision)
    }
}

/// Lists the shards of `streams`, which must be in report order. If `shards` is not empty, only those indexes are
/// included.
fn list_shards<'a>(streams: &'a [Arc<StreamView>], shards: &[u32]) -> Vec<ListedShard<'a>> {
    let wanted = |place: &&ShardPlace| shards.is_empty() || shards.contains(&place.index);
    let of_stream = |stream: &'a Arc<StreamView>| {
        let places = stream.shards.iter().filter(wanted);
        places.map(move |place| ListedShard { stream, place: *place })
    };
    streams.iter().flat_map(of_stream).collect()
}

fn shard_reports(
    page: &Page<'_>,
    groups: &HashMap<u64, &v1::GroupReport>,
    picture: &ClusterState<'_>,
    moving: &HashSet<u64>,
) -> Vec<v1::ShardReport> {
    page.shards
        .iter()
        .map(|listed| shard_report(listed, groups, picture, moving))
        .collect()
}

fn shard_report(
    listed: &ListedShard<'_>,
    groups: &HashMap<u64, &v1::GroupReport>,
    picture: &ClusterState<'_>,
    moving: &HashSet<u64>,
) -> v1::ShardReport {
    let place = listed.place;
    let group = groups.get(&place.group.get());
    let at = picture.shard(place.group, place.shard.get());
    v1::ShardReport {
        namespace: listed.stream.spec.namespace.clone(),
        stream: listed.stream.spec.name.clone(),
        stream_id: listed.stream.id.to_string(),
        index: place.index,
        shard_id: place.shard.get(),
        group_id: place.group.get(),
        leader_node: group.and_then(|g| g.leader_node),
        floor: at.map(|s| s.floor),
        tail: at.map(|s| s.tail),
        messages: at.map(|s| s.messages),
        bytes: at.map(|s| s.bytes),
        last_time_us: at.and_then(|s| s.last_time_us),
        leaderless: group.is_none_or(|g| g.leaderless),
        under_replicated: group.is_none_or(|g| g.under_replicated),
        replicas_wanted: listed.stream.spec.replicas,
        moving: moving.contains(&place.shard.get()),
    }
}

fn summary(
    shards: &[ListedShard<'_>],
    by_group: &HashMap<u64, &v1::GroupReport>,
    groups: &[&v1::GroupReport],
    gathered: &NodeReports,
) -> v1::ReportSummary {
    let count = |is: &dyn Fn(&v1::GroupReport) -> bool| groups.iter().filter(|g| is(g)).count() as u64;
    // A shard whose group has no report counts as matching every condition.
    let count_shards = |is: &dyn Fn(&v1::GroupReport) -> bool| {
        let group_of = |l: &ListedShard<'_>| by_group.get(&l.place.group.get()).copied();
        shards.iter().filter(|l| group_of(l).is_none_or(is)).count() as u64
    };
    v1::ReportSummary {
        shards: shards.len() as u64,
        groups: groups.len() as u64,
        leaderless_shards: count_shards(&|g| g.leaderless),
        under_replicated_shards: count_shards(&|g| g.under_replicated),
        leaderless_groups: count(&|g| g.leaderless),
        under_replicated_groups: count(&|g| g.under_replicated),
        no_quorum_groups: count(&|g| g.leaderless || (g.voters > 0 && g.quorum_have < g.quorum_need)),
        changes: count(&|g| g.change.is_some()),
        nodes: (gathered.reports.len() + gathered.unresponsive.len()) as u32,
        live_nodes: gathered.reports.len() as u32,
        ..v1::ReportSummary::default()
    }
}
