//! Reports on JetStream. They cover the whole cluster, because every node serves all streams.
//!
//! `/jsz` accepts `accounts`, `streams`, `consumers`, `acc`, `raft`, `stream-leader-only`, `offset` and `limit`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::{Detail, GLOBAL_NAMESPACE, Query, ReportError, account_id, merged};
use crate::Nats;
use crate::access::Access;
use crate::jetstream::{API_LEVEL, Account};
use crate::model::access::SYSTEM_NAMESPACE;
use crate::service::RequestContext;
use crate::wire::v1;

const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
/// The `nats` tool waits 300 ms for the response of each further server.
const SUMMARY_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Clone, Default)]
struct Summary {
    bytes: u64,
    accounts: usize,
    replicated: usize,
    meta: Option<Value>,
}

/// Keeps `varz` cheap and prompt, although its JetStream section needs responses from other nodes.
#[derive(Default)]
pub(super) struct SummaryCache {
    latest: Mutex<Summary>,
    /// Locked during a refresh.
    refreshed: Arc<tokio::sync::Mutex<Option<Instant>>>,
}

pub(super) fn namespaces(nats: &Nats) -> BTreeSet<String> {
    let streams = nats.service.visible_streams(&RequestContext::system());
    let names = streams.iter().map(|stream| stream.spec.namespace.as_str());
    names
        .filter(|name| *name != SYSTEM_NAMESPACE)
        .chain([GLOBAL_NAMESPACE])
        .map(str::to_owned)
        .collect()
}

fn jetstream_config(nats: &Nats) -> Value {
    json!({ "max_memory": -1, "max_storage": -1, "sync_always": true, "domain": nats.bus.hello().cluster })
}

async fn meta_cluster(nats: &Nats) -> Option<Value> {
    let cluster = nats
        .service
        .cluster
        .get_cluster(&RequestContext::system(), v1::GetClusterRequest::default())
        .await
        .ok()?;
    let (leaders, followers): (Vec<_>, Vec<_>) = cluster.meta?.replicas.into_iter().partition(|replica| replica.leader);
    let describe = |replica: &v1::ReplicaReport| {
        json!({
            "name": replica.node_name,
            "current": replica.state() == v1::ReplicaState::Current,
            "offline": replica.state() == v1::ReplicaState::Offline,
            "lag": replica.lag_entries(),
        })
    };
    Some(json!({
        "name": cluster.name,
        "leader": leaders.first().map_or("", |leader| &leader.node_name),
        "replicas": followers.iter().map(describe).collect::<Vec<_>>(),
        "cluster_size": cluster.nodes,
        "pending": 0,
    }))
}

fn stats(nats: &Nats, summary: &Summary) -> Value {
    let (requests, errors) = (
        nats.totals.api_requests.load(Relaxed),
        nats.totals.api_errors.load(Relaxed),
    );
    json!({
        "memory": 0,
        "storage": summary.bytes,
        "reserved_memory": 0,
        "reserved_storage": 0,
        "accounts": summary.accounts,
        "ha_assets": summary.replicated,
        "api": { "level": API_LEVEL, "total": requests, "errors": errors },
    })
}

async fn refresh_summary(nats: &Nats) {
    let (latest, meta) = (&nats.samples.summary.latest, meta_cluster(nats).await);
    latest.lock().meta.clone_from(&meta);
    let mut summary = Summary {
        accounts: namespaces(nats).len(),
        meta,
        ..Summary::default()
    };
    let mut streams = nats.service.visible_streams(&RequestContext::system());
    streams.retain(|stream| stream.spec.namespace != SYSTEM_NAMESPACE);
    for page in streams.chunks(256) {
        for stream in nats.service.describe_streams(page).await {
            summary.bytes += stream.shards.iter().map(|shard| shard.bytes).sum::<u64>();
            summary.replicated += usize::from(stream.shards.iter().any(|shard| shard.replicas.len() > 1));
        }
    }
    *latest.lock() = summary;
}

/// Returns the JetStream section of `varz`. If a refresh is slow, the section has the previous values.
pub(super) async fn summary(nats: &Arc<Nats>) -> Value {
    let cache = &nats.samples.summary;
    if let Ok(mut refreshed) = cache.refreshed.clone().try_lock_owned()
        && refreshed.is_none_or(|time| time.elapsed() >= SUMMARY_INTERVAL)
    {
        let node = nats.clone();
        nats.tasks.spawn_cancellable("JetStream summary", async move {
            refresh_summary(&node).await;
            *refreshed = Some(Instant::now());
        });
    }
    drop(timeout(SUMMARY_TIMEOUT, cache.refreshed.lock()).await);
    let summary = cache.latest.lock().clone();
    // The exporter takes the names of its metrics from the first response.
    let unknown = json!({ "name": nats.bus.hello().cluster, "leader": "", "cluster_size": 0, "pending": 0 });
    json!({ "config": jetstream_config(nats), "stats": stats(nats, &summary), "meta": summary.meta.unwrap_or(unknown) })
}

/// Converts a stream's info to an entry of `stream_detail`.
async fn add_details(account: &Account<'_>, stream: &mut Value, query: &Query) {
    let name = stream["config"]["name"].as_str().unwrap_or_default().to_owned();
    let cluster = stream["cluster"].clone();
    let group = cluster["raft_group"].as_str().unwrap_or_default();
    if query.is_set("consumers")
        && let Ok(names) = account.consumer_names(&name).await
        && let Ok(mut consumers) = account.describe_consumers(&name, &names).await
    {
        for consumer in &mut consumers {
            consumer["cluster"] = cluster.clone();
            if query.detail < Detail::All && consumer["config"]["deliver_subject"].is_string() {
                consumer["config"]["deliver_subject"] = json!("[hidden]");
            }
        }
        stream["consumer_detail"] = json!(consumers);
        if query.is_set("raft") {
            stream["consumer_raft_groups"] = names
                .iter()
                .map(|name| json!({ "name": name, "raft_group": group }))
                .collect();
        }
    }
    if query.is_set("raft") {
        stream["stream_raft_group"] = json!(group);
    }
    stream["name"] = json!(name);
}

pub(super) async fn jsz(nats: &Arc<Nats>, query: &Query) -> Result<Value, ReportError> {
    let (offset, limit) = query.page()?;
    let wants = |names: &[&str]| query.detail >= Detail::Names && names.iter().any(|name| query.is_set(name));
    let mut namespaces = namespaces(nats);
    namespaces.retain(|namespace| query.includes(namespace));
    let mut summary = Summary {
        accounts: namespaces.len(),
        meta: meta_cluster(nats).await,
        ..Summary::default()
    };
    let mut access = Access::new(RequestContext::system());
    let (mut accounts, mut stream_count, mut consumers, mut messages) = (Vec::new(), 0, 0, 0);
    for (index, namespace) in namespaces.into_iter().enumerate() {
        access.namespace = namespace;
        let account = Account { nats, access: &access };
        let mut streams = account.describe_streams(&account.streams()).await;
        let sum = |field: &str| {
            streams
                .iter()
                .filter_map(|stream| stream["state"][field].as_u64())
                .sum::<u64>()
        };
        let bytes = sum("bytes");
        stream_count += streams.len();
        consumers += sum("consumer_count");
        messages += sum("messages");
        summary.bytes += bytes;
        summary.replicated += streams
            .iter()
            .filter(|stream| stream["cluster"]["replicas"].is_array())
            .count();
        if index < offset || accounts.len() >= limit {
            continue;
        }
        let name = &access.namespace;
        let mut details = json!({ "name": name, "id": account_id(name), "memory": 0, "storage": bytes });
        if wants(&["streams", "consumers"]) {
            if query.is_set("stream-leader-only") {
                streams.retain(|stream| stream["cluster"]["leader"] == nats.bus.hello().name);
            }
            for stream in &mut streams {
                add_details(&account, stream, query).await;
            }
            details["stream_detail"] = json!(streams);
        }
        accounts.push(details);
    }
    let mut fields = json!({
        "config": jetstream_config(nats),
        "streams": stream_count,
        "consumers": consumers,
        "messages": messages,
        "bytes": summary.bytes,
        "meta_cluster": summary.meta,
        "total": summary.accounts,
    });
    if wants(&["acc", "accounts", "streams", "consumers"]) {
        fields["account_details"] = json!(accounts);
    }
    Ok(merged(fields, stats(nats, &summary)))
}
