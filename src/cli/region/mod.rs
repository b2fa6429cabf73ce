//! `mainstem region`.

pub(crate) mod durability;
mod lockouts;
mod plan;
pub(crate) mod retire;
mod status;
mod switch;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use self::plan::{Mode, Selection};
use super::confirm::confirm;
use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::qualified_name;
use super::output::{self, Format, FormatArg};
use super::units;
use crate::client::Client;
use crate::client::proto::{
    GetRegionStatusRequest, ProtectRegionRequest, RegionStatus, RegionStream, RegionStreamState, UnprotectRegionRequest,
};

/// Interval at which the status is polled while a command waits.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a waiting command prints its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Protect all streams of a linked cluster, and fail them over together
///
/// A PATTERN is a name, `PREFIX*` or `*`, optionally preceded by `NAMESPACE/`. `*/*` matches all streams of all
/// namespaces. A bucket matches by its own name, or by `KV_NAME`.
///
/// Every change needs `operate`, and `status` needs `observe` on all streams.
#[derive(Debug, Args)]
pub struct RegionArgs {
    #[command(subcommand)]
    command: RegionCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum RegionCommand {
    /// Mirror all matching streams and buckets of a linked cluster, including future ones
    ///
    /// Run this in the standby cluster. Repeating the command adds patterns to the policy. Exits with 10 if a matching
    /// stream cannot be mirrored; the policy is stored in any case.
    ///
    /// The command needs `operate`, and `manage` on all streams. A link has one policy, with up to 64 patterns and
    /// exclusions. An exclusion overrides every pattern, and `*/*` does not match the audit log. A policy does not
    /// recreate the last 256 mirrors that you removed.
    Protect(ProtectArgs),
    /// Stop creating mirrors for matching streams; existing mirrors are kept
    Unprotect {
        /// Patterns to remove from the policy, or to exclude from a wider pattern
        #[arg(value_name = "PATTERN", required_unless_present = "all", conflicts_with = "all")]
        patterns: Vec<String>,
        /// Cluster whose policy to change
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        /// Remove the whole policy
        #[arg(long)]
        all: bool,
        /// Do not ask for confirmation when users would be locked out
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show the policies in both directions, the lag, and the streams that are not protected
    ///
    /// A stream is `written here`, `mirrored`, `being promoted` or `being handed over`, or has one of these states:
    ///
    /// `stalled`: The mirror receives no messages.
    ///
    /// `pending`: The policy is about to create the mirror.
    ///
    /// `taken over`: Another cluster was promoted by force. This copy accepts no publishes and expires nothing until it
    /// rejoins.
    ///
    /// `set aside`: A rejoin has preserved this diverged copy.
    ///
    /// `unprotected`: No policy matches the stream, or its mirror is missing. If the mirror was removed, run `mirror
    /// create`. If it was detached, remove that stream with `stream rm --now`. If a local stream or an older mirror has
    /// the name, remove one of the two, or exclude the name. A failed creation is retried every 5 seconds. Only a name
    /// conflict and a failed creation make `cluster health` fail.
    Status {
        /// Show only this cluster [default: all linked clusters]
        #[arg(long, value_name = "CLUSTER")]
        from: Option<String>,
        /// Also list the streams that need no attention
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Make this cluster the writer of all protected streams of a linked cluster
    ///
    /// Without patterns, moves the streams that match the policy. No message is lost unless --force is given. Exits with
    /// 10 unless every selected stream is written here, and can be repeated after an interruption.
    ///
    /// The command needs `operate`, and `manage` on each stream. It stops retrying a stream after three failed
    /// requests, or after the stream has stalled for 20 seconds.
    Failover {
        #[command(flatten)]
        switch: SwitchArgs,
        /// Promote without contacting the other cluster, when it is lost. Messages that were not yet mirrored stay there
        #[arg(long)]
        force: bool,
        /// With --force, also promote the streams whose standby is another cluster
        #[arg(long, requires = "force")]
        ignore_standby: bool,
    },
    /// Move streams back to this cluster after a failover
    ///
    /// Without patterns, reverses the last failover: moves the streams that failed over, those that were created during
    /// the failover, and any others that belong to this cluster. Each stream rejoins, catches up and is promoted. Exits
    /// with 10 unless every selected stream is written here, and can be repeated after an interruption.
    ///
    /// The command needs `operate`, and `manage` on each stream. It stops retrying a stream after three failed
    /// requests, or after the stream has stalled for 20 seconds.
    ///
    /// After failovers from eu to us and then to ap, fail back in reverse order. If us is still down, list the streams
    /// in eu with `region status --from ap --all`, and name them in `region failback --from ap NAME...`. When us
    /// returns, run `mirror rejoin` there for each of them, and then `region failback --from ap` with --except for
    /// each. Finally, run `region adopt --from us` in ap.
    Failback(SwitchArgs),
    /// Resume publishes to streams with mirrored durability while their standby is unavailable
    ///
    /// Run this in the cluster that writes the streams. Their acks then wait only for the local quorum, and health fails,
    /// until the standby has caught up and the level is restored.
    LowerDurability(durability::LowerArgs),
    /// End a failover without failing back; the streams stay in this cluster
    ///
    /// Existing mirrors are kept. The other cluster then mirrors new streams only if it has a policy.
    Adopt {
        /// Cluster from which the streams failed over
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        /// Also make its carried users local, so that their keys work without the link
        ///
        /// Each user keeps its keys, and the grants that `user info` shows. The policy's exclusions no longer apply to
        /// those grants. No user becomes an administrator or an operator. A user whose name is taken becomes
        /// CLUSTER-NAME, and must use that name with a NATS password.
        #[arg(long)]
        users: bool,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
struct ProtectArgs {
    /// Streams and buckets to mirror, such as `orders*`, or `*/*` for all namespaces
    #[arg(value_name = "PATTERN", required = true)]
    patterns: Vec<String>,
    /// Cluster to mirror from
    #[arg(long, value_name = "CLUSTER")]
    from: String,
    /// Do not mirror the streams that match this pattern; repeatable
    #[arg(long, value_name = "PATTERN")]
    except: Vec<String>,
    /// Number of replicas of new mirrors; 0 uses the origin's number [default: unchanged, initially 0]
    #[arg(long, value_name = "N")]
    replicas: Option<u32>,
    /// With `mirrored`, the acks of these streams must wait for this cluster [default: unchanged]
    ///
    /// This fails if another region's policy requires mirrored durability for some of the same names. Separate them
    /// with --except. Under such a policy, an edit cannot turn the level off, and a restored, imported or undeleted
    /// stream rejects publishes until its mirror has caught up.
    #[arg(long, value_name = "MODE")]
    durability: Option<durability::Level>,
    /// Maximum time to wait until the mirrors exist
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = units::duration)]
    wait: Duration,
    /// List the streams that match, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Args)]
struct SwitchArgs {
    /// Move the streams and buckets that match these patterns, creating mirrors where necessary
    #[arg(value_name = "PATTERN")]
    patterns: Vec<String>,
    /// Cluster that currently writes the streams
    #[arg(long, value_name = "CLUSTER")]
    from: String,
    /// Do not move the streams that match this pattern; repeatable
    #[arg(long, value_name = "PATTERN")]
    except: Vec<String>,
    /// Maximum number of streams to promote concurrently [default: 24, or 64 in a forced failover]
    ///
    /// A higher number can finish sooner, but lengthens the publishers' pauses.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=512))]
    parallel: Option<u16>,
    /// Maximum time to wait for mirrors to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = units::duration)]
    wait: Duration,
    /// Show the plan and what may be lost, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
}

/// Prefixes each pattern that has no namespace with the current one.
fn qualify(namespace: &str, patterns: &[String]) -> Vec<String> {
    let qualified = |pattern: &String| {
        if pattern.contains('/') {
            pattern.clone()
        } else {
            format!("{namespace}/{pattern}")
        }
    };
    patterns.iter().map(qualified).collect()
}

/// Returns a stream's name, with its namespace unless that is the default one.
fn display_name(stream: &RegionStream) -> String {
    qualified_name(&stream.namespace, &stream.name)
}

/// Returns the status of the one cluster that `request` names.
async fn fetch(client: &Client, request: &GetRegionStatusRequest) -> Result<RegionStatus, Failure> {
    let region = client.region_status(request.clone()).await?.regions.pop();
    region.ok_or_else(|| Failure::new(Exit::NotFound, format!("there is no link to {:?}", request.cluster)))
}

async fn protect(client: &Client, namespace: &str, args: ProtectArgs) -> Result<(), Failure> {
    let query = GetRegionStatusRequest {
        cluster: args.from.clone(),
        patterns: qualify(namespace, &args.patterns),
        exclusions: qualify(namespace, &args.except),
        offline: false,
    };
    if args.dry_run {
        status::print(&[fetch(client, &query).await?], &[], true, args.format)?;
        output::status("dry run: nothing was changed");
        return Ok(());
    }
    let request = ProtectRegionRequest {
        cluster: args.from.clone(),
        patterns: query.patterns.clone(),
        exclusions: query.exclusions.clone(),
        replicas: args.replicas,
        mirrored: args.durability.map(|level| level == durability::Level::Mirrored),
        ..ProtectRegionRequest::default()
    };
    let is_mirrored = request.mirrored == Some(true);
    client.protect_region(request).await?;
    // A stream is not protected until the writer's acks wait for this cluster.
    let unraised = |region: &RegionStatus| {
        let mirrors = region.streams.iter().filter(|stream| {
            let has_copy = !matches!(
                stream.state(),
                RegionStreamState::Pending | RegionStreamState::Unprotected
            );
            is_mirrored && has_copy && stream.written_there
        });
        mirrors.filter(|stream| !stream.has_acknowledged).count() as u64
    };
    let (started, mut last_report) = (Instant::now(), Instant::now());
    let mut is_enforced = !is_mirrored;
    let region = loop {
        let mut region = fetch(client, &query).await.map_err(|failure| {
            let mut failure = failure.context("cannot check the mirrors");
            failure.outcome = "the policy was stored".into();
            failure
        })?;
        region.streams.retain(|stream| stream.in_policy);
        let pending = status::count(&region, RegionStreamState::Pending) + unraised(&region);
        // Only a later listing has all streams that were created without the level.
        let is_done = is_enforced && pending == 0;
        is_enforced |= region.enforces_durability == Some(true);
        if is_done || !region.problem.is_empty() || started.elapsed() >= args.wait {
            break region;
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            output::status(match pending {
                0 => format!("waiting for {} to enforce the policy", args.from),
                _ => format!("waiting for {}", units::show_quantity(pending, "mirror")),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    status::print(std::slice::from_ref(&region), &[], false, args.format)?;
    let missing =
        status::count(&region, RegionStreamState::Pending) + status::count(&region, RegionStreamState::Unprotected);
    let incomplete = if !region.problem.is_empty() {
        format!("the streams of {} cannot be listed", args.from)
    } else if missing > 0 {
        format!(
            "no mirror exists for {}",
            units::show_quantity(missing, "matching stream")
        )
    } else if unraised(&region) > 0 {
        format!(
            "the acks of {} do not wait for this cluster yet, which needs a current mirror and the right `take-over` in {}",
            units::show_quantity(unraised(&region), "stream"),
            args.from
        )
    } else if !is_enforced {
        format!(
            "{} does not enforce all of it. That needs the right `take-over` there, and no other region may \
             require the level for the same streams",
            args.from
        )
    } else {
        return Ok(());
    };
    Err(
        Failure::new(Exit::Unhealthy, format!("the policy was stored, but {incomplete}"))
            .hint("the cluster keeps trying; `mainstem region status` shows the current state"),
    )
}

impl RegionArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        let namespace = self.connect.namespace(globals)?;
        let (args, mode, ignore_standby) = match self.command {
            RegionCommand::Protect(args) => return protect(&client, &namespace, args).await,
            RegionCommand::LowerDurability(args) => return args.run(&client, &namespace).await,
            RegionCommand::Unprotect {
                patterns,
                from,
                all,
                yes,
                format,
            } => {
                let request = UnprotectRegionRequest {
                    cluster: from.clone(),
                    patterns: qualify(&namespace, &patterns),
                    all,
                    ..UnprotectRegionRequest::default()
                };
                let is_lost =
                    |grant: &_| all || request.patterns.iter().any(|pattern| retire::overlaps(grant, pattern));
                retire::confirm_lockouts(&client, &from, is_lost, &format!("Narrow the policy for {from}?"), yes)
                    .await?;
                let policy = client.unprotect_region(request).await?;
                return match format.format {
                    Format::Json => output::json(&policy.as_ref().map(status::policy_json)),
                    Format::Table => output::line(format!(
                        "{from}: {}; existing mirrors are kept",
                        status::describe_policy(policy.as_ref())
                    )),
                };
            }
            RegionCommand::Status { from, all, format } => {
                let request = GetRegionStatusRequest {
                    cluster: from.unwrap_or_default(),
                    ..GetRegionStatusRequest::default()
                };
                let response = client.region_status(request).await?;
                if !response.silent_nodes.is_empty() {
                    output::status(format!("no response from {}", response.silent_nodes.join(", ")));
                }
                let requests = response.regions.iter().map(|region| client.protection(&region.cluster));
                let protections = futures_util::future::try_join_all(requests).await?;
                status::print(&response.regions, &protections, all, format)?;
                if format.format == Format::Json {
                    return Ok(());
                }
                let remote = response.regions.iter().flat_map(|region| &region.streams);
                let local = protections.iter().flat_map(|protection| &protection.streams);
                let mut namespaces = BTreeSet::from([&namespace]);
                namespaces.extend(remote.map(|stream| &stream.namespace));
                namespaces.extend(local.map(|stream| &stream.namespace));
                for namespace in namespaces {
                    status::print_set_aside(&self.connect.client_in(globals, namespace)?).await?;
                }
                return Ok(());
            }
            RegionCommand::Adopt { from, users, yes } => {
                let kept = if users { "streams and users" } else { "streams" };
                confirm(
                    yes,
                    &format!("End the failover from {from}, and keep its {kept} in this cluster?"),
                )?;
                if users {
                    retire::adopt_users(&client, &from).await?;
                }
                client.end_failover(&from).await?;
                output::status(format!(
                    "adopted all streams that failed over from {from}; to protect new streams, run \
                     `mainstem region protect` in {from}"
                ));
                return Ok(());
            }
            RegionCommand::Failover {
                switch,
                force,
                ignore_standby,
            } => (switch, if force { Mode::Forced } else { Mode::Planned }, ignore_standby),
            RegionCommand::Failback(switch) => (switch, Mode::Failback, false),
        };
        let selection = Selection {
            ignore_standby,
            mode,
            query: GetRegionStatusRequest {
                cluster: args.from.clone(),
                patterns: qualify(&namespace, &args.patterns),
                exclusions: qualify(&namespace, &args.except),
                offline: mode == Mode::Forced,
            },
        };
        let client_in = |namespace: &str| self.connect.client_in(globals, namespace);
        switch::run(&client, &client_in, &selection, &args).await
    }
}
