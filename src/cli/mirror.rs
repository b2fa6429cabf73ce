//! `mainstem mirror`.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg};
use super::units::{show_age_us, show_count, show_size, show_time_us};
use crate::client::Client;
use crate::client::proto::{
    CreateMirrorRequest, GatheredSource, ListMirrorsResponse, Mirror, MirrorRole, MirrorShard, RetentionPolicy,
};

/// How often `failback` looks whether the mirror has caught up.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// `failback` tells this often how far it is.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// A mirror that is at most this far behind is handed the stream.
const CAUGHT_UP_US: u64 = 1_000_000;

/// Copy streams of other clusters, and fail over to this cluster when theirs is lost
#[derive(Debug, Args)]
pub struct MirrorArgs {
    #[command(subcommand)]
    command: MirrorCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum MirrorCommand {
    /// Copy a stream of a linked cluster, and follow it: with the same sequences, times and bytes
    Create {
        /// The stream's name, there and here
        stream: String,
        /// The cluster that has it
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        /// Replicas of the mirror [default: as many as the stream has there]
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
        replicas: u32,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List the streams that other clusters write or have written
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show how far each shard of a mirror is, and why nothing comes
    Status {
        /// The stream
        stream: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Let this cluster write a stream that it mirrors
    ///
    /// The current writer stops, waits until this cluster has every message, and becomes a mirror. No message is lost.
    ///
    /// Consumers are not mirrored. With interest or work-queue retention, the promotion is refused until each consumer of the
    /// current writer also exists here.
    Promote {
        /// The stream
        stream: String,
        /// Do not contact the other cluster, because it is lost. Messages that were not mirrored stay there, and its
        /// consumers are not checked
        #[arg(long)]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Let a stream that another cluster has taken over follow that cluster
    ///
    /// What only this cluster has of it is kept as a stream of its own.
    Rejoin {
        /// The stream
        stream: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Rejoin, wait until everything is here, and write the stream again
    Failback {
        /// The stream
        stream: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Turn a mirror into an independent stream. The other cluster keeps its own
    Detach {
        /// The stream
        stream: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
}

pub(super) fn role_name(role: MirrorRole) -> &'static str {
    match role {
        MirrorRole::Writer => "written here",
        MirrorRole::Mirror => "mirror",
        MirrorRole::Fenced => "taken over",
        MirrorRole::HandingOver => "being handed over",
        MirrorRole::Aside => "set aside",
        MirrorRole::Unspecified => "unknown",
    }
}

/// How many messages a shard lacked when its origin was last heard; `None`: it never was.
fn missing_then(shard: &MirrorShard) -> Option<u64> {
    Some(shard.origin_tail?.saturating_sub(shard.tail))
}

/// How many messages a shard lacks; `None`: not known, as its origin is not heard.
fn missing(shard: &MirrorShard) -> Option<u64> {
    shard.behind_us?;
    missing_then(shard)
}

/// How a shard follows its origin.
fn state(mirror: &Mirror, shard: &MirrorShard) -> &'static str {
    match missing(shard) {
        _ if mirror.role() != MirrorRole::Mirror => "-",
        None if !shard.problem.is_empty() => "not following",
        Some(0) => "up to date",
        // On a narrow link, the lag is unknown until the frame in flight has arrived.
        Some(_) | None => "catching up",
    }
}

fn mirror_json(mirror: &Mirror) -> Value {
    json!({
        "stream": mirror.name, "namespace": mirror.namespace, "stream_id": mirror.stream_id,
        "role": role_name(mirror.role()), "cluster": mirror.cluster, "epoch": mirror.epoch, "promoting": mirror.promoting,
        "shards": mirror.shards.iter().map(|shard| json!({
            "shard": shard.index, "tail": shard.tail, "origin_tail": shard.origin_tail, "missing": missing(shard),
            "behind_bytes": shard.behind_bytes, "state": state(mirror, shard),
            "behind_us": shard.behind_us, "problem": shard.problem, "heard_us": shard.heard_us,
        })).collect::<Vec<_>>(),
    })
}

/// What is behind, over all shards, in words.
fn behind(mirror: &Mirror) -> String {
    if mirror.role() != MirrorRole::Mirror {
        return "-".to_owned();
    }
    let messages: Option<u64> = mirror.shards.iter().map(missing).sum();
    let time = mirror.shards.iter().filter_map(|shard| shard.behind_us).max();
    match (messages, time) {
        (Some(0), _) => "nothing".to_owned(),
        (Some(messages), Some(time)) => format!("{} messages, {}", show_count(messages), show_age_us(time)),
        (Some(messages), None) => format!("{} messages", show_count(messages)),
        (None, _) => match mirror.shards.iter().filter_map(|shard| shard.heard_us).min() {
            Some(heard) => format!("not known since {}", show_time_us(heard)),
            None => "not known".to_owned(),
        },
    }
}

fn problem(mirror: &Mirror) -> &str {
    let mut problems = mirror.shards.iter().map(|shard| shard.problem.as_str());
    problems.find(|problem| !problem.is_empty()).unwrap_or_default()
}

fn print(mirror: &Mirror, format: FormatArg, text: impl FnOnce() -> String) -> Result<(), Failure> {
    match format.format {
        Format::Json => output::json(&mirror_json(mirror)),
        Format::Table => output::line(text()),
    }
}

fn source_json(source: &GatheredSource) -> Value {
    let from = source.source.clone().unwrap_or_default();
    json!({
        "stream": source.name, "namespace": source.namespace, "cluster": from.cluster, "source": from.stream,
        "filter": from.filter, "subject": from.subject, "missing": source.missing, "skipped": source.skipped,
        "problem": source.problem,
    })
}

fn print_sources(sources: &[GatheredSource]) -> Result<(), Failure> {
    if sources.is_empty() {
        return Ok(());
    }
    let mut table = output::table(&["STREAM", "SOURCE", "BEHIND", "SKIPPED", "WHY"]);
    for source in sources {
        table.add_row([
            source.name.clone(),
            source.source.as_ref().map(ToString::to_string).unwrap_or_default(),
            match source.missing {
                Some(0) => "nothing".to_owned(),
                Some(missing) => format!("{} messages", show_count(missing)),
                None => "not known".to_owned(),
            },
            show_count(source.skipped),
            source.problem.clone(),
        ]);
    }
    output::line(table)
}

fn list(found: &ListMirrorsResponse, format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        let mirrors = found.mirrors.iter().map(mirror_json);
        return output::json(
            &mirrors
                .chain(found.sources.iter().map(source_json))
                .collect::<Vec<_>>()
                .into(),
        );
    }
    if !found.silent_nodes.is_empty() {
        output::status(format!("no answer from {}", found.silent_nodes.join(", ")));
    }
    print_sources(&found.sources)?;
    if found.mirrors.is_empty() && !found.sources.is_empty() {
        return Ok(());
    }
    if found.mirrors.is_empty() {
        output::status("no stream here has to do with another cluster; `mainstem mirror create` copies one");
        return Ok(());
    }
    let mut table = output::table(&["STREAM", "ROLE", "WRITTEN IN", "EPOCH", "BEHIND", "WHY"]);
    for mirror in &found.mirrors {
        table.add_row([
            mirror.name.clone(),
            role_name(mirror.role()).to_owned(),
            match mirror.cluster.as_str() {
                "" => "here".to_owned(),
                cluster => cluster.to_owned(),
            },
            mirror.epoch.to_string(),
            behind(mirror),
            problem(mirror).to_owned(),
        ]);
    }
    output::line(table)
}

async fn one(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let found = client.mirrors(Some(stream)).await?;
    found.mirrors.into_iter().next().ok_or_else(|| no_stream(stream))
}

fn no_stream(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("there is no stream {name:?}"))
}

fn status(found: &ListMirrorsResponse, stream: &str, format: FormatArg) -> Result<(), Failure> {
    let mirror = found.mirrors.first().ok_or_else(|| no_stream(stream))?;
    if format.format == Format::Json {
        let mut all = mirror_json(mirror);
        all["sources"] = found.sources.iter().map(source_json).collect();
        return output::json(&all);
    }
    let written = match mirror.cluster.as_str() {
        "" => "written here".to_owned(),
        cluster => format!("{}; {cluster} writes it", role_name(mirror.role())),
    };
    output::line(format!("{}: {written}, epoch {}", mirror.name, mirror.epoch))?;
    let mut table = output::table(&[
        "SHARD",
        "STATE",
        "TAIL",
        "TAIL THERE",
        "MESSAGES BEHIND",
        "BYTES",
        "TIME",
        "WHY",
    ]);
    for shard in &mirror.shards {
        table.add_row([
            shard.index.to_string(),
            state(mirror, shard).to_owned(),
            shard.tail.to_string(),
            shard.origin_tail.map_or("-".to_owned(), |tail| tail.to_string()),
            missing(shard).map_or("-".to_owned(), show_count),
            shard.behind_bytes.map_or("-".to_owned(), show_size),
            shard.behind_us.map_or("-".to_owned(), show_age_us),
            shard.problem.clone(),
        ]);
    }
    output::line(table)?;
    print_sources(&found.sources)
}

/// What a forced promotion gives up, as far as it is known.
fn at_stake(mirror: &Mirror) -> String {
    let messages: Option<u64> = mirror.shards.iter().map(missing_then).sum();
    let heard = mirror.shards.iter().filter_map(|shard| shard.heard_us).min();
    let heard = heard.map_or_else(String::new, |heard| format!(" ({})", show_time_us(heard)));
    let lacks = match messages {
        Some(0) => format!("When it was last heard{heard}, everything was here"),
        Some(messages) => format!(
            "When it was last heard{heard}, it had {} messages more",
            show_count(messages)
        ),
        None => "How much it has more is not known".to_owned(),
    };
    format!(
        "{0} is not asked. {lacks}; what it took since is not known. That stays there, and {0} stops writing when it hears of this.",
        mirror.cluster
    )
}

/// Warns that a forced promotion cannot check the origin's consumers, if consumers decide which messages the stream retains.
async fn warn_of_unchecked_consumers(client: &Client, mirror: &Mirror) -> Result<(), Failure> {
    let spec = client.get_stream(&mirror.name).await?.spec.unwrap_or_default();
    if matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue) {
        output::status(format!(
            "The consumers in {} are not checked. Only the consumers in this cluster will retain messages: make sure that \
             `mainstem consumer ls {}` lists all that you need.",
            mirror.cluster, mirror.name
        ));
    }
    Ok(())
}

async fn rejoin(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let joined = client.rejoin_mirror(stream).await?;
    if !joined.aside.is_empty() {
        output::status(format!(
            "{} messages that only this cluster had are kept in {}",
            show_count(joined.aside_messages),
            joined.aside
        ));
        for (shard, from) in &joined.aside_from {
            output::status(format!("mainstem sub {} --shard {shard} --from {from}", joined.aside));
        }
        let consumers = client.list_consumers(&joined.aside).await.unwrap_or_default();
        let names: Vec<_> = consumers
            .into_iter()
            .filter_map(|consumer| Some(consumer.spec?.name))
            .collect();
        if !names.is_empty() {
            let (names, aside) = (names.join(", "), &joined.aside);
            output::status(format!(
                "so are its consumers, {names}. Create them again once {stream} has caught up, from where `mainstem consumer ls {aside}` shows them, \
                 but no later than the sequences above: from there on {stream} has other messages"
            ));
        }
    }
    Ok(joined.mirror.unwrap_or_default())
}

/// Waits until a mirror has everything but the last moment.
async fn caught_up(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let mut last_report = Instant::now();
    loop {
        let mirror = one(client, stream).await?;
        let is_late = |shard: &MirrorShard| shard.behind_us.is_none_or(|behind| behind > CAUGHT_UP_US);
        if mirror.role() != MirrorRole::Mirror || !mirror.shards.iter().any(is_late) {
            return Ok(mirror);
        }
        if last_report.elapsed() >= REPORT_EVERY {
            last_report = Instant::now();
            let why = problem(&mirror);
            let why = if why.is_empty() {
                String::new()
            } else {
                format!(": {why}")
            };
            output::status(format!("behind: {}{why}", behind(&mirror)));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

impl MirrorArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            MirrorCommand::Create {
                stream,
                from,
                replicas,
                format,
            } => {
                let request = CreateMirrorRequest {
                    name: stream,
                    cluster: from,
                    replicas,
                    ..CreateMirrorRequest::default()
                };
                let mirror = client.create_mirror(request).await?;
                print(&mirror, format, || {
                    format!("{} follows {}", mirror.name, mirror.cluster)
                })
            }
            MirrorCommand::Ls { format } => list(&client.mirrors(None).await?, format),
            MirrorCommand::Status { stream, format } => status(&client.mirrors(Some(&stream)).await?, &stream, format),
            MirrorCommand::Promote {
                stream,
                force,
                yes,
                format,
            } => {
                if force {
                    let mirror = one(&client, &stream).await?;
                    output::status(at_stake(&mirror));
                    warn_of_unchecked_consumers(&client, &mirror).await?;
                    confirm(yes, &format!("Write {stream} here?"))?;
                }
                let mirror = client.promote_mirror(&stream, force).await?;
                print(&mirror, format, || {
                    format!("{} is written here, epoch {}", mirror.name, mirror.epoch)
                })
            }
            MirrorCommand::Rejoin { stream, yes, format } => {
                let mirror = one(&client, &stream).await?;
                confirm(yes, &format!("Let {stream} follow {}?", mirror.cluster))?;
                let mirror = rejoin(&client, &stream).await?;
                print(&mirror, format, || {
                    format!("{} follows {}", mirror.name, mirror.cluster)
                })
            }
            MirrorCommand::Failback { stream, yes, format } => {
                let mirror = one(&client, &stream).await?;
                confirm(
                    yes,
                    &format!("Write {stream} here again, in the place of {}?", mirror.cluster),
                )?;
                if mirror.role() == MirrorRole::Fenced {
                    rejoin(&client, &stream).await?;
                }
                caught_up(&client, &stream).await?;
                let promoted = client.promote_mirror(&stream, false).await;
                let mirror = promoted.map_err(|error| {
                    let done = format!("{stream} follows {} now, and is not written here", mirror.cluster);
                    Failure::from(error).context(done)
                })?;
                print(&mirror, format, || {
                    format!("{} is written here, epoch {}", mirror.name, mirror.epoch)
                })
            }
            MirrorCommand::Detach { stream, yes, format } => {
                let mirror = one(&client, &stream).await?;
                let question = format!(
                    "Make {stream} a stream of its own, that does not follow {} any more?",
                    mirror.cluster
                );
                confirm(yes, &question)?;
                let mirror = client.detach_mirror(&stream).await?;
                print(&mirror, format, || format!("{} is a stream of its own", mirror.name))
            }
        }
    }
}
