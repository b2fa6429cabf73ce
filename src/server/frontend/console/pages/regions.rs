//! The links to other clusters, and the progress of mirrors and sources.

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::layout::{Page, Section};
use super::super::view::list::paginate;
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, format};
use super::streams;
use crate::machine::meta::StreamSelector;
use crate::service::{ClusterOverview, Overview, StreamOverview};
use crate::wire::internal::{CopyRole, PolicyFailureCause};
use crate::wire::v1::{self, LinkState};

const UNKNOWN: &str = "unknown";

pub async fn show(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let cluster = overview.cluster()?;
    let mut copies = overview.streams();
    copies.retain(|stream| origin_of(stream).is_some() || !stream.view.spec.sources.is_empty());
    let (listed, pager) = paginate(call, &copies)?;
    let body = html! {
        h1 #title { "Regions" }
        @if cluster.remotes.is_empty() {
            section.card #no-links {
                (ui::empty(
                    Icon::REGIONS,
                    "No linked clusters",
                    "Link this cluster to another one to mirror streams and to fail over between regions.",
                    Some("mainstem gateway add NAME --url HOST:PORT"),
                ))
            }
        } @else {
            (map(call, &overview, cluster, &copies))
        }
        @if !cluster.policies.is_empty() { (policies(&overview, cluster, &copies)) }
        (standbys(&overview, cluster))
        (replication(&overview, listed))
        (pager)
        @if !cluster.remotes.is_empty() { (links(cluster, overview.time_us())) }
    };
    Page::new(Section::Regions, "Regions", body).live(&overview).reply()
}

/// Returns the cluster that a stream mirrors.
fn origin_of(stream: &StreamOverview) -> Option<&str> {
    let copy = stream.view.copy.as_ref();
    copy.filter(|copy| copy.role() == CopyRole::Mirror)
        .map(|copy| copy.cluster.as_str())
}

/// The lag of a mirror, or of several mirrors together.
#[derive(Default)]
struct Lag<'a> {
    messages: u64,
    /// The largest lag of any shard.
    time_us: u64,
    /// The lag of some shards is unknown.
    is_partial: bool,
    problem: Option<&'a str>,
}

impl<'a> Lag<'a> {
    fn of(overview: &Overview, mirrors: impl IntoIterator<Item = &'a StreamOverview>) -> Self {
        let mut lag = Self::default();
        for stream in mirrors {
            let shards = overview
                .replication(stream)
                .map_or(&[][..], |progress| &progress.mirror);
            lag.is_partial |= shards.len() < stream.shards.len();
            for shard in shards {
                lag.messages += shard.behind().unwrap_or(0);
                lag.time_us = lag.time_us.max(shard.behind_us.unwrap_or(0));
                lag.is_partial |= shard.behind_us.is_none();
                lag.problem = lag
                    .problem
                    .or((!shard.problem.is_empty()).then_some(shard.problem.as_str()));
            }
        }
        lag
    }

    /// A stalled mirror does not know how far its origin has advanced.
    fn format(&self, value: u64, format: fn(u64) -> String) -> String {
        match value {
            _ if !self.is_partial && self.problem.is_none() => format(value),
            0 => UNKNOWN.to_owned(),
            _ => format!("≥ {}", format(value)),
        }
    }
}

fn link_state(state: LinkState) -> (Tone, &'static str) {
    match state {
        LinkState::Up => (Tone::Good, "Connected"),
        LinkState::Down => (Tone::Bad, "Unreachable"),
        LinkState::Refused => (Tone::Bad, "Rejected"),
        LinkState::Paused => (Tone::Warn, "Paused"),
        LinkState::NotCalled => (Tone::Neutral, "Inbound only"),
        LinkState::Unspecified => (Tone::Neutral, "Unknown"),
    }
}

/// Combines the states of a link on all nodes.
fn remote_state(status: &v1::RemoteStatus) -> (Tone, &'static str) {
    match status.links.iter().find(|link| link.state() != LinkState::Up) {
        Some(_) if status.links.iter().any(|link| link.state() == LinkState::Up) => (Tone::Warn, "Partly connected"),
        Some(link) => link_state(link.state()),
        None if status.links.is_empty() => link_state(LinkState::Unspecified),
        None => link_state(LinkState::Up),
    }
}

/// Draws this cluster, with a line to each linked cluster.
fn map(call: &Call, overview: &Overview, cluster: &ClusterOverview, copies: &[&StreamOverview]) -> Html {
    // Each linked cluster has a row that is 100 units high.
    let height = 100 * cluster.remotes.len();
    let live = cluster.nodes.iter().filter(|node| node.live).count();
    let tone = if live == cluster.nodes.len() {
        Tone::Good
    } else {
        Tone::Warn
    };
    html! {
        section.card.map #map aria-label="Map of linked clusters" {
            div.region.own {
                h2 { (Icon::REGIONS) (call.label.cluster) }
                p.muted { "This cluster" }
                (ui::status(tone, format!("{live} of {}", format::plural(cluster.nodes.len() as u64, "node"))))
            }
            div.lines {
                svg viewBox={ "0 0 100 " (height) } preserveAspectRatio="none" aria-hidden="true" {
                    @for (row, status) in cluster.remotes.iter().enumerate() {
                        @let (from, to) = (height / 2, 100 * row + 50);
                        path class=(remote_state(status).0.class())
                            d=(format!("M0 {from}C50 {from} 50 {to} 100 {to}")) {}
                    }
                }
            }
            div.remotes { @for status in &cluster.remotes { (remote(overview, cluster, status, copies)) } }
        }
    }
}

fn remote(
    overview: &Overview,
    cluster: &ClusterOverview,
    status: &v1::RemoteStatus,
    copies: &[&StreamOverview],
) -> Html {
    let name = status.remote.as_ref().map_or("", |remote| &remote.name);
    let (tone, state) = remote_state(status);
    let connected = status.links.iter().filter(|link| link.state() == LinkState::Up);
    let round_trip = connected.map(|link| link.round_trip_us).max();
    let mirrors: Vec<_> = copies
        .iter()
        .copied()
        .filter(|stream| origin_of(stream) == Some(name))
        .collect();
    let lag = Lag::of(overview, mirrors.iter().copied());
    let link = cluster.links.iter().find(|link| link.cluster == name);
    let there = link
        .and_then(|link| link.protection.as_ref())
        .map_or(0, |summary| summary.mirrors);
    html! {
        div.region data-key=(name) {
            header { h2 { (Icon::REGIONS) (name) } (ui::status(tone, state)) }
            dl {
                div { dt { "Round trip" } dd { (format::optional(round_trip, format::duration)) } }
                div {
                    dt { "Mirrors" }
                    dd { (mirrors.len()) @if there > 0 { " here, " (there) " there" } }
                }
                div {
                    dt { "Mirror lag" }
                    dd {
                        @if mirrors.is_empty() { (format::NONE) }
                        @else if lag.problem.is_some() { (ui::status(Tone::Bad, "Stalled")) }
                        @else { (lag.format(lag.time_us, format::duration)) }
                    }
                }
            }
        }
    }
}

/// Maximum number of unprotected streams that are listed for one policy.
const LISTED_FAILURES_MAX: usize = 5;

fn policies(overview: &Overview, cluster: &ClusterOverview, copies: &[&StreamOverview]) -> Html {
    let head = html! { th { "Cluster" } th { "Streams" } th { "State" } th.number { "Mirrors" } th.number { "Lag" } };
    let rows = html! { @for policy in &cluster.policies { (policy_row(overview, cluster, policy, copies)) } };
    ui::card("policies", "Region policies", html! {}, ui::table(head, rows))
}

fn policy_row(
    overview: &Overview,
    cluster: &ClusterOverview,
    policy: &v1::RegionPolicy,
    copies: &[&StreamOverview],
) -> Html {
    let selector = StreamSelector::of(policy);
    let mut mirrors = copies.to_vec();
    mirrors.retain(|stream| {
        let spec = &stream.view.spec;
        origin_of(stream) == Some(policy.cluster.as_str()) && selector.matches(&spec.namespace, &spec.name)
    });
    let lag = Lag::of(overview, mirrors.iter().copied());
    let failures = cluster.policy_failures.iter();
    let failures: Vec<_> = failures
        .filter(|failure| failure.cluster == policy.cluster && failure.cause() == PolicyFailureCause::Policy)
        .collect();
    html! {
        tr data-key=(policy.cluster) {
            td.nowrap { strong { (policy.cluster) } }
            td.mono {
                (policy.patterns.join(" "))
                @if !policy.exclusions.is_empty() { small { "except " (policy.exclusions.join(" ")) } }
            }
            td {
                @if lag.problem.is_some() { (ui::status(Tone::Bad, "Stalled")) }
                @else if failures.is_empty() { (ui::status(Tone::Good, "Active")) }
                @else { (ui::status(Tone::Warn, "Incomplete")) }
                @for failure in failures.iter().take(LISTED_FAILURES_MAX) {
                    small {
                        @if !failure.name.is_empty() { (failure.namespace) "/" (failure.name) ": " }
                        (ui::text(&failure.reason))
                    }
                }
                @if failures.len() > LISTED_FAILURES_MAX {
                    small { (ui::text("`mainstem region status` lists all unprotected streams")) }
                }
            }
            td.number { (mirrors.len()) }
            td.number {
                @if mirrors.is_empty() { (format::NONE) } @else { (lag.format(lag.time_us, format::duration)) }
            }
        }
    }
}

/// Renders the linked clusters that protect this cluster, or from which streams have failed over.
fn standbys(overview: &Overview, cluster: &ClusterOverview) -> Html {
    let streams = overview.streams();
    let mut rows = Vec::new();
    for link in &cluster.links {
        let summary = link.protection.clone().unwrap_or_default();
        let views = streams.iter().map(|stream| &stream.view);
        let held = views
            .filter(|view| link.holds(view.failover_id, view.copy.as_ref()))
            .count();
        if summary.policy.is_none() && held == 0 {
            continue;
        }
        let has_gap = cluster
            .policy_failures
            .iter()
            .any(|failure| failure.cluster == link.cluster && failure.cause() == PolicyFailureCause::LocalFailover);
        rows.push(html! {
            tr data-key=(link.cluster) {
                td.nowrap { strong { (link.cluster) } }
                td.mono {
                    @if let Some(policy) = &summary.policy {
                        (policy.patterns.join(" "))
                        @if !policy.exclusions.is_empty() { small { "except " (policy.exclusions.join(" ")) } }
                    } @else { (format::NONE) }
                }
                td {
                    @if held > 0 { (format::plural(held as u64, "stream")) " from " (link.cluster) }
                    @else if summary.failover_scopes.is_empty() { (format::NONE) }
                    @else { "To " (link.cluster) }
                    @if has_gap { small { (ui::status(Tone::Warn, "Not fully protected")) } }
                }
                td.number { (summary.mirrors) }
            }
        });
    }
    if rows.is_empty() {
        return html! {};
    }
    let head = html! { th { "Standby" } th { "Policy" } th { "Failover" } th.number { "Mirrors there" } };
    let rows = html! { @for row in rows { (row) } };
    ui::card(
        "standbys",
        "Protection of this cluster",
        html! {},
        ui::table(head, rows),
    )
}

fn links(cluster: &ClusterOverview, now_us: u64) -> Html {
    let head = html! {
        th { "Cluster" } th { "Node" } th { "State" } th.wide { "Address" } th.number {
            "Round trip"
        } th.wide { "Since" }
    };
    let rows = html! {
        @for status in &cluster.remotes {
            @let name = status.remote.as_ref().map_or("", |remote| &remote.name);
            @for link in &status.links {
                @let (tone, state) = link_state(link.state());
                tr data-key={ (name) " " (link.node) } {
                    td.nowrap { strong { (name) } }
                    td { (link.node) }
                    td { (ui::status(tone, state)) @if tone == Tone::Bad { small { (link.reason) } } }
                    td.wide.mono { (link.address) }
                    td.number {
                        @if link.state() == LinkState::Up {
                            (format::duration(link.round_trip_us))
                        } @else { (format::NONE) }
                    }
                    td.wide { @if link.since_us > 0 { (format::ago(link.since_us, now_us)) } }
                }
            }
        }
    };
    ui::card("links", "Links", html! {}, ui::table(head, rows))
}

/// Renders the progress of the mirrors and sources among `listed`, or nothing if there are none.
pub fn replication(overview: &Overview, listed: &[&StreamOverview]) -> Html {
    let row = |stream: &StreamOverview, from: String, problem: Option<&str>, messages: String, time: String| {
        html! {
            tr data-key={ (stream.view.id) (from) } {
                td {
                    a.name href=(streams::url(stream)) {
                        (streams::qualified(stream, &stream.view.spec.name))
                    } small { (from) }
                }
                td {
                    @if let Some(problem) = problem { (ui::status(Tone::Bad, "Stalled")) small { (ui::text(problem)) } }
                    @else if messages == UNKNOWN { (ui::status(Tone::Neutral, "Starting")) }
                    @else { (ui::status(Tone::Good, "Following")) }
                }
                td.number.wide { (messages) }
                td.number { (time) }
                td.number.wide { (streams::trend(overview, &stream.publish_rate)) }
            }
        }
    };
    let mut rows = Vec::new();
    for stream in listed.iter().copied() {
        let Some(progress) = overview.replication(stream) else {
            continue;
        };
        if let Some(origin) = origin_of(stream) {
            let lag = Lag::of(overview, [stream]);
            let (messages, time) = (
                lag.format(lag.messages, format::count),
                lag.format(lag.time_us, format::duration),
            );
            rows.push(row(stream, format!("mirror of {origin}"), lag.problem, messages, time));
        }
        for source in &progress.sources {
            let from = format!("source {}", source.source.clone().unwrap_or_default());
            let problem = (!source.problem.is_empty()).then_some(source.problem.as_str());
            let missing = source.missing.map_or_else(|| UNKNOWN.to_owned(), format::count);
            rows.push(row(stream, from, problem, missing, format::NONE.to_owned()));
        }
    }
    if rows.is_empty() {
        return html! {};
    }
    let head = html! {
        th { "Stream" } th { "State" } th.number.wide {
            "Messages behind"
        } th.number { "Lag" } th.number.wide { "Rate" }
    };
    let rows = html! { @for row in rows { (row) } };
    ui::card("replication", "Mirrors and sources", html! {}, ui::table(head, rows))
}
