//! Read throughput with a filter that matches one of many subjects.

use std::time::Instant;

use anyhow::{Result, ensure};
use mainstem_client::{Client, Start};

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM};
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::{Payloads, Subjects};
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
const SUBJECTS: usize = 1_000;
/// The subject that is read.
const WANTED: &str = "s.7";
/// nats-server reaches its full rate only in the fourth round, and Mainstem in the second. With few rounds, the medians
/// would compare a warm cache with a cold one.
const ROUNDS_MIN: usize = 15;

/// Reads one subject out of a thousand from the beginning. Compares with nats-server and with an unfiltered read.
pub async fn one_subject(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut lab = lab.clone();
    if !lab.quick && !lab.variant.remote {
        lab.rounds = lab.rounds.max(ROUNDS_MIN);
    }
    let lab = &lab;
    let messages = lab.variant.messages(if lab.quick { 100_000 } else { 5_000_000 });
    let subjects = Subjects::new("s", SUBJECTS);
    let wanted = (0..messages).filter(|n| subjects.nth(*n) == WANTED).count() as u64;
    let nats_missing = unavailable_reason(lab, false);
    let mut servers = Vec::new();
    for (system, lab) in lab.builds() {
        let started = Server::with_stream(lab, 1).await?;
        started
            .fill_subjects(STREAM, MESSAGE_BYTES, messages, 1, SUBJECTS)
            .await?;
        servers.push((system, started));
    }
    let mut nats = None;
    if lab.includes("nats-default") && nats_missing.is_none() {
        let mut started = NatsServer::start(lab, false, 1).await?;
        let payloads = Payloads::new(MESSAGE_BYTES, 0);
        started.fill_subjects(&payloads, messages, SUBJECTS).await?;
        nats = Some(started);
    }
    let mut rounds = Rounds::default();
    for (system, server) in &servers {
        rounds.add(system, move |_| read(server, wanted));
    }
    if let Some(nats) = &nats {
        rounds.add("nats-default", move |_| async move {
            let before = nats.cpu();
            let rate = nats.read_subject(WANTED, wanted).await?;
            RunResult::new(rate).with_cpu(vec![before, nats.cpu()], wanted)
        });
    }
    let outcome = rounds.run(lab, "msg/s").await?;
    let mut all = Vec::new();
    if let Some((MAINSTEM, server)) = servers.first() {
        let payloads = Payloads::new(MESSAGE_BYTES, 0);
        all.push(server.read(&payloads, messages).await?);
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("messages", messages);
    rows.condition("subjects", SUBJECTS);
    rows.condition("of_the_subject_read", wanted);
    let (target, stretch) = (Goal::RatioAtLeast(10.0), Goal::RatioAtLeast(15.0));
    outcome.push(&mut rows, name, "nats-default", Some(target), Some(stretch));
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    outcome.push_cpu(&mut rows, name, "nats-default");
    outcome.push_baseline(&mut rows, name);
    // The rate at which the filtered read covers the whole stream, for comparison with an unfiltered read.
    let scan_rates: Vec<f64> = outcome
        .values(MAINSTEM)
        .iter()
        .map(|rate| messages as f64 / wanted.max(1) as f64 * rate)
        .collect();
    let all = Some(Baseline {
        name: "reading everything",
        rounds: &all,
    });
    rows.push(&format!("{name}/skipping"), "msg/s", &scan_rates, all, None, None);
    rows.note("messages covered, whether read or skipped");
    Ok(rows.done())
}

async fn read(server: &Server, wanted: u64) -> Result<RunResult> {
    let client = server.reading_client().await?;
    let before = server.cpu();
    let begin = Instant::now();
    read_matching(&client, WANTED, WANTED, wanted).await?;
    RunResult::new(wanted as f64 / begin.elapsed().as_secs_f64()).with_cpu(vec![before, server.cpu()], wanted)
}

/// Reads the stream with a filter, which must match exactly `wanted` messages, all on `subject`.
pub(super) async fn read_matching(client: &Client, filter: &str, subject: &str, wanted: u64) -> Result<()> {
    let reader = client.reader(STREAM).from(Start::Beginning).filter(filter);
    let mut reader = reader.stop_at_tail().open().await?;
    let mut found = 0;
    while let Some(message) = reader.next().await? {
        ensure!(message.subject == subject, "unexpected subject {}", message.subject);
        found += 1;
    }
    ensure!(found == wanted, "{found} messages of {wanted}");
    Ok(())
}
