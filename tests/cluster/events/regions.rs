//! Event streams across regions.

use super::{ORDERS, Source, http, run};
use crate::harness::http::Http;
use crate::harness::until;
use crate::regions::forwarding::{Region, link, link_named, share};
use crate::regions::mirrors::ALL;

async fn regions() -> (Region, Region) {
    let (eu, us) = tokio::join!(Region::start("eu", &[]), Region::start("us", &[]));
    run(&eu.node, "stream create orders");
    run(&eu.node, "pub orders first");
    link(&eu, &us, ALL).await;
    (eu, us)
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_forwarded_from_another_region() {
    let (eu, us) = regions().await;
    run(&eu.node, "kv create settings");
    run(&eu.node, "kv put settings a first");
    let pages = Http::new(us.node.client_addr());
    for query in ["?cluster=eu", ""] {
        for (path, field) in [(ORDERS, "payload"), ("/v1/kv/settings", "value")] {
            let path = format!("{path}{query}");
            until("us finds the stream", async || pages.get(&path).await.status == 200).await;
            assert_eq!(
                Source::open(&http(&us.node), &path, "").await.backlog(field).await,
                ["first"]
            );
        }
        share(&eu, &us, "names");
    }
    let mut source = Source::open(&http(&us.node), &format!("{ORDERS}?from=new"), "").await;
    drop(eu);
    assert_ne!(source.expect("error").await["retry"], "cannot_work");
    Source::connect(&http(&us.node), ORDERS, &source.last_id)
        .await
        .expect("error")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tail_resumes_on_a_mirror_that_lags_behind_a_failover() {
    let (eu, us) = regions().await;
    let ap = Region::start("ap", &[]).await;
    link_named((&eu, "eu"), (&ap, "ap"), ALL).await;
    for mirror in [&us, &ap] {
        run(&mirror.node, "mirror create orders --from eu");
        Source::open(&http(&mirror.node), ORDERS, "")
            .await
            .expect("message")
            .await;
    }
    run(&ap.node, "gateway pause eu");
    until("the link is down", async || ap.link("eu").0 != "up").await;
    run(&us.node, "mirror promote orders");
    run(&us.node, "pub orders second");
    let mut source = Source::open(&http(&us.node), ORDERS, "").await;
    assert_eq!(source.backlog("payload").await, ["first", "second"]);

    let local = format!("{ORDERS}?consistency=local");
    Source::connect(&http(&ap.node), &local, &source.last_id)
        .await
        .fails_with("HANDING_OVER")
        .await;
    run(&us.node, "pub orders third");
    run(&ap.node, "gateway resume eu");
    let mut resumed = Source::open(&http(&ap.node), &local, &source.last_id).await;
    assert_eq!(resumed.expect("message").await[0]["payload"], "third");
}
