//! Quotas on namespaces.

use mainstem::wire::v1;

use super::{Caller, reason, two_nodes};
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::until;

const ORDERS: &str = "shop/orders";

async fn publishes_become(caller: &Caller, expected: &str) {
    until(&format!("publishes return {expected}"), async || {
        reason(caller.publish(ORDERS, ["orders"]).await) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_namespace_rejects_publishes_and_can_free_space() {
    let cluster = two_nodes().await;
    let (one, two) = (Caller::anonymous(&cluster[0]), Caller::anonymous(&cluster[1]));
    one.run("stream create other");
    one.run("stream create orders --namespace shop --replicas 2");
    one.run("kv create carts --namespace shop");
    one.run("kv put carts anna full --namespace shop");
    one.run("kv put carts bob full --namespace shop");
    one.run("quota set shop --streams 2 --bytes 100000");
    let refused = one.try_run("stream create third --namespace shop").unwrap_err();
    assert!(refused.contains("quota"), "{refused}");

    // Replicas do not count, so this leaves the namespace within its quota.
    one.publish(ORDERS, ["orders"; 600]).await.unwrap();
    let request = v1::ListNamespaceQuotasRequest {};
    let listed = two.access().await.list_namespace_quotas(request).await.unwrap();
    let usage = &listed.get_ref().namespaces[0];
    assert!(
        usage.streams == 2 && (60_000..100_000).contains(&usage.bytes),
        "{usage:?}"
    );

    one.publish(ORDERS, ["orders"; 600]).await.unwrap();
    publishes_become(&one, "QUOTA_EXCEEDED").await;
    publishes_become(&two, "QUOTA_EXCEEDED").await;
    let open = v1::PublishOpen {
        namespace: "shop".into(),
        stream: "orders".into(),
        ..v1::PublishOpen::default()
    };
    let mut session = two.api().await.session(open).await.unwrap();
    let batch = || encode(&[Record::new("orders", "x")], Codec::None);
    assert_eq!(reason(session.ask(1, batch()).await), "QUOTA_EXCEEDED");
    let refused = two.try_run("kv put carts carol full --namespace shop").unwrap_err();
    assert!(refused.contains("mainstem quota set shop --bytes"), "{refused}");
    two.publish("other", ["other"]).await.unwrap();
    two.run("kv rm carts anna --namespace shop");
    two.run("kv purge carts bob --yes --namespace shop");

    // A higher limit applies immediately.
    one.run("quota set shop --bytes 1000000");
    session.ask(2, batch()).await.unwrap();
    one.run("quota set shop --bytes 100000");
    publishes_become(&two, "QUOTA_EXCEEDED").await;
    two.run("stream purge orders --namespace shop --yes");
    publishes_become(&two, "OK").await;

    // In a closed cluster, a user sees the quota of a namespace only if it may see all of its streams.
    one.run("quota set default --streams 10");
    let admin = one.create_user("anna --role admin");
    let tenant = one.create_user("tenant --manage * --namespace shop");
    let worker = one.create_user("worker --observe orders --publish * --namespace shop");
    admin.run("access close --yes");
    for (caller, expected) in [
        (admin, vec!["default", "shop"]),
        (tenant, vec!["shop"]),
        (worker, vec![]),
    ] {
        let request = caller.request(v1::ListNamespaceQuotasRequest {});
        let listed = caller.access().await.list_namespace_quotas(request).await.unwrap();
        let quotas = listed
            .into_inner()
            .namespaces
            .into_iter()
            .filter_map(|usage| usage.quota);
        assert_eq!(quotas.map(|quota| quota.namespace).collect::<Vec<_>>(), expected);
    }
}
