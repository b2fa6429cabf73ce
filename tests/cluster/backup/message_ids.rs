//! A restored stream deduplicates the same message IDs as the original.

use std::time::SystemTime;

use mainstem::client::{Client, Message, Purge};

use super::{Shell, start_node};

const RUN: &str = "backup run nightly --to vault";

/// Publishes one batch, and returns the sequences of the new messages. All IDs except 0 share a subject.
async fn publish(client: &Client, stream: &str, ids: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let message =
        |id: u64| Message::new(format!("{stream}.{}", id.min(1)), "x".repeat(100)).with_message_id(format!("{id:020}"));
    let messages: Vec<_> = ids.into_iter().map(message).collect();
    let acks = client.publish(stream, messages, None).await.unwrap();
    acks.iter()
        .filter(|ack| !ack.duplicate)
        .map(|ack| ack.sequence.unwrap())
        .collect()
}

/// An ID belongs to its subject, so the restored stream must have the same subjects.
fn restore_in_place(shell: &Shell, stream: &str, flags: &str) {
    shell.ok(&format!("stream rm {stream} --now --yes"));
    shell.ok(&format!("backup restore {stream} --from vault{flags}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn ids_of_trimmed_and_erased_messages_are_restored() {
    let node = start_node().await;
    let (shell, client) = (Shell::new(&node), Client::connect(&node.client_addr()).await.unwrap());
    let streams = [
        ("erased", "--max-per-subject 1"),
        ("trimmed", "--max-messages 150"),
        ("overtaken", "--max-messages 5"),
        ("empty", "--retention interest"),
    ];
    for (name, flags) in streams {
        shell.ok(&format!("stream create {name} {flags} --duplicate-window 1h"));
    }
    for batch in 0..6 {
        for (name, _) in streams {
            publish(&client, name, batch * 50..(batch + 1) * 50).await;
        }
        if batch % 2 == 1 {
            shell.ok(RUN);
        }
    }
    let mut different = Vec::new();
    for (name, _) in streams {
        let messages = shell.messages(name);
        restore_in_place(&shell, name, "");
        assert_eq!(shell.messages(name), messages);
        let client = Client::connect(&node.client_addr()).await.unwrap();
        if publish(&client, name, 0..=300).await != [301] {
            different.push(name);
        }
    }
    assert!(different.is_empty(), "{different:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unchanged_ids_are_uploaded_once_and_apply_to_a_point_in_time() {
    const COUNT: u64 = 70_000;
    let node = start_node().await;
    let (shell, client) = (Shell::new(&node), Client::connect(&node.client_addr()).await.unwrap());
    shell.ok("stream create jobs --max-messages 1 --duplicate-window 1h");
    for first in (0..COUNT).step_by(1_000) {
        publish(&client, "jobs", first..first + 1_000).await;
    }
    shell.ok(RUN);
    let run = shell.json(RUN);
    assert!(
        run["new_bytes"].as_u64().unwrap() * 4 < run["bytes"].as_u64().unwrap(),
        "{run}"
    );

    publish(&client, "jobs", [COUNT]).await;
    let time = humantime::format_rfc3339_micros(SystemTime::now());
    shell.ok(RUN);
    restore_in_place(&shell, "jobs", &format!(" --at {time}"));
    let client = Client::connect(&node.client_addr()).await.unwrap();
    let ids = (0..=COUNT).step_by(500).chain([COUNT + 1]);
    assert_eq!(publish(&client, "jobs", ids).await, [COUNT + 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn id_that_was_purged_and_reused_between_runs_is_restored() {
    let node = start_node().await;
    let (shell, client) = (Shell::new(&node), Client::connect(&node.client_addr()).await.unwrap());
    shell.ok("stream create orders --duplicate-window 1h");
    publish(&client, "orders", 0..3).await;
    shell.ok(RUN);
    client
        .purge_stream("orders", Purge::matching("orders.1").unwrap())
        .await
        .unwrap();
    publish(&client, "orders", [1]).await;
    shell.ok(RUN);
    restore_in_place(&shell, "orders", "");
    let client = Client::connect(&node.client_addr()).await.unwrap();
    assert_eq!(publish(&client, "orders", 0..3).await, [5]);
}
