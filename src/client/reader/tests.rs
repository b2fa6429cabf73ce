#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::time::Duration;

use super::*;
use crate::testing::MockServer;

async fn filled(batches: usize, each: usize) -> MockServer {
    let server = MockServer::start(1).await;
    let publisher = server
        .client()
        .publisher("s")
        .batch_messages(each as u32)
        .open()
        .await
        .unwrap();
    let mut n = 0;
    for _ in 0..batches {
        for _ in 0..each {
            n += 1;
            publisher.send("a.b", format!("{n}").as_bytes()).await.unwrap();
        }
        publisher.flush().await.unwrap();
    }
    publisher.close().await.unwrap();
    server
}

async fn rest(reader: &mut Reader) -> Vec<u64> {
    let mut got = Vec::new();
    let all = async {
        while let Some(m) = reader.next().await.unwrap() {
            assert_eq!(m.payload, m.sequence.to_string());
            got.push(m.sequence);
        }
    };
    tokio::time::timeout(Duration::from_secs(30), all)
        .await
        .expect("the test timed out");
    got
}

#[tokio::test]
async fn messages_are_read_once_in_order() {
    let server = filled(20, 50).await;
    let mut reader = server.client().reader("s").stop_at_tail().open().await.unwrap();
    assert!(rest(&mut reader).await.into_iter().eq(1..=1_000));
}

#[tokio::test]
async fn reader_resumes_after_broken_session() {
    let server = filled(20, 50).await;
    // Each session delivers at most two batches, and the first starts in the middle of a batch.
    server.state.lock().break_reads_after = Some(3);
    let start = Start::Sequence(77);
    let mut reader = server
        .client()
        .reader("s")
        .from(start)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    let before = server.state.lock().sessions;
    assert!(rest(&mut reader).await.into_iter().eq(77..=1_000));
    assert!(
        server.state.lock().sessions > before + 5,
        "the session broke repeatedly"
    );
}

/// A node whose replica is catching up rejects the read, and it is the only configured address.
#[tokio::test]
async fn reader_fails_over_to_discovered_node() {
    let (busy, other) = (MockServer::start(1).await, filled(1, 10).await);
    busy.state.lock().reject_reads = u32::MAX;
    busy.state.lock().others = vec![busy.address.to_string(), other.address.to_string()];
    let mut config = crate::ClientConfig::new([busy.address.to_string()]);
    config.retry_for = Duration::ZERO;
    let client = crate::Client::new(config).unwrap();
    let mut reader = client.reader("s").stop_at_tail().open().await.unwrap();
    assert!(rest(&mut reader).await.into_iter().eq(1..=10));
}

#[tokio::test]
async fn opening_a_reader_is_retried() {
    let server = filled(1, 10).await;
    let mut config = crate::ClientConfig::new([server.address.to_string()]);
    config.retry_for = Duration::ZERO;
    let client = crate::Client::new(config).unwrap();
    server.state.lock().reject_reads = 5;
    let e = client.reader("s").retry_for(Duration::ZERO).open().await.unwrap_err();
    assert_eq!(e.reason, "NOT_LEADER");
    let mut reader = client.reader("s").stop_at_tail().open().await.unwrap();
    assert!(rest(&mut reader).await.into_iter().eq(1..=10));
}

#[tokio::test]
async fn start_new_is_evaluated_only_once() {
    let server = filled(2, 10).await;
    server.state.lock().break_reads_after = Some(1);
    let mut reader = server
        .client()
        .reader("s")
        .from(Start::New)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    // Published after the reader was opened, but before it reconnects.
    let publisher = server.client().publisher("s").open().await.unwrap();
    for n in 21..=25 {
        publisher
            .publish(&crate::Message::new("a", n.to_string()))
            .await
            .unwrap()
            .await
            .unwrap();
    }
    server.state.lock().break_reads_after = None;
    assert_eq!(rest(&mut reader).await, [21, 22, 23, 24, 25]);
}

#[tokio::test]
async fn credit_is_returned_to_server() {
    let server = filled(40, 50).await;
    let mut reader = server
        .client()
        .reader("s")
        .credit(120, 1 << 20)
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    assert!(rest(&mut reader).await.into_iter().eq(1..=2_000));
    assert!(
        server.state.lock().stop_reads_for_credit > 0,
        "the server waited for credit"
    );
}

#[tokio::test]
async fn reader_resumes_from_cursor() {
    let server = filled(4, 10).await;
    let mut reader = server.client().reader("s").open().await.unwrap();
    assert_eq!(reader.next_batch().await.unwrap().unwrap().len(), 10);
    let cursor = reader.cursor().unwrap().clone();
    let mut again = server
        .client()
        .reader("s")
        .from(Start::Cursor(cursor))
        .stop_at_tail()
        .open()
        .await
        .unwrap();
    assert!(rest(&mut again).await.into_iter().eq(11..=40));
}

/// Simulates a program that saves its cursor and restarts after each message.
#[tokio::test]
async fn cursor_does_not_skip_unreturned_messages() {
    let server = filled(3, 10).await;
    let mut cursor = None;
    for n in 1..=30 {
        let start = cursor.map_or(Start::Beginning, Start::Cursor);
        let mut reader = server.client().reader("s").from(start).open().await.unwrap();
        assert_eq!(reader.next().await.unwrap().unwrap().sequence, n);
        assert_eq!(reader.positions().get(&0), Some(&(n + 1)));
        cursor = reader.cursor().cloned();
    }
}

#[tokio::test]
async fn next_and_next_batch_can_be_mixed() {
    let server = filled(2, 10).await;
    let mut reader = server.client().reader("s").stop_at_tail().open().await.unwrap();
    for n in 1..=4 {
        assert_eq!(reader.next().await.unwrap().unwrap().sequence, n);
    }
    let batch = reader.next_batch().await.unwrap().unwrap();
    assert!(batch.iter().map(|(sequence, _)| sequence).eq(5..=10));
    assert_eq!((batch.len(), reader.positions()[&0]), (6, 11));
    assert!(rest(&mut reader).await.into_iter().eq(11..=20));
}

#[tokio::test]
async fn corrupted_batch_is_an_error() {
    let server = filled(3, 10).await;
    {
        let mut state = server.state.lock();
        let mut bytes = state.shards[0][1].bytes.to_vec();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        state.shards[0][1].bytes = bytes.into();
    }
    let mut reader = server.client().reader("s").stop_at_tail().open().await.unwrap();
    assert_eq!(reader.next_batch().await.unwrap().unwrap().len(), 10);
    let e = reader.next_batch().await.unwrap_err();
    assert_eq!(e.reason, reason::BAD_ANSWER);
    assert!(e.message.contains("sequence 11"), "{e}");
}

#[tokio::test]
async fn gap_is_reported_once_and_reading_continues() {
    let server = filled(6, 10).await;
    // Each session delivers two batches.
    server.state.lock().break_reads_after = Some(3);
    let mut reader = server.client().reader("s").stop_at_tail().open().await.unwrap();
    for _ in 1..=20 {
        reader.next().await.unwrap().unwrap();
    }
    server.state.lock().shards[0].drain(..4);
    let e = reader.next().await.unwrap_err();
    assert_eq!((e.reason.as_str(), e.code), (reason::TRUNCATED, Code::OutOfRange));
    assert!(e.message.contains("21 to 40 of shard 0"), "{e}");
    assert!(rest(&mut reader).await.into_iter().eq(41..=60));
}

#[tokio::test]
async fn truncation_before_first_read_is_not_a_gap() {
    let server = filled(6, 10).await;
    server.state.lock().break_reads_after = Some(1);
    let mut reader = server.client().reader("s").stop_at_tail().open().await.unwrap();
    {
        let mut state = server.state.lock();
        state.break_reads_after = None;
        state.shards[0].drain(..2);
    }
    assert!(rest(&mut reader).await.into_iter().eq(21..=60));
}

#[tokio::test]
async fn truncation_after_catching_up_is_a_gap() {
    let server = filled(3, 10).await;
    let stored = std::mem::take(&mut server.state.lock().shards[0]);
    let mut reader = server.client().reader("s").open().await.unwrap();
    let first = reader.next_event().await.unwrap();
    assert_matches!(first, Some(ReadEvent::CaughtUp { .. }));
    // While the reader is disconnected, 30 messages are published and 20 of them expire.
    reader.transport = None;
    server.state.lock().shards[0] = stored[2..].to_vec();
    assert_eq!(reader.next().await.unwrap_err().reason, reason::TRUNCATED);
    assert_eq!(reader.next().await.unwrap().unwrap().sequence, 21);
}
