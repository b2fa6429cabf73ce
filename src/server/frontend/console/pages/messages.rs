//! The message browser, and the page of a single message.

use axum::http::header;
use axum::response::IntoResponse as _;
use maud::{Html, html};

use super::super::call::{Call, Outcome, Reply};
use super::super::view::message::{self, Preview};
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, format};
use super::search::{self, Step, parse_position};
use super::stream::{Selected, Tab};
use crate::base::budget::BytePermit;
use crate::service::ServiceError;
use crate::wire::v1;

/// Number of payload bytes on the page of a single message.
const FULL_VIEW_BYTES: usize = 128 << 10;

/// Lists messages. The list is never updated in place, because rows would move while the user reads them.
/// Live updates only count the messages that were appended after the sum of the tails in `since`.
pub async fn list(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let shard = call.query.number::<u32>("shard")?;
    if call.is_live {
        let body =
            html! { (arrivals(call, &selected, shard, call.query.number("since")?)) (ui::fixed("messages", html! {})) };
        return selected.page(Tab::Messages, body).live(&selected.overview).reply();
    }

    let found = search::run(call, &selected).await;
    let since = match &found {
        Ok(step) if search::starts_at_tail(call) => step.found.tails.to_string(),
        Ok(_) | Err(_) => String::new(),
    };
    let messages = html! {
        (published_notice(call, &selected))
        (selected.staleness_notice())
        (selected.limit_notice(call))
        section.card {
            (search::form(call, &selected, shard))
            @match &found {
                Ok(step) => (results(call, &selected, step)),
                Err(error) => div.padded { (ui::error(error)) },
            }
        }
    };
    let body = html! { (arrivals(call, &selected, shard, None)) (ui::fixed("messages", messages)) };
    let live_url = search::url_with(call, &[("since", &since)]);
    let page = selected.page(Tab::Messages, body).failed(found.as_ref().err());
    page.live(&selected.overview).live_url(live_url).reply()
}

/// Offers to reload the list if messages were appended after `since`.
fn arrivals(call: &Call, selected: &Selected, shard: Option<u32>, since: Option<u64>) -> Html {
    let shards = selected.stream.shards.iter();
    let shards = shards.filter(|listed| shard.is_none_or(|index| index == listed.index));
    let tails: u64 = shards.filter_map(|shard| Some(shard.state.as_ref()?.tail)).sum();
    let count = since.map_or(0, |since| tails.saturating_sub(since));
    html! {
        div #arrivals {
            @if count > 0 {
                a.button.primary href=(search::url_with(call, &[])) {
                    @if search::is_filtered(call) || !selected.readable.is_empty() { "Search " } @else { "Show " }
                    (format::plural(count, "new message"))
                }
            }
        }
    }
}

fn published_notice(call: &Call, selected: &Selected) -> Html {
    let Some((shard, sequence)) = parse_position(call.query.get("published"), '-') else {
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

fn results(call: &Call, selected: &Selected, step: &Step) -> Html {
    let opened = parse_position(call.query.get("published"), '-').or(parse_position(call.query.get("at"), ':'));
    let rows = html! {
        @for message in &step.found.messages {
            @let is_open = opened == Some((message.shard, message.sequence));
            (message.row(&message.subject, &message.payload().summary(), is_open, links(selected, message)))
        }
    };
    let (icon, title, explanation) = if step.found.remaining > 0 {
        (
            Icon::SEARCH,
            "No match yet",
            "Part of the stream has not been searched.",
        )
    } else if call.query.has("q") {
        (
            Icon::SEARCH,
            "No matching messages",
            "None of the searched messages contains this text.",
        )
    } else if call.query.has("filter") {
        let syntax = "In a filter, * matches one token of the subject, and a final > matches all remaining tokens.";
        (Icon::SEARCH, "No matching messages", syntax)
    } else if ["at", "before", "from"].iter().any(|name| call.query.has(name)) {
        (
            Icon::MESSAGE,
            "No further messages",
            "Change the order to see the messages on the other side of this position.",
        )
    } else {
        (
            Icon::MESSAGE,
            "No messages",
            "The stream is empty, or has no message that your grants allow you to read.",
        )
    };
    html! {
        (step.progress(call))
        div #matches { (message::list("Subject", "Payload", rows)) }
        div #list-end {
            @if step.is_empty() { (ui::empty(icon, title, explanation, None)) }
            (step.pager(call))
        }
    }
}

/// Links to the page of a message and to its payload.
pub fn links(selected: &Selected, message: &Preview) -> Html {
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
    let stored = response.message.unwrap_or_default();
    call.audit_read(
        "console.messages",
        selected.spec(),
        vec![(stored.shard, stored.sequence)],
    );
    Ok((stored, memory))
}

pub async fn show(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let payload_type = call.payload_type(selected.spec());
    let message = Preview::new(&get(call, &selected).await?.0, FULL_VIEW_BYTES, payload_type.as_ref());
    let url = message.url(&selected.url);
    let may_delete = selected.may_write(v1::Action::Manage) && !selected.spec().deny_delete;
    let body = html! {
        div.heading {
            h1 { "Message " (message.position()) }
            div.actions {
                a.button href={ (selected.url) "/messages?at=" (message.position()) } { "Show in stream" }
                @if may_delete { a.button.danger href={ (url) "/delete" } { "Delete…" } }
            }
        }
        section.card { (message.details(html! { a href={ (url) "/payload" } { "Download" } })) }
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
