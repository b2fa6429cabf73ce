//! The list of streams in all visible namespaces.

use std::cmp::Reverse;

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::layout::{Page, Section};
use super::super::view::list::{SearchText, paginate, search_form, sort_header};
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, chart, format};
use super::buckets;
use crate::service::{Availability, Overview, Series, StreamOverview};
use crate::wire::internal::CopyRole;

/// Number of subject filters that a row shows.
const SUBJECTS_SHOWN: usize = 3;

pub async fn list(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let mut streams = overview.streams();
    let has_streams = !streams.is_empty();
    let mut namespaces: Vec<_> = streams.iter().map(|stream| &stream.view.spec.namespace).collect();
    namespaces.dedup();
    let (search, namespace) = (SearchText::of(call), call.query.get("namespace"));
    let namespace_field = html! {
        @if namespaces.len() > 1 {
            select name="namespace" aria-label="Namespace" {
                option value="" { "All namespaces" }
                @for name in namespaces { option selected[name == namespace] { (name) } }
            }
        }
    };
    streams.retain(|stream| {
        let spec = &stream.view.spec;
        (namespace.is_empty() || spec.namespace == namespace)
            && search.matches(spec.subjects.iter().chain([&spec.name]))
    });
    match call.query.get("sort") {
        "state" => streams.sort_by_key(|stream| Reverse(stream.availability)),
        "messages" => streams.sort_by_key(|stream| Reverse(stream.messages)),
        "size" => streams.sort_by_key(|stream| Reverse(stream.bytes)),
        "rate" => {
            streams.sort_by_key(|stream| Reverse(stream.publish_rate.recent_sum(chart::RATE_SAMPLES).ceil() as u64))
        }
        _ => {}
    }
    let (listed, pager) = paginate(call, &streams)?;

    let head = html! {
        (sort_header(call, "", "Stream", ""))
        (sort_header(call, "wide", "State", "state"))
        th.number.wide { "Shards" }
        th.number.wide { "Replicas" }
        th.number.wide { "Consumers" }
        (sort_header(call, "number wide", "Messages", "messages"))
        (sort_header(call, "number", "Size", "size"))
        (sort_header(call, "number", "Publish rate", "rate"))
    };
    let rows = html! { @for stream in listed { (row(&overview, stream)) } };
    let body = html! {
        div.heading #title {
            h1 { "Streams " span.count { (format::count(streams.len() as u64)) } }
            a.button.primary href="/streams/new" { "Create stream" }
        }
        section.card #streams {
            @if has_streams {
                (search_form(call, "Search names and subjects", namespace_field))
                @if listed.is_empty() {
                    (ui::empty(
                        Icon::SEARCH,
                        "No matching streams",
                        "No stream has this text in its name or subjects.",
                        None,
                    ))
                } @else {
                    (ui::table(head, rows))
                    (pager)
                }
            } @else {
                (empty())
            }
        }
    };
    Page::new(Section::Streams, "Streams", body).live(&overview).reply()
}

fn row(overview: &Overview, stream: &StreamOverview) -> Html {
    let spec = &stream.view.spec;
    html! {
        tr data-key=(stream.view.id) {
            td.fill {
                (link(stream))
                small.mono.clip {
                    (spec.subjects[..spec.subjects.len().min(SUBJECTS_SHOWN)].join(", "))
                    @if spec.subjects.len() > SUBJECTS_SHOWN { ", …" }
                }
                @if stream.availability != Availability::Healthy { div.narrow { (availability(stream.availability)) } }
            }
            td.wide { (availability(stream.availability)) }
            td.number.wide { (stream.shards.len()) }
            td.number.wide { (spec.replicas) }
            td.number.wide { (overview.consumers(stream).len()) }
            td.number.wide { (total(stream, format::count(stream.messages))) }
            td.number { (total(stream, format::bytes(stream.bytes))) }
            td.number { (trend(overview, &stream.publish_rate)) }
        }
    }
}

/// Marks a total of a stream's shards as a lower bound, or as unknown, if some shards did not respond.
pub fn total(stream: &StreamOverview, formatted: String) -> String {
    if stream.states().next().is_none() {
        format::NONE.to_owned()
    } else if stream.is_partial() {
        format!("≥ {formatted}")
    } else {
        formatted
    }
}

/// Renders a rate with its sparkline.
pub fn trend(overview: &Overview, rate: &Series) -> Html {
    let timeline = overview.timeline();
    html! { span.trend { (chart::sparkline(timeline, rate)) span { (chart::rate(timeline, rate)) } } }
}

/// Returns the URL of a stream's page. Names contain no characters that need escaping in a path.
pub fn url(stream: &StreamOverview) -> String {
    format!("/streams/{}/{}", stream.view.spec.namespace, stream.view.spec.name)
}

/// Renders the namespace in front of a name, unless it is the default one.
pub fn qualified(stream: &StreamOverview, name: &str) -> Html {
    let namespace = &stream.view.spec.namespace;
    html! { @if namespace != "default" { span.namespace { (namespace) "/" } } (name) }
}

pub fn link(stream: &StreamOverview) -> Html {
    html! { a.name href=(url(stream)) { (qualified(stream, &stream.view.spec.name)) } (badges(stream)) }
}

/// Marks buckets, sealed streams, and streams that this cluster does not write.
pub fn badges(stream: &StreamOverview) -> Html {
    let role = stream.view.copy.as_ref().and_then(|copy| match copy.role() {
        CopyRole::Writer => None,
        CopyRole::Mirror => Some((Tone::Info, format!("mirror of {}", copy.cluster))),
        CopyRole::Fenced => Some((Tone::Bad, format!("failed over to {}", copy.cluster))),
        CopyRole::HandingOver => Some((Tone::Warn, format!("failing over to {}", copy.cluster))),
        CopyRole::Aside if copy.restoring => Some((Tone::Warn, "restoring".to_owned())),
        CopyRole::Aside => Some((Tone::Warn, "set aside".to_owned())),
    });
    html! {
        @if buckets::name_of(stream).is_some() { " " (ui::badge(Tone::Neutral, "bucket")) }
        @if stream.view.spec.sealed { " " (ui::badge(Tone::Neutral, "sealed")) }
        @if let Some((tone, role)) = role { " " (ui::badge(tone, role)) }
    }
}

pub fn availability(availability: Availability) -> Html {
    match availability {
        Availability::Healthy => ui::status(Tone::Good, "Healthy"),
        Availability::Starting => ui::status(Tone::Neutral, "Starting"),
        Availability::UnderReplicated => ui::status(Tone::Warn, "Under-replicated"),
        Availability::Unavailable => ui::status(Tone::Bad, "Unavailable"),
    }
}

pub fn empty() -> Html {
    ui::empty(
        Icon::STREAMS,
        "No streams",
        "A stream stores the messages of a set of subjects. In a closed cluster, you need a grant to see it.",
        Some("mainstem stream create orders"),
    )
}
