//! `mainstem gateway`.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;

use super::connect::{Connect, Globals};
use super::failure::{Exit, Failure};
use super::output::{self, Format, FormatArg};
use super::scheduled::now_us;
use super::units::{show_age_us, show_latency_us};
use crate::client::Client;
use crate::client::proto::{
    Action, GatewayLink, Grant, LinkPolicy, LinkState, ListRemotesResponse, RefusedCaller, Remote, RemoteRight,
    RemoteStatus, Sharing,
};
use crate::region::retire::confirm_lockouts;

/// Maximum time that `add`, `pause` and `resume` wait for the link to change state.
const LINK_STATE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Manage links to other clusters
#[derive(Debug, Args)]
pub struct GatewayArgs {
    #[command(subcommand)]
    command: GatewayCommand,
    #[command(flatten)]
    connect: Connect,
}

/// A right that this cluster grants to a linked cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Right {
    /// Read messages, and list and describe streams
    Read,
    /// Publish messages
    Publish,
    /// Change streams, nodes and settings
    Admin,
    /// Mirror streams
    Mirror,
    /// Promote a mirror, which stops writes to the stream in this cluster
    TakeOver,
    /// Exchange core NATS messages on all subjects; both clusters must allow it
    Messages,
    /// No rights
    None,
}

impl Right {
    fn to_proto(self) -> Option<RemoteRight> {
        match self {
            Right::Read => Some(RemoteRight::Read),
            Right::Publish => Some(RemoteRight::Publish),
            Right::Admin => Some(RemoteRight::Admin),
            Right::Mirror => Some(RemoteRight::Mirror),
            Right::TakeOver => Some(RemoteRight::TakeOver),
            Right::Messages => Some(RemoteRight::Messages),
            Right::None => None,
        }
    }
}

/// An option that two linked clusters can agree on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Share {
    /// A stream or bucket name refers to the same stream in both clusters
    Names,
    /// Region policies carry the users of the streams that they protect
    Users,
    /// Share nothing
    None,
}

#[derive(Debug, Subcommand)]
enum GatewayCommand {
    /// Create or update a link. The other cluster must also link to this one
    Add {
        /// Name of the other cluster, as configured on its nodes
        name: String,
        /// Gateway addresses of the other cluster, separated by commas; one is enough. Without any, the link is inbound
        /// only
        #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
        url: Option<Vec<String>>,
        /// Rights that the other cluster has here, separated by commas [default: none for a new link, otherwise
        /// unchanged]
        ///
        /// `read` also allows the use of existing consumers, so the other cluster's acks can delete the jobs of a work
        /// queue. With `take-over`, this cluster also stops writing a stream if the other one reports a third cluster
        /// as the writer.
        ///
        /// With `--share names`, `read` also allows creating, editing and deleting consumers and listing dead letters,
        /// and `publish` allows purging one key or object. With `--share users`, `take-over` allows everything that the
        /// grant `manage` permits on an existing stream.
        #[arg(long, value_enum, value_name = "RIGHT", value_delimiter = ',')]
        allow: Option<Vec<Right>>,
        /// Sharing options of the link, separated by commas; both clusters must set an option [default: none
        /// for a new link, otherwise unchanged]
        #[arg(long, value_enum, value_name = "OPTION", value_delimiter = ',')]
        share: Option<Vec<Share>>,
        /// Accept a new cluster id, after the other cluster was rebuilt
        #[arg(long)]
        renew: bool,
        /// Do not ask for confirmation when users would be locked out
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove a link
    #[command(visible_alias = "remove")]
    Rm {
        /// Name of the other cluster
        name: String,
        /// Do not ask for confirmation when users would be locked out
        #[arg(long, short)]
        yes: bool,
    },
    /// List linked clusters
    ///
    /// A link has one of these states:
    ///
    /// `up`: The link is connected.
    ///
    /// `down`: The other cluster is unreachable. The node retries at least every 5 seconds.
    ///
    /// `refused`: One side rejected the other's certificate, name or version, or has no matching link. The node retries
    /// at least once a minute.
    ///
    /// `paused`: An operator has paused the link.
    ///
    /// `not called`: The link has no address, so only the other cluster connects.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show a linked cluster and each node's connection to it
    Info {
        /// Name of the other cluster
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show every node's connections, and rejected connection attempts
    ///
    /// `mainstem gateway ls --help` explains the states.
    Report {
        #[command(flatten)]
        format: FormatArg,
    },
    /// Block traffic in both directions without removing the link
    Pause {
        /// Name of the other cluster
        name: String,
    },
    /// Resume a paused link
    Resume {
        /// Name of the other cluster
        name: String,
    },
}

fn state_name(state: LinkState) -> &'static str {
    match state {
        LinkState::Up => "up",
        LinkState::Down => "down",
        LinkState::Refused => "refused",
        LinkState::Paused => "paused",
        LinkState::NotCalled => "not called",
        LinkState::Unspecified => "unknown",
    }
}

/// Picks one node's connection to summarize the link to another cluster. Prefers a connection that is up, then one that
/// has a failure reason.
fn representative_link(status: &RemoteStatus) -> Option<&GatewayLink> {
    let rank = |link: &&GatewayLink| match link.state() {
        LinkState::Up => 0,
        LinkState::Refused => 1,
        LinkState::Down => 2,
        LinkState::Paused | LinkState::NotCalled | LinkState::Unspecified => 3,
    };
    status.links.iter().min_by_key(rank)
}

/// Returns whether a link lets its carried users perform an action on streams.
fn allows(remote: &Remote, action: Action) -> bool {
    remote.rights().any(|right| match action {
        Action::Publish => right == RemoteRight::Publish,
        Action::Read | Action::Consume | Action::Observe => matches!(right, RemoteRight::Read | RemoteRight::Mirror),
        Action::Manage | Action::Operate | Action::Backup | Action::Unspecified => {
            matches!(right, RemoteRight::TakeOver | RemoteRight::Admin)
        }
    })
}

fn remote_of(status: &RemoteStatus) -> Remote {
    status.remote.clone().unwrap_or_default()
}

fn rights(remote: &Remote) -> String {
    match remote.rights.as_slice() {
        [] => "nothing".to_owned(),
        _ => remote.rights().map(RemoteRight::word).collect::<Vec<_>>().join(", "),
    }
}

/// Returns the names of the sharing options that this cluster has set on a link.
fn shared(policies: &[LinkPolicy], cluster: &str) -> Vec<&'static str> {
    let link = policies.iter().find(|link| link.cluster == cluster);
    let sharing = link.and_then(|link| link.sharing).unwrap_or_default();
    let options = [sharing.names.then_some("names"), sharing.users.then_some("users")];
    options.into_iter().flatten().collect()
}

fn describe_sharing(policies: &[LinkPolicy], cluster: &str) -> String {
    match shared(policies, cluster).as_slice() {
        [] => "nothing".to_owned(),
        options => options.join(", "),
    }
}

#[derive(Debug, Serialize)]
struct LinkJson {
    node: String,
    state: &'static str,
    reason: String,
    address: String,
    round_trip_us: u64,
    since_us: u64,
    connects: u64,
    calls: u64,
    open_calls: u32,
    remote_nodes: u32,
}

fn link_json(link: &GatewayLink) -> LinkJson {
    LinkJson {
        node: link.node.clone(),
        state: state_name(link.state()),
        reason: link.reason.clone(),
        address: link.address.clone(),
        round_trip_us: link.round_trip_us,
        since_us: link.since_us,
        connects: link.connects,
        calls: link.calls,
        open_calls: link.open_calls,
        remote_nodes: link.remote_nodes,
    }
}

#[derive(Debug, Serialize)]
struct StatusJson {
    name: String,
    cluster_id: String,
    addresses: Vec<String>,
    paused: bool,
    allow: Vec<String>,
    share: Vec<&'static str>,
    state: &'static str,
    links: Vec<LinkJson>,
}

fn status_json(status: &RemoteStatus, policies: &[LinkPolicy]) -> StatusJson {
    let remote = remote_of(status);
    StatusJson {
        name: remote.name.clone(),
        cluster_id: remote.cluster_id.clone(),
        addresses: remote.addresses.clone(),
        paused: remote.paused,
        allow: remote.rights().map(RemoteRight::word).collect(),
        share: shared(policies, &remote.name),
        state: representative_link(status).map_or("unknown", |link| state_name(link.state())),
        links: status.links.iter().map(link_json).collect(),
    }
}

#[derive(Debug, Serialize)]
struct RejectedJson {
    cluster: String,
    reason: String,
    time_us: u64,
    node: String,
}

fn rejected_json(caller: &RefusedCaller) -> RejectedJson {
    RejectedJson {
        cluster: caller.cluster.clone(),
        reason: caller.reason.clone(),
        time_us: caller.time_us,
        node: caller.node.clone(),
    }
}

#[derive(Debug, Serialize)]
struct ReportJson {
    cluster: String,
    cluster_id: String,
    remotes: Vec<StatusJson>,
    refused: Vec<RejectedJson>,
    silent_nodes: Vec<String>,
}

fn report_json(report: &ListRemotesResponse, policies: &[LinkPolicy]) -> ReportJson {
    ReportJson {
        cluster: report.cluster.clone(),
        cluster_id: report.cluster_id.clone(),
        remotes: report
            .remotes
            .iter()
            .map(|status| status_json(status, policies))
            .collect(),
        refused: report.refused.iter().map(rejected_json).collect(),
        silent_nodes: report.silent_nodes.clone(),
    }
}

fn round_trip(link: &GatewayLink) -> String {
    match link.state() {
        LinkState::Up => show_latency_us(link.round_trip_us),
        LinkState::Down | LinkState::Refused | LinkState::Paused | LinkState::NotCalled | LinkState::Unspecified => {
            "-".to_owned()
        }
    }
}

/// Formats the time since `time_us`, measured by the local clock.
fn ago(time_us: u64) -> String {
    show_age_us(now_us().saturating_sub(time_us))
}

fn links_table<'a>(links: impl Iterator<Item = (&'a str, &'a GatewayLink)>) -> output::Table {
    let mut table = output::table(&[
        "REMOTE", "NODE", "STATE", "TO", "RTT", "SINCE", "CONNECTS", "CALLS", "REASON",
    ]);
    for (remote, link) in links {
        table.add_row([
            remote.to_owned(),
            link.node.clone(),
            state_name(link.state()).to_owned(),
            link.address.clone(),
            round_trip(link),
            ago(link.since_us),
            link.connects.to_string(),
            link.calls.to_string(),
            link.reason.clone(),
        ]);
    }
    table
}

fn warn_of_unresponsive_nodes(report: &ListRemotesResponse) {
    if !report.silent_nodes.is_empty() {
        output::status(format!("no response from {}", report.silent_nodes.join(", ")));
    }
}

async fn find(client: &Client, name: &str) -> Result<RemoteStatus, Failure> {
    let report = client.remotes().await?;
    let mut remotes = report.remotes.into_iter();
    remotes
        .find(|status| status.remote.as_ref().is_some_and(|remote| remote.name == name))
        .ok_or_else(|| {
            let text = format!("cluster {:?} has no link to {name:?}", report.cluster);
            Failure::new(Exit::NotFound, text).hint("`mainstem gateway ls` lists the links")
        })
}

/// Waits until the link reaches a final state: paused if `paused` is set, and otherwise up, refused, or "not called"
/// (no address is configured). Returns its status at that point, or after [`LINK_STATE_TIMEOUT`].
///
/// A link that was just `renewed` reports its earlier refusal until it has reconnected, so that state is not final.
async fn await_link_state(client: &Client, name: &str, paused: bool, renewed: bool) -> Result<RemoteStatus, Failure> {
    let started = Instant::now();
    loop {
        let status = find(client, name).await?;
        let state = representative_link(&status).map_or(LinkState::Unspecified, GatewayLink::state);
        let is_final = match state {
            LinkState::Up | LinkState::NotCalled => !paused,
            LinkState::Refused => !paused && !renewed,
            LinkState::Paused => paused,
            LinkState::Down | LinkState::Unspecified => false,
        };
        if is_final || started.elapsed() >= LINK_STATE_TIMEOUT {
            return Ok(status);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn print_outcome(status: &RemoteStatus, policies: &[LinkPolicy], format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        return output::json(&status_json(status, policies));
    }
    let remote = remote_of(status);
    let text = match representative_link(status) {
        Some(link) if link.state() == LinkState::Up => format!("up, {}", round_trip(link)),
        Some(link) => format!("{}: {}", state_name(link.state()), link.reason),
        None => "no node has reported yet".to_owned(),
    };
    let mut line = format!("{}: {text}; rights here: {}", remote.name, rights(&remote));
    if !shared(policies, &remote.name).is_empty() {
        line += &format!("; shares: {}", describe_sharing(policies, &remote.name));
    }
    output::line(line)
}

impl GatewayArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            GatewayCommand::Add {
                name,
                url,
                allow,
                share,
                renew,
                yes,
                format,
            } => {
                let mut working = Vec::new();
                let mut remote = match find(&client, &name).await {
                    Ok(status) => {
                        if is_up(&status) {
                            working = remote_of(&status).addresses;
                        }
                        remote_of(&status)
                    }
                    Err(missing) if renew || !missing.is_not_found() => return Err(missing),
                    Err(_) => Remote {
                        name: name.clone(),
                        ..Remote::default()
                    },
                };
                if let Some(url) = url {
                    remote.addresses = url;
                }
                let rights = allow.map(|allow| allow.into_iter().filter_map(Right::to_proto).map(i32::from).collect());
                let before = rights.map_or_else(Vec::new, |rights| std::mem::replace(&mut remote.rights, rights));
                let ends_sharing = share.as_ref().is_some_and(|share| !share.contains(&Share::Users));
                if (ends_sharing || before.iter().any(|right| !remote.rights.contains(right)))
                    && shared(&client.link_policies().await?, &name).contains(&"users")
                {
                    let is_lost =
                        |grant: &Grant| ends_sharing || grant.actions().any(|action| !allows(&remote, action));
                    confirm_lockouts(&client, &name, is_lost, &format!("Narrow the link to {name}?"), yes).await?;
                }
                client.set_remote(remote, renew).await?;
                if let Some(share) = share {
                    set_sharing(&client, &name, &share).await?;
                }
                let status = await_link_state(&client, &name, false, renew).await?;
                print_outcome(&status, &client.link_policies().await?, format)?;
                check_new_addresses(&status, &working)
            }
            GatewayCommand::Rm { name, yes } => {
                find(&client, &name).await?;
                let mirrors = client.mirrors(None).await.unwrap_or_default().mirrors;
                crate::region::durability::warn_of_standbys(mirrors.iter().filter(|mirror| mirror.cluster == name));
                confirm_lockouts(&client, &name, |_| true, &format!("Remove the link to {name}?"), yes).await?;
                client.remove_remote(&name).await?;
                output::status(format!("removed the link to {name}"));
                Ok(())
            }
            GatewayCommand::Ls { format } => list(&client.remotes().await?, &client.link_policies().await?, format),
            GatewayCommand::Info { name, format } => {
                let status = find(&client, &name).await?;
                let policies = client.link_policies().await?;
                if format.format == Format::Json {
                    return output::json(&status_json(&status, &policies));
                }
                let remote = remote_of(&status);
                output::data(
                    output::pairs(&[
                        ("cluster", format!("{} ({})", remote.name, remote.cluster_id)),
                        ("addresses", remote.addresses.join(", ")),
                        ("rights here", rights(&remote)),
                        ("shares", describe_sharing(&policies, &name)),
                    ])
                    .as_bytes(),
                )?;
                output::line(links_table(
                    status.links.iter().map(|link| (remote.name.as_str(), link)),
                ))
            }
            GatewayCommand::Report { format } => {
                report(&client.remotes().await?, &client.link_policies().await?, format)
            }
            GatewayCommand::Pause { name } => pause(&client, &name, true).await,
            GatewayCommand::Resume { name } => pause(&client, &name, false).await,
        }
    }
}

fn is_up(status: &RemoteStatus) -> bool {
    representative_link(status).is_some_and(|link| link.state() == LinkState::Up)
}

/// Fails if new addresses have broken a link that was up with the addresses `working`.
fn check_new_addresses(status: &RemoteStatus, working: &[String]) -> Result<(), Failure> {
    let Remote { name, addresses, .. } = remote_of(status);
    if working.is_empty() || addresses.is_empty() || addresses == working || is_up(status) {
        return Ok(());
    }
    let message = format!("the link to {name} was up, but cannot connect to the new addresses");
    let mut failure = Failure::new(Exit::Unhealthy, message).hint(format!(
        "check that they have the link port (7414 by default), or restore the old ones with `mainstem gateway add \
         {name} --url {}`",
        working.join(",")
    ));
    failure.outcome = "the new addresses were stored".into();
    Err(failure)
}

async fn set_sharing(client: &Client, name: &str, share: &[Share]) -> Result<(), Failure> {
    let sharing = Sharing {
        names: share.contains(&Share::Names),
        users: share.contains(&Share::Users),
    };
    client.set_link_sharing(name, sharing).await.map_err(|error| {
        let mut failure = Failure::from(error).context("cannot apply --share");
        failure.outcome = "the link's addresses and rights were stored".into();
        failure
    })
}

async fn pause(client: &Client, name: &str, paused: bool) -> Result<(), Failure> {
    let mut remote = remote_of(&find(client, name).await?);
    remote.paused = paused;
    client.set_remote(remote, false).await?;
    print_outcome(
        &await_link_state(client, name, paused, false).await?,
        &client.link_policies().await?,
        FormatArg { format: Format::Table },
    )
}

fn list(report: &ListRemotesResponse, policies: &[LinkPolicy], format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        return output::json(&report_json(report, policies));
    }
    warn_of_unresponsive_nodes(report);
    if report.remotes.is_empty() {
        output::status(format!(
            "cluster {:?} has no links; create one with `mainstem gateway add`",
            report.cluster
        ));
        return Ok(());
    }
    let mut table = output::table(&[
        "REMOTE",
        "STATE",
        "NODES",
        "RTT",
        "RIGHTS HERE",
        "SHARES",
        "ADDRESSES",
        "REASON",
    ]);
    for status in &report.remotes {
        let remote = remote_of(status);
        let up = status.links.iter().filter(|link| link.state() == LinkState::Up).count();
        let best = representative_link(status).cloned().unwrap_or_default();
        table.add_row([
            remote.name.clone(),
            state_name(best.state()).to_owned(),
            format!("{up}/{}", status.links.len()),
            round_trip(&best),
            rights(&remote),
            describe_sharing(policies, &remote.name),
            remote.addresses.join(", "),
            best.reason,
        ]);
    }
    output::line(table)
}

fn report(report: &ListRemotesResponse, policies: &[LinkPolicy], format: FormatArg) -> Result<(), Failure> {
    if format.format == Format::Json {
        return output::json(&report_json(report, policies));
    }
    warn_of_unresponsive_nodes(report);
    let links = report.remotes.iter().flat_map(|status| {
        let name = status.remote.as_ref().map_or("", |remote| remote.name.as_str());
        status.links.iter().map(move |link| (name, link))
    });
    output::line(links_table(links))?;
    if !report.refused.is_empty() {
        let mut table = output::table(&["REJECTED", "NODE", "AGO", "REASON"]);
        for caller in &report.refused {
            table.add_row([
                caller.cluster.clone(),
                caller.node.clone(),
                ago(caller.time_us),
                caller.reason.clone(),
            ]);
        }
        output::line(table)?;
    }
    Ok(())
}
