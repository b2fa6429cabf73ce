//! Concurrent single publishes with the Go library and with the Rust client.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mainstem_client::Message;
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::compare::{Rounds, RunResult};
use crate::lab::{Lab, MAINSTEM};
use crate::load::Meter;
use crate::mainstem::{STREAM, Server};
use crate::report::{Goal, Row, Rows};

const GO: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/go/go.sh");
const RUST: &str = "rust-client";
const NODES: usize = 3;
const CALLERS: usize = 64;
const MESSAGE_BYTES: usize = 128;

pub async fn unary(lab: &Lab, name: &str) -> Result<Vec<Row>> {
    let mut rows = Rows::new(name, lab.run, lab.conditions());
    let directory = lab.dir()?;
    let program = &directory.path().join("publisher");
    let mut build = Command::new(GO);
    build.args(["build", "-o"]).arg(program).arg("programs/go-publisher");
    if !build.status().await.is_ok_and(|status| status.success()) {
        rows.push(name, "msg/s", &[], None, None, None);
        rows.note("needs the tools of `deploy/build/deps.sh go`");
        return Ok(rows.done());
    }
    rows.condition("replicas", NODES);
    rows.condition("callers", CALLERS);
    rows.condition("message_bytes", MESSAGE_BYTES);
    let mut rounds = Rounds::default();
    rounds.add(MAINSTEM, move |_| with_go(lab, program));
    rounds.add(RUST, |_| with_rust(lab));
    let outcome = rounds.run(lab, "msg/s").await?;
    outcome.push(&mut rows, name, RUST, Some(Goal::RatioAtLeast(0.8)), None);
    Ok(rows.done())
}

async fn with_go(lab: &Lab, program: &Path) -> Result<RunResult> {
    let server = Server::with_stream(lab, NODES).await?;
    let (address, mut command) = (server.nodes()[0].client_address(), Command::new(program));
    command.args([
        format!("-subject={STREAM}"),
        format!("-callers={CALLERS}"),
        format!("-bytes={MESSAGE_BYTES}"),
        format!("-warmup={}ms", lab.warmup.as_millis()),
        format!("-measure={}ms", lab.measure.as_millis()),
        address.context("the node has no client address")?.to_owned(),
    ]);
    let output = command.kill_on_drop(true).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(RunResult::new(str::from_utf8(&output.stdout)?.trim().parse()?))
}

/// Each message has an ID, as it does in Go.
async fn with_rust(lab: &Lab) -> Result<RunResult> {
    let server = Server::with_stream(lab, NODES).await?;
    let (client, meter, mut tasks) = (server.client().await?, Meter::new(CALLERS), JoinSet::new());
    for caller in 0..CALLERS {
        let (client, meter) = (client.clone(), meter.clone());
        tasks.spawn(async move {
            for number in (0..).take_while(|_| !meter.stopped()) {
                let message =
                    Message::new(STREAM, &[0; MESSAGE_BYTES][..]).with_message_id(format!("{caller:04}{number:016}"));
                client.publish(STREAM, vec![message], None).await?;
                meter.add(caller, 1);
            }
            anyhow::Ok(())
        });
    }
    let (rate, _) = meter.measure(lab.warmup, lab.measure, || ()).await;
    tasks.join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(RunResult::new(rate))
}
