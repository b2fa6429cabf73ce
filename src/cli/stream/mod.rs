//! `mainstem stream`.

mod edit;
pub(super) mod flags;
pub(super) mod json;
pub(super) mod losses;
pub(super) mod messages;
mod newest;
pub(crate) mod placement;
mod progress;
mod purge;
mod recreate;
pub(crate) mod remainders;
mod removal;
mod report;
mod roles;
pub(super) mod show;
pub(super) mod spec;
mod subjects;
mod successor;
pub(super) mod warnings;

use std::time::Duration;

use clap::{Args, Subcommand};

use self::json::{info_json, listed_json, stream_json};
use self::losses::Losses;
use self::roles::Roles;
use self::spec::{CreateArgs, EditArgs};
use super::access;
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::flag_names;
use super::output::{self, Format, FormatArg};
use super::scheduled::Scheduled;
use super::suggest;
use super::units::{self, show_duration_us, show_time_us};
use crate::client::Client;
use crate::client::model::micros;
use crate::client::proto::{Stream, StreamSpec, StreamState};

/// Create, inspect, edit and remove streams
#[derive(Debug, Args)]
pub struct StreamArgs {
    #[command(flatten)]
    stream: suggest::NamedStream,
    #[command(subcommand)]
    command: StreamCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum StreamCommand {
    /// Create a stream; succeeds if it exists with the same settings
    #[command(visible_alias = "add")]
    Create(Box<CreateArgs>),
    /// List streams
    #[command(visible_alias = "list")]
    Ls {
        /// List only streams whose name has this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        /// Include removed streams that `undelete` can still restore
        #[arg(long)]
        removed: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show a stream's settings and shards
    ///
    /// Scheduled messages are counted among the newest 50,000 messages or 16 MiB.
    #[command(alias = "describe")]
    Info {
        /// Stream name
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Summarize the replicas and quorum of every stream; `mainstem shard ls STREAM` shows single shards
    Report(report::ReportArgs),
    /// Change a stream's settings; omitted settings stay unchanged
    ///
    /// Lower limits remove the stored messages that exceed them, and --deny-purge and --deny-delete cannot be undone.
    /// Both cases ask for confirmation in a terminal. Without a terminal, they need --yes.
    ///
    /// After a change of --standby, the old standby stays in force until the new one has caught up. Acks then pause for
    /// about 2 seconds. To cancel the change, name the current standby. An old standby that is unavailable is replaced
    /// without being asked, so first make sure that it has not taken over. If it takes over during the change, run
    /// `mirror rejoin` in the new standby. If the writer is lost just after the change, promote the new standby with
    /// --ignore-standby.
    #[command(alias = "update")]
    Edit(Box<EditArgs>),
    /// Become the owner of a stream's sources and of its `republish` setting, which resumes the paused ones
    ///
    /// These settings use their owner's rights, and pause when the owner loses them. You need the rights to create them.
    ///
    /// A setting has no owner, and never pauses, if it was created without a credential before the cluster was closed, or
    /// before cluster version 7. In an administrator's restore, sources and `republish` keep their owners, and pause while
    /// the cluster has no such user. In any other restore, they belong to the user who restores them. A schedule keeps its
    /// owner in the header `Mainstem-Schedule-Owner`. A message with a single delivery time is always delivered.
    ///
    /// In a mirror, the owner `bob` becomes `eu/bob`, who needs the same right there after a promotion. The settings of an
    /// operator or an administrator belong to the cluster `eu/` there. Only sources and `republish` that were already paused
    /// stay paused.
    Adopt {
        /// Stream name
        name: String,
    },
    /// Stop waiting for a stream's former copies, and delete the acknowledged messages that were kept for them
    ///
    /// This applies to a restored queue and to a successor.
    Release {
        /// Stream name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Move a stream's subjects to a new stream with the same settings and consumers, but other shards
    ///
    /// With limits retention, the messages are copied first. Publishes wait during the switch, and the old stream then
    /// rejects Kafka producers. With mirrored durability, the standby's region policy must include the new name.
    ///
    /// Copies keep their append times, are about 80 bytes larger, and are not republished. If the old stream has
    /// several shards, a copy's time can be later by 1% of its age, or by one second. A message that is deleted during
    /// the copy can stay in the successor.
    ///
    /// If the command is interrupted, repeat it. It then removes the unfinished successor, and copies again. If the
    /// subjects had already moved, publishes fail until then. Also repeat it if a forced failover has lost the end of
    /// the move. In that case it keeps the successor with its new messages.
    Successor(successor::SuccessorArgs),
    /// Remove a stream; `undelete` can restore it during a grace period
    #[command(visible_alias = "delete")]
    Rm {
        /// Stream name
        name: String,
        /// Grace period during which the stream can be restored [default: 1h]
        #[arg(long, value_name = "DURATION", value_parser = units::duration)]
        grace: Option<Duration>,
        /// Remove the stream permanently, without a grace period
        #[arg(long, conflicts_with = "grace")]
        now: bool,
        /// Do not ask for confirmation
        #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
        yes: bool,
    },
    /// Restore a removed stream
    Undelete {
        /// Stream name
        name: String,
        /// Stream id, if several removed streams had this name [default: the one removed last]
        #[arg(long, value_name = "STREAM_ID")]
        id: Option<String>,
    },
    /// Remove all or some of a stream's messages
    Purge(purge::PurgeArgs),
    /// Remove a single message
    #[command(visible_alias = "rmm")]
    DeleteMessage(removal::DeleteMessageArgs),
    /// Make a stream permanently read-only: no message is added or removed
    Seal(removal::SealArgs),
    /// List a stream's subjects and their message counts
    Subjects(subjects::SubjectsArgs),
    /// Show a page of messages
    View(messages::ViewArgs),
    /// Get a message; prints its payload to standard output and its metadata to standard error
    Get(messages::GetArgs),
}

/// Returns the confirmation prompt for removing a stream.
fn removal_prompt(what: &str, grace_us: Option<u64>) -> String {
    match grace_us {
        Some(0) => format!("Remove {what} and all its messages? This cannot be undone."),
        Some(us) => format!("Remove {what}? `undelete` can restore it for {}.", show_duration_us(us)),
        None => {
            format!("Remove {what}? `undelete` can restore it for an hour.")
        }
    }
}

/// If the stream is a mirror, explains the effect of its removal, and returns the words that precede its name.
pub(crate) async fn announce_mirror(client: &Client, name: &str) -> &'static str {
    let copies = client.mirrors(Some(name)).await.unwrap_or_default().mirrors;
    let Some(mirror) = copies
        .iter()
        .find(|copy| copy.role() == crate::client::proto::MirrorRole::Mirror)
    else {
        return "";
    };
    let writer = &mirror.cluster;
    output::warning(format!(
        "cluster {writer} writes {name}; without its mirror, this cluster no longer protects it"
    ));
    crate::region::durability::warn_of_standbys([mirror]);
    "the mirror of "
}

/// Mentions a removed stream of the same name, because the user may want to restore that one instead.
async fn mention_removed(client: &Client, name: &str) {
    // The stream is created in any case, so errors are ignored.
    let all = client.list_streams_with(name, true).await.unwrap_or_default();
    let is_former =
        |s: &&Stream| s.state() == StreamState::Removed && s.spec.as_ref().is_some_and(|spec| spec.name == name);
    for former in all.iter().filter(is_former) {
        output::status(format!(
            "a removed stream with this name is kept until {}; to restore it, remove the new stream and run \
             `mainstem stream undelete {name} --id {}`",
            show_time_us(former.removed_until_us.unwrap_or_default()),
            former.stream_id
        ));
    }
}

/// Sends an update whose mask names an action instead of a setting, and shows the stream.
async fn amend(client: &Client, name: String, action: &str) -> Result<(), Failure> {
    let spec = StreamSpec {
        name,
        ..StreamSpec::default()
    };
    let stream = client.update_stream(spec, vec![action.to_owned()], None).await?;
    output::data(show::describe(&stream).as_bytes())
}

impl StreamArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        let name = self.stream.0.clone();
        suggest::for_stream(&client, name, self.run_with(client.clone(), globals).await).await
    }

    async fn run_with(self, mut client: Client, globals: &Globals) -> Result<(), Failure> {
        match self.command {
            StreamCommand::Create(args) => {
                let (spec, format) = args.spec()?;
                let duplicate = warnings::for_duplicate(&client, &spec.name).await;
                let (stream, existed) = client.create_stream(spec.clone()).await.map_err(flag_names::failure)?;
                if !existed && let Some(warning) = duplicate {
                    output::warning(warning);
                }
                warnings::about_sources(&client, &spec.sources).await;
                placement::warn_if_limited(&client, &stream).await;
                if format == Format::Json {
                    return output::json(&serde_json::json!({ "existed": existed, "stream": stream_json(&stream) }));
                }
                let name = stream.spec.as_ref().map(|s| s.name.clone()).unwrap_or_default();
                output::status(if existed && !stream.written_in.is_empty() {
                    let cluster = &stream.written_in;
                    format!("stream {name} already exists with these settings in cluster {cluster}")
                } else if existed {
                    format!("stream {name} already exists with these settings")
                } else {
                    format!("stream {name} is created")
                });
                output::data(show::describe(&stream).as_bytes())?;
                if !existed {
                    mention_removed(&client, &name).await;
                }
                Ok(())
            }
            StreamCommand::Adopt { name } => amend(&client, name, "owner").await,
            StreamCommand::Release { name, yes } => {
                let question = format!("Delete the acknowledged messages that {name} keeps for its former copies?");
                confirm(yes, &question)?;
                amend(&client, name, "awaited_copies").await
            }
            StreamCommand::Ls {
                prefix,
                removed,
                format,
            } => {
                let streams = client.list_streams_with(&prefix, removed).await?;
                let roles = Roles::fetch(&client, &streams).await;

                match format.format {
                    Format::Json => output::json(
                        &streams
                            .iter()
                            .map(|stream| listed_json(stream, &roles))
                            .collect::<Vec<_>>(),
                    ),
                    Format::Table if streams.is_empty() => {
                        let namespace = self.connect.namespace(globals)?;
                        if let Some(note) = access::hidden_streams_note(&client).await {
                            output::status(format!("no matching streams in namespace {namespace}; {note}"));
                            return Ok(());
                        }
                        output::status(match prefix.as_str() {
                            "" => {
                                format!(
                                    "no streams in namespace {namespace}; create one with `mainstem stream create NAME`"
                                )
                            }
                            _ => format!("no stream in namespace {namespace} has the prefix {prefix}"),
                        });
                        Ok(())
                    }
                    Format::Table => output::line(show::list(&streams, &roles)),
                }
            }
            StreamCommand::Info { name, format } => {
                let fetch = async |client: &Client| {
                    tokio::join!(client.get_stream(&name), client.cluster_report(Some(&name), Vec::new()))
                };
                let (mut stream, mut report) = fetch(&client).await;
                let remote = match (&stream, &report) {
                    (Err(error), _) => error.cluster(),
                    // The server has described a shared stream of which this cluster has no copy.
                    (Ok(stream), Err(error)) if error.is_not_found() => Some(stream.written_in.as_str()),
                    (Ok(_), _) => None,
                };
                if let Some(cluster) = remote.filter(|name| !name.is_empty()).map(str::to_owned) {
                    output::status(format!("{name} is in cluster {cluster}"));
                    client = client.of_cluster(&cluster)?;
                    (stream, report) = fetch(&client).await;
                }
                let stream = stream?;
                match &report {
                    Err(e) if e.is_access_denied() => output::status("the quorum state needs the grant `observe`"),
                    Err(e) => output::status(format!("cannot get the quorum state: {}", e.message)),
                    Ok(_) => {}
                }
                // Show the other fields even if the report is unavailable.
                let report = report.unwrap_or_default();
                let roles = Roles::fetch(&client, std::slice::from_ref(&stream)).await;
                let scheduled = Scheduled::find(&client, &stream).await;
                match format.format {
                    Format::Json => output::json(&info_json(&stream, &roles, &report, scheduled.as_ref())),
                    Format::Table => {
                        let mut pairs = show::pairs(&stream, &roles);
                        pairs.extend(scheduled.map(|scheduled| ("scheduled", scheduled.summary())));
                        output::data(output::pairs(&pairs).as_bytes())?;
                        output::line(show::shards(&stream, &report))
                    }
                }
            }
            StreamCommand::Report(args) => args.run(&client, &self.connect.namespace(globals)?).await,
            StreamCommand::Successor(args) => args.run(&client).await,
            StreamCommand::Edit(args) => {
                args.fixed
                    .check(&client, (&args.name, args.shards), &self.connect.flags(globals))
                    .await?;
                let edit = args.change()?;
                let losses = Losses::review(&client, &edit.spec, &edit.paths, edit.yes).await?;
                if !edit.yes
                    && let Some(omitted) = remainders::omitted(&client, &edit.spec, &edit.paths).await?
                {
                    let name = &edit.spec.name;
                    confirm(false, &format!("Stream {name} will not receive {omitted}. Continue?"))?;
                }
                if !edit.yes && placement::edit_leaves_one_replica(&client, &edit.spec, &edit.paths).await? {
                    let name = &edit.spec.name;
                    confirm(false, &format!("Stream {name} will fall to one replica. Continue?"))?;
                }
                let denial = edit.new_denial(&client).await?;
                if let Some((_, denial)) = &denial {
                    confirm(false, &format!("{denial}. This cannot be undone. Continue?"))?;
                }
                // Pin the stream's ID, because another stream may have taken the name while the prompt was open.
                let confirmed = losses.as_ref().map(|losses| &losses.counted);
                let client = match confirmed.or(denial.as_ref().map(|(stream, _)| stream)) {
                    Some(stream) => client.meaning(stream),
                    None => client,
                };
                let stream = edit.apply(&client).await.map_err(flag_names::failure)?;
                warnings::about_sources(&client, &edit.spec.sources).await;
                if edit.moves_replicas() {
                    placement::warn_if_limited(&client, &stream).await;
                }
                match edit.format {
                    Format::Json => output::json(&stream_json(&stream))?,
                    Format::Table => output::data(show::describe(&stream).as_bytes())?,
                }
                if !edit.spec.dedicated && edit.paths.iter().any(|path| path == "dedicated") {
                    output::status("shards that already have their own Raft group keep it");
                }
                if edit.moves_replicas() && !edit.no_wait {
                    progress::wait(&client, &edit.spec, edit.within).await
                } else {
                    Ok(())
                }
            }
            StreamCommand::Rm { name, grace, now, yes } => {
                let grace_us = if now { Some(0) } else { grace.map(micros) };
                // Pin the stream's ID, because another stream may take the name while the prompt is open.
                let confirmed = client.get_stream(&name).await?;
                if !yes && crate::confirm::can_ask() && confirmed.shards.iter().all(|s| s.leader_node.is_some()) {
                    let messages = confirmed.shards.iter().map(|shard| shard.messages).sum();
                    output::status(format_args!(
                        "{name} has {}.",
                        crate::units::show_quantity(messages, "message")
                    ));
                }
                removal::warn_of_protection(&confirmed);
                removal::warn_of_copies(&confirmed);
                let mirror_of = announce_mirror(&client, &name).await;
                confirm(yes, &removal_prompt(&format!("{mirror_of}stream {name}"), grace_us))?;
                let stream = client.meaning(&confirmed).delete_stream(&name, grace_us).await?;
                output::status(match stream.removed_until_us {
                    Some(until) if grace_us != Some(0) => format!(
                        "{mirror_of}stream {name} is removed; `mainstem stream undelete {name}` can restore it until {}",
                        show_time_us(until)
                    ),
                    Some(_) | None => format!("{mirror_of}stream {name} is removed"),
                });
                Ok(())
            }
            StreamCommand::Undelete { name, id } => {
                let stream = client.undelete_stream(&name, id).await?;
                output::status(format!("stream {name} is restored"));
                output::data(show::describe(&stream).as_bytes())
            }
            StreamCommand::Purge(args) => args.run(&client).await,
            StreamCommand::DeleteMessage(args) => args.run(&client).await,
            StreamCommand::Seal(args) => args.run(&client).await,
            StreamCommand::Subjects(args) => args.run(&client).await,
            StreamCommand::View(args) => args.run(&client).await,
            StreamCommand::Get(args) => args.run(&client).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[derive(Debug, clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: StreamArgs,
    }

    /// Users of Kafka and NATS try these spellings first.
    #[test]
    fn kafka_and_nats_aliases_are_accepted() {
        for line in [
            "stream create s --partitions 2 --replication-factor 3",
            "stream add s --subjects a,b --max-msgs 5 --max-msg-size 1k --dupe-window 1m",
            "stream update s --max-msgs 5",
            "stream describe s",
            "stream get s --last-for a",
            "stream purge s --subject a --seq 5 --force",
            "stream rmm s 5 -f",
            "stream add s --deny-delete --deny-purge --max-msgs-per-subject 1 --discard new-per-subject",
            "stream delete s -f",
        ] {
            let read = Line::try_parse_from(line.split(' ')).map(|line| line.args.command);
            assert!(read.is_ok(), "{line}: {read:?}");
        }
    }

    #[test]
    fn out_of_range_shards_and_replicas_are_rejected() {
        for bad in ["--replicas 0", "--replicas 8", "--shards 0", "--shards 1025"] {
            let line = format!("stream create s {bad}");
            let refused = Line::try_parse_from(line.split(' ')).expect_err(bad).to_string();
            assert!(refused.contains("is not in 1..="), "{refused}");
        }
    }
}
