//! A watched cluster allows every request, and counts those that a closed cluster would deny.

use mainstem::wire::v1;

use super::{consumer_spec, create_consumer, fetch, message, reason, start};
use crate::harness::access::{grant, user};
use crate::harness::{Api, until};

/// Returns the user, the missing grant and the count of each denial in the report.
async fn report(admin: &Api) -> Vec<(String, v1::Grant, u64)> {
    let report = admin.access().get_access_report(v1::GetAccessReportRequest {}).await;
    let denials = report.unwrap().into_inner().denials.into_iter();
    let mut rows: Vec<_> = denials.map(|row| (row.user, row.grant.unwrap(), row.count)).collect();
    rows.sort_by_key(|(user, grant, _)| (user.clone(), grant.actions.clone()));
    rows
}

#[tokio::test(flavor = "multi_thread")]
async fn reported_grants_allow_the_workload_after_closing() {
    let (_cluster, admin) = start(v1::AccessMode::Open).await;
    admin.create_simple("orders", 1).await;
    let anonymous = admin.with_authorization(None);
    let billing = admin.as_new_user("billing", &["publish orders orders.eu.>"]).await;
    let workload = async || {
        anonymous.stream("orders").await.unwrap();
        anonymous.publish("", vec![message("orders.ap.1")]).await.unwrap();
        billing
            .publish("orders", vec![message("orders.eu.1"), message("orders.us.1")])
            .await
            .unwrap();
        fetch(&billing, "orders", &["orders.us.>"]).await.unwrap();
        create_consumer(&billing, consumer_spec("orders", "worker", &["orders.eu.>"]))
            .await
            .unwrap();
        billing.pull("orders", "worker", 1).await.unwrap();
    };
    workload().await;
    let open = v1::ReadOpen {
        stream: "orders".into(),
        ..Default::default()
    };
    let mut earlier_session = anonymous.read(open).await.unwrap();
    earlier_session.next().await.unwrap();
    assert_eq!(report(&admin).await, [], "an open cluster counts nothing");

    admin.set_mode(v1::AccessMode::Watched).await;
    until("the open session is counted", async || report(&admin).await.len() == 1).await;
    workload().await;
    workload().await;
    let expected = [
        ("anonymous", "publish orders", 2),
        ("anonymous", "read orders", 1),
        ("billing", "publish orders orders.us.1", 2),
        ("billing", "read orders orders.us.>", 2),
        ("billing", "consume orders orders.eu.>", 4),
    ];
    let rows = report(&admin).await;
    assert_eq!(
        rows,
        expected.map(|(user, text, count)| (user.to_owned(), grant(text), count))
    );

    admin.register(user("anonymous", &[])).await;
    for (user, grant, _) in rows {
        admin.update_user(&user, |change| change.add_grants = vec![grant]).await;
    }
    assert_eq!(report(&admin).await, []);
    admin.set_mode(v1::AccessMode::Closed).await;
    workload().await;
    let worker = consumer_spec("orders", "worker", &[]);
    assert_eq!(
        reason(create_consumer(&anonymous, worker).await),
        "AUTHENTICATION_REQUIRED"
    );
}
