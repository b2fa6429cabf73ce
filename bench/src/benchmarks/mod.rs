//! The list of benchmarks and their targets.

mod backup;
mod choice;
mod compression;
mod console;
mod consume;
mod create;
mod deliver;
mod disk;
mod event_streams;
mod everyday;
mod failover;
mod filter;
mod go_client;
mod grants;
mod idle_consumers;
mod kafka;
mod kafka_fetch;
mod kafka_peer;
mod kv;
mod many_streams;
mod memory;
mod mirror;
mod nats_clients;
mod nats_remote;
mod publish;
mod publish_latency;
mod read;
mod rebuild;
mod region_failover;
mod regions;
mod reports;
mod restart;
mod revocation;
mod rolling;
mod scaling;
mod scrub;
mod selective;
mod shards;
mod shared_names;
mod spread;
mod tier_life;
mod tiering;
mod unary;
mod waits;

use std::time::Duration;

use anyhow::Result;
use futures_util::future::BoxFuture;

pub use self::choice::{Choice, WITH_CLOUD, WITH_VARIANTS, choose};
use crate::lab::Lab;
use crate::payload::Order;
use crate::report::Row;

/// A benchmark. Its name must stay stable, because reports are compared by name.
pub struct Benchmark {
    pub name: &'static str,
    pub about: &'static str,
    /// Time after which the benchmark is aborted.
    pub timeout: Duration,
    pub measure: for<'a> fn(&'a Lab, &'a str) -> BoxFuture<'a, Result<Vec<Row>>>,
}

const TIMEOUT: Duration = Duration::from_mins(20);

pub const ALL: &[Benchmark] = &[
    Benchmark {
        name: "pub-128-1subj",
        about: "asynchronous publish, 128 B, one subject. Target: 3 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::small(lab, name, 1)),
    },
    Benchmark {
        name: "pub-128-1000subj",
        about: "like pub-128-1subj, with 1,000 subjects",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::small(lab, name, 1_000)),
    },
    Benchmark {
        name: "pub-1k",
        about: "asynchronous publish, 1 KiB. Target: 40 % of the bare loop, 10 x nats-server with sync always",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::kibibyte(lab, name)),
    },
    Benchmark {
        name: "pub-one-p50",
        about: "ack latency of sequential publishes. Target: at most 1.2 x nats-server with sync always",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish_latency::one_at_a_time(lab, name, 1, 1.2, 1.0)),
    },
    Benchmark {
        name: "shards-5ms",
        about: "1, 100 and 1,000 shards with a 5 ms fsync. Target: total throughput does not drop",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(shards::sharing(lab, name)),
    },
    Benchmark {
        name: "read-128",
        about: "read from the beginning, 128 B. Target: 5 x nats-server's ordered consumer",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(read::from_the_beginning(lab, name, 1)),
    },
    Benchmark {
        name: "memory-10g",
        about: "resident memory while ingesting 10 GiB. Target: flat and below 700 MiB",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(memory::while_ingesting(lab, name)),
    },
    Benchmark {
        name: "write-amp",
        about: "bytes written to disk per byte published, 1 KiB messages. Target: at most 1.15",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(disk::write_amplification(lab, name)),
    },
    Benchmark {
        name: "space-after-trim",
        about: "disk usage 60 s after trims with mixed retention. Target: at most 1.3 x the live bytes",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(disk::space_after_trim(lab, name)),
    },
    Benchmark {
        name: "restart-1g",
        about: "time from a restart after kill -9 to the next ack, with 1 GiB stored. Target: below 2 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(restart::with_data(lab, name)),
    },
    Benchmark {
        name: "r3-pub-128",
        about: "three nodes, 128 B, quorum fsync. Target: 7 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::replicated_small(lab, name)),
    },
    Benchmark {
        name: "r3-pub-1k",
        about: "three nodes, 1 KiB, quorum fsync. Target: 1.7 x nats-server's default, 2 x with sync always",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::replicated_kibibyte(lab, name)),
    },
    Benchmark {
        name: "r3-pub-one-p50",
        about: "three nodes, ack latency of sequential publishes. Target: at most 0.85 x nats-server with sync always",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish_latency::one_at_a_time(lab, name, 3, 0.85, 0.7)),
    },
    Benchmark {
        name: "pub-keep1",
        about: "publish 128 B to 100,000 subjects, keeping one message each. Target: 3 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::keeping_one(lab, name, Order::Scattered)),
    },
    Benchmark {
        name: "pub-keep1-cyclic",
        about: "the same, with the subjects in turn. Target: 3 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(publish::keeping_one(lab, name, Order::Cyclic)),
    },
    Benchmark {
        name: "filter-1of1000",
        about: "read one of 1,000 subjects from 5 million messages. Target: 10 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(filter::one_subject(lab, name)),
    },
    Benchmark {
        name: "r3-read-128",
        about: "three replicas, read from the beginning, 128 B. Target: 5 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(read::from_the_beginning(lab, name, 3)),
    },
    Benchmark {
        name: "kafka",
        about: "three replicas, Kafka produce and fetch, 128 B. Target: at most 2 x the CPU of the native sessions",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(kafka::cpu(lab, name)),
    },
    Benchmark {
        name: "kafka-fetch",
        about: "Kafka fetches of 1 KiB and 100 B records. Target: at most 1.5 x the CPU of a bare read and send",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(kafka_fetch::cpu(lab, name)),
    },
    Benchmark {
        name: "kafka-peer",
        about: "librdkafka, 1 KiB on 16 partitions, by codec. Target: produce 1.5 x Kafka with fsync, consume 1 x Kafka",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(kafka_peer::rates(lab, name)),
    },
    Benchmark {
        name: "kafka-failover",
        about: "time from a leader kill until a record passes from one kcat to another. Target: below 2 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(kafka::failover(lab, name)),
    },
    Benchmark {
        name: "r3-kv",
        about: "three replicas, key-value put and get. Target: 1.0 x and 1.3 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(kv::put_and_get(lab, name)),
    },
    Benchmark {
        name: "r3-deliver",
        about: "three replicas, delivery latency at 1,000 messages/s. Target: median at most 2.5 x a single publish",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(deliver::latency(lab, name)),
    },
    Benchmark {
        name: "workers-100",
        about: "100 streams with workers at 200 messages/s. Target: at most 0.65 x the CPU of nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(everyday::workers(lab, name)),
    },
    Benchmark {
        name: "workers-400",
        about: "400 streams with NATS pull workers at 4,000 messages/s. Target: no memory budget refusals",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(everyday::busy_workers(lab, name)),
    },
    Benchmark {
        name: "sync-200",
        about: "200 synchronous publishers on 100 streams. Target: 1.7 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(everyday::synchronous(lab, name)),
    },
    Benchmark {
        name: "expiry",
        about: "fsyncs with an age limit or message IDs. Target: at most 1.1 x those without",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(everyday::expiry(lab, name)),
    },
    Benchmark {
        name: "replay-single",
        about: "replay singly published messages over gRPC. Target: at most 0.8 x the CPU of nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(read::single_messages(lab, name)),
    },
    Benchmark {
        name: "filter-remote",
        about: "filtered read through a node without a replica. Target: at most 2 x the CPU of a local read",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(selective::remote_filter(lab, name)),
    },
    Benchmark {
        name: "consume-unary",
        about: "Pull calls on a backlog on disk. Target: at most 20 bytes read per byte delivered",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(selective::unary_consume(lab, name)),
    },
    Benchmark {
        name: "kv-prefix",
        about: "bytes read and CPU time to watch or list ten of a million keys",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(selective::key_prefix(lab, name)),
    },
    Benchmark {
        name: "idle-consumers",
        about: "10,000 idle consumers of one stream. Target: 0.1 cores, 300 MiB more memory, failover within 2 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(idle_consumers::idle(lab, name)),
    },
    Benchmark {
        name: "fan-out-2k",
        about: "one message with 2,000 connected filtered consumers. Target: 4 log entries, 3 x the CPU of one consumer",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(scaling::fan_out(lab, name)),
    },
    Benchmark {
        name: "ids-5m",
        about: "publish with message ids for 5 minutes. Target: 50,000 messages/s, less than 256 MiB more memory",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(scaling::message_ids(lab, name)),
    },
    Benchmark {
        name: "kv-200k",
        about: "load and overwrite 200,000 keys. Target: at most 13 x the CPU time of 20,000 keys",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(scaling::bucket_size(lab, name)),
    },
    Benchmark {
        name: "interest-2k",
        about: "an interest stream with 2,000 filtered consumers. Target: at most 2 x the CPU time of 200",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(scaling::interest(lab, name)),
    },
    Benchmark {
        name: "backup",
        about: "back up and restore 1 GiB. Target: 100 MiB/s and 80 MiB/s; a second run adds less than 5 %",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(backup::throughput(lab, name)),
    },
    Benchmark {
        name: "backup-runs",
        about: "a run and a restore after 1,000 runs. Target: at most 2 x the time after 10 runs, for the same data",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(backup::many_runs(lab, name)),
    },
    Benchmark {
        name: "backup-latency",
        about: "publish latency during a backup at 20 MiB/s. Target: p99 at most 2 x that without a backup",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(backup::publish_latency(lab, name)),
    },
    Benchmark {
        name: "tier-pub",
        about: "publish while offloading. Target: 0.75 x the untiered rate; other streams within 3 % of the CPU time",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(tiering::publishing(lab, name)),
    },
    Benchmark {
        name: "tier-read",
        about: "read offloaded messages. Target: 100 MiB/s, one request per get, publish p99 at most doubled",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(tiering::reading(lab, name)),
    },
    Benchmark {
        name: "tier-10g",
        about: "ingest 10 GiB with 256 MiB local. Target: 1.5 GiB of disk, 512 MiB of memory, a node replaced in 15 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(tiering::ingesting(lab, name)),
    },
    Benchmark {
        name: "tier-space",
        about: "overwrite all keys of a tiered stream but one. Target: at most 2 bytes in the store per live byte",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(tier_life::space(lab, name)),
    },
    Benchmark {
        name: "tier-restore",
        about: "restore 10 GiB from the tier of a lost cluster. Target: 80 MiB/s, 1.5 GiB of disk, 512 MiB of memory",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(tier_life::restoring(lab, name)),
    },
    Benchmark {
        name: "compression",
        about: "log lines in unary batches of 100. Target: a third of the disk space, and 0.7 x the rate",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(compression::log_lines(lab, name)),
    },
    Benchmark {
        name: "scrub",
        about: "the scrubber at its default rate, on large batches and single messages. Target: below 3 % of throughput",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(scrub::cost(lab, name)),
    },
    Benchmark {
        name: "pub-grants",
        about: "CPU time per published message with subject grants. Target: at most 1.05 x that of an open cluster",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(grants::publish_cost(lab, name)),
    },
    Benchmark {
        name: "http-pub-one",
        about: "ack latency of sequential publishes over HTTP. Target: at most 1.2 x unary gRPC",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(unary::http_latency(lab, name)),
    },
    Benchmark {
        name: "unary-batch-cpu",
        about: "CPU time per message in unary publishes of 1,000 messages. Target: at most 2 x a session",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(unary::batch_cpu(lab, name)),
    },
    Benchmark {
        name: "go-unary",
        about: "single publishes of 64 goroutines with the Go library. Target: at least 0.8 x the Rust client",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(go_client::unary(lab, name)),
    },
    Benchmark {
        name: "read-decoded",
        about: "read protobuf messages from the beginning, 128 B. Target: the rate of nats-server's ordered consumer",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(read::decoded(lab, name)),
    },
    Benchmark {
        name: "sse-2000",
        about: "2,000 event streams at 10 messages/s. Target: p99 below 250 ms, less than 200 MiB more memory",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(event_streams::fan_out(lab, name)),
    },
    Benchmark {
        name: "console-1000",
        about: "load the console's list of 1,000 streams. Target: below 100 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(console::stream_list(lab, name)),
    },
    Benchmark {
        name: "console-open",
        about: "ten open consoles on three nodes. Target: below 2 % of a core above idle",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(console::open_consoles(lab, name)),
    },
    Benchmark {
        name: "r3-consume-128",
        about: "three nodes, 128 B, one consumer with four clients and explicit acks. Target: 3 x nats-server's default",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(consume::with_acks(lab, name)),
    },
    Benchmark {
        name: "failover",
        about: "time from kill -9 of a shard's leader to the next ack. Target: median below 0.6 s, worst of 50 below 2 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(failover::kills(lab, name)),
    },
    Benchmark {
        name: "step-down",
        about: "time from a leadership transfer request to the new leader's first ack. Target: below 100 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(failover::step_downs(lab, name)),
    },
    Benchmark {
        name: "rolling-restart",
        about: "rolling restart under full load. Target: no pause of 1 s or longer",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(rolling::restart(lab, name)),
    },
    Benchmark {
        name: "report-100k",
        about: "health check and cluster report with 100,000 shards. Target: health below 1 s, report time linear",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(reports::by_size(lab, name)),
    },
    Benchmark {
        name: "idle-10k",
        about: "10,000 idle streams with three replicas. Target: 0.04 cores, 250 MiB per node, failover within 5 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(many_streams::idle(lab, name)),
    },
    Benchmark {
        name: "streams-100k",
        about: "64 callers create 100,000 streams. Target: no error, and failover within 2 s",
        timeout: Duration::from_hours(1),
        measure: |lab, name| Box::pin(many_streams::limit(lab, name)),
    },
    Benchmark {
        name: "pub-1000",
        about: "publish to 1,000 replicated streams. Target: 0.7 x the throughput of one stream with 1,000 publishers",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(many_streams::publishing(lab, name)),
    },
    Benchmark {
        name: "spread",
        about: "32 busy streams on three and five nodes. Target: every node uses at least half of the mean CPU time",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(spread::busy_streams(lab, name)),
    },
    Benchmark {
        name: "create-r3",
        about: "create a stream with three replicas. Target: below 50 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(create::streams(lab, name)),
    },
    Benchmark {
        name: "rebuild-1g",
        about: "rebuild a 1 GiB replica. Target: 100 MiB/s, with concurrent publishing slowed by less than 30 %",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(rebuild::from_scratch(lab, name)),
    },
    Benchmark {
        name: "mirror-128",
        about: "mirror throughput, 128 B. Target: catch up at 0.7 x the local publish rate and 3 x nats-server; 0.4 \
            x while publishing",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(mirror::throughput(lab, name)),
    },
    Benchmark {
        name: "mirror-lag",
        about: "mirror lag at 10,000 messages/s. Target: readable from the mirror within 150 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(mirror::lag(lab, name)),
    },
    Benchmark {
        name: "mirror-ack",
        about: "mirrored durability. Target: the round trip plus 6 ms, and 0.7 x the rate of an asynchronous mirror",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(mirror::durability(lab, name)),
    },
    Benchmark {
        name: "mirror-cut",
        about: "the link between regions is cut for a minute under load. Target: catch up within 20 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(mirror::cut(lab, name)),
    },
    Benchmark {
        name: "region-failover",
        about: "fail over 200 streams with consumers. Target: planned in 10 s with pauses below 1 s, forced in 5 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(region_failover::many_streams(lab, name, 5)),
    },
    Benchmark {
        name: "region-failover-low",
        about: "like region-failover, with 1 instead of 5 messages/s per stream",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(region_failover::many_streams(lab, name, 1)),
    },
    Benchmark {
        name: "consumer-lag",
        about: "lag of a mirrored consumer's position at 10,000 messages/s. Target: p99 below 1 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(region_failover::consumer_lag(lab, name)),
    },
    Benchmark {
        name: "remote-pub-one",
        about: "sequential publishes to a stream in the other region. Target: the round trip plus 5 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(regions::remote_publish(lab, name)),
    },
    Benchmark {
        name: "region-away",
        about: "publish while the other region is paused or unreachable. Target: median latency within 5 %",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(regions::remote_offline(lab, name)),
    },
    Benchmark {
        name: "promote",
        about: "promote a mirror while a client publishes. Target: a pause below 1 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(regions::promote(lab, name)),
    },
    Benchmark {
        name: "idle-regions",
        about: "two regions with 1,000 idle streams each. Target: 0.5 cores in total",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(regions::idle(lab, name)),
    },
    Benchmark {
        name: "nats-pub",
        about: "NATS client, three nodes: pipelined JetStream publish. Target: 2 x nats-server",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_clients::compare(lab, name, nats_clients::Workload::Publish)),
    },
    Benchmark {
        name: "nats-pull",
        about: "NATS client, three nodes: pull consumer with explicit acks. Target: 1.5 x nats-server",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_clients::compare(lab, name, nats_clients::Workload::Pull)),
    },
    Benchmark {
        name: "nats-core",
        about: "NATS client, three nodes: core publish to another node. Target: 0.7 x nats-server",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_clients::compare(lab, name, nats_clients::Workload::Core)),
    },
    Benchmark {
        name: "nats-request",
        about: "NATS client, three nodes: request-reply latency. Target: at most 1.3 x nats-server",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_clients::compare(lab, name, nats_clients::Workload::Request)),
    },
    Benchmark {
        name: "nats-remote-one",
        about: "sequential JetStream publishes from the other region. Target: the round trip plus 5 ms",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_remote::latency(lab, name)),
    },
    Benchmark {
        name: "nats-remote-pub",
        about: "pipelined JetStream publishes from the other region. Target: the rate of nats-server gateways",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(nats_remote::throughput(lab, name)),
    },
    Benchmark {
        name: "remote-revoke",
        about: "time until a revoked key stops working in the other region. Target: 2 s",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(revocation::delay(lab, name)),
    },
    Benchmark {
        name: "shared-names",
        about: "local publishing with shared names, with the link up and down. Target: within 3 % of that without",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(shared_names::publish_cost(lab, name)),
    },
    Benchmark {
        name: "partitions-100@cloud",
        about: "librdkafka's defaults on 100 partitions at 5,000/s. Target: p99 at most 3 x the Rust client's",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::partitions(lab, name)),
    },
    Benchmark {
        name: "prefetch-1@cloud",
        about: "delivery with prefetch 1 from 16 shards. Target: median at most 2.5 x that with one shard",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::prefetch(lab, name)),
    },
    Benchmark {
        name: "puts-2000@cloud",
        about: "2,000 puts/s. Target: median at most 1.7 x a lone put",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::puts(lab, name)),
    },
    Benchmark {
        name: "beside-bulk@cloud",
        about: "publishes beside a bulk load in the same Raft group. Target: median at most 1.5 x that beside a dedicated one",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::beside_bulk(lab, name)),
    },
    Benchmark {
        name: "gets-beside@cloud",
        about: "gets beside publishes in the same Raft group. Target: median at most 1.3 x that beside a dedicated one",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::gets_beside(lab, name)),
    },
    Benchmark {
        name: "batches-128k@cloud",
        about: "bytes written per byte published, in batches of 128 KiB at 30 MiB/s. Target: at most 1.2",
        timeout: TIMEOUT,
        measure: |lab, name| Box::pin(waits::batches(lab, name)),
    },
];
