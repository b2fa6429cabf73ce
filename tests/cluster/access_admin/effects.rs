//! The audit events of operations on messages and of backups, by users with the least rights.

use std::collections::BTreeSet;

use super::Caller;
use crate::harness::{Node, Options, until};

/// Starts a closed node with the stream `payments`, and the role `fraud` for its consumer of that name.
async fn closed() -> (Node, Caller) {
    let node = Node::start(Options::plain()).await;
    let admin = Caller::anonymous(&node).create_user("anna --role admin");
    admin.run("access close --yes");
    admin.run("stream create payments");
    admin.publish("payments", ["payments"; 3]).await.unwrap();
    let create = "role create fraud --consume payments/fraud --manage payments/fraud";
    until("grants can name consumers", async || admin.try_run(create).is_ok()).await;
    (node, admin)
}

/// Waits for a user's change with the action `last`, and returns the action, target and detail of all its changes.
async fn changes(admin: &Caller, user: &str, last: &str) -> Vec<[String; 3]> {
    let mut found = Vec::new();
    until(last, async || {
        let events = admin.audit().into_iter();
        found = events
            .filter(|event| event["user"] == user && event["type"] == "change")
            .map(|event| ["action", "target", "detail"].map(|field| event[field].as_str().unwrap_or("").to_owned()))
            .collect();
        found.iter().any(|[action, ..]: &[String; 3]| action == last)
    })
    .await;
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_skipped_replayed_and_dropped_messages_are_named() {
    let (node, admin) = closed().await;
    let fraud = admin.create_user("fraud --role fraud");
    fraud.run("consumer create payments fraud --ack-wait 1h");
    let bearer = format!("Bearer {}", fraud.key.as_ref().unwrap());
    let worker = node.api().await.with_authorization(Some(&bearer));
    assert_eq!(worker.pull("payments", "fraud", 3).await.unwrap().len(), 3);

    // Requests that change nothing, and ordinary acks, have no event.
    let error = fraud.try_run("consumer skip payments fraud 0:9").unwrap_err();
    assert!(error.contains("not one of the oldest pending messages"), "{error}");
    fraud.run("consumer dlq replay payments fraud");
    for command in [
        "retry payments fraud 0:1",
        "skip payments fraud 0:2",
        "skip payments fraud 0:3",
    ] {
        fraud.run(&format!("consumer {command}"));
    }
    fraud.run("consumer dlq replay payments fraud");
    let again = worker.pull("payments", "fraud", 3).await.unwrap();
    worker.terminate(&again, "").await.unwrap();
    let error = fraud
        .try_run("consumer dlq rm payments fraud 0:3 0:1 0:20 0:1 --yes")
        .unwrap_err();
    assert!(
        error.contains("1 of these 3") && error.contains("dropped 2 dead letters"),
        "{error}"
    );

    let expected = [
        ("message.retry", "0:1"),
        ("message.skip", "0:2"),
        ("message.skip", "0:3"),
        ("dead_letters.replay", "0:2-3"),
        ("dead_letters.drop", "0:1, 0:3"),
    ];
    let expected = expected.map(|(action, messages)| {
        [
            action.to_owned(),
            "default/payments/fraud".to_owned(),
            format!("messages: {messages}"),
        ]
    });
    assert_eq!(changes(&admin, "fraud", "dead_letters.drop").await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_needs_one_right_and_is_recorded() {
    let (_node, admin) = closed().await;
    admin.run("stream create events --namespace acme");
    admin.run("quota set acme --streams 5");
    let nightly = admin.create_user("nightly");
    admin.run("grant nightly backup");
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().display();
    let output = nightly.run(&format!("backup run nightly --to {location} --every 24h"));
    assert!(output.contains("2 streams and the users"), "{output}");
    assert!(admin.run("backup ls").contains("nightly"));
    let audit_log = format!("backup run log --to {location} --namespace mainstem.system --stream audit");
    for command in ["backup forget nightly", "user ls", "sub payments", &audit_log] {
        nightly.try_run(command).unwrap_err();
    }

    let changes = changes(&admin, "nightly", "backup.record").await;
    let changes = BTreeSet::from_iter(
        changes
            .iter()
            .map(|[action, target, _]| (action.as_str(), target.as_str())),
    );
    let expected = [
        ("backup.export", "acme/events"),
        ("backup.export", "default/payments"),
        ("backup.export_users", ""),
        ("backup.record", "nightly"),
    ];
    assert_eq!(changes, BTreeSet::from(expected));

    // The users return with their narrow grants.
    admin.run("role rm fraud --yes");
    admin.run(&format!("backup restore --users --from {location}"));
    assert!(admin.run("role info fraud").contains("default/payments/fraud"));
}
