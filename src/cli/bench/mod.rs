//! `mainstem bench`.

mod content;
mod publish;
mod report;
mod subscribe;

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use self::content::Content;
use self::report::Report;
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output;
use super::publish::codec;
use super::units;
use crate::client::proto::{DiscardPolicy, StreamSpec};
use crate::client::{Client, Codec};

/// Measures publishing and reading, and verifies every message. Without --stream, it uses a temporary stream.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
}

#[derive(Debug, Subcommand)]
enum BenchCommand {
    /// Measure the publish rate and the latency from publish to ack
    Pub(Load),
    /// Measure the read rate from the start of a stream
    Sub(Load),
    /// Publish and read concurrently; measure both rates and the end-to-end latency
    Pubsub(Load),
}

/// The flags of a benchmark: the workload, the stream and the connection.
#[derive(Debug, Clone, Args)]
struct Load {
    /// Number of messages
    #[arg(long, short = 'n', value_name = "N", default_value = "1M", value_parser = units::count)]
    count: u64,

    /// Payload size, at least 16 bytes
    #[arg(long, value_name = "SIZE", default_value = "128", value_parser = units::size)]
    size: u64,

    /// Number of subjects, at most 10M
    #[arg(long, value_name = "N", default_value = "1", value_parser = units::count)]
    subjects: u64,

    /// Number of publishers, each with its own connection
    #[arg(long, value_name = "N", default_value_t = 1)]
    publishers: u32,

    /// Number of shards, if the stream is created
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = units::shards())]
    shards: u32,

    /// Replicas per shard, if the stream is created [default: the server's default]
    #[arg(long, value_name = "N", value_parser = units::replicas())]
    replicas: Option<u32>,

    /// Send a batch when it reaches this size
    #[arg(long, value_name = "SIZE", default_value = "256KiB", value_parser = units::size)]
    batch_bytes: u64,

    /// Send a batch when it has this many messages
    #[arg(long, value_name = "N", default_value = "10000", value_parser = units::count)]
    batch_messages: u64,

    /// Maximum time that a batch waits for more messages while earlier batches are in flight
    #[arg(long, value_name = "DURATION", default_value = "1ms", value_parser = units::duration)]
    linger: Duration,

    /// Maximum unacknowledged bytes per publisher
    #[arg(long, value_name = "SIZE", default_value = "16MiB", value_parser = units::size)]
    in_flight: u64,

    /// Wait for each ack before sending the next message
    #[arg(long)]
    sync: bool,

    /// Give every message an id
    #[arg(long)]
    msg_ids: bool,

    /// Batch compression: none, lz4 or zstd
    #[arg(long, value_name = "CODEC", default_value = "none", value_parser = codec)]
    codec: Codec,

    /// Use this stream, create it if necessary, and keep it afterwards. `bench sub` reads its existing messages
    #[arg(long, value_name = "NAME")]
    stream: Option<String>,

    /// Do not ask for confirmation if the stream has messages that its limits could delete
    #[arg(long, short = 'y')]
    yes: bool,

    /// Do not verify message contents
    #[arg(long)]
    no_verify: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    connect: Connect,
}

impl Load {
    fn content(&self) -> Arc<Content> {
        Arc::new(Content::new(self.size as usize))
    }

    fn bar(&self, total: Option<u64>) -> ProgressBar {
        let bar = match total {
            Some(total) => ProgressBar::new(total).with_style(
                ProgressStyle::with_template("{prefix:4} {bar:30} {human_pos}/{human_len} {per_sec} {eta} left")
                    .expect("the template is valid"),
            ),
            None => ProgressBar::no_length().with_style(
                ProgressStyle::with_template("{prefix:4} {spinner} {human_pos} {per_sec}")
                    .expect("the template is valid"),
            ),
        };
        if !io::stderr().is_terminal() {
            bar.set_draw_target(ProgressDrawTarget::hidden());
        }
        bar
    }
}

/// The stream that a benchmark uses. A temporary stream is removed at the end.
struct BenchStream {
    client: Client,
    name: String,
    /// Subjects of the messages, used round-robin.
    subjects: Vec<String>,
    temporary: bool,
}

impl BenchStream {
    async fn open(command: &BenchCommand, load: &Load, globals: &Globals) -> Result<Self, Failure> {
        let client = load.connect.client(globals)?;
        let temporary = load.stream.is_none();
        let name = match &load.stream {
            Some(name) => name.clone(),
            None => format!("bench-{:08x}", rand::random::<u32>()),
        };
        let stream = match client.get_stream(&name).await {
            Ok(stream) => stream,
            Err(e) if e.is_not_found() => {
                let spec = StreamSpec {
                    name: name.clone(),
                    shards: load.shards,
                    // 0 means the server's default.
                    replicas: load.replicas.unwrap_or_default(),
                    ..StreamSpec::default()
                };
                client.create_stream(spec).await?.0
            }
            Err(e) => return Err(e.into()),
        };
        let has_messages = crate::stream::show::may_have_messages(&stream);
        let spec = stream.spec.unwrap_or_default();
        if !matches!(command, BenchCommand::Sub(_)) && has_messages && displaces_messages(&spec) {
            let question = format!("The benchmark's messages can replace those of stream {name}. Continue?");
            confirm(load.yes, &question)?;
        }
        let filters = spec.subjects;
        let subjects = subjects(&filters, load.subjects).ok_or_else(|| {
            Failure::usage(format!(
                "--subjects {}: stream {name} does not accept that many subjects; its subjects are {}",
                load.subjects,
                filters.join(", ")
            ))
        })?;
        Ok(BenchStream {
            client,
            name,
            subjects,
            temporary,
        })
    }

    async fn remove_if_temporary(self) -> Result<(), Failure> {
        if self.temporary {
            self.client.delete_stream(&self.name, Some(0)).await?;
        }
        Ok(())
    }
}

/// Returns whether new messages can make a stream delete older ones.
fn displaces_messages(spec: &StreamSpec) -> bool {
    let limits = spec.limits.unwrap_or_default();
    let trims = limits.max_bytes.or(limits.max_messages).is_some() && limits.discard() != DiscardPolicy::New;
    trims || (spec.max_per_subject > 0 && !spec.discard_new_per_subject) || spec.compact_after_us.is_some()
}

/// The subjects are generated in advance, and each takes about 60 bytes of memory.
const SUBJECTS_MAX: u64 = 10_000_000;

/// Generates `count` subjects that match `filters`, or returns `None` if the filters do not allow that many.
fn subjects(filters: &[String], count: u64) -> Option<Vec<String>> {
    let is_wild = |token: &str| token == "*" || token == ">";
    let wild = filters.iter().find(|filter| filter.split('.').any(is_wild));
    let literal = || filters.iter().filter(|filter| !filter.split('.').any(is_wild));
    if literal().count() as u64 >= count {
        return Some(literal().take(usize::try_from(count).ok()?).cloned().collect());
    }
    let tokens: Vec<&str> = wild?.split('.').collect();
    let last = tokens.iter().rposition(|token| is_wild(token))?;
    let subject = |number: u64| {
        let subject_tokens = tokens.iter().enumerate().map(|(i, token)| match *token {
            _ if i == last => number.to_string(),
            "*" => "bench".to_owned(),
            token => token.to_owned(),
        });
        subject_tokens.collect::<Vec<_>>().join(".")
    };
    Some((0..count).map(subject).collect())
}

impl BenchArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let (load, kind) = match &self.command {
            BenchCommand::Pub(load) => (load, "pub"),
            BenchCommand::Sub(load) => (load, "sub"),
            BenchCommand::Pubsub(load) => (load, "pubsub"),
        };
        if load.size < content::PAYLOAD_BYTES_MIN as u64 || load.size > 4 << 20 {
            return Err(Failure::usage(format!(
                "--size must be between 16 bytes and 4 MiB, got {}",
                load.size
            )));
        }
        if load.count == 0 || load.subjects == 0 || load.publishers == 0 {
            return Err(Failure::usage(
                "--count, --subjects and --publishers must be at least 1",
            ));
        }
        if load.subjects > SUBJECTS_MAX {
            return Err(Failure::usage(format!("--subjects must be at most {SUBJECTS_MAX}")));
        }
        let stage = BenchStream::open(&self.command, load, globals).await?;
        let measured = tokio::select! {
            measured = measure(&self.command, load, &stage) => measured,
            _ = tokio::signal::ctrl_c() => Err(Failure::new(Exit::Failed, "interrupted")),
        };
        // Remove the stream even if the benchmark failed. The benchmark's error takes precedence.
        let cleared = stage.remove_if_temporary().await;
        let report = measured?;
        if load.json {
            output::json(&report.json(kind, load))?;
        } else {
            output::data(report.text(kind, load).as_bytes())?;
        }
        cleared
    }
}

async fn measure(command: &BenchCommand, load: &Load, stage: &BenchStream) -> Result<Report, Failure> {
    let content = load.content();
    match command {
        BenchCommand::Pub(_) => {
            let bar = load.bar(Some(load.count)).with_prefix("pub");
            let published = publish::run(load, &stage.client, &stage.name, &stage.subjects, &content, &bar).await?;
            bar.finish_and_clear();
            // Verify that every acknowledged message was stored. This is not part of the measured time.
            let verified = if load.no_verify || !stage.temporary {
                None
            } else {
                let bar = load.bar(Some(load.count)).with_prefix("check");
                let read =
                    subscribe::run(load, &stage.client, &stage.name, &content, &bar, subscribe::Until::Tail).await?;
                bar.finish_and_clear();
                read.check_all(load)?;
                Some(true)
            };
            Ok(Report {
                published: Some(published),
                read: None,
                verified,
            })
        }
        BenchCommand::Sub(_) => {
            if stage.temporary {
                let bar = load.bar(Some(load.count)).with_prefix("fill");
                let filling = Load {
                    sync: false,
                    ..load.clone()
                };
                publish::run(&filling, &stage.client, &stage.name, &stage.subjects, &content, &bar).await?;
                bar.finish_and_clear();
            }
            let bar = load.bar(stage.temporary.then_some(load.count)).with_prefix("sub");
            let read = subscribe::run(load, &stage.client, &stage.name, &content, &bar, subscribe::Until::Tail).await?;
            bar.finish_and_clear();
            if stage.temporary && !load.no_verify {
                read.check_all(load)?;
            }
            Ok(Report {
                published: None,
                read: Some(read),
                verified: (!load.no_verify).then_some(true),
            })
        }
        BenchCommand::Pubsub(_) => {
            let bar = load.bar(Some(load.count)).with_prefix("both");
            let hidden = ProgressBar::hidden();
            let until = subscribe::Until::Count(load.count);
            let reading = subscribe::open(&stage.client, &stage.name, until).await?;
            let (published, read) = tokio::try_join!(
                publish::run(load, &stage.client, &stage.name, &stage.subjects, &content, &hidden),
                reading.run(load, &content, &bar),
            )?;
            bar.finish_and_clear();
            if stage.temporary && !load.no_verify {
                read.check_all(load)?;
            }
            Ok(Report {
                published: Some(published),
                read: Some(read),
                verified: (!load.no_verify).then_some(true),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::subjects;

    #[test]
    fn generated_subjects_match_the_stream() {
        let of = |filters: &[&str], count| {
            let filters: Vec<String> = filters.iter().map(|f| (*f).to_owned()).collect();
            subjects(&filters, count).map(|all| all.join(" "))
        };
        assert_eq!(of(&["s", "s.>"], 1).as_deref(), Some("s"));
        assert_eq!(of(&["s", "s.>"], 2).as_deref(), Some("s.0 s.1"));
        assert_eq!(of(&["orders.>"], 1).as_deref(), Some("orders.0"));
        assert_eq!(
            of(&["orders.*.eu.*.x"], 2).as_deref(),
            Some("orders.bench.eu.0.x orders.bench.eu.1.x")
        );
        assert_eq!(of(&["a", "b"], 2).as_deref(), Some("a b"));
        assert_eq!(of(&["a", "b"], 3), None);
    }
}
