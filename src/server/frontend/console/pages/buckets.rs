//! Key-value buckets, with their keys and values. `docs/reference/buckets.md` specifies how they are stored.

use mainstem_protocol::kv::BucketName;
use maud::{Html, html};

use super::super::bad_request;
use super::super::call::{Call, Outcome, url};
use super::super::view::format;
use super::super::view::layout::{Page, Section};
use super::super::view::list::{SearchText, pager, paginate, search_form};
use super::super::view::message::{self, PREVIEW_BYTES, Preview};
use super::super::view::ui::{self, Icon};
use super::stream::{Selected, Tab};
use super::{messages, settings, streams};
use crate::service::{ServiceError, StreamOverview};
use crate::wire::v1::{self, Action};

/// Number of keys on a page, including deleted ones.
const KEYS_SHOWN: u32 = 50;
/// A message with one of these headers marks its key as deleted.
const DELETE_MARKER_HEADERS: [&str; 2] = ["KV-Operation", "Mainstem-Marker-Reason"];

/// Returns the name of the bucket that a stream stores, if it stores one.
pub fn name_of(stream: &StreamOverview) -> Option<&str> {
    BucketName::with_only_keys(&stream.view.spec).map(BucketName::as_str)
}

pub fn require_name(selected: &Selected) -> Result<&str, ServiceError> {
    name_of(&selected.stream).ok_or_else(|| bad_request("this stream is not a bucket"))
}

pub async fn list(call: &Call) -> Outcome {
    let overview = call.overview().await?;
    let streams = overview.streams().into_iter();
    let mut buckets: Vec<_> = streams.filter_map(|stream| Some((name_of(stream)?, stream))).collect();
    let has_buckets = !buckets.is_empty();
    let search = SearchText::of(call);
    buckets.retain(|(_, stream)| search.matches([&stream.view.spec.name]));
    let (listed, pager) = paginate(call, &buckets)?;
    let head = html! {
        th { "Bucket" } th.wide { "State" } th.number.wide { "History" } th.number.wide { "Maximum age" }
        th.number.wide { "Revisions" } th.number { "Size" } th.number { "Write rate" }
    };
    let rows = html! {
        @for (name, stream) in listed {
            @let spec = &stream.view.spec;
            tr data-key=(stream.view.id) {
                td {
                    a.name href={ (streams::url(stream)) @if overview.allows(Action::Read, stream) { "/keys" } } {
                        (streams::qualified(stream, name))
                    }
                }
                td.wide { (streams::availability(stream.availability)) }
                td.number.wide { (spec.max_per_subject) }
                td.number.wide {
                    (settings::limit(spec.limits.and_then(|limits| limits.max_age_us), format::exact_duration))
                }
                td.number.wide { (streams::total(stream, format::count(stream.messages))) }
                td.number { (streams::total(stream, format::bytes(stream.bytes))) }
                td.number { (streams::trend(&overview, &stream.publish_rate)) }
            }
        }
    };
    let body = html! {
        div.heading #title {
            h1 { "Buckets " span.count { (format::count(buckets.len() as u64)) } }
            a.button.primary href="/buckets/new" { "Create bucket" }
        }
        section.card #buckets {
            @if has_buckets {
                (search_form(call, "Search buckets", html! {}))
                @if listed.is_empty() {
                    (ui::empty(Icon::SEARCH, "No matching buckets", "No bucket has this text in its name.", None))
                } @else {
                    (ui::table(head, rows))
                    (pager)
                }
            } @else {
                (ui::empty(
                    Icon::BUCKETS,
                    "No buckets",
                    "A bucket is a key-value store that keeps the history of each key.",
                    Some("mainstem kv create config"),
                ))
            }
        }
    };
    Page::new(Section::Buckets, "Buckets", body).live(&overview).reply()
}

pub async fn keys(call: &Call) -> Outcome {
    let selected = Selected::of(call).await?;
    let bucket = require_name(&selected)?;
    let prefix = BucketName::new(bucket).subject("");
    let example = selected
        .readable
        .first()
        .and_then(|filter| filter.strip_prefix(&prefix));
    let found = values(call, &selected, &prefix).await;
    let body = html! {
        (selected.staleness_notice())
        (selected.limit_notice(call))
        section.card {
            form.toolbar {
                label.search {
                    (Icon::SEARCH)
                    input name="filter" value=(call.query.get("filter"))
                        placeholder={ "Part of a key, or a pattern such as " (example.unwrap_or("app.>")) }
                        aria-label="Key or pattern" autocomplete="off" autocapitalize="none" spellcheck="false";
                }
                button { "Apply" }
            }
            @match &found {
                Ok((values, next)) => (key_list(call, &selected, &prefix, values, next)),
                Err(error) => div.padded { (ui::error(error)) },
            }
        }
    };
    selected.page(Tab::Keys, body).failed(found.as_ref().err()).reply()
}

/// Returns the current values of one page of keys, and the subject after which the next page starts.
async fn values(call: &Call, selected: &Selected, prefix: &str) -> Result<(Vec<Preview>, String), ServiceError> {
    let (read, spec, consistency) = (&call.service().read, selected.spec(), selected.consistency().into());
    let page = find_keys(call, selected, prefix).await?;
    let mut remaining = &page.subjects[..];
    let mut values = Vec::new();
    // A response omits the values that do not fit in it.
    while !remaining.is_empty() {
        let selectors = remaining.iter().map(|listed| v1::GetBy {
            by: Some(v1::get_by::By::LastBySubject(v1::GetLastBySubject {
                subject: listed.subject.clone(),
            })),
        });
        let request = v1::GetManyRequest {
            namespace: spec.namespace.clone(),
            stream: spec.name.clone(),
            messages: selectors.collect(),
            consistency,
        };
        let (response, _memory) = read.get_many(&call.context, request).await?;
        remaining = remaining.get(response.results.len().max(1)..).unwrap_or_default();
        for result in response.results {
            if let Some(v1::get_result::Result::Message(stored)) = result.result
                && !is_delete_marker(&stored)
            {
                values.push(Preview::new(&stored, PREVIEW_BYTES, call.payload_type(spec).as_ref()));
            }
        }
    }
    call.audit_read("console.keys", spec, message::positions_of(&values));
    Ok((values, page.next))
}

pub fn is_delete_marker(stored: &v1::StoredMessage) -> bool {
    let mut headers = stored.message.iter().flat_map(|message| &message.headers);
    headers.any(|header| DELETE_MARKER_HEADERS.contains(&header.name.as_str()))
}

fn key_list(call: &Call, selected: &Selected, prefix: &str, values: &[Preview], next: &str) -> Html {
    let rows = html! {
        @for value in values {
            @let history = url(&format!("{}/messages", selected.url), [("filter", value.subject.as_str())]);
            @let key = value.subject.strip_prefix(prefix).unwrap_or_default();
            @let links = html! {
                a href=(history) { "History" }
                (messages::links(selected, value))
                @if selected.may_write(Action::Publish) {
                    a href=(url(&format!("{}/edit", call.path), [("key", key)])) { "Edit" }
                    a.danger href=(url(&format!("{}/delete", call.path), [("key", key)])) { "Delete…" }
                }
            };
            (value.row(key, &value.payload().summary(), call.query.get("filter") == key, links))
        }
    };
    let first = call.query.has("after").then(|| call.url_with(&[("after", "")]));
    let next = (!next.is_empty()).then(|| call.url_with(&[("after", next)]));
    html! {
        @if !values.is_empty() {
            (message::list("Key", "Value", rows))
        } @else if first.is_some() || next.is_some() {
            (ui::empty(
                Icon::BUCKETS,
                "No values on this page",
                "Its keys were deleted, or do not match the pattern.",
                None,
            ))
        } @else if call.query.has("filter") {
            (ui::empty(
                Icon::SEARCH,
                "No matching keys",
                "In a pattern, * matches one token of the key, and a final > matches all remaining tokens.",
                None,
            ))
        } @else {
            @let bucket = name_of(&selected.stream).unwrap_or_default();
            @let command = format!("mainstem kv put {bucket} KEY VALUE{}", settings::namespace_flag(selected.spec()));
            (ui::empty(Icon::BUCKETS, "No keys", "This bucket is empty.", Some(&command)))
        }
        @if first.is_some() || next.is_some() { (pager(html! { "Sorted by key" }, ("First", first), ("Next", next))) }
    }
}

/// Lists the key or the pattern of the search. For any other text, lists the keys that contain it.
async fn find_keys(call: &Call, selected: &Selected, prefix: &str) -> Result<v1::ListSubjectsResponse, ServiceError> {
    /// One request scans at most this many pages of 1,000 keys.
    const PAGES_MAX: usize = 50;
    let list = |filter, after: &str, page_size| {
        let request = v1::ListSubjectsRequest {
            namespace: selected.spec().namespace.clone(),
            stream: selected.spec().name.clone(),
            filters: selected.filters(filter),
            after: after.to_owned(),
            page_size,
            consistency: selected.consistency().into(),
        };
        call.service().read.list_subjects(&call.context, request)
    };
    let (text, after) = (call.query.get("filter").trim(), call.query.get("after"));
    if text.is_empty() {
        return list(None, after, KEYS_SHOWN).await;
    }
    if crate::model::Filter::parse(text).is_ok() {
        let page = list(Some(format!("{prefix}{text}")), after, KEYS_SHOWN).await?;
        if !page.subjects.is_empty() || text.contains(['*', '>']) {
            return Ok(page);
        }
    }
    let (text, mut found) = (
        format::fold_case(text.trim_matches('*')),
        v1::ListSubjectsResponse::default(),
    );
    after.clone_into(&mut found.next);
    for _ in 0..PAGES_MAX {
        let mut page = list(None, &found.next, 1_000).await?;
        page.subjects
            .retain(|listed| format::fold_case(listed.subject.trim_start_matches(prefix)).contains(&text));
        found.subjects.extend(page.subjects);
        found.next = page.next;
        if let Some(([.., last], [_, ..])) = found.subjects.split_at_checked(KEYS_SHOWN as usize) {
            found.next = last.subject.clone();
            found.subjects.truncate(KEYS_SHOWN as usize);
            break;
        }
        if found.next.is_empty() {
            break;
        }
    }
    Ok(found)
}
