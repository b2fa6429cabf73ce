//! A consumer's progress, dead letters and settings.

use maud::{Html, html};

use super::super::bad_request;
use super::super::call::{Call, Outcome, Reply, url};
use super::super::view::chart::{self, Unit};
use super::super::view::list::{pager, paginate};
use super::super::view::message::{self, PREVIEW_BYTES, Preview};
use super::super::view::ui::{self, Icon, property};
use super::super::view::{Tone, format};
use super::stream::Selected;
use super::{consumers, failing, messages, settings};
use crate::base::RetryClass;
use crate::service::{Availability, ConsumerOverview, ServiceError};
use crate::wire::options::{CONSUMER, Section};
use crate::wire::v1::{self, Action};

/// Number of dead letters on a page.
const LETTERS_SHOWN: u32 = 25;

pub async fn show(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let (overview, name) = (&selected.overview, call.params.get("consumer"));
    let consumers = overview.consumers(&selected.stream);
    let consumer = consumers.into_iter().find(|consumer| consumer.name == name);
    // The remaining requests wait for the first shard's leader, and one of them may scan the stream. They are made
    // once, and not for each live update.
    let first_shard = selected.stream.shards.first();
    let has_leader = first_shard.is_some_and(|shard| shard.availability != Availability::Unavailable);
    let (mut letters, mut settings) = (html! {}, html! {});
    if consumer.is_none() || (has_leader && !call.is_live) {
        let request = v1::GetConsumerRequest {
            namespace: selected.spec().namespace.clone(),
            stream: selected.spec().name.clone(),
            name: name.to_owned(),
        };
        match call.service().consumers.get_consumer(&call.context, request).await {
            Ok(response) => settings = settings_card(&response.consumer.unwrap_or_default()),
            Err(error) if consumer.is_none() || error.retry == RetryClass::CannotWork => return Err(error),
            Err(error) => settings = ui::error(&error),
        }
        if !call.is_live && selected.allows(Action::Consume) {
            letters = dead_letters(call, &selected).await?;
        }
    } else if !has_leader {
        letters = ui::notice(
            Tone::Warn,
            html! { "Dead letters and settings are unavailable while shard 0 has no quorum." },
        );
    }

    let body = html! {
        div.heading #title {
            div {
                h1 { (name) }
                p {
                    @if let Some(consumer) = consumer { (consumers::state(consumer, overview.time_us())) }
                    span { "Consumer of " (super::streams::link(&selected.stream)) }
                }
            }
            @if selected.allows(Action::Manage) {
                div.actions {
                    a.button href={ (call.path) "/edit" } { "Edit" }
                    a.button href={ (call.path) "/reset" } { "Reset…" }
                    a.button.danger href={ (call.path) "/delete" } { "Delete…" }
                }
            }
        }
        @if let Some(replayed) = call.query.number::<u64>("replayed")? {
            div #replayed {
                (ui::notice(
                    Tone::Good,
                    html! { (format::plural(replayed, "dead letter")) " will be delivered again." },
                ))
            }
        }
        @if let Some(consumer) = consumer { (progress(&selected, consumer)) }
        @if let Some(consumer) = consumer { (failing::card(call, &selected, consumer)) }
        (ui::fixed("letters", letters))
        @if let Some(consumer) = consumer { (shards(call, consumer)?) }
        (ui::fixed("settings", settings))
    };
    let page = selected.subpage(name, body).live(overview);
    page.below("Consumers", &format!("{}/consumers", selected.url)).reply()
}

fn progress(selected: &Selected, consumer: &ConsumerOverview) -> Html {
    let timeline = selected.overview.timeline();
    let rates = [
        ("Published", &selected.stream.publish_rate),
        ("Acknowledged", &consumer.ack_rate),
    ];
    let backlog_detail = if consumer.backlog_is_upper_bound {
        "before filters and deletions"
    } else {
        "not delivered yet"
    };
    html! {
        dl.stats #totals {
            (ui::stat("Backlog", consumers::backlog(consumer), backlog_detail))
            (ui::stat("Unacknowledged", format::count(consumer.pending), "delivered to clients"))
            (ui::stat("Ack rate", chart::rate(timeline, &consumer.ack_rate), "messages per second"))
            (ui::stat("Dead letters", format::count(consumer.dead_letters), "no longer redelivered"))
        }
        div.columns #charts {
            (ui::card("traffic", "Messages per second", html! {}, chart::chart(timeline, Unit::PerSecond, &rates)))
            (ui::card(
                "backlog",
                "Backlog",
                html! {},
                chart::chart(timeline, Unit::Messages, &[("Messages", &consumer.backlog_history)]),
            ))
        }
    }
}

fn shards(call: &Call, consumer: &ConsumerOverview) -> Result<Html, ServiceError> {
    let all: Vec<_> = consumer.shards.iter().collect();
    let (listed, pager) = paginate(call, &all)?;
    let head = html! {
        th { "Shard" } th.number { "Backlog" } th.number { "Unacknowledged" } th.number.wide { "Ack floor" }
        th.number.wide { "Acknowledged" } th.number.wide { "Dead letters" }
    };
    let rows = html! {
        @for (index, at) in listed {
            tr data-key=(index) {
                td { strong { (index) } }
                td.number { @if at.backlog_is_upper_bound { "≤ " } (format::count(at.backlog)) }
                td.number { (format::count(at.pending)) }
                td.number.wide { (format::count(at.ack_floor)) }
                td.number.wide { (format::count(at.acknowledged)) }
                td.number.wide { (format::count(at.dead_letters)) }
            }
        }
    };
    Ok(ui::card(
        "shards",
        "Shards",
        html! {},
        html! { (ui::table(head, rows)) (pager) },
    ))
}

async fn dead_letters(call: &Call, selected: &Selected) -> Result<Html, ServiceError> {
    let after = call.query.number("shard")?.zip(call.query.number("after")?);
    let request = v1::ListDeadLettersRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        name: call.params.get("consumer").to_owned(),
        after: after.map(|(shard, sequence)| v1::MessagePosition { shard, sequence }),
        max_messages: LETTERS_SHOWN,
    };
    let card = |actions, body| Ok(ui::card("dead-letters", "Dead letters", actions, body));
    let page = match call
        .service()
        .dead_letters
        .list_dead_letters(&call.context.uncounted(), request)
        .await
    {
        Ok(page) => page,
        Err(error) => return card(html! {}, html! { div.padded { (ui::error(&error)) } }),
    };
    if page.letters.is_empty() && after.is_none() {
        let explanation =
            "A message becomes a dead letter when a client rejects it, or when it reaches the delivery limit.";
        return card(html! {}, ui::empty(Icon::CHECK, "No dead letters", explanation, None));
    }
    let shown = page.letters.iter().filter_map(|letter| letter.message.as_ref());
    let shown = Vec::from_iter(shown.map(|stored| (stored.shard, stored.sequence)));
    call.audit_read("console.dead_letters", selected.spec(), shown);
    let action = format!("{}/replay", call.path);
    let replay_all = html! {
        details.confirm {
            summary.button { "Replay all…" }
            form method="post" action=(action) {
                p { "Deliver all dead letters of this consumer again, including those on other pages?" }
                button.primary name="all" value="1" { "Replay all" }
            }
        }
    };
    let rows = html! { @for letter in &page.letters { (letter_row(call, selected, letter, &action)) } };
    let next = page.next.map(|next| {
        let (shard, sequence) = (next.shard.to_string(), next.sequence.to_string());
        url(&call.path, [("shard", shard.as_str()), ("after", sequence.as_str())]) + "#dead-letters"
    });
    let first = after.map(|_| format!("{}#dead-letters", call.path));
    let body = html! {
        (message::list("Subject", "Reason", rows))
        @if next.is_some() || first.is_some() {
            (pager(html! { "By shard, oldest first" }, ("First", first), ("Next", next)))
        }
    };
    card(replay_all, body)
}

fn letter_row(call: &Call, selected: &Selected, letter: &v1::Delivery, action: &str) -> Html {
    let Some(message) = letter
        .message
        .as_ref()
        .map(|stored| Preview::new(stored, PREVIEW_BYTES, call.payload_type(selected.spec()).as_ref()))
    else {
        return html! {};
    };
    let attempts = format::plural(letter.attempt.into(), "attempt");
    let reason = match letter.reason.as_str() {
        "" => format!("failed after {attempts}"),
        reason => format!("{reason} ({attempts})"),
    };
    let actions = html! {
        @if selected.allows(Action::Read) { (messages::links(selected, &message)) }
        form method="post" action=(action) {
            input type="hidden" name="shard" value=(message.shard);
            input type="hidden" name="sequence" value=(message.sequence);
            button.primary { "Replay" }
        }
    };
    message.row(&message.subject, &reason, false, actions)
}

/// Replays one dead letter, or all of them if the form says so explicitly.
pub async fn replay(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let letter = call.form.number("shard")?.zip(call.form.number("sequence")?);
    if letter.is_some() == (call.form.get("all") == "1") {
        return Err(bad_request("specify either `shard` and `sequence`, or `all=1`"));
    }
    let request = v1::SettleDeadLettersRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        name: call.params.get("consumer").to_owned(),
        letters: Vec::from_iter(letter.map(|(shard, sequence)| v1::MessagePosition { shard, sequence })),
        ..Default::default()
    };
    let replayed = call
        .service()
        .dead_letters
        .settle_dead_letters(&call.context, request)
        .await?;
    let page = call.path.strip_suffix("/replay").unwrap_or("/");
    Ok(Reply::redirect(&format!("{page}?replayed={}", replayed.settled)))
}

fn settings_card(consumer: &v1::Consumer) -> Html {
    let spec = consumer.spec.clone().unwrap_or_default();
    let backlog: Option<u64> = consumer.shards.iter().map(|shard| shard.backlog).sum();
    let is_exact = consumer.shards.iter().all(|shard| !shard.backlog_is_upper_bound);
    let holder = consumer.shards.first().map_or("", |shard| &shard.holder);
    let body = html! {
        dl.properties {
            @if !spec.description.is_empty() { (property("Description", &spec.description)) }
            (property(
                "Filters",
                html! { @if spec.filters.is_empty() { "all subjects" } @else { (ui::codes(&spec.filters)) } },
            ))
            @if let Some(backlog) = backlog.filter(|_| !spec.filters.is_empty()) {
                (property(
                    "Matching backlog",
                    html! { @if !is_exact { "≤ " } (format::count(backlog)) " when this page was loaded" },
                ))
            }
            (property("Sharing", format::words(spec.sharing().as_str_name(), "CONSUMER_SHARING_", "shared")))
            @if !holder.is_empty() { (property("Active client", holder)) }
            (settings::properties(CONSUMER, &spec, Section::ConsoleDelivery))
            @if let Some(until) = spec.paused_until_us { (property("Paused until", format::time(until) + " UTC")) }
            @if !spec.metadata.is_empty() { (property("Metadata", settings::pairs(&spec.metadata))) }
            (property("Created", format::time(consumer.created_us) + " UTC"))
        }
    };
    ui::card("consumer-settings", "Settings", html! {}, body)
}
