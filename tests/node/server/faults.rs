//! Fault handling on a single node: full or failing disks, clock jumps, and shutdown under load.

use std::sync::Arc;
use std::time::Duration;

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng};
use tonic::Code;

use crate::harness::api::{Api, Event, Failure, Read};
use crate::harness::load::{Load, Pacing, Shape};
use crate::harness::{self, History, Node, Options, until};

fn message(subject: &str, payload: Vec<u8>) -> v1::Message {
    v1::Message {
        subject: subject.into(),
        payload: payload.into(),
        ..Default::default()
    }
}

/// Returns the deterministic payload of message `n`.
pub(super) fn payload(n: u64, size: usize) -> Vec<u8> {
    let mut out = vec![0; size.max(8)];
    StdRng::seed_from_u64(n).fill_bytes(&mut out);
    out[..8].copy_from_slice(&n.to_le_bytes());
    out
}

/// Publishes payload `n` to stream `s`, and asserts that it gets sequence `n`.
pub(super) async fn publish(api: &Api, n: u64, size: usize) -> Result<(), Failure> {
    let response = api.publish("s", vec![message("s", payload(n, size))]).await?;
    assert_eq!(response.acks[0].sequence, n);
    Ok(())
}

/// Asserts that sequences `1..=last` are stored with their payloads, followed by at most `more` further messages.
fn check(stored: &[Read], last: u64, more: u64, size: usize) {
    let n = stored.len() as u64;
    assert!(
        (last..=last + more).contains(&n),
        "{n} messages are stored, {last} were acknowledged"
    );
    for (m, n) in stored.iter().zip(1..) {
        assert_eq!(m.sequence, n);
        assert!(m.record.payload == payload(n, size), "sequence {n} was changed");
    }
}

pub(super) fn has_alarm(info: &v1::GetServerInfoResponse, alarm: &str) -> bool {
    info.alarms.iter().any(|a| a == alarm)
}

/// Deleting a stream must free space on a full disk, where no other write would trigger reclamation.
#[tokio::test(flavor = "multi_thread")]
async fn deleting_stream_frees_space_on_full_disk() {
    const SIZE: usize = 100_000;
    let options = Options::faulty()
        .flag("--storage-min-free", "32MiB")
        .flag("--storage-space-interval", "10ms")
        .flag("--storage-reclaim-interval", "100ms")
        .flag("--storage-log-write-buffer", "16MiB")
        .flag("--storage-state-write-buffer", "8MiB");
    let node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    api.create_simple("other", 1).await;
    node.faults("space 100000000");
    let mut n = 0;
    while publish(&api, n + 1, SIZE).await.is_ok() {
        n += 1;
    }
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    client.delete_stream("s", Some(0)).await.unwrap();
    until("there is space again", async || {
        let sent = api.publish("other", vec![message("other", payload(1, SIZE))]).await;
        sent.is_ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_publishes_serves_reads_and_recovers() {
    const SIZE: usize = 100_000;
    let options = Options::faulty()
        .flag("--storage-min-free", "32MiB")
        .flag("--storage-space-interval", "10ms")
        .flag("--storage-log-write-buffer", "16MiB")
        .flag("--storage-state-write-buffer", "8MiB");
    let mut node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut n = 0;
    for round in 0..2 {
        // The space above `--storage-min-free` holds two write buffers of the log.
        node.faults("space 70000000");
        // Retry a few times, because purging the log frees some space first.
        let mut rejected = 0;
        let error = loop {
            match publish(&api, n + 1, SIZE).await {
                Ok(()) => (n, rejected) = (n + 1, 0),
                Err(e) if rejected == 20 => break e,
                Err(_) => {
                    rejected += 1;
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
            assert!(n < 5_000, "the disk should be full by now: {}", node.faults("stats"));
        };
        let reported = (error.code, error.reason.as_str(), error.retry.as_str());
        assert_eq!(
            reported,
            (Code::ResourceExhausted, "DISK_LOW", "did_not_happen"),
            "{error:?}"
        );
        assert!(n > 0);
        // Sessions are rejected too, while reads still work.
        let mut session = api.session_on("s").await.unwrap();
        // A log purge can free space at any time, which the session then fills.
        let first = n;
        let e = loop {
            let record = harness::batch::Record::new("s", payload(n + 1, SIZE));
            let batch = harness::batch::encode(&[record], harness::batch::Codec::None);
            match session.ask(n - first + 1, batch).await {
                Ok(_) => n += 1,
                Err(e) => break e,
            }
            assert!(
                n - first < 1_000,
                "the session is not rejected: {}",
                node.faults("stats")
            );
        };
        assert_eq!(
            (e.reason.as_str(), e.retry.as_str()),
            ("DISK_LOW", "did_not_happen"),
            "{e:?}"
        );
        check(&api.read_all("s").await.unwrap(), n, 0, SIZE);
        let last = api.get("s", 0, n).await.unwrap();
        assert_eq!(last.message.unwrap().payload, payload(n, SIZE));
        // If a log purge has freed space in the meantime, fill it again.
        let mut attempts = 0;
        while !has_alarm(&api.info().await.unwrap(), "disk_low") {
            n += u64::from(publish(&api, n + 1, SIZE).await.is_ok());
            attempts += 1;
            assert!(attempts < 1_000, "no alarm: {}", node.faults("stats"));
        }
        // Publishing resumes when space is available. The second round ends with a restart.
        node.faults("space unlimited");
        until("publishing resumes", async || publish(&api, n + 1, SIZE).await.is_ok()).await;
        n += 1;
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "disk_low")
        })
        .await;
        if round == 1 {
            node.kill9().await;
            node.restart().await;
        }
    }
    let api = node.api().await;
    check(&api.read_all("s").await.unwrap(), n, 0, SIZE);
    publish(&api, n + 1, SIZE).await.unwrap();
}

/// A write or fsync that fails despite reported free space stops the node. No acknowledged message is lost.
#[tokio::test(flavor = "multi_thread")]
async fn failed_fsync_stops_node_without_data_loss() {
    for (what, fault) in [
        ("an fsync of the log", "fail-sync 1 1000000 EIO /log/"),
        ("a write to the log", "fail-write 1 1000000 EIO /log/"),
        ("a write to the log, disk full", "fail-write 1 1000000 ENOSPC /log/"),
        ("only the third fsync from now", "fail-sync 3 1 EIO /log/"),
    ] {
        let mut node = Node::start(Options::faulty()).await;
        let api = node.api().await;
        api.create_simple("s", 1).await;
        for n in 1..=50 {
            publish(&api, n, 1_000).await.unwrap();
        }
        node.faults(fault);
        let mut last = 50;
        let failure = loop {
            match publish(&api, last + 1, 1_000).await {
                Ok(()) => last += 1,
                Err(e) => break e,
            }
            assert!(last < 10_000, "{what}: the fault had no effect");
        };
        assert_ne!(failure.retry, "cannot_work", "{what}: {failure:?}");
        assert_ne!(
            failure.retry, "did_not_happen",
            "{what}: it may be on the disk: {failure:?}"
        );
        let status = node.wait_exit().await;
        assert!(!status.success(), "{what}: {status}");
        assert!(
            node.log().contains("restart"),
            "{what}: the log names the next step:\n{}",
            node.log()
        );
        node.restart().await;
        let api = node.api().await;
        let stored = api.read_all("s").await.unwrap();
        check(&stored, last, 1, 1_000);
        publish(&api, stored.len() as u64 + 1, 1_000).await.unwrap();
    }
}

/// A failed flush of the state database loses nothing, because the state is rebuilt from the log.
#[tokio::test(flavor = "multi_thread")]
async fn failed_state_flush_loses_nothing() {
    let options = Options::faulty()
        .flag("--storage-state-write-buffer", "4MiB")
        .flag("--storage-flush-interval", "100ms")
        .flag("--storage-flush-min", "0");
    let mut node = Node::start(options).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    publish(&api, 1, 20_000).await.unwrap();
    node.faults("fail-sync 1 1000000 EIO /state/");
    let mut last = 1;
    while last < 1_000 && publish(&api, last + 1, 20_000).await.is_ok() {
        last += 1;
    }
    if node.is_running() {
        node.kill9().await;
    } else {
        node.wait_exit().await;
    }
    node.restart().await;
    check(&node.api().await.read_all("s").await.unwrap(), last, 1, 20_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_process_per_directory() {
    let node = Node::start(Options::plain()).await;
    let api = node.api().await;
    api.create_simple("s", 1).await;
    let mut second = Node::new("second", Options::plain());
    second.set_data(node.data());
    second.launch();
    let status = second.try_ready().await.unwrap_err();
    assert!(!status.success());
    let log = second.log();
    assert!(
        log.contains(&node.pid().to_string()) && log.contains("in use"),
        "names the other process:\n{log}"
    );
    publish(&api, 1, 10).await.unwrap();
    check(&api.read_all("s").await.unwrap(), 1, 0, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_jump_of_one_year_expires_nothing() {
    let year_us = 365 * 24 * 3600 * 1_000_000u64;
    let node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let aged = |name: &str, max_age_us| v1::StreamSpec {
        name: name.into(),
        limits: Some(v1::Limits {
            max_age_us: Some(max_age_us),
            ..Default::default()
        }),
        ..Default::default()
    };
    api.create(aged("s", 3_600_000_000)).await.unwrap();
    for n in 1..=100 {
        publish(&api, n, 100).await.unwrap();
    }
    // Check that expiry works at all. Otherwise the rest of the test proves nothing.
    api.create(aged("short", 500_000)).await.unwrap();
    api.publish("short", vec![message("short", vec![1])]).await.unwrap();
    until("a message of the short stream expires", async || {
        let shard = &api.stream("short").await.unwrap().shards[0];
        shard.floor == shard.tail && shard.tail == 2
    })
    .await;
    for offset in [format!("{year_us}"), format!("-{year_us}")] {
        node.faults(&format!("clock-offset-us {offset}"));
        until("the alarm", async || {
            has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        // Sleep through every periodic task. There is no event to wait for, because nothing should happen.
        tokio::time::sleep(Duration::from_secs(3)).await;
        check(&api.read_all("s").await.unwrap(), 100, 0, 100);
        node.faults("clock-offset-us 0");
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
    }
    // The node's clock did not follow the jump, so a new message gets the current time.
    publish(&api, 101, 100).await.unwrap();
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap()
        .as_micros() as u64;
    let stamped = api.get("s", 0, 101).await.unwrap().append_time_us;
    assert!(stamped.abs_diff(now) < 60_000_000, "stamped {stamped}, it is {now}");
    check(&api.read_all("s").await.unwrap(), 101, 0, 100);
}

/// The node records when it last ran. After a restart, it does not trust a wall clock far from that time until an
/// operator accepts it.
#[tokio::test(flavor = "multi_thread")]
async fn restart_with_wrong_clock_expires_nothing() {
    let year_us = 365 * 24 * 3600 * 1_000_000u64;
    let now_us = || {
        let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        since.unwrap().as_micros() as u64
    };
    let mut node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let limits = v1::Limits {
        max_age_us: Some(3_600_000_000),
        ..Default::default()
    };
    let spec = v1::StreamSpec {
        name: "s".into(),
        limits: Some(limits),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    for n in 1..=50 {
        publish(&api, n, 100).await.unwrap();
    }
    let mut last = 50;
    for (offset, orderly) in [(format!("{year_us}"), false), (format!("-{year_us}"), true)] {
        if orderly {
            node.term();
            assert!(node.wait_exit().await.success());
        } else {
            node.kill9().await;
        }
        node.options = Options::faulty().run(&format!("clock-offset-us {offset}"));
        node.restart().await;
        let api = node.api().await;
        until("the alarm", async || {
            has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        assert!(
            node.log().contains("--accept-clock"),
            "the log names the next step:\n{}",
            node.log()
        );
        // Sleep through every periodic task. There is no event to wait for, because nothing should happen.
        tokio::time::sleep(Duration::from_secs(3)).await;
        // New messages get their timestamps from the node's own clock, not from the wrong wall clock.
        last += 1;
        publish(&api, last, 100).await.unwrap();
        let stamped = api.get("s", 0, last).await.unwrap().append_time_us;
        assert!(
            stamped.abs_diff(now_us()) < 600_000_000,
            "stamped {stamped}, it is {}",
            now_us()
        );
        check(&api.read_all("s").await.unwrap(), last, 0, 100);
        // Correcting the wall clock clears the alarm without a restart.
        node.faults("clock-offset-us 0");
        until("the alarm clears", async || {
            !has_alarm(&api.info().await.unwrap(), "clock_jump")
        })
        .await;
        last += 1;
        publish(&api, last, 100).await.unwrap();
        check(&api.read_all("s").await.unwrap(), last, 0, 100);
    }
    // Once an operator accepts the clock, the messages expire. This shows that the clock check was what kept them.
    node.kill9().await;
    node.options = Options::faulty().run(&format!("clock-offset-us {year_us}"));
    node.options.flags.push("--accept-clock".into());
    node.restart().await;
    let api = node.api().await;
    until("everything expires", async || {
        let shard = &api.stream("s").await.unwrap().shards[0];
        shard.floor == shard.tail && shard.tail == last + 1
    })
    .await;
    assert!(!has_alarm(&api.info().await.unwrap(), "clock_jump"));
}

/// After a month of downtime, the node does not trust the clock until an operator accepts it. Messages from before the
/// downtime then expire, but those stored since the restart do not.
#[tokio::test(flavor = "multi_thread")]
async fn accepting_clock_expires_only_old_messages() {
    let month_us = 30 * 24 * 3600 * 1_000_000u64;
    let mut node = Node::start(Options::faulty()).await;
    let api = node.api().await;
    let spec = v1::StreamSpec {
        name: "s".into(),
        limits: Some(v1::Limits {
            max_age_us: Some(3_600_000_000),
            ..Default::default()
        }),
        ..Default::default()
    };
    api.create(spec).await.unwrap();
    publish(&api, 1, 100).await.unwrap();
    // The node records the time at shutdown. Messages from the last second before that count as new, because expiry
    // rounds to remove many messages with one entry.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    node.term();
    assert!(node.wait_exit().await.success());
    for accepts in [false, true] {
        if accepts {
            node.kill9().await;
        }
        node.options = Options::faulty().run(&format!("clock-offset-us {month_us}"));
        if accepts {
            node.options.flags.push("--accept-clock".into());
        }
        node.restart().await;
        let api = node.api().await;
        if !accepts {
            until("the alarm", async || {
                has_alarm(&api.info().await.unwrap(), "clock_jump")
            })
            .await;
            publish(&api, 2, 100).await.unwrap();
        }
    }
    let api = node.api().await;
    let floor = async || api.stream("s").await.unwrap().shards[0].floor;
    until("the month-old message expires", async || floor().await > 1).await;
    publish(&api, 3, 100).await.unwrap();
    // Sleep until expiry has run again. There is no event to wait for, because nothing should happen.
    tokio::time::sleep(Duration::from_secs(2)).await;
    let left: Vec<u64> = api.read_all("s").await.unwrap().iter().map(|m| m.sequence).collect();
    assert_eq!(left, [2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_under_load_says_go_away_and_keeps_everything() {
    let mut node = Node::start(Options::plain()).await;
    let history = Arc::new(History::default());
    let api = node.api().await;
    let streams = vec![api.create_simple("one", 1).await, api.create_simple("many", 4).await];
    let mut follower = api
        .read(v1::ReadOpen {
            stream: "one".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    let load = Load::new(history.clone(), &streams, 1, Shape::default());
    let running = load.start(&node.client_addr());
    history.wait_acked(300).await;
    node.term();
    let going_away = async {
        loop {
            match follower.next().await {
                Ok(Some(Event::GoAway(away))) => return away,
                Ok(Some(_)) => {}
                other => panic!("the reader did not receive go_away: {other:?}"),
            }
        }
    };
    let away = tokio::time::timeout(harness::TIMEOUT, going_away)
        .await
        .expect("the reader receives go_away");
    assert!(!away.cursor.is_empty(), "go_away has a cursor: {away:?}");
    let (_load, ends) = running.join().await;
    assert_eq!(ends.away, 4, "every producer receives go_away: {:?}", ends.failures);
    for failure in &ends.failures {
        assert_ne!(failure.retry, "cannot_work", "{failure:?}");
    }
    let status = node.wait_exit().await;
    assert!(status.success(), "{status}\n{}", node.log());
    node.restart().await;
    let api = node.api().await;
    for stream in ["one", "many"] {
        let stored = api.read_all(stream).await.unwrap();
        let tally = history
            .check(stream, &stored)
            .unwrap_or_else(|wrong| panic!("{wrong:#?}"));
        println!("{stream}: {tally:?}");
        assert_eq!(tally.unknown_there, 0, "every stored batch was acknowledged: {tally:?}");
        // A session stops reading shortly after `go_away`. A slow producer may still fill its window while it processes
        // the acks queued before that frame. The server never reads those batches.
        let window = Pacing::default().window as u64;
        assert!(
            tally.unknown_absent <= window,
            "at most one window is unread: {tally:?}"
        );
    }
}
