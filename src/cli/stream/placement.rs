//! Detects when a placement leaves a stream with fewer replicas than the user may expect.

use std::collections::{BTreeMap, BTreeSet};

use crate::client::model::access::SYSTEM_NAMESPACE;
use crate::client::proto::{Node, NodeState, Placement, Stream, StreamSpec};
use crate::client::{Client, ClientError};
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output;
use crate::units::show_quantity;

/// Maximum number of streams listed by name.
const NAMED_MAX: usize = 5;

/// Counts the nodes that keep replicas and that `placement` allows.
fn count_hosts(nodes: &[Node], placement: Option<&Placement>) -> usize {
    let is_allowed = |node: &Node| {
        placement.is_none_or(|placement| {
            (placement.zones.is_empty() || placement.zones.contains(&node.zone))
                && placement
                    .tags
                    .iter()
                    .all(|(key, value)| node.tags.get(key) == Some(value))
        })
    };
    let is_host = |node: &&Node| node.state() != NodeState::Draining && is_allowed(node);
    nodes.iter().filter(is_host).count()
}

/// Returns whether the cluster would reduce a replicated stream to one replica if it had `placement` on `nodes`.
fn falls_to_one_replica(spec: &StreamSpec, placement: Option<&Placement>, nodes: &[Node]) -> bool {
    spec.target_replicas > 1 && spec.replicas > 1 && count_hosts(nodes, placement) <= 1
}

/// Warns if a stream has fewer replicas than it would have without its placement.
pub(super) async fn warn_if_limited(client: &Client, stream: &Stream) {
    let is_limited = |spec: &&StreamSpec| spec.placement.is_some() && spec.replicas < spec.target_replicas;
    let Some(spec) = stream.spec.as_ref().filter(is_limited) else {
        return;
    };
    // The caller may not be allowed to list the nodes, and is then warned in any case.
    let nodes = client.nodes(false).await;
    if nodes.is_ok_and(|nodes| count_hosts(&nodes, None) <= spec.replicas as usize) {
        return;
    }
    output::warning(format!(
        "stream {} has {} instead of {}, because its placement allows no more nodes",
        spec.name,
        show_quantity(spec.replicas.into(), "replica"),
        spec.target_replicas
    ));
}

/// Returns whether an edit reduces a stream to one replica through its placement alone.
pub(super) async fn edit_leaves_one_replica(
    client: &Client,
    wanted: &StreamSpec,
    paths: &[String],
) -> Result<bool, ClientError> {
    let is_edited = |name: &str| paths.iter().any(|path| path == name);
    if !is_edited("placement") || is_edited("replicas") {
        return Ok(false);
    }
    let current = client.get_stream(&wanted.name).await?.spec.unwrap_or_default();
    // If the nodes cannot be listed, the user is warned after the edit.
    let nodes = client.nodes(false).await.unwrap_or_default();
    let placement = wanted.placement.as_ref();
    // The server rejects a placement that allows no node.
    Ok(count_hosts(&nodes, placement) > 0 && falls_to_one_replica(&current, placement, &nodes))
}

/// Returns a sentence that names the streams that would fall to one replica without `node`, if there are any.
pub(crate) async fn describe_reduced_streams(
    client: &Client,
    (connect, globals): (&Connect, &Globals),
    node: &Node,
) -> Result<Option<String>, Failure> {
    let report = client.cluster_report(None, Vec::new()).await?;
    let mut candidates = BTreeMap::<String, BTreeSet<String>>::new();
    for shard in report.shards {
        if shard.replicas_wanted == 2 && shard.namespace != SYSTEM_NAMESPACE {
            candidates.entry(shard.namespace).or_default().insert(shard.stream);
        }
    }
    if candidates.is_empty() {
        return Ok(None);
    }
    let mut others = client.nodes(false).await?;
    others.retain(|other| other.node_id != node.node_id);
    let mut reduced = Vec::new();
    for (namespace, mut names) in candidates {
        // A stream whose settings the caller cannot read may have a placement, so it stays in the list.
        let streams = connect.client_in(globals, &namespace)?.list_streams("").await;
        for spec in streams.unwrap_or_default().into_iter().filter_map(|stream| stream.spec) {
            if !falls_to_one_replica(&spec, spec.placement.as_ref(), &others) {
                names.remove(&spec.name);
            }
        }
        reduced.extend(names.into_iter().map(|name| format!("{namespace}/{name}")));
    }
    if reduced.len() > NAMED_MAX {
        let more = reduced.split_off(NAMED_MAX).len();
        reduced.push(format!("{more} more"));
    }
    Ok((!reduced.is_empty()).then(|| format!("These streams can fall to one replica: {}.", reduced.join(", "))))
}
