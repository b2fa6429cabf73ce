//! Metrics per stream and per consumer, and the readiness of a restarted node.

mod consumers;

use mainstem::client::Target;
use mainstem::client::proto::StreamSpec;

use crate::consumers::{client_of, publish, spec, stream};
use crate::harness::{Cluster, Node, Options, until};

const PUBLISHED: &str = "stream_published_messages_total";
const ACKNOWLEDGED: &str = "consumer_acknowledged_messages_total";

/// Returns the sum of a metric's series whose labels contain `label`, or `None` if there is no such series.
fn value(page: &str, name: &str, label: &str) -> Option<f64> {
    let values = page.lines().filter_map(|line| {
        let (labels, value) = line.strip_prefix("mainstem_")?.strip_prefix(name)?.rsplit_once(' ')?;
        labels.contains(label).then(|| value.parse::<f64>().unwrap())
    });
    values.reduce(|a, b| a + b)
}

/// Polls until the sum over `nodes` of each metric has the expected value.
async fn until_sums(nodes: &[&Node], label: &str, expected: &[(&str, f64)]) {
    let mut last = Vec::new();
    until(&format!("{label} has {expected:?}"), async || {
        let mut pages = String::new();
        for node in nodes {
            pages += &node.monitor("/metrics/streams").await;
        }
        let found: Vec<_> = expected.iter().map(|(name, _)| value(&pages, name, label)).collect();
        if found != last {
            println!("{label}: {found:?}");
            last.clone_from(&found);
        }
        found.iter().zip(expected).all(|(found, (_, sum))| *found == Some(*sum))
    })
    .await;
}

fn node_name(index: usize) -> String {
    format!("node-{}", index + 1)
}

/// Transfers the leadership of both shards to a node.
async fn move_leaders(cluster: &Cluster, to: usize) {
    let (client, name) = (client_of(cluster.addresses()), node_name(to));
    for index in 0..2 {
        until("the leadership has moved", async || {
            let stream = "jobs".into();
            client.step_down(Target::Shard { stream, index }, &name).await.is_ok()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_is_counted_once_when_leaders_move() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    client.create_stream(stream(2, 3)).await.unwrap();
    client.create_consumer("jobs", spec("workers")).await.unwrap();
    cluster.wait().healthy().await;
    cluster.wait().settled().await;

    let mut total = 0;
    for round in 0..4 {
        move_leaders(&cluster, round % 3).await;
        // Every other round has no scrape, so one interval between scrapes spans two leaders.
        publish(&client, total..total + 70).await;
        let consumed = cluster[0].cli_output("consume jobs workers --ack --count 50");
        assert!(consumed.contains("50 messages"), "{consumed}");
        total += 70;
        if round % 2 == 1 {
            let (published, acknowledged) = (total as f64, (total / 70 * 50) as f64);
            let expected = [
                ("stream_led_shards", 2.0),
                ("stream_stored_messages", published),
                (PUBLISHED, published),
                (ACKNOWLEDGED, acknowledged),
                ("consumer_backlog_messages", published - acknowledged),
            ];
            until_sums(&[&cluster[0], &cluster[1], &cluster[2]], "stream=\"jobs\"", &expected).await;
        }
    }
    for (node, published) in [140.0, 70.0, 70.0].into_iter().enumerate() {
        until_sums(&[&cluster[node]], "stream=\"jobs\"", &[(PUBLISHED, published)]).await;
    }

    // A restarted node replays its log and takes over again, without counting the old messages.
    cluster.kill(0).await;
    cluster[0].restart().await;
    cluster.wait().healthy().await;
    move_leaders(&cluster, 0).await;
    let expected = [("stream_stored_messages", 280.0), (PUBLISHED, 0.0), (ACKNOWLEDGED, 0.0)];
    until_sums(&[&cluster[0]], "stream=\"jobs\"", &expected).await;

    let removed = cluster[0].cli_output("stream rm jobs --yes");
    until(&format!("the series disappear after {removed:?}"), async || {
        let mut pages = String::new();
        for node in 0..3 {
            pages += &cluster[node].monitor("/metrics/streams").await;
        }
        !pages.contains("\"jobs\"")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_node_is_ready_once_its_own_replicas_are_in_sync() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let client = client_of(cluster.addresses());
    let pair = StreamSpec {
        dedicated: true,
        ..stream(1, 2)
    };
    client.create_stream(pair).await.unwrap();
    cluster.wait().healthy().await;
    let report = client.cluster_report(Some("jobs"), Vec::new()).await.unwrap();
    let group = report.shards[0].group_id;
    let replicas = &report.groups.iter().find(|it| it.group_id == group).unwrap().replicas;
    let index = |name: &str| (0..3).find(|node| node_name(*node) == name).unwrap();
    let (first, second) = (index(&replicas[0].node_name), index(&replicas[1].node_name));
    let other = 3 - first - second;
    let is_ready = async |node: &Node| node.monitor("/readyz/restart").await == "ok\n";
    until("the other node is ready", async || is_ready(&cluster[other]).await).await;

    cluster.kill(first).await;
    cluster.kill(second).await;
    assert!(is_ready(&cluster[other]).await, "a lost quorum does not affect it");

    // The catalog has a quorum again, but the stream has none.
    cluster[first].restart().await;
    until("the node names the group", async || {
        let problem = cluster[first].monitor("/readyz/restart").await;
        assert_ne!(problem, "ok\n");
        problem.starts_with("catching up") && problem.contains(&format!("group g{group}"))
    })
    .await;
    assert_eq!(cluster[first].monitor("/readyz").await, "ok\n");

    cluster[second].restart().await;
    for node in [first, second] {
        until("the node has caught up", async || is_ready(&cluster[node]).await).await;
    }
}
