//! Grants that name consumers. `methods.rs` and `routes.rs` try each request with such grants.

use mainstem::wire::v1;

use super::{DENIED, consume_session, consumer_spec, create_consumer, failure, message, reason, start};
use crate::harness::access::grant;
use crate::harness::{Api, Cluster, Failure, TIMEOUT, until};

/// Starts a node whose stream `payments` has one message, and the consumers `fraud` and `ledger`.
async fn payments(mode: v1::AccessMode) -> (Cluster, Api) {
    let (cluster, admin) = start(mode).await;
    admin.create_simple("payments", 1).await;
    admin.publish("payments", vec![message("payments")]).await.unwrap();
    for name in ["fraud", "ledger"] {
        create_consumer(&admin, consumer_spec("payments", name, &[]))
            .await
            .unwrap();
    }
    let request = v1::CreateRoleRequest {
        role: Some(v1::Role {
            name: "probe".into(),
            grants: vec![grant("observe default/payments/*")],
            built_in: false,
        }),
        ..Default::default()
    };
    until("grants can name consumers", async || {
        admin.access().create_role(request.clone()).await.is_ok()
    })
    .await;
    (cluster, admin)
}

#[tokio::test(flavor = "multi_thread")]
async fn named_consumers_are_isolated() {
    let (_cluster, admin) = payments(v1::AccessMode::Closed).await;
    let fraud = admin
        .as_new_user("fraud", &["consume,manage default/payments/fraud*"])
        .await;
    let foreign = admin.pull("payments", "ledger", 1).await.unwrap();
    assert_eq!(
        failure(fraud.terminate(&foreign, "").await).message,
        "user \"fraud\" may not consume from consumer \"ledger\" of stream \"payments\"; an administrator can allow it \
         with `mainstem grant fraud consume payments/ledger`"
    );
    let own = fraud.pull("payments", "fraud", 1).await.unwrap();
    fraud.terminate(&own, "").await.unwrap();
    let letters = v1::ListDeadLettersRequest {
        stream: "payments".into(),
        name: "fraud".into(),
        ..Default::default()
    };
    let letters = fraud.consumers().list_dead_letters(letters).await.unwrap();
    assert_eq!(letters.into_inner().letters.len(), 1);

    for (name, expected) in [("fraud-2", "OK"), ("other", DENIED)] {
        assert_eq!(
            reason(create_consumer(&fraud, consumer_spec("payments", name, &[])).await),
            expected
        );
    }
    let list = v1::ListConsumersRequest {
        stream: "payments".into(),
        ..Default::default()
    };
    let listed = fraud.consumers().list_consumers(list).await.unwrap().into_inner();
    let names = Vec::from_iter(listed.consumers.into_iter().map(|one| one.spec.unwrap().name));
    assert_eq!(names, ["fraud", "fraud-2"]);

    for (name, expected) in [("ledger", DENIED), ("fraud", "OK")] {
        let discard = v1::SettleDeadLettersRequest {
            stream: "payments".into(),
            name: name.into(),
            drop: true,
            all: true,
            ..Default::default()
        };
        assert_eq!(reason(fraud.consumers().settle_dead_letters(discard).await), expected);
        let delete = v1::DeleteConsumerRequest {
            stream: "payments".into(),
            name: name.into(),
            ..Default::default()
        };
        assert_eq!(reason(fraud.consumers().delete_consumer(delete).await), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn narrowing_a_grant_ends_only_the_sessions_of_other_consumers() {
    let (_cluster, admin) = payments(v1::AccessMode::Closed).await;
    let user = admin.as_new_user("fraud", &["consume payments"]).await;
    let mut own = consume_session(&user, "payments", "fraud").await.unwrap();
    let mut foreign = consume_session(&user, "payments", "ledger").await.unwrap();
    admin
        .update_user("fraud", |change| {
            change.remove_grants = vec![grant("consume payments")];
            change.add_grants = vec![grant("consume default/payments/fraud")];
        })
        .await;
    let ended = async {
        loop {
            match foreign.message().await {
                Ok(frame) => assert!(frame.is_some(), "the session must end with an error"),
                Err(status) => return Failure::from(status),
            }
        }
    };
    assert_eq!(tokio::time::timeout(TIMEOUT, ended).await.unwrap().reason, DENIED);

    let later = v1::Message {
        payload: "later".into(),
        ..message("payments")
    };
    admin.publish("payments", vec![later]).await.unwrap();
    let received = async {
        loop {
            let frame = prost::Message::encode_to_vec(&own.message().await.unwrap().unwrap());
            if String::from_utf8_lossy(&frame).contains("later") {
                return;
            }
        }
    };
    tokio::time::timeout(TIMEOUT, received).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn report_never_widens_a_grant_that_names_consumers() {
    let (_cluster, admin) = payments(v1::AccessMode::Watched).await;
    let commands = async || {
        let report = admin.access().get_access_report(v1::GetAccessReportRequest {}).await;
        Vec::from_iter(report.unwrap().into_inner().denials.into_iter().map(|row| row.command))
    };
    let allow = async |text: &str| {
        admin
            .update_user("app", |change| change.add_grants = vec![grant(text)])
            .await
    };
    let app = admin.as_new_user("app", &[]).await;
    for consumer in ["fraud", "ledger"] {
        app.pull("payments", consumer, 1).await.unwrap();
    }
    assert_eq!(commands().await, ["mainstem grant app consume payments"]);
    allow("consume default/payments/fraud").await;
    assert_eq!(commands().await, ["mainstem grant app consume payments/ledger"]);
    allow("consume default/payments/ledger").await;
    assert!(commands().await.is_empty());
}
