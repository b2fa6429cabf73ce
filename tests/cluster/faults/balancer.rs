//! The probe for load balancers.

use crate::harness::http::Http;
use crate::harness::{Cluster, Options, until};

const PROBE: &str = "/readyz/balancer";

#[tokio::test(flavor = "multi_thread")]
async fn probe_fails_while_a_node_is_cut_off_or_stopping() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    cluster.wait().settled().await;
    let http = Http::new(cluster[0].client_addr());
    let becomes = async |status| until("the probe changes", async || http.get(PROBE).await.status == status).await;
    becomes(200).await;
    (1..3).for_each(|other| cluster.pause(other));
    becomes(503).await;
    assert_eq!(http.get("/readyz").await.status, 200);
    (1..3).for_each(|other| cluster.resume(other));
    becomes(200).await;

    let api = cluster[0].api().await;
    cluster[0].term();
    becomes(503).await;
    until("the node waits", async || {
        cluster[0].has_logged(&["waiting for load balancers"])
    })
    .await;
    api.create_simple("late", 1).await;
    assert_eq!(http.get(PROBE).await.status, 503);
}
