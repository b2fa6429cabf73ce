//! Key-value throughput on three replicas, with many concurrent synchronous callers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use mainstem_client::BucketSettings;
use tokio::task::JoinSet;

use crate::compare::{Rounds, RunResult};
use crate::etcd::{ETCD, Etcd};
use crate::lab::Lab;
use crate::load::Meter;
use crate::mainstem::Server;
use crate::nats::{NatsServer, is_enabled, system_name, unavailable_reason};
use crate::payload::Payloads;
use crate::report::{Goal, Row, Rows};

const NODES: usize = 3;
const BUCKET: &str = "b";
const VALUE_BYTES: usize = 128;
const KEYS: u64 = 10_000;
const CONNECTIONS: usize = 4;
/// Concurrent calls per connection.
const CALLS: usize = 16;

/// Makes one call, given the connection index and an operation number.
type Call = Arc<dyn Fn(usize, u64) -> BoxFuture<'static, Result<()>> + Send + Sync>;

fn key(number: u64) -> String {
    format!("k.{}", number % KEYS)
}

/// Measures the calls per second and the servers' CPU time per call.
async fn rate(lab: &Lab, call: Call, server_cpu: impl Fn() -> Result<Duration>) -> Result<RunResult> {
    let workers = CONNECTIONS * CALLS;
    let meter = Meter::new(workers);
    let mut tasks = JoinSet::new();
    for worker in 0..workers {
        let (call, meter) = (call.clone(), meter.clone());
        tasks.spawn(async move {
            // Each worker starts at a different key.
            let mut number = worker as u64 * KEYS / workers as u64;
            while !meter.stopped() {
                call(worker % CONNECTIONS, number).await?;
                meter.add(worker, 1);
                number += 1;
            }
            anyhow::Ok(())
        });
    }
    let mut cpu = Vec::new();
    let (rate, calls) = meter.measure(lab.warmup, lab.measure, || cpu.push(server_cpu())).await;
    while let Some(done) = tasks.join_next().await {
        done??;
    }
    RunResult::new(rate).with_cpu(cpu, calls)
}

/// A connection to one of the compared systems.
#[derive(Clone)]
enum Store {
    Mainstem(mainstem_client::Bucket),
    Nats(Arc<async_nats::jetstream::kv::Store>),
    Etcd(crate::etcd::Connection),
}

impl Store {
    async fn put(self, key: String, value: Bytes) -> Result<()> {
        match self {
            Self::Mainstem(bucket) => _ = bucket.put(&key, value).await?,
            Self::Nats(store) => _ = store.put(key, value).await?,
            Self::Etcd(connection) => connection.put(key, value).await?,
        }
        Ok(())
    }

    async fn get(self, key: String) -> Result<Option<Bytes>> {
        Ok(match self {
            Self::Mainstem(bucket) => bucket.get(&key).await?.and_then(|entry| entry.value),
            Self::Nats(store) => store.get(key).await?,
            Self::Etcd(connection) => connection.get(key).await?,
        })
    }
}

async fn calls<F: Future<Output = Result<Store>>>(connect: impl Fn(usize) -> F, puts: bool) -> Result<Call> {
    let mut stores = Vec::new();
    for number in 0..CONNECTIONS {
        stores.push(connect(number).await?);
    }
    let payloads = Payloads::new(VALUE_BYTES, 0);
    Ok(Arc::new(move |connection, number| {
        let (store, value) = (stores[connection].clone(), payloads.nth(number % KEYS));
        Box::pin(async move {
            if puts {
                return store.put(key(number), value).await;
            }
            ensure!(
                store.get(key(number)).await? == Some(value),
                "wrong value for {}",
                key(number)
            );
            Ok(())
        })
    }))
}

async fn mainstem_calls(server: &Server, puts: bool) -> Result<Call> {
    calls(
        |_| async { Ok(Store::Mainstem(server.client().await?.bucket(BUCKET))) },
        puts,
    )
    .await
}

async fn nats_calls(nats: &NatsServer, puts: bool) -> Result<Call> {
    calls(
        |_| async { Ok(Store::Nats(Arc::new(nats.bucket(BUCKET).await?))) },
        puts,
    )
    .await
}

async fn etcd_calls(etcd: &Etcd, puts: bool) -> Result<Call> {
    calls(
        |number| async move { Ok(Store::Etcd(etcd.connect(number).await?)) },
        puts,
    )
    .await
}

/// Puts every key once, so that each has a value to read.
async fn fill(call: Call) -> Result<()> {
    let mut tasks = JoinSet::new();
    for worker in 0..CONNECTIONS * CALLS {
        let call = call.clone();
        tasks.spawn(async move {
            for number in (worker as u64..KEYS).step_by(CONNECTIONS * CALLS) {
                call(worker % CONNECTIONS, number).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = tasks.join_next().await {
        done?.context("filling the bucket")?;
    }
    Ok(())
}

pub async fn put_and_get(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let started = Server::cluster(lab, NODES, None).await?;
        let settings = BucketSettings {
            replicas: NODES as u32,
            ..BucketSettings::default()
        };
        started.client().await?.create_bucket(BUCKET, settings).await?;
        fill(mainstem_calls(&started, true).await?).await?;
        servers.push((system, started));
    }
    let mut peers = Vec::new();
    for sync_always in [false, true] {
        if !is_enabled(lab, sync_always) {
            continue;
        }
        let mut started = NatsServer::start(lab, sync_always, NODES).await?;
        started.create_bucket(BUCKET).await?;
        fill(nats_calls(&started, true).await?).await?;
        peers.push((system_name(sync_always), started));
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let mut etcd = None;
    if let Some(version) = Etcd::version().filter(|_| lab.includes(ETCD)) {
        rows.condition(ETCD, version);
        fill(etcd_calls(etcd.insert(Etcd::start(lab, NODES).await?), true).await?).await?;
    }
    rows.condition("replicas", NODES);
    rows.condition("keys", KEYS);
    rows.condition("value_bytes", format!("{VALUE_BYTES} (random)"));
    rows.condition(
        "clients",
        format!("{CONNECTIONS} connections, {CALLS} calls at a time on each"),
    );
    for (what, puts, target, stretch) in [("put", true, 1.0, 1.3), ("get", false, 1.3, 2.0)] {
        eprintln!("  {what}:");
        let mut rounds = Rounds::default();
        for (system, server) in &servers {
            rounds.add(system, move |_| async move {
                rate(lab, mainstem_calls(server, puts).await?, || server.cpu()).await
            });
        }
        for (system, nats) in &peers {
            rounds.add(system, move |_| async move {
                rate(lab, nats_calls(nats, puts).await?, || nats.cpu()).await
            });
        }
        if let Some(etcd) = &etcd {
            rounds.add(ETCD, move |_| async move {
                rate(lab, etcd_calls(etcd, puts).await?, || etcd.cpu()).await
            });
        }
        let outcome = rounds.run(lab, "calls/s").await?;
        let row = format!("{name}/{what}");
        let (target, stretch) = (Goal::RatioAtLeast(target), Goal::RatioAtLeast(stretch));
        for (sync_always, row, target, stretch) in [
            (false, row.clone(), Some(target), Some(stretch)),
            (true, format!("{row}/nats-always"), None, None),
        ] {
            outcome.push(&mut rows, &row, system_name(sync_always), target, stretch);
            if let Some(why) = unavailable_reason(lab, sync_always) {
                rows.note(why);
            }
            outcome.push_cpu(&mut rows, &row, system_name(sync_always));
        }
        if outcome.has(ETCD) {
            outcome.push(&mut rows, &format!("{row}/{ETCD}"), ETCD, None, None);
        }
        outcome.push_baseline(&mut rows, &row);
    }
    Ok(rows.done())
}
