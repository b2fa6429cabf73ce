#![allow(clippy::unwrap_used)]

use super::*;
use crate::Message;
use crate::testing::{Fault, MockServer};

const HOUR: Duration = Duration::from_hours(1);

fn batch(payload: &'static [u8]) -> EncodedBatch {
    EncodedBatch {
        shard: 0,
        bytes: Bytes::from_static(payload),
        expect: None,
        ticket: Ticket::new(),
        begin: 0,
        is_last: true,
        messages: 1,
        ordinals: Vec::new(),
        memory: payload.len(),
        since: Instant::now(),
        is_resolved: false,
    }
}

fn flight() -> Flight {
    let mut flight = Flight::new(false);
    let window = v1::PublishWindow {
        batches: 8,
        bytes: 1 << 20,
    };
    flight.opened(1, window);
    flight
}

/// Returns the sequence and bytes of the next batch.
fn next(flight: &mut Flight, now: Moment) -> Result<Option<(u64, Bytes)>, ClientError> {
    let sent = flight.next_to_send(1, now)?;
    Ok(sent.map(|sent| (sent.producer_sequence, sent.batch)))
}

fn rejection(sequence: u64, reason: &str, retry: v1::RetryClass) -> v1::BatchError {
    v1::BatchError {
        producer_sequence: sequence,
        reason: reason.into(),
        retry: retry.into(),
        ..v1::BatchError::default()
    }
}

/// A server that has expired the producer treats sequence 1 as new, even if it has already stored that batch.
#[test]
fn first_batch_is_not_resent_after_an_hour() {
    let sent_at = Moment::now();
    let away = HOUR + Duration::from_secs(1);
    let lost = || {
        let mut flight = flight();
        flight.admit(batch(b"once"), Instant::now());
        assert_eq!(
            next(&mut flight, sent_at).unwrap(),
            Some((1, Bytes::from_static(b"once")))
        );
        flight.disconnected();
        flight.resume(|_| Some(0)).unwrap();
        flight
    };
    let soon = sent_at.after_sleep(HOUR / 20);
    assert_eq!(next(&mut lost(), soon).unwrap(), Some((1, Bytes::from_static(b"once"))));
    for late in [sent_at.after_sleep(away), sent_at.after_wait(away)] {
        let mut flight = lost();
        let e = next(&mut flight, late).unwrap_err();
        assert_eq!(
            (e.reason.as_str(), e.retry),
            ("PRODUCER_FORGOTTEN", RetryClass::MayHaveHappened)
        );
        let completed = flight.fail_all(&e);
        let failure = completed[0].outcome.as_ref().unwrap_err();
        assert_eq!(failure.retry, RetryClass::MayHaveHappened);
    }
}

/// The retry limit is measured from the first attempt that may have been stored, not from the last attempt or a
/// rejected one.
#[test]
fn rejected_attempts_do_not_start_retry_limit() {
    let mut flight = flight();
    let started = Moment::now();
    let rejected = |flight: &mut Flight, retry| {
        flight
            .rejected(&rejection(1, "NO_QUORUM", retry), Instant::now())
            .unwrap();
        flight.rewind_due(Instant::now() + HOUR);
    };
    flight.admit(batch(b"x"), Instant::now());
    next(&mut flight, started).unwrap();
    rejected(&mut flight, v1::RetryClass::DidNotHappen);
    let later = started.after_sleep(2 * HOUR);
    next(&mut flight, later).unwrap().expect("it was never stored");
    rejected(&mut flight, v1::RetryClass::MayHaveHappened);
    let soon = later.after_sleep(HOUR / 20);
    next(&mut flight, soon)
        .unwrap()
        .expect("the producer cannot have expired yet");
    rejected(&mut flight, v1::RetryClass::DidNotHappen);
    let late = later.after_sleep(HOUR);
    assert_eq!(next(&mut flight, late).unwrap_err().reason, "PRODUCER_FORGOTTEN");
}

/// The fencing error does not reveal whether an earlier attempt was stored.
#[test]
fn a_fenced_batch_that_was_sent_before_may_be_stored() {
    for (was_lost, retry) in [(true, RetryClass::MayHaveHappened), (false, RetryClass::CannotWork)] {
        let mut flight = flight();
        flight.admit(batch(b"x"), Instant::now());
        if was_lost {
            next(&mut flight, Moment::now()).unwrap();
            flight.disconnected();
            flight.resume(|_| Some(0)).unwrap();
        }
        next(&mut flight, Moment::now()).unwrap();
        let fenced = rejection(1, "PRODUCER_FENCED", v1::RetryClass::CannotWork);
        let (completed, _) = flight.rejected(&fenced, Instant::now()).unwrap();
        assert_eq!(completed[0].outcome.as_ref().unwrap_err().retry, retry);
    }
}

/// Each shard expires producers independently, and sequences resume from the value that it reports.
#[test]
fn sequences_resume_from_server_state() {
    let mut flight = flight();
    let now = Moment::now();
    flight.start_after(|_| 7);
    flight.admit(batch(b"a"), Instant::now());
    flight.admit(batch(b"b"), Instant::now());
    assert_eq!(next(&mut flight, now).unwrap().unwrap().0, 8);
    flight
        .rejected(
            &rejection(8, reason::UNKNOWN_PRODUCER, v1::RetryClass::MayHaveHappened),
            Instant::now(),
        )
        .unwrap();
    flight.disconnected();
    flight.resume(|_| Some(0)).unwrap();
    let sent = [next(&mut flight, now).unwrap(), next(&mut flight, now).unwrap()];
    assert_eq!(sent.map(|sent| sent.unwrap().0), [1, 2]);
    // The batch got no response and may be stored under its sequence, so it cannot be renumbered.
    flight.disconnected();
    flight.resume(|_| Some(1)).unwrap();
    assert_eq!(next(&mut flight, now).unwrap().unwrap().0, 1);
    flight.disconnected();
    assert_eq!(flight.resume(|_| Some(3)).unwrap_err().reason, "PRODUCER_IN_USE");
}

/// The promoted cluster has a prefix of the stream, so it cannot have stored the later batches.
#[test]
fn batches_are_renumbered_after_region_failover() {
    let mut flight = flight();
    let now = Moment::now();
    flight.start_after(|_| 7);
    flight.admit(batch(b"a"), Instant::now());
    assert_eq!(next(&mut flight, now).unwrap().unwrap().0, 8);
    flight.disconnected();
    flight.cluster_changed();
    flight.resume(|_| Some(5)).unwrap();
    assert_eq!(next(&mut flight, now).unwrap().unwrap().0, 6);
    // Without a failover, the cluster must still have the batches that it acknowledged.
    flight.disconnected();
    assert_eq!(flight.resume(|_| Some(4)).unwrap_err().reason, "PRODUCER_FORGOTTEN");
}

/// A fenced publisher stops and never adopts its successor's epoch.
#[tokio::test]
async fn fenced_publisher_does_not_adopt_successor_epoch() {
    let server = MockServer::start(1).await;
    let first = server.client().publisher("s").batch_messages(1).producer(7, 1);
    let first = first.open().await.unwrap();
    first.publish(&Message::new("s", "first")).await.unwrap().await.unwrap();
    let second = server.client().publisher("s").producer(7, 2).open().await.unwrap();
    second
        .publish(&Message::new("s", "second"))
        .await
        .unwrap()
        .await
        .unwrap();
    // When the session ends, it is certain that the batch was not stored.
    let overloaded = Fault::FailAndBreak {
        reason: "OVERLOADED",
        code: tonic::Code::ResourceExhausted,
        retry: v1::RetryClass::DidNotHappen,
    };
    server.state.lock().faults.push_back(overloaded);
    let rejected = first.publish(&Message::new("s", "late")).await.unwrap().await;
    assert_eq!(rejected.unwrap_err().reason, "PRODUCER_FENCED");
    second
        .publish(&Message::new("s", "third"))
        .await
        .unwrap()
        .await
        .unwrap();
    let stored = server.stored().remove(0);
    let payloads: Vec<_> = stored.iter().map(|(_, payload)| &payload[..]).collect();
    assert_eq!(payloads, [&b"first"[..], b"second", b"third"]);
}

async fn within<T>(f: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(30), f)
        .await
        .expect("the test timed out")
}

/// Returns the numeric payloads of the stored messages, by shard.
fn stored(server: &MockServer) -> Vec<Vec<usize>> {
    let number = |payload: &Bytes| std::str::from_utf8(payload).unwrap().parse().unwrap();
    let shards = server.stored().into_iter();
    shards
        .map(|shard| shard.iter().map(|(_, payload)| number(payload)).collect())
        .collect()
}

/// Only the rejected messages are missing, each with its reason. The others keep their order.
#[tokio::test]
async fn rejected_messages_do_not_fail_their_batch() {
    const BAD: [usize; 6] = [0, 700, 1_500, 1_501, 2_000, 2_999];
    for shards in [1, 3] {
        let server = MockServer::start(shards).await;
        server.state.lock().rejected_subject = Some("bad");
        let publisher = server.client().publisher("s").open().await.unwrap();
        let mut acks = Vec::new();
        for n in 0..3_000 {
            let subject = if BAD.contains(&n) {
                "bad".to_owned()
            } else {
                format!("s.{}", n % 7)
            };
            acks.push(publisher.publish(&Message::new(subject, n.to_string())).await.unwrap());
        }
        let message = within(publisher.close()).await.unwrap_err().message;
        assert!(message.starts_with("message 0 of this publisher"), "{message}");
        let stored = stored(&server);
        for (n, ack) in acks.into_iter().enumerate() {
            match within(ack).await {
                Ok(ack) => assert_eq!(stored[ack.shard as usize][ack.sequence.unwrap() as usize - 1], n),
                Err(e) => assert!(BAD.contains(&n) && e.reason == "SUBJECT_NOT_IN_STREAM", "{n}: {e}"),
            }
        }
        assert!(stored.iter().all(|shard| shard.is_sorted()));
        assert_eq!(stored.iter().map(Vec::len).sum::<usize>(), 3_000 - BAD.len());
    }
}

/// The stream fills up to its last free slot, regardless of the batch size.
#[tokio::test]
async fn full_stream_stores_every_message_that_fits() {
    for (capacity, batch) in [(1_000, 10_000), (1, 10_000), (0, 700), (999, 100)] {
        let server = MockServer::start(1).await;
        server.state.lock().capacity = Some(capacity);
        let publisher = server
            .client()
            .publisher("s")
            .batch_messages(batch)
            .open()
            .await
            .unwrap();
        let mut acks = Vec::new();
        for n in 0..3_000 {
            acks.push(publisher.publish(&Message::new("s", n.to_string())).await.unwrap());
        }
        for (n, ack) in acks.into_iter().enumerate() {
            match within(ack).await {
                Ok(ack) => assert_eq!(ack.sequence, Some(n as u64 + 1)),
                Err(e) => assert!(
                    n >= capacity as usize && e.reason == "STREAM_FULL",
                    "{n} of {capacity}: {e}"
                ),
            }
        }
        assert_eq!(stored(&server)[0], (0..capacity as usize).collect::<Vec<_>>());
    }
}

/// The rejected message is the last one sent, whether the client predicts the rejection or only the server detects it.
#[tokio::test]
async fn stop_at_failure_stores_no_later_messages() {
    for (shards, is_known) in [(1, false), (1, true), (3, true)] {
        let server = MockServer::start(shards).await;
        server.state.lock().rejected_subject = Some("bad");
        if is_known {
            server.state.lock().spec.subjects = vec!["s.*".to_owned()];
        }
        let reported = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let hook = Arc::clone(&reported);
        let publisher = server
            .client()
            .publisher("s")
            .stop_at_failure(true)
            .on_batch(move |batch| {
                if batch.outcome.is_err() {
                    hook.lock().extend_from_slice(batch.ordinals);
                }
            });
        let publisher = publisher.open().await.unwrap();
        let mut rejected = None;
        for n in 0..3_000 {
            let subject = if n == 1_500 {
                "bad".to_owned()
            } else {
                format!("s.{}", n % 7)
            };
            if let Err(e) = within(publisher.send(&subject, n.to_string().as_bytes())).await {
                rejected = Some((n, e.reason));
                break;
            }
        }
        if is_known {
            assert_eq!(rejected, Some((1_500, "SUBJECT_NOT_IN_STREAM".to_owned())));
        }
        let e = within(publisher.finish()).await.unwrap_err();
        assert!(e.message.starts_with("message 1500 of this publisher"), "{e}");
        let mut all: Vec<_> = stored(&server).into_iter().flatten().collect();
        all.sort_unstable();
        assert_eq!(all, (0..1_500).collect::<Vec<_>>());
        assert_eq!(reported.lock()[0], (1_500, 1_500));
        let lost: u64 = reported.lock().iter().map(|(first, last)| last + 1 - first).sum();
        assert_eq!(lost, publisher.taken() - 1_500, "every accepted message is reported");
    }
}

/// The publisher caches the stream's subjects and size limits when it opens. If the cache is out of date, a message
/// that the server accepts is still stored.
#[tokio::test]
async fn outdated_rules_do_not_reject_messages() {
    let server = MockServer::start(1).await;
    server.state.lock().spec.subjects = vec!["old".to_owned()];
    let publisher = server
        .client()
        .publisher("s")
        .stop_at_failure(true)
        .open()
        .await
        .unwrap();
    for n in 0..100 {
        let subject = if n % 2 == 0 { "old" } else { "new" };
        publisher.send(subject, n.to_string().as_bytes()).await.unwrap();
    }
    within(publisher.close()).await.unwrap();
    assert_eq!(stored(&server)[0], (0..100).collect::<Vec<_>>());
}

/// The publisher waits for message IDs to expire, and reports the reason for the stall.
#[tokio::test]
async fn publisher_waits_for_message_ids_to_expire() {
    let server = MockServer::start(1).await;
    let full = Fault::Fail {
        reason: "MESSAGE_IDS_FULL",
        code: tonic::Code::ResourceExhausted,
        retry: v1::RetryClass::DidNotHappen,
    };
    server.state.lock().faults.extend(vec![full; 7]);
    let waits = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let hook = Arc::clone(&waits);
    let publisher = server
        .client()
        .publisher("s")
        .retry_for(Duration::from_millis(100))
        .on_wait(move |wait| {
            hook.lock()
                .push((wait.reason.reason.clone(), wait.timeout >= 2 * HOUR / 60))
        });
    let publisher = publisher.open().await.unwrap();
    for n in 0..100 {
        publisher.send("s", n.to_string().as_bytes()).await.unwrap();
    }
    within(publisher.close()).await.unwrap();
    assert_eq!(stored(&server)[0].len(), 100);
    assert_eq!(*waits.lock(), [("MESSAGE_IDS_FULL".to_owned(), true)]);
}

/// A shared publisher can be finished by any of its owners, and by more than one.
#[tokio::test]
async fn shared_publisher_can_be_finished_concurrently() {
    let server = MockServer::start(1).await;
    let publisher = server.client().publisher("s").linger(HOUR).open().await.unwrap();
    let publisher = Arc::new(publisher);
    for n in 0..5_000 {
        publisher.send("s", n.to_string().as_bytes()).await.unwrap();
    }
    let others =
        [Arc::clone(&publisher), Arc::clone(&publisher)].map(|one| tokio::spawn(async move { one.finish().await }));
    for other in others {
        within(other).await.unwrap().unwrap();
    }
    assert_eq!(stored(&server)[0].len(), 5_000);
    assert_eq!(publisher.send("s", b"late").await.unwrap_err().reason, reason::CLOSED);
}

/// A rejected single-message batch consumes its sequence, so the server would store the next batch.
#[test]
fn strict_mode_does_not_pipeline_single_messages() {
    let mut flight = Flight::new(true);
    flight.opened(1, self::flight().window);
    let now = Moment::now();
    flight.admit(batch(b"refused"), Instant::now());
    flight.admit(batch(b"behind"), Instant::now());
    assert_eq!(next(&mut flight, now).unwrap().map(|(number, _)| number), Some(1));
    assert_eq!(next(&mut flight, now).unwrap(), None);
}

#[test]
fn damaged_error_keeps_earlier_attempt_uncertain() {
    let mut flight = flight();
    flight.admit(batch(b"stored"), Instant::now());
    next(&mut flight, Moment::now()).unwrap();
    flight.disconnected();
    next(&mut flight, Moment::now()).unwrap();
    let damaged = rejection(1, "DAMAGED", v1::RetryClass::CannotWork);
    let (completed, _) = flight.rejected(&damaged, Instant::now()).unwrap();
    assert_eq!(
        completed[0].outcome.as_ref().unwrap_err().retry,
        RetryClass::MayHaveHappened
    );
}

#[test]
fn strict_mode_does_not_pipeline_counter_batches() {
    for (has_counters, behind) in [(false, Some(2)), (true, None)] {
        let mut flight = Flight::new(true);
        flight.has_counters = has_counters;
        flight.opened(1, self::flight().window);
        for payload in [b"first", b"later"] {
            let mut several = batch(payload);
            several.messages = 2;
            flight.admit(several, Instant::now());
        }
        next(&mut flight, Moment::now()).unwrap();
        let sent = next(&mut flight, Moment::now()).unwrap();
        assert_eq!(sent.map(|(number, _)| number), behind);
    }
}

#[test]
fn batch_with_expired_response_is_not_resent() {
    let mut flight = flight();
    flight.admit(batch(b"unknown"), Instant::now());
    next(&mut flight, Moment::now()).unwrap();
    let forgotten = rejection(1, "ANSWER_FORGOTTEN", v1::RetryClass::MayHaveHappened);
    let (completed, _) = flight.rejected(&forgotten, Instant::now()).unwrap();
    assert_eq!(
        completed[0].outcome.as_ref().unwrap_err().retry,
        RetryClass::MayHaveHappened
    );
    assert!(flight.is_empty());
}

#[test]
fn indivisible_batch_failure_is_retryable_after_reconnect() {
    let mut flight = flight();
    let mut several = batch(b"three");
    several.messages = 3;
    flight.admit(several, Instant::now());
    next(&mut flight, Moment::now()).unwrap();
    flight.disconnected();
    assert!(!flight.next_to_send(1, Moment::now()).unwrap().unwrap().divisible);
    assert!(!flight.shard_is_open(0), "a new batch could not be split either");
    let rejected = rejection(1, "MESSAGE_TOO_LARGE", v1::RetryClass::CannotWork);
    let (completed, _) = flight.rejected(&rejected, Instant::now()).unwrap();
    assert_eq!(
        completed[0].outcome.as_ref().unwrap_err().retry,
        RetryClass::DidNotHappen
    );
    assert!(flight.shard_is_open(0));
}

/// The second cluster never received the last batches, but the first cluster still has their sequences.
#[test]
fn sequences_resume_after_failback() {
    let mut flight = flight();
    flight.start_after(|_| 8);
    flight.cluster_changed();
    flight.resume(|_| Some(6)).unwrap();
    flight.admit(batch(b"tick"), Instant::now());
    flight.cluster_changed();
    flight.resume(|_| Some(8)).unwrap();
    assert_eq!(next(&mut flight, Moment::now()).unwrap().unwrap().0, 9);
}
