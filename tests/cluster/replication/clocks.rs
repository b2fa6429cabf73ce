//! A leader whose clock differs from the other two nodes' must not expire anything early.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mainstem::wire::v1;

use crate::harness::{Api, Cluster, Node, Options, cli, until};

const HOUR_US: i64 = 3_600_000_000;

async fn create(api: &Api, name: &str, max_age_us: u64) {
    let spec = || v1::StreamSpec {
        name: name.into(),
        replicas: 3,
        limits: Some(v1::Limits {
            max_age_us: Some(max_age_us),
            ..Default::default()
        }),
        allow_ttl: true,
        ..Default::default()
    };
    until("the stream is created", async || api.create(spec()).await.is_ok()).await;
}

async fn publish(api: &Api, stream: &str, n: u64) -> v1::MessageAck {
    let message = v1::Message {
        subject: stream.into(),
        payload: n.to_le_bytes().to_vec().into(),
        message_id: Some(n.to_string()),
        // The stream's `max_age` and the message's TTL are both one hour.
        headers: vec![v1::Header {
            name: "Mainstem-TTL".into(),
            value: "1h".into(),
        }],
        ..Default::default()
    };
    api.publish(stream, vec![message]).await.unwrap().acks[0]
}

async fn is_alarmed(node: &Node) -> bool {
    let info = node.api().await.info().await.unwrap();
    info.alarms.iter().any(|alarm| alarm == "clock_off")
}

/// Transfers leadership of each stream's shard to this node.
async fn lead(cluster: &mut Cluster, at: usize, streams: &[&str]) {
    let (server, name) = (cluster[at].client_addr(), format!("node-{}", at + 1));
    for stream in streams {
        let line = format!("shard leader step-down {stream}/0 --to {name}");
        until("it leads", async || {
            let _ = cli(&server, env!("CARGO_TARGET_TMPDIR"), &line).output().unwrap();
            cluster.wait().leader(stream).await == at
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_with_wrong_clock_expires_nothing_early() {
    let mut cluster = Cluster::start(3, Options::faulty()).await;
    let api = cluster[0].api().await;
    create(&api, "s", HOUR_US as u64).await;
    create(&api, "short", 500_000).await;
    for n in 1..=50 {
        assert!(!publish(&api, "s", n).await.duplicate);
    }
    let mut last = 50;
    for (at, offset) in [(2, 2 * HOUR_US), (1, -2 * HOUR_US)] {
        cluster.wait().healthy().await;
        last += 1;
        assert!(!publish(&cluster[0].api().await, "s", last).await.duplicate);
        cluster.kill(at).await;
        // Delete the clock file. Otherwise the node would detect a slow clock from its own history.
        std::fs::remove_file(cluster[at].data().join("clock")).unwrap();
        cluster[at].options = Options {
            run: vec![format!("clock-offset-us {offset}")],
            ..cluster[at].options.clone()
        };
        cluster[at].restart().await;
        until("the alarm", async || is_alarmed(&cluster[at]).await).await;
        let status = cluster[at].monitor("/v1/status").await;
        assert!(
            status.contains("2h") && status.contains("correct its clock"),
            "{status}"
        );
        assert!(cluster[at].has_logged(&["clock_off", "2h"]));
        lead(&mut cluster, at, &["s", "short"]).await;
        let api = cluster[at].api().await;
        // Wait for several expiry intervals. There is no event to wait for, because nothing should happen.
        publish(&api, "short", last).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        // Check the metric, because balancing may have moved leadership to nodes that do expire messages.
        let runs = cluster[at].metric("mainstem_broker_expiry_runs_total").await;
        assert_eq!(runs, 0.0, "the node must not run expiry");
        assert!(publish(&api, "s", last).await.duplicate, "a retry is deduplicated");
        last += 1;
        let ack = publish(&api, "s", last).await;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
        assert!(
            ack.append_time_us.abs_diff(now) < 60_000_000,
            "stamped {}, it is {now}",
            ack.append_time_us
        );
        assert_eq!(api.read_all("s").await.unwrap().len() as u64, last);
        // Correcting the clock clears the alarm without a restart.
        cluster[at].faults("clock-offset-us 0");
        until("the alarm clears", async || !is_alarmed(&cluster[at]).await).await;
        until("expiry resumes", async || {
            api.read_all("short").await.unwrap().is_empty()
        })
        .await;
        assert_eq!(api.read_all("s").await.unwrap().len() as u64, last);
    }
}
