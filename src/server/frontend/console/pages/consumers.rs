//! Lists of consumers.

use std::cmp::Reverse;

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::layout::{Page, Section};
use super::super::view::list::{SearchText, paginate, search_form, sort_header};
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, chart, format};
use super::stream::{Selected, Tab};
use super::{settings, streams};
use crate::service::{Availability, ConsumerOverview, Overview, ServiceError, StreamOverview};

/// A consumer with its stream.
pub type Listed<'a> = (&'a StreamOverview, &'a ConsumerOverview);

pub fn of_streams<'a>(overview: &Overview, streams: &[&'a StreamOverview]) -> Vec<Listed<'a>> {
    let mut listed = Vec::new();
    for stream in streams.iter().copied() {
        listed.extend(
            overview
                .consumers(stream)
                .into_iter()
                .map(|consumer| (stream, consumer)),
        );
    }
    listed
}

pub async fn list(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let (count, list) = searchable(call, &overview, &overview.streams(), "STREAM")?;
    let body = html! { h1 #title { "Consumers " span.count { (format::count(count as u64)) } } (list) };
    Page::new(Section::Consumers, "Consumers", body).live(&overview).reply()
}

pub async fn list_of_stream(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let stream = selected.spec().name.clone() + &settings::namespace_flag(selected.spec());
    let (_, list) = searchable(call, &selected.overview, &[&selected.stream], &stream)?;
    selected.page(Tab::Consumers, list).live(&selected.overview).reply()
}

/// Returns the number of consumers that match the search, and their list.
fn searchable(
    call: &Call,
    overview: &Overview,
    streams: &[&StreamOverview],
    example_stream: &str,
) -> Result<(usize, Html), ServiceError> {
    let mut consumers = of_streams(overview, streams);
    let has_consumers = !consumers.is_empty();
    let search = SearchText::of(call);
    consumers.retain(|(stream, consumer)| search.matches([&consumer.name, &stream.view.spec.name]));
    match call.query.get("sort") {
        "backlog" => consumers.sort_by_key(|(_, consumer)| Reverse(consumer.backlog)),
        "pending" => consumers.sort_by_key(|(_, consumer)| Reverse(consumer.pending)),
        "dead" => consumers.sort_by_key(|(_, consumer)| Reverse(consumer.dead_letters)),
        "rate" => consumers
            .sort_by_key(|(_, consumer)| Reverse(consumer.ack_rate.recent_sum(chart::RATE_SAMPLES).ceil() as u64)),
        _ => consumers.sort_by_key(|(_, consumer)| &consumer.name),
    }
    let (listed, pager) = paginate(call, &consumers)?;
    let head = html! {
        (sort_header(call, "", "Consumer", ""))
        th.wide { "State" }
        (sort_header(call, "number", "Backlog", "backlog"))
        (sort_header(call, "number wide", "Unacknowledged", "pending"))
        (sort_header(call, "number", "Dead letters", "dead"))
        (sort_header(call, "number wide", "Ack rate", "rate"))
    };
    let rows = html! {
        @for (stream, consumer) in listed {
            tr data-key=(url(stream, consumer)) {
                td {
                    a.name href=(url(stream, consumer)) { (consumer.name) }
                    small.clip {
                        (streams::qualified(stream, &stream.view.spec.name))
                        @if !consumer.filters.is_empty() { " · " span.mono { (consumer.filters.join(", ")) } }
                    }
                }
                td.wide { (state(consumer, overview.time_us())) }
                td.number { (backlog(consumer)) }
                td.number.wide { (format::count(consumer.pending)) }
                td.number { (dead_letters(consumer)) }
                td.number.wide { (streams::trend(overview, &consumer.ack_rate)) }
            }
        }
    };
    let started = streams
        .iter()
        .filter(|stream| stream.availability != Availability::Starting);
    let unlisted = started.filter(|stream| stream.has_unlisted_consumers()).count() as u64;
    let list = html! {
        @if unlisted > 0 {
            div #incomplete {
                (ui::notice(
                    Tone::Warn,
                    html! {
                        "The consumers of " (format::plural(
                            unlisted,
                            "stream",
                        )) " were not reported, so this list may be incomplete."
                    },
                ))
            }
        }
        section.card #consumers {
            @if has_consumers {
                (search_form(call, "Search consumers and streams", html! {}))
                @if listed.is_empty() {
                    (ui::empty(
                        Icon::SEARCH,
                        "No matching consumers",
                        "No consumer or stream has this text in its name.",
                        None,
                    ))
                } @else {
                    (ui::table(head, rows))
                    (pager)
                }
            } @else {
                (empty(example_stream))
            }
        }
    };
    Ok((consumers.len(), list))
}

/// Renders a few consumers with their backlogs.
pub fn short_table(overview: &Overview, consumers: &[Listed<'_>]) -> Html {
    let head = html! { th { "Consumer" } th.number.wide { "Dead letters" } th.number { "Backlog" } };
    let rows = html! {
        @for (stream, consumer) in consumers {
            tr data-key=(url(stream, consumer)) {
                td {
                    a.name href=(url(stream, consumer)) { (consumer.name) }
                    " " span.muted { (streams::qualified(stream, &stream.view.spec.name)) }
                }
                td.number.wide { (dead_letters(consumer)) }
                td.number {
                    span.trend {
                        (chart::sparkline(overview.timeline(), &consumer.backlog_history)) span { (backlog(consumer)) }
                    }
                }
            }
        }
    };
    ui::table(head, rows)
}

pub fn url(stream: &StreamOverview, consumer: &ConsumerOverview) -> String {
    format!("{}/consumers/{}", streams::url(stream), consumer.name)
}

fn dead_letters(consumer: &ConsumerOverview) -> Html {
    html! {
        @if consumer.dead_letters > 0 {
            (ui::badge(Tone::Bad, format::count(consumer.dead_letters)))
        } @else { span.muted { "0" } }
    }
}

pub fn backlog(consumer: &ConsumerOverview) -> String {
    total_backlog([consumer])
}

/// Adds up backlogs, and marks the sum if it is not exact.
pub fn total_backlog<'a>(consumers: impl IntoIterator<Item = &'a ConsumerOverview>) -> String {
    let (mut total, mut is_upper_bound, mut is_partial) = (0, false, false);
    for consumer in consumers {
        total += consumer.backlog;
        is_upper_bound |= consumer.backlog_is_upper_bound;
        is_partial |= consumer.is_partial;
    }
    let sign = match (is_upper_bound, is_partial) {
        (false, false) => "",
        (true, false) => "≤ ",
        (false, true) => "≥ ",
        (true, true) => "≈ ",
    };
    format!("{sign}{}", format::count(total))
}

fn is_paused(consumer: &ConsumerOverview, now_us: u64) -> bool {
    consumer.paused_until_us.is_some_and(|until| until > now_us)
}

pub fn is_stuck(consumer: &ConsumerOverview, now_us: u64) -> bool {
    let mut oldest = consumer
        .shards
        .values()
        .filter_map(|shard| shard.oldest_pending.as_ref());
    !is_paused(consumer, now_us) && oldest.any(|message| message.is_stuck(now_us))
}

pub fn state(consumer: &ConsumerOverview, now_us: u64) -> Html {
    if is_paused(consumer, now_us) {
        ui::status(Tone::Warn, "Paused")
    } else if is_stuck(consumer, now_us) {
        ui::status(Tone::Warn, "Stuck")
    } else if consumer.sessions > 0 {
        ui::status(Tone::Good, format::plural(consumer.sessions.into(), "session"))
    } else {
        ui::status(Tone::Neutral, "No sessions")
    }
}

pub fn empty(stream: &str) -> Html {
    ui::empty(
        Icon::CONSUMERS,
        "No consumers",
        "A consumer shares a stream's messages among workers, and redelivers those that are not acknowledged.",
        Some(&format!("mainstem consumer create {stream} workers")),
    )
}
