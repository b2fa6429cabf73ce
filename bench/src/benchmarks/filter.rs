//! Read throughput with a filter that matches one of many subjects.

use std::time::Instant;

use anyhow::{Result, ensure};
use mainstem::client::Start;

use crate::compare::{Measure, run_alternating};
use crate::lab::Lab;
use crate::mainstem::{STREAM, Server};
use crate::nats::{NatsServer, unavailable_reason};
use crate::payload::{Payloads, Subjects};
use crate::report::{Baseline, Goal, Row, Rows};

const MESSAGE_BYTES: usize = 128;
const SUBJECTS: usize = 1_000;
/// The subject that is read.
const WANTED: &str = "s.7";

/// Reads one subject out of a thousand from the beginning. Compares with nats-server and with an unfiltered read.
pub async fn one_subject(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let messages: u64 = if lab.quick { 100_000 } else { 5_000_000 };
    let subjects = Subjects::new("s", SUBJECTS);
    let wanted = (0..messages).filter(|n| subjects.nth(*n) == WANTED).count() as u64;
    let nats_missing = unavailable_reason(lab, false);
    let mut server = None;
    if lab.includes("mainstem") {
        let started = Server::with_stream(lab, 1).await?;
        started
            .fill_subjects(STREAM, MESSAGE_BYTES, messages, 1, SUBJECTS)
            .await?;
        server = Some(started);
    }
    let mut nats = None;
    if lab.includes("nats-default") && nats_missing.is_none() {
        let mut started = NatsServer::start(lab, false, 1).await?;
        let payloads = Payloads::new(MESSAGE_BYTES, 0);
        started.fill_subjects(&payloads, messages, SUBJECTS).await?;
        nats = Some(started);
    }
    let mainstem_run = server
        .as_ref()
        .map(|server| -> Measure<'_> { Box::new(move |_| Box::pin(read(server, wanted))) });
    let nats_run = nats
        .as_ref()
        .map(|nats| -> Measure<'_> { Box::new(move |_| Box::pin(nats.read_subject(WANTED, wanted))) });
    let [own, its] = run_alternating(lab, "msg/s", mainstem_run, nats_run).await?;
    let mut all = Vec::new();
    if let Some(server) = &server {
        let payloads = Payloads::new(MESSAGE_BYTES, 0);
        all.push(server.read(&payloads, messages).await?);
    }
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    rows.condition("message_bytes", format!("{MESSAGE_BYTES} (random payload)"));
    rows.condition("messages", messages);
    rows.condition("subjects", SUBJECTS);
    rows.condition("of_the_subject_read", wanted);
    let against = |name, rounds| Some(Baseline { name, rounds });
    let bar = Some(Goal::RatioAtLeast(10.0));
    let its = against("nats-default", &its[..]);
    rows.push(name, "msg/s", &own, its, bar, None);
    if let Some(why) = nats_missing {
        rows.note(why);
    }
    // The rate at which the filtered read covers the whole stream, for comparison with an unfiltered read.
    let scan_rates: Vec<f64> = own
        .iter()
        .map(|rate| messages as f64 / wanted.max(1) as f64 * rate)
        .collect();
    let all = against("reading everything", &all[..]);
    rows.push(&format!("{name}/skipping"), "msg/s", &scan_rates, all, None, None);
    rows.note("messages covered, whether read or skipped");
    Ok(rows.done())
}

async fn read(server: &Server, wanted: u64) -> Result<f64> {
    let client = server.client().await?;
    let begin = Instant::now();
    let reader = client.reader(STREAM).from(Start::Beginning).filter(WANTED);
    let mut reader = reader.stop_at_tail().open().await?;
    let mut found = 0;
    while let Some(message) = reader.next().await? {
        ensure!(message.subject == WANTED, "unexpected subject {}", message.subject);
        found += 1;
    }
    let elapsed = begin.elapsed();
    ensure!(found == wanted, "{found} messages of {wanted}");
    Ok(wanted as f64 / elapsed.as_secs_f64())
}
