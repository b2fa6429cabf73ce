#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tonic::Code;

use super::*;
use crate::testing::{Fault, MockServer};

const OVERLOAD: Fault = Fault::Fail {
    reason: "OVERLOADED",
    code: Code::ResourceExhausted,
    retry: v1::RetryClass::DidNotHappen,
};
const FULL: Fault = Fault::Fail {
    reason: reason::STREAM_FULL,
    code: Code::ResourceExhausted,
    retry: v1::RetryClass::DidNotHappen,
};

pub(super) async fn within<T>(f: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), f)
        .await
        .expect("the test timed out")
}

fn message(n: usize) -> Message {
    Message::new(format!("s.{}", n % 7), format!("payload {n}"))
}

#[tokio::test]
async fn acks_are_ordered_and_report_sequences() {
    let server = MockServer::start(3).await;
    let publisher = server.client().publisher("s").batch_messages(10).open().await.unwrap();
    let mut acks = Vec::new();
    for n in 0..1_000 {
        acks.push(publisher.publish(&message(n)).await.unwrap());
    }
    let mut last: HashMap<u32, u64> = HashMap::new();
    let mut placed = HashMap::new();
    for (n, ack) in acks.into_iter().enumerate() {
        let ack = within(ack).await.unwrap();
        let sequence = ack.sequence.unwrap();
        assert!(
            last.insert(ack.shard, sequence).is_none_or(|before| before < sequence),
            "out of order"
        );
        placed.insert((ack.shard, sequence), n);
    }
    for (shard, messages) in server.stored().into_iter().enumerate() {
        for ((subject, payload), sequence) in messages.into_iter().zip(1u64..) {
            let n = placed.remove(&(shard as u32, sequence)).unwrap();
            assert_eq!((subject, payload), (message(n).subject, message(n).payload));
        }
    }
    assert!(placed.is_empty(), "acknowledged but not stored");
    within(publisher.close()).await.unwrap();
}

#[tokio::test]
async fn a_lone_message_does_not_linger() {
    let server = MockServer::start(1).await;
    let publisher = server
        .client()
        .publisher("s")
        .linger(Duration::from_hours(1))
        .open()
        .await
        .unwrap();
    for n in 0..3 {
        let ack = publisher.publish(&message(n)).await.unwrap();
        within(ack).await.unwrap();
    }
}

#[tokio::test]
async fn messages_are_batched_while_one_is_in_flight() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.push_back(Fault::NoResponse);
    let publisher = server
        .client()
        .publisher("s")
        .linger(Duration::from_millis(200))
        .open()
        .await
        .unwrap();
    let first = publisher.publish(&message(0)).await.unwrap();
    while server.state.lock().batches == 0 {
        tokio::task::yield_now().await;
    }
    let started = Instant::now();
    for n in 1..100 {
        publisher.send("s", &message(n).payload).await.unwrap();
    }
    while server.state.lock().batches == 1 {
        tokio::task::yield_now().await;
    }
    assert!(
        started.elapsed() >= Duration::from_millis(190),
        "did not linger: {:?}",
        started.elapsed()
    );
    assert_eq!(server.state.lock().batches, 2, "ninety-nine messages in one batch");
    drop(publisher);
    assert_eq!(within(first).await.unwrap_err().retry, RetryClass::MayHaveHappened);
}

/// Under random faults, each message is stored exactly once, in order, at the sequence in its ack.
#[tokio::test]
async fn faults_cause_no_loss_duplication_or_reordering() {
    let first: u64 = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first..first + 8 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let shards = rng.random_range(1..4);
        let server = MockServer::start(shards).await;
        {
            let mut state = server.state.lock();
            for _ in 0..rng.random_range(20..200) {
                let fault = match rng.random_range(0..12) {
                    0 => Fault::StoreAndBreak,
                    1 => Fault::Break,
                    2 | 3 => OVERLOAD,
                    4 => Fault::StoreWithUnknownOutcome,
                    5 => Fault::GoAway,
                    6 => Fault::Fail {
                        reason: "NO_QUORUM",
                        code: Code::Unavailable,
                        retry: v1::RetryClass::MayHaveHappened,
                    },
                    _ => Fault::None,
                };
                state.faults.push_back(fault);
            }
        }
        let reports = Arc::new(Mutex::new(Vec::new()));
        let hook = Arc::clone(&reports);
        let publisher = server
            .client()
            .publisher("s")
            .batch_messages(rng.random_range(1..40))
            .codec([Codec::None, Codec::Lz4, Codec::Zstd][rng.random_range(0..3)])
            .linger(Duration::from_micros(rng.random_range(0..2_000)))
            .on_batch(move |b| hook.lock().push((b.ordinals.to_vec(), b.outcome.unwrap().clone())))
            .open()
            .await
            .unwrap();
        let count = rng.random_range(1_000..3_000);
        let mut acks = Vec::new();
        for n in 0..count {
            if rng.random_bool(0.3) {
                acks.push((n, publisher.publish(&message(n)).await.unwrap()));
            } else {
                publisher.send(&message(n).subject, &message(n).payload).await.unwrap();
            }
            if rng.random_bool(0.02) {
                tokio::time::sleep(Duration::from_micros(rng.random_range(0..2_000))).await;
            }
        }
        within(publisher.flush()).await.unwrap();
        let stored = server.stored();
        for (n, ack) in acks {
            let ack = within(ack).await.unwrap();
            let at = &stored[ack.shard as usize][ack.sequence.unwrap() as usize - 1];
            assert_eq!(*at, (message(n).subject, message(n).payload), "seed {seed}");
        }
        let mut numbers = Vec::new();
        for shard in &stored {
            let of_shard: Vec<usize> = shard
                .iter()
                .map(|(_, p)| {
                    std::str::from_utf8(p)
                        .unwrap()
                        .strip_prefix("payload ")
                        .unwrap()
                        .parse()
                        .unwrap()
                })
                .collect();
            assert!(
                of_shard.is_sorted_by(|a, b| a < b),
                "seed {seed}: reordered or repeated"
            );
            numbers.extend(of_shard);
        }
        numbers.sort_unstable();
        assert!(numbers.iter().copied().eq(0..count), "seed {seed}: lost or repeated");
        // The hook received every message exactly once, with its sequence.
        let mut ordinals = Vec::new();
        for (ranges, receipt) in reports.lock().iter() {
            let mut sequence = receipt.first.unwrap();
            for n in ranges.iter().flat_map(|&(a, b)| a..=b) {
                let at = &stored[receipt.shard as usize][sequence as usize - 1];
                assert_eq!(at.1, message(n as usize).payload, "seed {seed}");
                sequence += 1;
                ordinals.push(n);
            }
            assert_eq!(receipt.last.unwrap() + 1, sequence, "seed {seed}");
        }
        ordinals.sort_unstable();
        assert!(ordinals.iter().copied().eq(0..count as u64), "seed {seed}");
        within(publisher.close()).await.unwrap();
    }
}

#[tokio::test]
async fn memory_is_bounded() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend(vec![Fault::NoResponse; 1_000]);
    let publisher = server
        .client()
        .publisher("s")
        .memory_bytes(100_000)
        .batch_bytes(10_000)
        .open()
        .await
        .unwrap();
    let payload = [0u8; 1_000];
    let mut taken = 0;
    while tokio::time::timeout(Duration::from_millis(300), publisher.send("s", &payload))
        .await
        .is_ok()
    {
        taken += 1;
        assert!(taken < 100, "more than 100,000 bytes were taken");
    }
    assert!(taken > 90, "only {taken} were taken");
}

#[tokio::test]
async fn acks_free_buffer_space() {
    let server = MockServer::start(1).await;
    let publisher = server
        .client()
        .publisher("s")
        .memory_bytes(20_000)
        .linger(Duration::from_secs(60))
        .open()
        .await
        .unwrap();
    let payload = [0u8; 1_000];
    within(async {
        for _ in 0..1_000 {
            publisher.send("s", &payload).await.unwrap();
        }
        publisher
            .send_all(&vec![Message::new("s", payload.to_vec()); 1_000])
            .await
            .unwrap();
        publisher.flush().await.unwrap();
    })
    .await;
    assert_eq!(server.stored()[0].len(), 2_000);
}

#[tokio::test]
async fn one_bad_batch_fails_alone() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend([
        Fault::None,
        Fault::Reject {
            reason: "EXPECTATION_FAILED",
        },
        OVERLOAD,
    ]);
    let publisher = server.client().publisher("s").batch_messages(1).open().await.unwrap();
    let mut acks = Vec::new();
    for n in 0..4 {
        acks.push(within(publisher.publish(&message(n)).await.unwrap()).await);
    }
    assert!(acks[1].as_ref().unwrap_err().is_expectation_failed());
    let sequences: Vec<_> = acks.iter().filter_map(|a| a.as_ref().ok()?.sequence).collect();
    assert_eq!(sequences, [1, 2, 3]);
    assert!(within(publisher.flush()).await.unwrap_err().is_expectation_failed());
    within(publisher.flush()).await.unwrap();
}

#[tokio::test]
async fn publisher_continues_after_stream_full() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend([Fault::None, FULL, FULL]);
    let publisher = server
        .client()
        .publisher("s")
        .batch_messages(1)
        .linger(Duration::ZERO)
        .open()
        .await
        .unwrap();
    let mut acks = Vec::new();
    for n in 0..6 {
        acks.push(publisher.publish(&message(n)).await.unwrap());
    }
    let mut outcomes = Vec::new();
    for ack in acks {
        outcomes.push(within(ack).await);
    }
    let refused: Vec<_> = outcomes.iter().filter_map(|o| o.as_ref().err()).collect();
    assert_eq!(refused.len(), 2);
    assert!(
        refused
            .iter()
            .all(|e| e.reason == reason::STREAM_FULL && e.retry == RetryClass::DidNotHappen)
    );
    let stored = server.stored();
    let acked: Vec<_> = (0..6)
        .filter(|&n| outcomes[n].is_ok())
        .map(|n| message(n).payload)
        .collect();
    assert_eq!(stored[0].iter().map(|(_, p)| p.clone()).collect::<Vec<_>>(), acked);
}

#[tokio::test]
async fn invalid_message_is_rejected_locally() {
    let server = MockServer::start(1).await;
    let publisher = server.client().publisher("s").open().await.unwrap();
    for bad in [
        Message::new("", "x"),
        Message::new("a.*", "x"),
        Message::new("a", vec![0; 5 << 20]),
    ] {
        assert_eq!(publisher.publish(&bad).await.unwrap_err().reason, reason::BAD_MESSAGE);
    }
    let ack = publisher.publish(&message(1)).await.unwrap();
    assert_eq!(within(ack).await.unwrap().sequence, Some(1));
    // A message may exceed the configured batch size.
    within(publisher.publish(&Message::new("a", vec![0; 4_000_000])).await.unwrap())
        .await
        .unwrap();
}

#[tokio::test]
async fn retry_timeout_classifies_each_message() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend([Fault::Break]);
    let publisher = server
        .client()
        .publisher("s")
        .batch_messages(1)
        .retry_for(Duration::from_millis(200))
        .open()
        .await
        .unwrap();
    server.state.lock().reject_open = Some((Code::Unavailable, "not now"));
    let mut acks = Vec::new();
    for n in 0..20 {
        acks.push(publisher.publish(&message(n)).await.unwrap());
    }
    let mut classes = Vec::new();
    for ack in acks {
        classes.push(within(ack).await.unwrap_err().retry);
    }
    assert_eq!(classes[0], RetryClass::MayHaveHappened, "it was sent");
    assert_eq!(
        classes[19],
        RetryClass::DidNotHappen,
        "it was beyond the window and never sent"
    );
    assert!(
        publisher.publish(&message(0)).await.is_err(),
        "the publisher has stopped"
    );
    assert!(within(publisher.flush()).await.is_err());
}

#[tokio::test]
async fn missing_stream_fails_without_retries() {
    let server = MockServer::start(1).await;
    server.state.lock().reject_open = Some((Code::NotFound, "no such stream"));
    let e = within(server.client().publisher("s").open()).await.unwrap_err();
    assert!(e.is_not_found());
}

#[tokio::test]
async fn unreachable_server_reports_did_not_happen() {
    let server = MockServer::start(1).await;
    let mut config = crate::ClientConfig::new([server.address.to_string()]);
    drop(server);
    config.retry_for = Duration::from_millis(100);
    let client = crate::Client::new(config).unwrap();
    // The listener closes when the aborted task is dropped.
    let e = within(async {
        loop {
            match client.publisher("s").open().await {
                Ok(p) => drop(p),
                Err(e) if e.retry == RetryClass::DidNotHappen => return e,
                Err(_) => {}
            }
        }
    })
    .await;
    assert!(e.is_unavailable());
    assert_eq!(e.reason, reason::UNREACHABLE);
    assert!(e.message.contains("cannot reach a server at 127.0.0.1"), "{e}");
}

#[tokio::test]
async fn close_waits_for_all_acks() {
    let server = MockServer::start(2).await;
    server.state.lock().faults.extend([OVERLOAD, Fault::StoreAndBreak]);
    let publisher = server
        .client()
        .publisher("s")
        .linger(Duration::from_secs(60))
        .open()
        .await
        .unwrap();
    for n in 0..500 {
        publisher.send(&message(n).subject, b"x").await.unwrap();
    }
    within(publisher.close()).await.unwrap();
    assert_eq!(server.stored().iter().map(Vec::len).sum::<usize>(), 500);
}

#[tokio::test]
async fn drop_fails_pending_acks() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend(vec![Fault::NoResponse; 100]);
    let publisher = server.client().publisher("s").open().await.unwrap();
    let sent = publisher.publish(&message(0)).await.unwrap();
    while server.state.lock().batches == 0 {
        tokio::task::yield_now().await;
    }
    drop(publisher);
    let e = within(sent).await.unwrap_err();
    assert_eq!(
        (e.reason.as_str(), e.retry),
        (reason::CLOSED, RetryClass::MayHaveHappened)
    );
}

#[tokio::test]
async fn unresponsive_server_times_out() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.extend(vec![Fault::NoResponse; 10]);
    let publisher = server
        .client()
        .publisher("s")
        .retry_for(Duration::from_millis(200))
        .open()
        .await
        .unwrap();
    let ack = publisher.publish(&message(0)).await.unwrap();
    let e = within(ack).await.unwrap_err();
    assert_eq!(
        (e.reason.as_str(), e.retry),
        (reason::TIMED_OUT, RetryClass::MayHaveHappened)
    );
}

/// A waker that checks for a recorded failure as soon as it is woken, as `flush` would on another thread.
struct FailureChecker(Arc<Queue>, Mutex<Vec<bool>>);

impl std::task::Wake for FailureChecker {
    fn wake(self: Arc<Self>) {
        self.1.lock().push(self.0.take_failure().is_some());
    }
}

#[tokio::test]
async fn failure_is_recorded_before_waiters_wake() {
    let server = MockServer::start(1).await;
    server.state.lock().faults.push_back(Fault::Break);
    let publisher = server.client().publisher("s").batch_messages(1);
    let publisher = publisher.retry_for(Duration::from_millis(200)).open().await.unwrap();
    server.state.lock().reject_open = Some((Code::Unavailable, "not now"));
    let asks = Arc::new(FailureChecker(Arc::clone(&publisher.queue), Mutex::default()));
    let waker = std::task::Waker::from(Arc::clone(&asks));
    // Exceed the window, so that some batches are never sent.
    for n in 0..20 {
        let mut ack = std::pin::pin!(publisher.publish(&message(n)).await.unwrap());
        assert!(
            ack.as_mut()
                .poll(&mut std::task::Context::from_waker(&waker))
                .is_pending()
        );
    }
    within(async {
        while asks.1.lock().len() < 20 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert_eq!(*asks.1.lock(), [true; 20]);
}

#[tokio::test]
async fn retry_timeout_reports_last_server_error() {
    let server = MockServer::start(1).await;
    let no_quorum = Fault::Fail {
        reason: "NO_QUORUM",
        code: Code::Unavailable,
        retry: v1::RetryClass::DidNotHappen,
    };
    server.state.lock().faults.extend([no_quorum, Fault::NoResponse]);
    let publisher = server.client().publisher("s").retry_for(Duration::from_millis(300));
    let publisher = publisher.open().await.unwrap();
    publisher.send("s", b"x").await.unwrap();
    let e = within(publisher.close()).await.unwrap_err();
    assert_eq!((e.reason.as_str(), e.retry), ("NO_QUORUM", RetryClass::MayHaveHappened));
}

/// Without retries there is still one attempt.
#[tokio::test]
async fn without_retries_every_batch_is_tried_once() {
    let server = MockServer::start(1).await;
    let open = async || {
        let client = server.client();
        let publisher = client.publisher("s").batch_messages(1).retry_for(Duration::ZERO);
        publisher.open().await.unwrap()
    };
    let publisher = open().await;
    let mut acks = Vec::new();
    for n in 0..200 {
        acks.push(publisher.publish(&message(n)).await.unwrap());
    }
    for ack in acks {
        within(ack).await.unwrap();
    }
    // A rejected batch is not resent.
    server.state.lock().faults.push_back(OVERLOAD);
    let ack = publisher.publish(&message(200)).await.unwrap();
    let e = within(ack).await.unwrap_err();
    assert_eq!((e.reason.as_str(), e.retry), ("OVERLOADED", RetryClass::DidNotHappen));
    assert_eq!(server.stored()[0].len(), 200);
    // A batch with an unknown outcome is not resent either.
    let publisher = open().await;
    server.state.lock().faults.push_back(Fault::StoreAndBreak);
    let ack = publisher.publish(&message(201)).await.unwrap();
    assert_eq!(within(ack).await.unwrap_err().retry, RetryClass::MayHaveHappened);
    assert_eq!(server.stored()[0].len(), 201);
}

/// The server expires idle producers. The publisher continues without losing messages.
#[tokio::test]
async fn publisher_continues_after_producer_expires() {
    let server = MockServer::start(3).await;
    let publisher = server.client().publisher("s").batch_messages(5).open().await.unwrap();
    for round in 0..5 {
        for n in 0..200 {
            let payload = message(n + 200 * round).payload;
            publisher.send(&message(n).subject, &payload).await.unwrap();
        }
        within(publisher.flush()).await.unwrap();
        server.state.lock().forget_producers();
    }
    within(publisher.close()).await.unwrap();
    let mut stored: Vec<_> = server
        .stored()
        .into_iter()
        .flatten()
        .map(|(_, payload)| payload)
        .collect();
    let mut expected: Vec<_> = (0..1_000).map(|n| message(n).payload).collect();
    stored.sort();
    expected.sort();
    assert_eq!(stored, expected);
}

/// Prints the CPU cost of publishing, including the mock server. Run with `--ignored --nocapture`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "microbenchmark"]
async fn bench_publish_cpu_cost() {
    let ticks = || {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
        let fields: Vec<u64> = stat
            .rsplit(')')
            .next()
            .unwrap()
            .split(' ')
            .filter_map(|f| f.parse().ok())
            .collect();
        // After the state: user time is the 11th number, system time the 12th, in hundredths of a second.
        (fields[10] + fields[11]) as f64 / 100.0
    };
    for shards in [1, 4] {
        let server = MockServer::start(shards).await;
        server.state.lock().discard_batches = true;
        let publisher = server.client().publisher("s").open().await.unwrap();
        let payload = [7u8; 128];
        let count = 3_000_000;
        let (cpu, started) = (ticks(), Instant::now());
        let mut pushing = 0.0;
        for n in 0..count / 1_000 {
            let subject = format!("subject.{}", n % 50);
            let pushed = Instant::now();
            for _ in 0..1_000 {
                publisher.send(&subject, &payload).await.unwrap();
            }
            pushing += pushed.elapsed().as_secs_f64();
        }
        publisher.flush().await.unwrap();
        println!(
            "{shards} shard(s): {:.2} M/s, {:.0} ns of CPU per message, {:.0} ns in `send`",
            count as f64 / started.elapsed().as_secs_f64() / 1e6,
            (ticks() - cpu) / count as f64 * 1e9,
            pushing / count as f64 * 1e9
        );
    }
}
