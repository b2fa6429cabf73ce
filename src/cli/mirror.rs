//! `mainstem mirror`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use serde::Serialize;

use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg};
use super::units::{show_age_us, show_count, show_quantity, show_size, show_time_us};
use crate::client::Client;
use crate::client::proto::{
    CreateMirrorRequest, GatheredSource, ListMirrorsResponse, Mirror, MirrorRole, MirrorShard, RejoinMirrorResponse,
    RetentionPolicy,
};

/// Interval at which `failback` checks whether the mirror has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval at which `failback` prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum lag at which `failback` starts the promotion.
const CAUGHT_UP_US: u64 = 1_000_000;

/// Mirror streams from other clusters, and fail over between regions
#[derive(Debug, Args)]
pub struct MirrorArgs {
    #[command(subcommand)]
    command: MirrorCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum MirrorCommand {
    /// Mirror a stream of a linked cluster, with identical sequences, timestamps and contents
    ///
    /// The command needs `operate`, and `manage` on the stream.
    Create {
        /// Stream name, which is the same in both clusters
        stream: String,
        /// Cluster to mirror from
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        /// Number of replicas [default: same as the origin]
        #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
        replicas: u32,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List mirrors, failed-over streams and sources
    ///
    /// `mainstem region status --help` explains the states.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show the lag of a mirror's shards and consumers, and any errors
    Status {
        /// Stream name
        stream: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Make this cluster the writer of a mirrored stream
    ///
    /// The current writer stops, waits until this cluster has every message, and becomes a mirror. No message is lost.
    ///
    /// The stream's consumers continue here, and no message whose ack was confirmed is redelivered.
    ///
    /// The command needs `operate`, and `manage` on the stream. It fails with `MIRROR_FAILED` if the mirror stays more
    /// than 5 seconds behind, or if the writer does not respond within 5 seconds. Each promotion starts a writer epoch,
    /// which `mirror ls` shows.
    ///
    /// In a work queue or an interest stream, a local consumer with the name of one of the writer's consumers must be
    /// able to replace it. It must have the same or wider filters, start no later, and have no shorter --inactive. It
    /// must also require acks and deliver payloads if the original does. Otherwise the promotion fails, or with
    /// --force, the original replaces the local consumer. Either consumer then delivers every retained message, so
    /// start its workers only after the promotion.
    Promote {
        /// Stream name
        stream: String,
        /// Promote without contacting the current writer, when its cluster is lost. Messages that were not yet mirrored
        /// stay there, and messages whose acks were not yet mirrored are redelivered
        #[arg(long)]
        force: bool,
        /// With --force, promote even if another cluster is the stream's standby
        #[arg(long, requires = "force")]
        ignore_standby: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Make a stream a mirror of the cluster that took it over
    ///
    /// Messages that exist only in this cluster are set aside in a separate stream.
    Rejoin {
        /// Stream name
        stream: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Rejoin, wait for the mirror to catch up, and promote it
    Failback {
        /// Stream name
        stream: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Turn a mirror into an independent stream; the origin is not affected
    ///
    /// The stream keeps the origin's ID, so it cannot be mirrored. It can be a source.
    Detach {
        /// Stream name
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

/// Returns the shard's current lag in messages, or `None` if its origin is out of contact.
fn current_lag(shard: &MirrorShard) -> Option<u64> {
    shard.behind_us?;
    shard.behind()
}

/// Describes the replication state of a shard.
fn state(mirror: &Mirror, shard: &MirrorShard) -> &'static str {
    match current_lag(shard) {
        _ if mirror.role() != MirrorRole::Mirror => "-",
        None if !shard.problem.is_empty() => "not following",
        Some(0) => "up to date",
        // On a slow link, the lag is unknown until the frame in flight has arrived.
        Some(_) | None => "catching up",
    }
}

#[derive(Debug, Serialize)]
struct ShardJson {
    shard: u32,
    tail: u64,
    origin_tail: Option<u64>,
    missing: Option<u64>,
    behind_bytes: Option<u64>,
    state: &'static str,
    behind_us: Option<u64>,
    problem: String,
    heard_us: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    diverged_at: Option<u64>,
}

fn shard_json(mirror: &Mirror, shard: &MirrorShard) -> ShardJson {
    ShardJson {
        shard: shard.index,
        tail: shard.tail,
        origin_tail: shard.origin_tail,
        missing: current_lag(shard),
        behind_bytes: shard.behind_bytes,
        state: state(mirror, shard),
        behind_us: shard.behind_us,
        problem: shard.problem.clone(),
        heard_us: shard.heard_us,
        diverged_at: shard.diverged_at,
    }
}

/// The standby consumers of a mirror, over all of its shards.
#[derive(Debug, Serialize)]
struct ConsumersJson {
    followed: u32,
    behind_us: Option<u64>,
    conflicts: BTreeSet<String>,
}

/// Returns `None` unless every shard of the mirror receives its origin's consumers.
fn followed_consumers(mirror: &Mirror) -> Option<ConsumersJson> {
    let shards: Option<Vec<_>> = mirror.shards.iter().map(|shard| shard.consumers.as_ref()).collect();
    let shards = shards?;
    Some(ConsumersJson {
        followed: shards.iter().map(|shard| shard.followed).min()?,
        behind_us: shards
            .iter()
            .try_fold(0, |max: u64, shard| Some(max.max(shard.behind_us?))),
        conflicts: shards.iter().flat_map(|shard| &shard.conflicts).cloned().collect(),
    })
}

fn print_consumers(mirror: &Mirror) -> Result<(), Failure> {
    let Some(consumers) = followed_consumers(mirror) else {
        let is_connected = mirror.shards.iter().all(|shard| shard.behind_us.is_some());
        if mirror.role() == MirrorRole::Mirror && is_connected {
            output::line("consumers: not mirrored yet")?;
        }
        return Ok(());
    };
    let lag = match consumers.behind_us {
        Some(0) => "up to date".to_owned(),
        Some(behind) => format!("at most {} behind", show_age_us(behind)),
        None => "lag unknown".to_owned(),
    };
    output::line(format!("consumers: {} followed, {lag}", consumers.followed))?;
    for name in &consumers.conflicts {
        output::line(format!(
            "conflict: consumer {name} of {} is not followed, because a local consumer has its name; to follow it, run \
             `mainstem consumer rm {} {name}` in this cluster",
            mirror.cluster, mirror.name
        ))?;
    }
    Ok(())
}

#[derive(Debug, Serialize)]
struct MirrorJson {
    stream: String,
    namespace: String,
    stream_id: String,
    role: &'static str,
    cluster: String,
    epoch: u64,
    promoting: bool,
    shards: Vec<ShardJson>,
    consumers: Option<ConsumersJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sources: Option<Vec<SourceJson>>,
}

fn mirror_json(mirror: &Mirror) -> MirrorJson {
    MirrorJson {
        stream: mirror.name.clone(),
        namespace: mirror.namespace.clone(),
        stream_id: mirror.stream_id.clone(),
        role: role_name(mirror.role()),
        cluster: mirror.cluster.clone(),
        epoch: mirror.epoch,
        promoting: mirror.promoting,
        shards: mirror.shards.iter().map(|shard| shard_json(mirror, shard)).collect(),
        consumers: followed_consumers(mirror),
        sources: None,
    }
}

/// Describes the mirror's total lag over all shards.
fn describe_lag(mirror: &Mirror) -> String {
    if mirror.role() != MirrorRole::Mirror {
        return "-".to_owned();
    }
    let messages: Option<u64> = mirror.shards.iter().map(current_lag).sum();
    let time = mirror.shards.iter().filter_map(|shard| shard.behind_us).max();
    match (messages, time) {
        (Some(0), _) => "nothing".to_owned(),
        (Some(messages), Some(time)) => format!("{} messages, {}", show_count(messages), show_age_us(time)),
        (Some(messages), None) => format!("{} messages", show_count(messages)),
        (None, _) => match mirror.shards.iter().filter_map(|shard| shard.heard_us).min() {
            Some(heard) => format!("unknown since {}", show_time_us(heard)),
            None => "unknown".to_owned(),
        },
    }
}

fn problem(mirror: &Mirror) -> &str {
    let mut problems = mirror.shards.iter().map(|shard| shard.problem.as_str());
    let defect = mirror.shards.iter().find_map(|shard| shard.completeness().defect());
    problems
        .find(|problem| !problem.is_empty())
        .or(defect)
        .unwrap_or_default()
}

fn print(mirror: &Mirror, format: FormatArg, text: impl FnOnce() -> String) -> Result<(), Failure> {
    match format.format {
        Format::Json => output::json(&mirror_json(mirror)),
        Format::Table => output::line(text()),
    }
}

#[derive(Debug, Serialize)]
struct SourceJson {
    stream: String,
    namespace: String,
    cluster: String,
    source: String,
    filter: String,
    subject: String,
    missing: Option<u64>,
    skipped: u64,
    problem: String,
}

fn source_json(source: &GatheredSource) -> SourceJson {
    let from = source.source.clone().unwrap_or_default();
    SourceJson {
        stream: source.name.clone(),
        namespace: source.namespace.clone(),
        cluster: from.cluster.clone(),
        source: from.stream.clone(),
        filter: from.filter.clone(),
        subject: from.subject.clone(),
        missing: source.missing,
        skipped: source.skipped,
        problem: source.problem.clone(),
    }
}

fn print_sources(sources: &[GatheredSource]) -> Result<(), Failure> {
    if sources.is_empty() {
        return Ok(());
    }
    let mut table = output::table(&["STREAM", "SOURCE", "BEHIND", "SKIPPED", "REASON"]);
    for source in sources {
        table.add_row([
            source.name.clone(),
            source.source.as_ref().map(ToString::to_string).unwrap_or_default(),
            match source.missing {
                Some(0) => "nothing".to_owned(),
                Some(missing) => format!("{} messages", show_count(missing)),
                None => "unknown".to_owned(),
            },
            show_count(source.skipped),
            source.problem.clone(),
        ]);
    }
    output::line(table)
}

fn list(found: &ListMirrorsResponse, format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        let mirrors = found
            .mirrors
            .iter()
            .map(|mirror| output::json_value(&mirror_json(mirror)));
        let sources = found
            .sources
            .iter()
            .map(|source| output::json_value(&source_json(source)));
        return output::json(&mirrors.chain(sources).collect::<Vec<_>>());
    }
    if !found.silent_nodes.is_empty() {
        output::status(format!("no response from {}", found.silent_nodes.join(", ")));
    }
    print_sources(&found.sources)?;
    if found.mirrors.is_empty() && !found.sources.is_empty() {
        return Ok(());
    }
    if found.mirrors.is_empty() {
        output::status("no mirrors or sources; create a mirror with `mainstem mirror create`");
        return Ok(());
    }
    let mut table = output::table(&["STREAM", "ROLE", "WRITTEN IN", "EPOCH", "BEHIND", "REASON"]);
    for mirror in &found.mirrors {
        table.add_row([
            mirror.name.clone(),
            role_name(mirror.role()).to_owned(),
            match mirror.cluster.as_str() {
                "" if mirror.role() == MirrorRole::Aside => "-".to_owned(),
                "" => "here".to_owned(),
                cluster => cluster.to_owned(),
            },
            mirror.epoch.to_string(),
            describe_lag(mirror),
            problem(mirror).to_owned(),
        ]);
    }
    output::line(table)
}

async fn find_mirror(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let found = client.mirrors(Some(stream)).await?;
    found.mirrors.into_iter().next().ok_or_else(|| no_stream(stream))
}

fn no_stream(name: &str) -> Failure {
    Failure::new(Exit::NotFound, format!("stream {name:?} was not found"))
}

fn print_aside(mirror: &Mirror) -> Result<(), Failure> {
    let (name, namespace) = (&mirror.name, &mirror.namespace);
    output::line(format!("{name}: set aside, read-only"))?;
    for shard in &mirror.shards {
        if let Some(from) = shard.diverged_at {
            let index = shard.index;
            output::line(format!(
                "shard {index} diverged at sequence {from}: mainstem sub {name} --namespace {namespace} --shard {index} \
                 --from {from}"
            ))?;
        }
    }
    Ok(())
}

fn status(found: &ListMirrorsResponse, stream: &str, format: FormatArg) -> Result<(), Failure> {
    let mirror = found.mirrors.first().ok_or_else(|| no_stream(stream))?;
    if format.format == Format::Json {
        return output::json(&MirrorJson {
            sources: Some(found.sources.iter().map(source_json).collect()),
            ..mirror_json(mirror)
        });
    }
    let written = match mirror.cluster.as_str() {
        "" if mirror.role() == MirrorRole::Aside => return print_aside(mirror),
        "" => "written here".to_owned(),
        cluster => format!("{}; {cluster} writes it", role_name(mirror.role())),
    };
    output::line(format!("{}: {written}, epoch {}", mirror.name, mirror.epoch))?;
    let mut table = output::table(&[
        "SHARD",
        "STATE",
        "TAIL",
        "ORIGIN TAIL",
        "MESSAGES BEHIND",
        "BYTES",
        "TIME",
        "REASON",
    ]);
    for shard in &mirror.shards {
        table.add_row([
            shard.index.to_string(),
            state(mirror, shard).to_owned(),
            shard.tail.to_string(),
            shard.origin_tail.map_or("-".to_owned(), |tail| tail.to_string()),
            current_lag(shard).map_or("-".to_owned(), show_count),
            shard.behind_bytes.map_or("-".to_owned(), show_size),
            shard.behind_us.map_or("-".to_owned(), show_age_us),
            shard.problem.clone(),
        ]);
    }
    output::line(table)?;
    print_consumers(mirror)?;
    print_sources(&found.sources)
}

/// Describes the messages that a forced promotion may leave behind.
fn forced_promotion_warning(mirror: &Mirror) -> String {
    let messages: Option<u64> = mirror.shards.iter().map(MirrorShard::behind).sum();
    let heard = mirror.shards.iter().filter_map(|shard| shard.heard_us).min();
    let heard = heard.map_or_else(String::new, |heard| format!(" ({})", show_time_us(heard)));
    let lacks = match messages {
        Some(0) => format!("At the last contact{heard}, the mirror was up to date"),
        Some(messages) => format!(
            "At the last contact{heard}, the mirror was {} messages behind",
            show_count(messages)
        ),
        None => "The mirror's lag is unknown".to_owned(),
    };
    format!(
        "{0} will not be contacted. {lacks}, and {0} may have accepted more messages since. Messages that were not \
         mirrored stay in {0}, which stops writing when it detects the promotion.",
        mirror.cluster
    )
}

/// Describes the effect of a forced promotion on consumers. Warns if some may not be mirrored although they decide
/// which messages the stream retains.
async fn warn_of_unchecked_consumers(client: &Client, mirror: &Mirror) -> Result<(), Failure> {
    if let Some(consumers) = followed_consumers(mirror) {
        if consumers.followed > 0 {
            output::status(format!(
                "{} will continue here. Messages whose acks were not mirrored are redelivered.",
                show_quantity(u64::from(consumers.followed), "mirrored consumer")
            ));
        }
        if consumers.conflicts.is_empty() {
            return Ok(());
        }
    }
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

/// Describes the messages that a rejoin has quarantined. The count includes messages that have since been deleted.
pub(super) fn describe_quarantine(rejoined: &RejoinMirrorResponse) -> String {
    format!(
        "{} had been published only in this cluster; {} keeps any that were not already deleted",
        show_quantity(rejoined.aside_messages, "message"),
        rejoined.aside
    )
}

async fn rejoin(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let joined = client.rejoin_mirror(stream).await?;
    if joined.discarded_messages > 0 {
        output::status(format!(
            "discarded {}",
            show_quantity(joined.discarded_messages, "unacknowledged message")
        ));
    }
    if !joined.aside.is_empty() {
        output::status(describe_quarantine(&joined));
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
                "`mainstem consumer ls {aside}` shows the old positions of the consumers ({names}). From cluster version \
                 3, {stream} receives the writer's consumers. If one is missing when {stream} has caught up, create it \
                 again at its old position, but no later than the sequences above"
            ));
        }
    }
    Ok(joined.mirror.unwrap_or_default())
}

/// Waits until every shard of the mirror lags by at most [`CAUGHT_UP_US`].
async fn wait_until_caught_up(client: &Client, stream: &str) -> Result<Mirror, Failure> {
    let mut last_report = Instant::now();
    loop {
        let mirror = find_mirror(client, stream).await?;
        let is_late = |shard: &MirrorShard| {
            shard.completeness().defect().is_some() || shard.behind_us.is_none_or(|behind| behind > CAUGHT_UP_US)
        };
        if mirror.role() != MirrorRole::Mirror || !mirror.shards.iter().any(is_late) {
            return Ok(mirror);
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            let why = problem(&mirror);
            let why = if why.is_empty() {
                String::new()
            } else {
                format!(": {why}")
            };
            output::status(format!("behind: {}{why}", describe_lag(&mirror)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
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
                ignore_standby,
                format,
            } => {
                // The server rejects the promotion of a writer.
                if force
                    && let mirror = find_mirror(&client, &stream).await?
                    && mirror.role() != MirrorRole::Writer
                {
                    output::status(forced_promotion_warning(&mirror));
                    if client
                        .get_stream(&stream)
                        .await?
                        .spec
                        .is_some_and(|spec| spec.is_mirrored())
                    {
                        output::status(format!(
                            "Mirrored durability will be lowered until {} has rejoined.",
                            mirror.cluster
                        ));
                    }
                    warn_of_unchecked_consumers(&client, &mirror).await?;
                    confirm(yes, &format!("Make this cluster the writer of {stream}?"))?;
                }
                let mirror = if ignore_standby {
                    client.promote_ignoring_standby(&stream).await?
                } else {
                    client.promote_mirror(&stream, force).await?
                };
                print(&mirror, format, || {
                    format!("{} is written here, epoch {}", mirror.name, mirror.epoch)
                })
            }
            MirrorCommand::Rejoin { stream, yes, format } => {
                let mirror = find_mirror(&client, &stream).await?;
                confirm(yes, &format!("Make {stream} a mirror of {}?", mirror.cluster))?;
                let mirror = rejoin(&client, &stream).await?;
                print(&mirror, format, || {
                    format!("{} follows {}", mirror.name, mirror.cluster)
                })
            }
            MirrorCommand::Failback { stream, yes, format } => {
                let mirror = find_mirror(&client, &stream).await?;
                confirm(
                    yes,
                    &format!(
                        "Move the writer of {stream} from {} back to this cluster?",
                        mirror.cluster
                    ),
                )?;
                if mirror.role() == MirrorRole::Fenced {
                    rejoin(&client, &stream).await?;
                }
                wait_until_caught_up(&client, &stream).await?;
                let promoted = client.promote_mirror(&stream, false).await;
                let mirror = promoted.map_err(|error| {
                    let done = format!("{stream} now mirrors {}, but was not promoted", mirror.cluster);
                    Failure::from(error).context(done)
                })?;
                print(&mirror, format, || {
                    format!("{} is written here, epoch {}", mirror.name, mirror.epoch)
                })
            }
            MirrorCommand::Detach { stream, yes, format } => {
                let mirror = find_mirror(&client, &stream).await?;
                crate::region::durability::warn_of_standbys([&mirror]);
                let question = format!(
                    "Stop mirroring {stream} from {} and make it an independent stream?",
                    mirror.cluster
                );
                confirm(yes, &question)?;
                let mirror = client.detach_mirror(&stream).await?;
                print(&mirror, format, || {
                    format!("{} is now an independent stream", mirror.name)
                })
            }
        }
    }
}
