//! The start page: health, totals, traffic and nodes.

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::chart::{self, Unit};
use super::super::view::layout::{Page, Section};
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, format};
use super::consumers::Listed;
use super::{consumers, nodes, streams};
use crate::service::{Availability, ClusterOverview, Overview, Permission, Series, StreamOverview};
use crate::wire::v1::{self, ProblemKind};

/// Number of problems with the same next step that are shown without expanding the list.
const PROBLEMS_SHOWN: usize = 2;
/// Number of rows in the lists of streams, consumers and nodes.
const STREAMS_SHOWN: usize = 6;
const NODES_SHOWN: usize = 7;
/// Streams are ranked by this many samples, so that their order does not change with every update.
const RANKING_SAMPLES: usize = 30;

pub async fn show(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let may_observe = call.context.allows(Permission::OBSERVE_CLUSTER);
    let cluster = may_observe.then(|| overview.cluster()).transpose()?;
    let streams = overview.streams();
    let mut consumers = consumers::of_streams(&overview, &streams);
    let published = Series::sum(streams.iter().map(|stream| &stream.publish_rate));
    let acknowledged = Series::sum(consumers.iter().map(|(_, consumer)| &consumer.ack_rate));
    let total = |of: fn(&StreamOverview) -> u64| streams.iter().map(|stream| of(stream)).sum::<u64>();
    let backlog = consumers::total_backlog(consumers.iter().map(|(_, consumer)| *consumer));
    let dead_letters: u64 = consumers.iter().map(|(_, consumer)| consumer.dead_letters).sum();
    let consumer_count = consumers.len() as u64;
    let mut stuck = consumers.clone();
    stuck.retain(|(_, consumer)| consumers::is_stuck(consumer, overview.time_us()));
    consumers
        .sort_by_key(|(_, consumer)| std::cmp::Reverse(consumer.backlog_history.recent_sum(RANKING_SAMPLES) as u64));
    consumers.truncate(STREAMS_SHOWN);
    let mut busiest = streams.clone();
    busiest
        .sort_by_cached_key(|stream| std::cmp::Reverse(stream.publish_rate.recent_sum(RANKING_SAMPLES).ceil() as u64));
    busiest.truncate(STREAMS_SHOWN);

    let body = html! {
        h1 #title { "Overview" }
        (access_warning(call))
        (health(cluster, &streams, &stuck))
        dl.stats #totals {
            (ui::stat(
                "Streams",
                format::count(streams.len() as u64),
                format::plural(total(|stream| stream.shards.len() as u64), "shard"),
            ))
            (ui::stat("Publish rate", chart::rate(overview.timeline(), &published), "messages per second"))
            (ui::stat(
                "Stored",
                format::bytes(total(|stream| stream.bytes)),
                format::plural(total(|stream| stream.messages), "message"),
            ))
            (ui::stat("Backlog", backlog, format::plural(consumer_count, "consumer")))
            (ui::stat("Dead letters", format::count(dead_letters), html! {
                @if dead_letters > 0 { a href="/consumers?sort=dead" { "Review" } } @else { "none to review" }
            }))
        }
        div.columns.lead #first-row {
            (ui::card("traffic", "Messages per second", html! {}, chart::chart(
                overview.timeline(),
                Unit::PerSecond,
                &[("Published", &published), ("Acknowledged", &acknowledged)],
            )))
            @if let Some(cluster) = cluster { (node_list(&overview, cluster)) }
        }
        div.columns #second-row {
            (ui::card(
                "streams",
                "Busiest streams",
                html! { a href="/streams" { "All streams" } },
                stream_list(&overview, &busiest),
            ))
            (ui::card("consumers", "Largest backlogs", html! { a href="/consumers" { "All consumers" } }, html! {
                @if consumers.is_empty() {
                    (consumers::empty("STREAM"))
                } @else {
                    (consumers::short_table(&overview, &consumers))
                }
            }))
        }
    };
    Page::new(Section::Overview, "Overview", body).live(&overview).reply()
}

fn access_warning(call: &Call) -> Html {
    let next = match call.context.mode() {
        _ if !call.console.settings.is_exposed => return html! {},
        v1::AccessMode::Closed => return html! {},
        v1::AccessMode::Watched => "Review `mainstem access report`, then run `mainstem access close --yes`.",
        v1::AccessMode::Open | v1::AccessMode::Unspecified => {
            "Run `mainstem user create NAME --role admin`, then `mainstem access watch`."
        }
    };
    html! {
        div #access-warning {
            (ui::notice(Tone::Warn, html! {
                strong { "Anyone who can reach this node can read and delete all data." } " " (ui::text(next))
            }))
        }
    }
}

fn tone_of(problem: &v1::Problem) -> Tone {
    match problem.kind() {
        // The problem is about groups without shards, which no client depends on.
        ProblemKind::NoQuorum if problem.group_id.is_none() => Tone::Warn,
        ProblemKind::Leaderless | ProblemKind::NoQuorum | ProblemKind::Damaged => Tone::Bad,
        ProblemKind::NodeSilent | ProblemKind::UnderReplicated | ProblemKind::Alarm | ProblemKind::Unspecified => {
            Tone::Warn
        }
    }
}

/// Summarises the cluster's health, or only that of the visible streams if the caller may not observe the cluster.
fn health(cluster: Option<&ClusterOverview>, streams: &[&StreamOverview], stuck: &[Listed<'_>]) -> Html {
    let shards = |availability: Availability| {
        let all = streams.iter().flat_map(|stream| &stream.shards);
        all.filter(|shard| shard.availability == availability).count() as u64
    };
    let (unavailable, under_replicated) = (shards(Availability::Unavailable), shards(Availability::UnderReplicated));
    let problems = cluster.map_or(&[][..], |cluster| &cluster.problems);
    let (tone, title) = if unavailable > 0 || problems.iter().any(|problem| tone_of(problem) == Tone::Bad) {
        (Tone::Bad, "Unhealthy")
    } else if under_replicated > 0 || !problems.is_empty() || !stuck.is_empty() {
        (Tone::Warn, "Degraded")
    } else {
        (Tone::Good, "Healthy")
    };
    let mut facts = Vec::new();
    if let Some(cluster) = cluster {
        let live = cluster.nodes.iter().filter(|node| node.live).count();
        facts.push(format!(
            "{live} of {} responding",
            format::plural(cluster.nodes.len() as u64, "node")
        ));
        if cluster.catalog.leaderless || cluster.catalog.quorum_have < cluster.catalog.quorum_need {
            facts.push("the catalog has no quorum, so streams and users cannot be changed".to_owned());
        }
    } else {
        facts.push("Only the streams that you may see are included".to_owned());
    }
    for (count, state) in [(unavailable, "unavailable"), (under_replicated, "under-replicated")] {
        if count > 0 {
            facts.push(format!("{} {state}", format::plural(count, "shard")));
        }
    }
    if !stuck.is_empty() {
        facts.push(format!("{} stuck", format::plural(stuck.len() as u64, "consumer")));
    }
    if tone == Tone::Good && !streams.is_empty() && shards(Availability::Starting) == 0 {
        facts.push("every shard has a leader and all its replicas".to_owned());
    }
    html! {
        section #health class={ "card health " (tone.class()) } {
            header { (Icon::of(tone)) h2 { (title) } p { (facts.join(" · ")) } }
            @if !problems.is_empty() { (problem_list(problems)) }
            @if !stuck.is_empty() { (stuck_list(stuck)) }
        }
    }
}

fn stuck_list(stuck: &[Listed<'_>]) -> Html {
    html! {
        ul.problems #stuck {
            li {
                @for (stream, consumer) in stuck.iter().take(STREAMS_SHOWN) {
                    (ui::status(Tone::Warn, html! {
                        span {
                            a href=(consumers::url(stream, consumer)) { (consumer.name) } " is stuck on a message of "
                            (streams::qualified(stream, &stream.view.spec.name))
                        }
                    }))
                }
                p { strong { "Next step:" } " open the consumer to see the error, and to retry or skip the message." }
            }
        }
    }
}

/// Lists the problems, with those that share a next step together. Failed nodes come first, because they usually cause
/// the other problems.
fn problem_list(problems: &[v1::Problem]) -> Html {
    let mut sorted: Vec<_> = problems.iter().collect();
    sorted.sort_by_key(|problem| (problem.node_id.is_none(), tone_of(problem) != Tone::Bad, &problem.next));
    let line = |problem: &v1::Problem| ui::status(tone_of(problem), html! { span { (ui::text(&problem.text)) } });
    html! {
        ul.problems {
            @for group in sorted.chunk_by(|one, other| one.next == other.next) {
                @let (shown, more) = group.split_at(group.len().min(PROBLEMS_SHOWN));
                li data-key=(group[0].next) {
                    @for problem in shown { (line(problem)) }
                    @if !more.is_empty() {
                        details data-key="more" {
                            summary { (format::plural(more.len() as u64, "similar problem")) }
                            @for problem in more { (line(problem)) }
                        }
                    }
                    p { strong { "Next step:" } " " (ui::text(&group[0].next)) }
                }
            }
        }
    }
}

fn node_list(overview: &Overview, cluster: &ClusterOverview) -> Html {
    let mut listed: Vec<_> = cluster.nodes.iter().collect();
    listed.sort_by(|one, other| (one.live, &one.name).cmp(&(other.live, &other.name)));
    let head = html! { th { "Node" } th { "State" } th.number { "Leaders" } th.number { "Disk used" } };
    let rows = html! {
        @for node in listed.iter().take(NODES_SHOWN) {
            tr data-key=(node.node_id) {
                td { strong { (node.name) } @if !node.zone.is_empty() { small { (node.zone) } } }
                td { (nodes::state(node, overview.time_us())) }
                td.number { (node.leaders) }
                td.number { (format::optional(node.used_bytes, format::bytes)) }
            }
        }
    };
    let link = html! { a href="/nodes" { "All nodes" } };
    ui::card("nodes", "Nodes", link, ui::table(head, rows))
}

fn stream_list(overview: &Overview, busiest: &[&StreamOverview]) -> Html {
    if busiest.is_empty() {
        return streams::empty();
    }
    let head = html! { th { "Stream" } th.number.wide { "Size" } th.number { "Publish rate" } };
    let rows = html! {
        @for stream in busiest {
            tr data-key=(stream.view.id) {
                td { (streams::link(stream)) }
                td.number.wide { (streams::total(stream, format::bytes(stream.bytes))) }
                td.number { (streams::trend(overview, &stream.publish_rate)) }
            }
        }
    };
    ui::table(head, rows)
}
