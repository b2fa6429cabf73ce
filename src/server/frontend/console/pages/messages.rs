//! The message browser, and the page of a single message.

use axum::http::header;
use axum::response::IntoResponse as _;
use maud::{Markup, html};

use super::super::bad_request;
use super::super::browse::{Found, Search};
use super::super::call::{Call, Outcome, Reply, url};
use super::super::view::list::pager;
use super::super::view::message::{self, Preview};
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, format};
use super::stream::{Selected, Tab};
use crate::base::budget::BytePermit;
use crate::service::{Availability, ServiceError};
use crate::wire::v1;

/// Number of payload bytes on the page of a single message.
const FULL_VIEW_BYTES: usize = 128 << 10;

/// Lists the newest messages. The list is never updated in place, because rows would move while the user reads them.
/// Live updates only count the messages that were appended after the sum of the tails in `since`.
pub async fn list(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let shard = call.query.number::<u32>("shard")?;
    if call.is_live {
        let body =
            html! { (arrivals(call, &selected, shard, call.query.number("since")?)) (ui::fixed("messages", html! {})) };
        return selected.page(Tab::Messages, body).live(&selected.overview).reply();
    }

    let found = search(call, &selected, shard).await;
    let since = found.as_ref().ok().and_then(|(_, since)| *since);
    let messages = html! {
        (published_notice(call, &selected))
        (selected.staleness_notice())
        (selected.limit_notice(call))
        section.card {
            (filter_form(call, &selected, shard))
            @match &found {
                Ok((found, _)) => (results(call, &selected, found)),
                Err(error) => div.padded { (ui::error(error)) },
            }
        }
    };
    let body = html! { (arrivals(call, &selected, shard, None)) (ui::fixed("messages", messages)) };
    let since = since.map(|since| since.to_string()).unwrap_or_default();
    let live_url = call.url_with(&[("since", &since), ("before", "")]);
    let page = selected.page(Tab::Messages, body).failed(found.as_ref().err());
    page.live(&selected.overview).live_url(live_url).reply()
}

/// Returns a page of messages. For the first page, also returns the sum of the tails at which it starts.
async fn search(call: &Call, selected: &Selected, shard: Option<u32>) -> Result<(Found, Option<u64>), ServiceError> {
    let all = &selected.stream.shards;
    let filter = call.query.get("filter").trim();
    let shards: Vec<u32> = shard.map_or_else(|| all.iter().map(|shard| shard.index).collect(), |shard| vec![shard]);
    // Skip shards without a responding replica, unless there are no others. Reading those reports the error.
    let is_reachable = |index: &u32| {
        let shard = all.get(*index as usize);
        shard.is_none_or(|shard| shard.state.is_some() || shard.availability != Availability::Unavailable)
    };
    let reachable: Vec<u32> = shards.iter().copied().filter(is_reachable).collect();
    let mut search = Search {
        call,
        stream: &selected.stream,
        shards: if reachable.is_empty() { shards } else { reachable },
        filters: selected.filters((!filter.is_empty()).then(|| filter.to_owned())),
        consistency: selected.consistency(),
    };
    if call.query.has("before") {
        let ends;
        (search.shards, ends) = parse_positions(call.query.get("before"), all.len())?;
        return Ok((search.page(&ends).await?, None));
    }
    let tails = search.tails().await?;
    Ok((search.page(&tails).await?, Some(tails.iter().sum())))
}

/// Parses the positions that a page ended at, such as `0-17.1-20`, into shards and sequences.
fn parse_positions(text: &str, shards_max: usize) -> Result<(Vec<u32>, Vec<u64>), ServiceError> {
    let positions: Option<Vec<_>> = text.split('.').map(parse_position).collect();
    let positions = positions.filter(|positions| positions.len() <= shards_max);
    let positions = positions.ok_or_else(|| bad_request("`before` is not a position in this stream"))?;
    Ok(positions.into_iter().unzip())
}

fn parse_position(text: &str) -> Option<(u32, u64)> {
    let (shard, sequence) = text.split_once('-')?;
    Some((shard.parse().ok()?, sequence.parse().ok()?))
}

/// Offers to reload the list if messages were appended after `since`.
fn arrivals(call: &Call, selected: &Selected, shard: Option<u32>, since: Option<u64>) -> Markup {
    let shards = selected.stream.shards.iter();
    let shards = shards.filter(|listed| shard.is_none_or(|index| index == listed.index));
    let tails: u64 = shards.filter_map(|shard| Some(shard.state.as_ref()?.tail)).sum();
    let count = since.map_or(0, |since| tails.saturating_sub(since));
    html! {
        div #arrivals {
            @if count > 0 {
                a.button.primary href=(first_page(call)) {
                    @if call.query.has("filter") || !selected.readable.is_empty() { "Search " } @else { "Show " }
                    (format::plural(count, "new message"))
                }
            }
        }
    }
}

fn first_page(call: &Call) -> String {
    url(&call.path, ["filter", "shard"].map(|name| (name, call.query.get(name))))
}

fn published_notice(call: &Call, selected: &Selected) -> Markup {
    let Some((shard, sequence)) = parse_position(call.query.get("published")) else {
        return html! {};
    };
    let link = html! {
        a href={ (selected.url) "/messages/" (shard) "/" (sequence) } { "shard " (shard) ", sequence " (sequence) }
    };
    if call.query.has("duplicate") {
        return ui::notice(
            Tone::Warn,
            html! { "Nothing was stored, because the message ID was already used at " (link) "." },
        );
    }
    ui::notice(Tone::Good, html! { "The message was stored at " (link) "." })
}

fn filter_form(call: &Call, selected: &Selected, shard: Option<u32>) -> Markup {
    let example = selected.readable.first().or(selected.spec().subjects.last());
    let example = example.map_or(">", String::as_str);
    html! {
        form.toolbar action=(call.path) {
            label.search {
                (Icon::SEARCH)
                input name="filter" value=(call.query.get("filter")) placeholder={
                    "Subject filter, such as " (example)
                }
                    aria-label="Subject filter" autocomplete="off" autocapitalize="none" spellcheck="false";
            }
            @if selected.stream.shards.len() > 1 {
                select name="shard" aria-label="Shard" {
                    option value="" { "All shards" }
                    @for listed in &selected.stream.shards {
                        option value=(listed.index) selected[shard == Some(listed.index)] { "Shard " (listed.index) }
                    }
                }
            }
            button { "Apply" }
        }
    }
}

fn results(call: &Call, selected: &Selected, found: &Found) -> Markup {
    let published = parse_position(call.query.get("published"));
    let rows = html! {
        @for message in &found.messages {
            @let is_open = published == Some((message.shard, message.sequence));
            (message.row(&message.subject, &message.payload().summary(), is_open, links(selected, message)))
        }
    };
    let older = (!found.older.is_empty()).then(|| {
        let positions: Vec<_> = found
            .older
            .iter()
            .map(|(shard, end)| format!("{shard}-{end}"))
            .collect();
        call.url_with(&[("before", &positions.join(".")), ("published", ""), ("duplicate", "")])
    });
    let newest = call.query.has("before").then(|| first_page(call));
    html! {
        @if !found.messages.is_empty() {
            (message::list("Subject", "Payload", rows))
        } @else if found.timed_out {
            (ui::empty(
                Icon::SEARCH,
                "No match yet",
                "The search reached its time limit. Choose Older to continue it.",
                None,
            ))
        } @else if newest.is_some() {
            (ui::empty(Icon::MESSAGE, "No older messages", "This is the start of the stream.", None))
        } @else if call.query.has("filter") {
            (ui::empty(
                Icon::SEARCH,
                "No matching messages",
                "In a filter, * matches one token of the subject, and a final > matches all remaining tokens.",
                None,
            ))
        } @else {
            (ui::empty(
                Icon::MESSAGE,
                "No messages",
                "The stream is empty, or has no message that your grants allow you to read.",
                None,
            ))
        }
        @if older.is_some() || newest.is_some() {
            @let summary = if found.timed_out { "The search reached its time limit" } else { "Newest first" };
            (pager(html! { (summary) }, ("Newest", newest), ("Older", older)))
        }
    }
}

/// Links to the page of a message and to its payload.
pub fn links(selected: &Selected, message: &Preview) -> Markup {
    let url = message.url(&selected.url);
    html! { a href=(url) { "Open" } a href={ (url) "/payload" } { "Download" } }
}

async fn get(call: &Call, selected: &Selected) -> Result<(v1::StoredMessage, BytePermit), ServiceError> {
    let request = v1::GetRequest {
        namespace: selected.spec().namespace.clone(),
        stream: selected.spec().name.clone(),
        by: Some(v1::get_request::By::Sequence(v1::GetBySequence {
            shard: call.params.required_number("shard")?,
            sequence: call.params.required_number("sequence")?,
        })),
        consistency: selected.consistency().into(),
    };
    let (response, memory) = call.service().read.get(&call.context, request).await?;
    Ok((response.message.unwrap_or_default(), memory))
}

pub async fn show(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let message = Preview::new(&get(call, &selected).await?.0, FULL_VIEW_BYTES);
    let download = html! { a href={ (message.url(&selected.url)) "/payload" } { "Download" } };
    let body = html! {
        h1 { "Message " (message.position()) }
        section.card { (message.details(download)) }
    };
    let page = selected.subpage(&message.position(), body);
    page.below("Messages", &format!("{}/messages", selected.url)).reply()
}

/// Sends a payload as a file. The browser must never interpret it, because a publisher chose its content.
pub async fn download(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let (stored, memory) = get(call, &selected).await?;
    let name = format!("{}-{}-{}.bin", selected.spec().name, stored.shard, stored.sequence);
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"{name}\"")),
    ];
    let payload = bytes::Bytes::from_owner(ReservedPayload {
        payload: stored.message.unwrap_or_default().payload,
        _memory: memory,
    });
    Ok(Reply::Raw((headers, payload).into_response()))
}

/// A payload that counts towards the node's read memory until it has been sent.
struct ReservedPayload {
    payload: bytes::Bytes,
    _memory: BytePermit,
}

impl AsRef<[u8]> for ReservedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}
