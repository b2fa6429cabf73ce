//! Checks that cost grows no faster than the workload, and that a heavy workload does not stall other streams.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use mainstem_client::proto::{ConsumerSpec, Limits, RetentionPolicy, StreamSpec};
use mainstem_client::{BucketSettings, Client, Message, Pulled, RecordFields};
use rand::seq::SliceRandom as _;
use rand::{SeedableRng as _, rngs::StdRng};
use tokio::task::JoinSet;

use crate::lab::{Lab, millis};
use crate::mainstem::{STREAM, Server};
use crate::payload::Subjects;
use crate::report::{Baseline, Goal, Row, Rows};

/// Enough streams that each pooled Raft group holds one.
const BYSTANDERS: usize = 8;
const BYSTANDER_INTERVAL: Duration = Duration::from_millis(100);
const STALL_MAX_MS: f64 = 250.0;
const PAYLOAD: [u8; 100] = [b'x'; 100];

/// Runs `workload` while publishing to unrelated streams. Returns their longest publish latency in milliseconds.
async fn longest_stall(server: &Server, workload: impl Future<Output = Result<()>>) -> Result<f64> {
    let client = server.client().await?;
    let mut publishers = Vec::new();
    for n in 0..BYSTANDERS {
        let name = format!("bystander-{n}");
        server.create(&name, 1, Limits::default()).await?;
        publishers.push((client.publisher(&name).open().await?, Message::new(name, "x")));
    }
    let (stop, stopped) = tokio::sync::watch::channel(false);
    // A task of its own, so that the workload's client code does not delay it.
    let probe = tokio::spawn(async move {
        let mut longest = Duration::ZERO;
        while !*stopped.borrow() {
            let begin = Instant::now();
            let acks = publishers
                .iter()
                .map(async |(publisher, message)| publisher.publish(message).await?.await);
            try_join_all(acks).await?;
            longest = longest.max(begin.elapsed());
            tokio::time::sleep(BYSTANDER_INTERVAL).await;
        }
        anyhow::Ok(millis(longest))
    });
    workload.await?;
    stop.send_replace(true);
    probe.await?
}

/// Runs `workload` and returns the server's CPU time in milliseconds.
async fn cpu_ms(server: &Server, workload: impl Future<Output = Result<()>>) -> Result<f64> {
    let before = server.cpu()?;
    workload.await?;
    Ok(millis(server.cpu()? - before))
}

fn push_stall(rows: &mut Rows, name: &str, stalls: &[f64]) {
    let longest = stalls.iter().copied().fold(0.0, f64::max);
    let goal = Some(Goal::ValueAtMost(STALL_MAX_MS));
    rows.push(&format!("{name}/stall"), "ms", &[longest], None, goal, None);
    rows.note("longest publish latency of an unrelated stream");
}

fn push_ratio(rows: &mut Rows, name: &str, large: &[f64], (against, small): (&str, &[f64]), ratio_max: f64) {
    let against = Baseline {
        name: against,
        rounds: small,
    };
    rows.push(
        name,
        "ms CPU",
        large,
        Some(against),
        Some(Goal::RatioAtMost(ratio_max)),
        None,
    );
}

/// Creates the consumers `c0`, `c1`, … with the filters `s.0`, `s.1`, ….
async fn create_filtered(client: &Client, consumers: usize) -> Result<()> {
    for n in 0..consumers {
        let spec = ConsumerSpec {
            name: format!("c{n}"),
            filters: vec![format!("{STREAM}.{n}")],
            ..ConsumerSpec::default()
        };
        client.create_consumer(STREAM, spec).await?;
    }
    Ok(())
}

/// Publishes single messages that each match one of `consumers` connected consumers, and waits for each ack.
/// Returns the log entries per message, the CPU milliseconds per message, and the longest stall.
async fn fan_out_round(lab: &Lab, consumers: usize, messages: usize) -> Result<[f64; 3]> {
    // Each consumer session of the Rust client has its own connection.
    let server = Server::start_with(lab, vec!["--connections-max".into(), "4096".into()], None).await?;
    server.create(STREAM, 1, Limits::default()).await?;
    let client = server.client().await?;
    create_filtered(&client, consumers).await?;
    let (acked, mut acks) = tokio::sync::mpsc::channel(1);
    let mut workers = JoinSet::new();
    for n in 0..consumers {
        let mut consumer = client.consumer(STREAM, format!("c{n}")).open().await?;
        let acked = acked.clone();
        workers.spawn(async move {
            while let Some(message) = consumer.next().await? {
                message.ack_confirmed().await?;
                acked.send(n).await?;
            }
            anyhow::Ok(())
        });
    }
    let publisher = client.publisher(STREAM).open().await?;
    let mut publish = async |messages: usize| {
        for number in 0..messages {
            let target = number * 7 % consumers;
            let message = Message::new(format!("{STREAM}.{target}"), "x");
            publisher.publish(&message).await?.await?;
            ensure!(
                acks.recv().await == Some(target),
                "consumer {target} missed its message"
            );
        }
        Ok(())
    };
    let proposals = async || {
        let metric = server.nodes()[0].metric("mainstem_raft_proposals_total").await;
        metric.context("the server reports no proposals")
    };
    let before = proposals().await?;
    let cpu = cpu_ms(&server, publish(messages)).await?;
    let entries = proposals().await? - before;
    let stall = longest_stall(&server, publish(messages / 2)).await?;
    Ok([entries / messages as f64, cpu / messages as f64, stall])
}

pub async fn fan_out(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (consumers, messages) = if lab.quick { (100, 100) } else { (2_000, 2_000) };
    let (mut one, mut many, mut entries, mut stalls) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..lab.rounds {
        one.push(fan_out_round(lab, 1, messages).await?[1]);
        let [per_message, cpu, stall] = fan_out_round(lab, consumers, messages).await?;
        entries.push(per_message);
        many.push(cpu);
        stalls.push(stall);
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("consumers", consumers);
    push_ratio(&mut rows, name, &many, ("one consumer", &one), 3.0);
    let goal = Some(Goal::ValueAtMost(4.0));
    rows.push(&format!("{name}/entries"), "entries", &entries, None, goal, None);
    push_stall(&mut rows, name, &stalls);
    Ok(rows.done())
}

/// The outcome of publishing at a fixed rate.
struct PacedRun {
    messages_per_second: f64,
    /// Peak resident memory above the idle server's.
    growth_mib: f64,
    stall_ms: f64,
}

/// Publishes to a new server at a fixed rate. With `ids`, recent ids are then published again and must be detected as
/// duplicates.
async fn publish_paced(lab: &Lab, duration: Duration, ids: bool) -> Result<PacedRun> {
    /// Slightly above the target, so that a pause shows as a missed target only if the server cannot catch up.
    const RATE: f64 = 51_000.0;
    /// Ids of this age are sent again at the end. The default window is two minutes.
    const DUPLICATE_AGE_S: f64 = 110.0;
    let server = Server::with_stream(lab, 1).await?;
    let publisher = server.client().await?.publisher(STREAM).open().await?;
    let send = async |number: u64| {
        let id = ids.then(|| uuid_like(number));
        let fields = RecordFields {
            subject: STREAM,
            key: None,
            message_id: id.as_deref(),
            event_time: None,
            headers: &[],
            payload: &PAYLOAD,
        };
        publisher.send_fields(&fields).await
    };
    let idle = server.process().resident_bytes()?;
    let (mut sent, mut peak, mut messages_per_second, mut old) = (0, idle, 0.0, 0);
    let workload = async {
        let begin = Instant::now();
        while begin.elapsed() < duration {
            if (duration - begin.elapsed().min(duration)).as_secs_f64() > DUPLICATE_AGE_S {
                old = sent;
            }
            while (sent as f64) < begin.elapsed().min(duration).as_secs_f64() * RATE {
                send(sent).await?;
                sent += 1;
            }
            peak = peak.max(server.process().resident_bytes()?);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        publisher.flush().await?;
        messages_per_second = sent as f64 / begin.elapsed().as_secs_f64();
        if ids {
            for number in (old..sent).step_by(1_000) {
                send(number).await?;
            }
        }
        Ok(publisher.flush().await?)
    };
    let stall_ms = longest_stall(&server, workload).await?;
    let stored = server.stored(STREAM).await?.written;
    ensure!(
        stored == sent,
        "{stored} messages were stored, but {sent} were distinct"
    );
    Ok(PacedRun {
        messages_per_second,
        growth_mib: (peak - idle) as f64 / f64::from(1 << 20),
        stall_ms,
    })
}

pub async fn message_ids(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let duration = Duration::from_secs(if lab.quick { 5 } else { 300 });
    // A fifth of the time fills RocksDB's write buffers. A longer baseline could only lower the reported cost of ids.
    let baseline = publish_paced(lab, duration / 5, false).await?;
    let run = publish_paced(lab, duration, true).await?;
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("seconds", duration.as_secs());
    let goal = Some(Goal::ValueAtLeast(50_000.0));
    rows.push(name, "msg/s", &[run.messages_per_second], None, goal, None);
    rows.note("offered at 51,000 a second; ids up to 110 s old were detected as duplicates");
    let (extra, goal) = (run.growth_mib - baseline.growth_mib, Some(Goal::ValueBelow(256.0)));
    rows.push(&format!("{name}/memory"), "MiB", &[extra], None, goal, None);
    rows.note("peak resident memory above that of the same workload without ids");
    rows.push(&format!("{name}/total"), "MiB", &[run.growth_mib], None, None, None);
    rows.note("peak resident memory above the idle server's");
    push_stall(&mut rows, name, &[run.stall_ms]);
    Ok(rows.done())
}

/// A distinct id of a UUID's length, in no particular order.
fn uuid_like(number: u64) -> String {
    format!("{:016x}{number:020x}", number.wrapping_mul(0x9E37_79B9_7F4A_7C15))
}

/// Loads `keys` keys into a new bucket, and overwrites them in random order.
async fn load_and_overwrite(client: &Client, bucket: &str, keys: u32) -> Result<()> {
    client.create_bucket(bucket, BucketSettings::default()).await?;
    let publisher = client.publisher(format!("KV_{bucket}")).open().await?;
    let mut order: Vec<u32> = (0..keys).collect();
    for _ in 0..2 {
        for key in &order {
            publisher.send(&format!("$KV.{bucket}.k.{key}"), &PAYLOAD).await?;
        }
        publisher.flush().await?;
        order.shuffle(&mut StdRng::seed_from_u64(1));
    }
    Ok(publisher.close().await?)
}

pub async fn bucket_size(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let keys = if lab.quick { 20_000 } else { 200_000 };
    let (mut small, mut large, mut stalls) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..lab.rounds {
        for (keys, cpu) in [(keys / 10, &mut small), (keys, &mut large)] {
            let server = Server::start(lab, None).await?;
            let client = server.client().await?;
            cpu.push(cpu_ms(&server, load_and_overwrite(&client, "a", keys)).await?);
            stalls.push(longest_stall(&server, load_and_overwrite(&client, "b", keys)).await?);
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("keys", keys);
    push_ratio(&mut rows, name, &large, ("a tenth of the keys", &small), 13.0);
    push_stall(&mut rows, name, &stalls);
    Ok(rows.done())
}

/// Publishes over the subjects of all consumers, lets consumer `c0` take its messages, and removes the consumer `removed`.
async fn use_interest(server: &Server, consumers: usize, messages: u64, removed: &str) -> Result<()> {
    let client = server.client().await?;
    server
        .fill_subjects(STREAM, PAYLOAD.len(), messages, 1, consumers)
        .await?;
    let (subjects, first) = (Subjects::new(STREAM, consumers), format!("{STREAM}.0"));
    let mut left = (0..messages).filter(|n| subjects.nth(*n) == first).count() as u64;
    while left > 0 {
        let taken = client.pull(STREAM, "c0", 1_000, Duration::ZERO).await?;
        left = left.saturating_sub(taken.len() as u64);
        client.settle(&Vec::from_iter(taken.iter().map(Pulled::to_ack))).await?;
    }
    Ok(client.delete_consumer(STREAM, removed).await?)
}

pub async fn interest(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let (consumers, messages) = if lab.quick { (200, 10_000) } else { (2_000, 100_000) };
    let (mut few, mut many, mut stalls) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()], Vec::new());
    for _ in 0..lab.rounds {
        for (consumers, [create, work]) in [(consumers / 10, &mut few), (consumers, &mut many)] {
            let server = Server::start(lab, None).await?;
            let spec = StreamSpec {
                name: STREAM.to_owned(),
                retention: RetentionPolicy::Interest.into(),
                ..StreamSpec::default()
            };
            server.create_as(spec).await?;
            create.push(cpu_ms(&server, create_filtered(&server.client().await?, consumers)).await?);
            work.push(cpu_ms(&server, use_interest(&server, consumers, messages, "c1")).await?);
            stalls.push(longest_stall(&server, use_interest(&server, consumers, messages, "c2")).await?);
        }
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("consumers", consumers);
    rows.condition("messages", messages);
    let against = "a tenth of the consumers";
    push_ratio(&mut rows, name, &many[1], (against, &few[1]), 2.0);
    push_ratio(&mut rows, &format!("{name}/create"), &many[0], (against, &few[0]), 13.0);
    push_stall(&mut rows, name, &stalls);
    Ok(rows.done())
}
