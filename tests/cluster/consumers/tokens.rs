//! Ack tokens, and retries of `Pull` and `Settle`.

use std::collections::BTreeSet;
use std::time::Duration;

use mainstem::client::proto::delivery_service_client::DeliveryServiceClient;
use mainstem::client::proto::{AckKind, ConsumerSpec, PullRequest, SettleRequest, TokenAck};
use mainstem::client::{Client, Pulled};
use mainstem::model::ack_token::AckToken;

use super::delivery::{long_ack_wait, node_with_stream};
use super::{client_of, number, publish, says, stream};
use crate::harness::{Node, Options, TIMEOUT, cli};

async fn node_with_job() -> (Node, Client) {
    let (node, client) = node_with_stream().await;
    client.create_consumer("jobs", long_ack_wait("c")).await.unwrap();
    publish(&client, 0..1).await;
    (node, client)
}

async fn pull(client: &Client) -> Pulled {
    client.pull("jobs", "c", 1, TIMEOUT).await.unwrap().remove(0)
}

async fn pending(client: &Client) -> u64 {
    client.get_consumer("jobs", "c").await.unwrap().shards[0].pending
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_ack_is_reported_and_changes_nothing() {
    let (node, client) = node_with_job().await;
    let backup = node.place().join("backup").display().to_string();
    says(&node, &format!("backup run nightly --to {backup}"));
    let (restore, create) = (
        format!("backup restore jobs --from {backup}"),
        "consumer create jobs c --ack-wait 10m",
    );
    let mut job = pull(&client).await;
    for commands in [
        &["stream rm jobs --yes", restore.as_str()][..],
        &["consumer reset jobs c --yes"],
        &["consumer rm jobs c --yes", create],
        &["stream rm jobs --yes", "stream create jobs", create, "pub jobs other"],
    ] {
        for line in commands {
            let output = cli(&node.client_addr(), node.place(), line).output().unwrap();
            assert!(output.status.success(), "{line}: {output:?}");
        }
        let old = std::mem::replace(&mut job, pull(&client).await);
        let acks = [old.to_ack(), TokenAck::new(&job.ack_token, AckKind::InProgress)];
        assert_eq!(client.settle(&acks).await.unwrap(), [0], "{commands:?}");
        assert_eq!(pending(&client).await, 1, "{commands:?}");
    }
    says(&node, "consumer edit jobs c --max-deliver 9");
    for _ in 0..2 {
        assert!(client.settle(&[job.to_ack()]).await.unwrap().is_empty());
        assert_eq!(pending(&client).await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_must_name_a_delivered_message() {
    let (node, client) = node_with_job().await;
    let text = pull(&client).await.ack_token;
    assert!((0..text.len()).all(|end| AckToken::parse(&text[..end]).is_none()));
    let mut calls = DeliveryServiceClient::connect(format!("http://{}", node.client_addr()))
        .await
        .unwrap();
    let empty = calls.settle(SettleRequest::default()).await;
    assert_eq!(empty.unwrap_err().code(), tonic::Code::InvalidArgument);
    let mut oversized = SettleRequest::default();
    oversized.acks.push(TokenAck::new("A".repeat(257 << 10), AckKind::Done));
    let status = calls.settle(oversized).await.unwrap_err();
    assert!(status.message().contains("is longer than"), "{status:?}");
    let acks = [(0, 2), (1, 1)].map(|(shard, sequence)| {
        let token = AckToken {
            shard,
            sequence,
            ..AckToken::parse(&text).unwrap()
        };
        TokenAck::new(token.to_text(), AckKind::Done)
    });
    assert_eq!(client.settle(&acks).await.unwrap(), [0, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn command_line_reports_a_stale_ack() {
    let (node, _client) = node_with_job().await;
    let mut consume = cli(&node.client_addr(), node.place(), "consume jobs c -n 1 --exec");
    let reset = format!("{:?} consumer reset jobs c --yes", consume.get_program());
    let output = consume.arg(reset).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("had no effect"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn following_command_line_reports_a_reset() {
    let (node, _client) = node_with_job().await;
    let mut consume = cli(&node.client_addr(), node.place(), "consume jobs c --follow -n 2 --exec");
    let reset = format!("{:?} consumer reset jobs c --yes", consume.get_program());
    let output = consume.arg(reset).output().unwrap();
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("had no effect"),
        "{output:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_release_does_not_affect_the_next_holder() {
    let (_node, client) = node_with_job().await;
    let release = [TokenAck::new(pull(&client).await.ack_token, AckKind::Unused)];
    client.settle(&release).await.unwrap();
    assert_eq!(pull(&client).await.attempt, 1);
    client.settle(&release).await.unwrap();
    assert!(client.pull("jobs", "c", 1, Duration::ZERO).await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_pull_returns_the_same_messages() {
    let node = Node::start(Options::plain()).await;
    let client = client_of(vec![node.client_addr()]);
    client.create_stream(stream(3, 1)).await.unwrap();
    publish(&client, 0..21).await;
    let mut calls = DeliveryServiceClient::connect(format!("http://{}", node.client_addr()))
        .await
        .unwrap();
    for (name, filters, total) in [("all", vec![], 21), ("some", vec!["jobs.1".into(), "jobs.2".into()], 6)] {
        let spec = ConsumerSpec {
            filters,
            max_deliver: 1,
            ..long_ack_wait(name)
        };
        client.create_consumer("jobs", spec).await.unwrap();
        let mut request = PullRequest::default();
        (request.stream, request.consumer, request.max_messages) = ("jobs".into(), name.into(), 5);
        let mut received = BTreeSet::new();
        while received.len() < total {
            request.request_id += 1;
            request.retry = 0;
            let lost = calls.pull(request.clone()).await.unwrap().into_inner().messages;
            request.retry = 1;
            let repeated = calls.pull(request.clone()).await.unwrap().into_inner().messages;
            assert!(!repeated.is_empty(), "{name}: {received:?}");
            for pulled in repeated {
                assert!(lost.contains(&pulled), "{name}: {pulled:?}");
                let message = pulled.delivery.unwrap().message.unwrap().message.unwrap();
                assert!(received.insert(number(&message.payload)));
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn absent_value_neither_acknowledges_nor_discards() {
    let (node, client) = node_with_job().await;
    let token = pull(&client).await.ack_token;
    let nak = TokenAck::new(&token, AckKind::Unspecified).with_delay(Duration::from_secs(1));
    assert_eq!(client.settle(&[nak]).await.unwrap_err().reason, "BAD_REQUEST");
    assert_eq!(pending(&client).await, 1);

    client.settle(&[TokenAck::new(token, AckKind::Dead)]).await.unwrap();
    assert_eq!(
        client.settle_dead_letters("jobs", "c", Vec::new(), true).await.unwrap(),
        0
    );
    let request = mainstem::client::proto::SettleDeadLettersRequest {
        stream: "jobs".into(),
        name: "c".into(),
        drop: true,
        ..Default::default()
    };
    let rejected = node.api().await.consumers().settle_dead_letters(request).await;
    assert_eq!(rejected.unwrap_err().code(), tonic::Code::InvalidArgument);
    assert!(says(&node, "consumer dlq rm jobs c --all --yes").contains("dropped 1"));
}
