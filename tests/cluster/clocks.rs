//! One clock of three is wrong, and its node leads: nothing goes that is not due, by anybody's clock.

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
        // Both the stream's limit and the message's own time are an hour.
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

/// Has this node lead the shard of each of these streams.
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
async fn a_wrong_clock_that_leads_ends_nothing_early() {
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
        // As of a node that knows nothing of its past: else the slow clock would be found out by that.
        std::fs::remove_file(cluster[at].data().join("clock")).unwrap();
        cluster[at].options = Options {
            run: vec![format!("clock-offset-us {offset}")],
            ..cluster[at].options.clone()
        };
        cluster[at].restart().await;
        until("the alarm", async || is_alarmed(&cluster[at]).await).await;
        let status = cluster[at].monitor("/v1/status").await;
        assert!(
            status.contains("2h") && status.contains("put its clock right"),
            "{status}"
        );
        assert!(cluster[at].has_logged(&["clock_off", "2h"]));
        lead(&mut cluster, at, &["s", "short"]).await;
        let api = cluster[at].api().await;
        // Long enough for expiry to have looked several times. There is no event to wait for: nothing happens.
        publish(&api, "short", last).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
        // Balance may have given its groups to others since, which do expire what is due.
        let runs = cluster[at].metric("broker_expiry_runs_total").await;
        assert_eq!(runs, 0.0, "what it leads does not expire");
        assert!(
            publish(&api, "s", last).await.duplicate,
            "a retry finds what was stored before"
        );
        last += 1;
        let ack = publish(&api, "s", last).await;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_micros() as u64;
        assert!(
            ack.append_time_us.abs_diff(now) < 60_000_000,
            "stamped {}, it is {now}",
            ack.append_time_us
        );
        assert_eq!(api.read_all("s").await.unwrap().len() as u64, last);
        // The clock is put right: no restart is needed.
        cluster[at].faults("clock-offset-us 0");
        until("the end of the alarm", async || !is_alarmed(&cluster[at]).await).await;
        until("expiry goes on", async || {
            api.read_all("short").await.unwrap().is_empty()
        })
        .await;
        assert_eq!(api.read_all("s").await.unwrap().len() as u64, last);
    }
}
