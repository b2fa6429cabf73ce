//! Errors and read consistency when a quorum or a leader is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;
use mainstem::wire::v1::publish_session_response::Frame;

use super::random::{name_of, streams};
use super::verify;
use crate::harness::api::Api;
use crate::harness::batch::{Codec, Record, encode};
use crate::harness::net::Flow;
use crate::harness::{Cluster, Crowd, Failure, History, Options, TIMEOUT, seed, until};

const MEDIAN_RESPONSE_LIMIT: Duration = Duration::from_secs(2);
/// Upper bound for any single response.
///
/// A node responds within 2.1 s: a 1.7 s timeout plus two progress checks 200 ms apart. The rest is slack for a loaded
/// machine. It stays below the 5 s election timeout, which a bug would fall back on.
const MAX_RESPONSE_LIMIT: Duration = Duration::from_millis(3_500);

/// Asserts that the response times are within the limits.
fn assert_in_time(what: &str, mut times: Vec<Duration>) {
    times.sort();
    let (median, worst) = (times[times.len() / 2], times[times.len() - 1]);
    println!(
        "{} {what} failed within {median:?} (median), {worst:?} (worst)",
        times.len()
    );
    assert!(
        median <= MEDIAN_RESPONSE_LIMIT && worst < MAX_RESPONSE_LIMIT,
        "{what}: {median:?}, {worst:?}"
    );
}

fn message(text: &str) -> v1::Message {
    v1::Message {
        subject: "own".into(),
        payload: text.as_bytes().to_vec().into(),
        ..v1::Message::default()
    }
}

async fn publish(api: &Api, text: &str) -> Result<v1::MessageAck, Failure> {
    let answer = api.publish("own", vec![message(text)]).await?;
    Ok(answer.acks[0])
}

/// Retries a publish until it is acknowledged, and returns the ack.
async fn acknowledged(api: &Api, text: &str) -> v1::MessageAck {
    let mut ack = None;
    until("a publish is acknowledged", async || {
        ack = publish(api, text).await.ok();
        ack.is_some()
    })
    .await;
    ack.expect("acknowledged")
}

/// Every publish fails in time with an error that gives the voter counts. Those reported as `did_not_happen` are not
/// stored.
#[tokio::test(flavor = "multi_thread")]
async fn publish_without_quorum_fails_promptly() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    streams(&cluster, true).await;
    cluster.wait().settled().await;
    // Keep the leader alive. It does not detect the lost quorum immediately.
    let leader = cluster.wait().leader("own").await;
    let api = cluster[leader].api().await;
    acknowledged(&api, "before").await;
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    for &i in &others {
        cluster.kill(i).await;
    }
    let killed = Instant::now();
    let (mut failures, mut times) = (Vec::new(), Vec::new());
    // Run long enough to cover an unaware leader, an aware leader, and no leader.
    while killed.elapsed() < Duration::from_secs(8) {
        let begun = Instant::now();
        let text = format!("without a quorum {}", failures.len());
        let failure = publish(&api, &text).await.expect_err("there is no quorum");
        let took = begun.elapsed();
        println!(
            "{:?} after the kill, in {took:?}: {} {}",
            killed.elapsed(),
            failure.reason,
            failure.message
        );
        match failure.retry.as_str() {
            "did_not_happen" => assert_eq!(failure.reason, "NO_QUORUM", "{failure:?}"),
            // The entry was appended before the leader could detect the lost quorum.
            "may_have_happened" => {
                assert_eq!(failure.reason, "OUTCOME_UNKNOWN", "{failure:?}");
                assert!(
                    begun - killed < MEDIAN_RESPONSE_LIMIT,
                    "{:?}: {failure:?}",
                    begun - killed
                );
            }
            _ => panic!("{failure:?}"),
        }
        assert!(
            failure.message.contains("1 of its 3"),
            "the error gives the voter counts: {failure:?}"
        );
        times.push(took);
        failures.push((text, failure));
    }
    assert_in_time("publishes", times);
    assert!(
        failures.last().is_some_and(|(_, f)| f.retry == "did_not_happen"),
        "the node eventually detects the lost quorum"
    );
    let failure = api.get("own", 0, 1).await.expect_err("the read barrier needs a quorum");
    assert_eq!(failure.retry, "did_not_happen", "{failure:?}");
    assert!(
        !failure.message.contains(['{', '[']),
        "the message contains no debug output: {failure:?}"
    );
    for i in others {
        cluster[i].restart().await;
    }
    acknowledged(&api, "after").await;
    let stored = api.read_all("own").await.unwrap();
    for (text, failure) in failures {
        let times = stored.iter().filter(|m| m.record.payload == text.as_bytes()).count();
        match failure.retry.as_str() {
            "did_not_happen" => assert_eq!(times, 0, "{text}: {failure:?}"),
            _ => assert!(times <= 1, "{text}: stored {times} times"),
        }
    }
}

/// Every batch of a session fails in time too. A batch with an unknown outcome must be resent before later batches are
/// accepted.
#[tokio::test(flavor = "multi_thread")]
async fn session_without_quorum_gets_errors_promptly() {
    const FIRST: u64 = 2;
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    streams(&cluster, true).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("own").await;
    let api = cluster[leader].api().await;
    let mut session = api.session_on("own").await.unwrap();
    let batch = |number: u64| encode(&[Record::new("own", number.to_string())], Codec::None);
    session.ask(1, batch(1)).await.unwrap();
    let others: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    for &i in &others {
        cluster.kill(i).await;
    }
    let killed = Instant::now();
    let (mut sent, mut failures) = (Vec::new(), BTreeMap::new());
    while killed.elapsed() < Duration::from_secs(4) || failures.len() < sent.len() {
        if killed.elapsed() < Duration::from_secs(4) {
            let number = FIRST + sent.len() as u64;
            sent.push(Instant::now());
            let frame = v1::PublishBatch {
                map_epoch: session.map_epoch(),
                producer_sequence: number,
                batch: batch(number),
                ..v1::PublishBatch::default()
            };
            assert!(session.send(frame).await);
        }
        let pause = tokio::time::sleep(Duration::from_millis(50));
        tokio::pin!(pause);
        loop {
            let frame = tokio::select! {
                frame = session.next() => frame.unwrap().expect("the session stays open"),
                () = &mut pause => break,
            };
            match frame {
                Frame::Error(error) => {
                    let begun = sent[usize::try_from(error.producer_sequence - FIRST).unwrap()];
                    failures.insert(error.producer_sequence, (begun.elapsed(), Failure::from(error)));
                }
                Frame::Ack(ack) => panic!("there is no quorum: {ack:?}"),
                Frame::Opened(_)
                | Frame::GoAway(_)
                | Frame::Window(_)
                | Frame::Map(_)
                | Frame::Leaders(_)
                | Frame::Nodes(_) => {}
            }
        }
        assert!(
            killed.elapsed() < TIMEOUT,
            "{} of {} batches have a response",
            failures.len(),
            sent.len()
        );
    }
    assert_in_time("batches", failures.values().map(|(took, _)| *took).collect());
    let mut unknown = Vec::new();
    for (number, (_, failure)) in &failures {
        match failure.retry.as_str() {
            "did_not_happen" => {}
            "may_have_happened" => unknown.push(*number),
            _ => panic!("{failure:?}"),
        }
        assert!(
            failure.message.contains("1 of its 3"),
            "the error gives the voter counts: {failure:?}"
        );
    }
    assert!(unknown.len() >= 2 && unknown[0] == FIRST, "{unknown:?}");
    for i in others {
        cluster[i].restart().await;
    }
    acknowledged(&api, "somebody else's").await;
    // Both batches are probably stored by now, but the first has not been acknowledged.
    let failure = session
        .ask(unknown[1], batch(unknown[1]))
        .await
        .expect_err("an earlier batch is unresolved");
    assert_eq!(failure.retry, "may_have_happened", "{failure:?}");
    // This batch was never proposed.
    let certain = unknown[unknown.len() - 1] + 1;
    let failure = session
        .ask(certain, batch(certain))
        .await
        .expect_err("an earlier batch is unresolved");
    assert_eq!(
        (failure.retry.as_str(), failure.reason.as_str()),
        ("did_not_happen", "EARLIER_UNKNOWN")
    );
    for number in FIRST..FIRST + sent.len() as u64 {
        session.ask(number, batch(number)).await.unwrap();
    }
    let stored = api.read_all("own").await.unwrap();
    let numbers = stored
        .iter()
        .map(|m| String::from_utf8_lossy(&m.record.payload).into_owned());
    let numbers: Vec<u64> = numbers.filter_map(|text| text.parse().ok()).collect();
    assert_eq!(numbers, (1..FIRST + sent.len() as u64).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_has_just_joined_counts_as_live() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let api = cluster[0].api().await;
    // A drained node does not count, whether it is live or not.
    let client = Client::new(ClientConfig::new([cluster[2].client_addr()])).unwrap();
    let id = client.server_info().await.unwrap().node_id;
    client.drain_node(&id.to_string()).await.unwrap();
    cluster.wait().settled().await;
    // A new catalog leader assumes for three seconds that every connected node is live.
    tokio::time::sleep(Duration::from_secs(3)).await;
    // The frozen node delays each of the planner's rounds of pings.
    cluster.pause(2);
    cluster.join().await;
    let spec = v1::StreamSpec {
        name: "wanted".into(),
        replicas: 3,
        ..v1::StreamSpec::default()
    };
    api.create(spec).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_is_created_while_a_node_is_down() {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    cluster.kill(2).await;
    let api = cluster[0].api().await;
    let spec = |name: &str, replicas, dedicated| v1::StreamSpec {
        name: name.into(),
        replicas,
        dedicated,
        ..v1::StreamSpec::default()
    };
    until("the failure is detected", async || {
        let rejected = api.create(spec("four", 4, false)).await;
        rejected.is_err_and(|failure| failure.message.contains("of which 2 are live"))
    })
    .await;
    for (name, dedicated) in [("pooled", false), ("dedicated", true)] {
        api.create(spec(name, 3, dedicated)).await.unwrap();
        let output = cluster[0].cli_output(&format!("pub {name} first"));
        assert!(output.contains("stored: shard 0"), "{output}");
    }
    cluster[2].restart().await;
    cluster.wait().healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn power_failure_of_all_nodes_loses_nothing() {
    let seed = seed("power_failure_of_all_nodes_loses_nothing");
    let mut cluster = Cluster::networked(3, Options::powered()).await;
    let streams = streams(&cluster, true).await;
    let names: Vec<String> = streams.iter().map(name_of).collect();
    let history = Arc::new(History::default());
    let crowd = Crowd::start(&history, &cluster.addresses(), &streams, seed);
    for round in 0..3 {
        history.wait_acked(history.acked_batches() + 300).await;
        cluster.power_fail(&[0, 1, 2], seed + 10 * round).await;
        for i in 0..3 {
            cluster[i].launch();
        }
        for i in 0..3 {
            cluster[i].ready().await;
        }
    }
    cluster.wait().healthy().await;
    let counts = crowd.stop().await;
    let tally = verify::at_every_node(&cluster, &history, &names).await;
    let tally = tally.unwrap_or_else(|wrong| panic!("SEED={seed}: {wrong:#?}"));
    println!("{tally:?}\n{counts}");
}

/// How a leader is cut off so that it is replaced without noticing.
#[derive(Clone, Copy, Debug)]
enum LeaderFault {
    Paused,
    /// Its packets are held and delivered later.
    Held,
    Broken,
}

/// Cuts off the leader and lets its successor acknowledge a publish. Requests on existing connections to the old leader
/// must then return current data or fail.
async fn assert_old_leader_is_not_stale(fault: LeaderFault) {
    let mut cluster = Cluster::networked(3, Options::plain()).await;
    streams(&cluster, true).await;
    cluster.wait().settled().await;
    let leader = cluster.wait().leader("own").await;
    let other = (leader + 1) % 3;
    let (old, new) = (cluster[leader].api().await, cluster[other].api().await);
    let first = acknowledged(&old, "by the old leader").await;
    match fault {
        LeaderFault::Paused => cluster.pause(leader),
        LeaderFault::Held => cluster.isolate(leader, Flow::Held),
        LeaderFault::Broken => cluster.isolate(leader, Flow::Broken),
    }
    // Only the new leader can acknowledge this.
    let second = acknowledged(&new, "by the new leader").await;
    assert!(
        second.sequence > first.sequence && second.term > first.term,
        "{first:?}, {second:?}"
    );
    // All these requests start after that ack. At a paused leader they wait in the socket buffers.
    let get = tokio::spawn({
        let old = old.clone();
        async move { old.get("own", 0, second.sequence).await }
    });
    let last = tokio::spawn({
        let old = old.clone();
        async move {
            let request = v1::GetRequest {
                namespace: String::new(),
                stream: "own".into(),
                by: Some(v1::get_request::By::LastBySubject(v1::GetLastBySubject {
                    subject: "own".into(),
                })),
                ..v1::GetRequest::default()
            };
            let answer = old.reader().get(request).await.map_err(Failure::from)?;
            Ok::<_, Failure>(answer.into_inner().message.expect("a message").sequence)
        }
    });
    let expecting = tokio::spawn({
        let old = old.clone();
        async move {
            let request = v1::PublishRequest {
                namespace: String::new(),
                stream: "own".into(),
                messages: vec![message("expects what the old leader has")],
                expect: Some(v1::Expectation {
                    last_sequence: Some(first.sequence),
                    ..v1::Expectation::default()
                }),
                ..v1::PublishRequest::default()
            };
            old.publisher().publish(request).await.map_err(Failure::from)
        }
    });
    if matches!(fault, LeaderFault::Paused) {
        // Give the requests time to reach the kernel before resuming the node.
        tokio::time::sleep(Duration::from_millis(50)).await;
        cluster.resume(leader);
    }
    match get.await.unwrap() {
        Ok(message) => assert_eq!(message.sequence, second.sequence),
        Err(failure) => {
            println!("get: {} {}", failure.reason, failure.message);
            assert_eq!(failure.retry, "did_not_happen", "{fault:?}: stale: {failure:?}");
        }
    }
    match last.await.unwrap() {
        Ok(sequence) => assert!(sequence >= second.sequence, "{fault:?}: stale: {sequence}"),
        Err(failure) => {
            println!("last: {} {}", failure.reason, failure.message);
            assert_eq!(failure.retry, "did_not_happen", "{fault:?}: stale: {failure:?}");
        }
    }
    match expecting.await.unwrap() {
        Ok(answer) => panic!("{fault:?}: acknowledged by the old leader: {answer:?}"),
        Err(failure) => println!("publish: {} {}", failure.reason, failure.message),
    }
    cluster.reconnect();
    cluster.wait().healthy().await;
    let stored = old.read_all("own").await.unwrap();
    assert!(
        stored
            .iter()
            .all(|m| m.record.payload != b"expects what the old leader has"),
        "a publish with a failed condition was stored"
    );
    assert!(
        stored
            .iter()
            .any(|m| m.sequence == second.sequence && m.record.payload == b"by the new leader")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn resumed_leader_is_not_stale() {
    assert_old_leader_is_not_stale(LeaderFault::Paused).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_leader_is_not_stale() {
    assert_old_leader_is_not_stale(LeaderFault::Held).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnected_leader_is_not_stale() {
    assert_old_leader_is_not_stale(LeaderFault::Broken).await;
}

/// A leader replicates entries before its own fsync, and its followers can form the quorum. After a power failure on
/// all nodes, the leader alone may have lost acknowledged entries. It must not resume leading from its shorter log.
#[tokio::test(flavor = "multi_thread")]
async fn leader_with_lost_entries_does_not_overwrite_them() {
    let seed = seed("leader_with_lost_entries_does_not_overwrite_them");
    let mut cluster = Cluster::networked(3, Options::powered()).await;
    streams(&cluster, true).await;
    let mut acks = Vec::new();
    for round in 0..4 {
        let leader = cluster.wait().leader("own").await;
        let api = cluster[leader].api().await;
        acks.push((
            acknowledged(&api, &format!("round {round}")).await.sequence,
            format!("round {round}"),
        ));
        cluster.slow_disk(leader, Duration::from_secs(2));
        for n in 0..3 {
            let text = format!("round {round}, not on the leader's disk {n}");
            if let Ok(ack) = publish(&api, &text).await {
                acks.push((ack.sequence, text));
            }
        }
        cluster.power_fail(&[0, 1, 2], seed + 10 * round).await;
        // Restart the leader first, before another node can be elected.
        cluster[leader].launch();
        cluster[leader].ready().await;
        for i in (0..3).filter(|i| *i != leader) {
            cluster[i].launch();
        }
        for i in (0..3).filter(|i| *i != leader) {
            cluster[i].ready().await;
        }
        let api = cluster[leader].api().await;
        let text = format!("round {round}, after the accident");
        acks.push((acknowledged(&api, &text).await.sequence, text));
        cluster.wait().healthy().await;
        for i in 0..3 {
            let stored = cluster[i].api().await.read_all("own").await.unwrap();
            for (sequence, text) in &acks {
                let there = stored.iter().find(|m| m.sequence == *sequence);
                assert!(
                    there.is_some_and(|m| m.record.payload == text.as_bytes()),
                    "SEED={seed} round {round}: {text:?} was acknowledged at {sequence}, node {i} has {there:?}"
                );
            }
        }
    }
}
