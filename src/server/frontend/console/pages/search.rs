//! The message browser's search: its form, its parameters and its progress.
//!
//! Each request runs one short step of a search. The URL of the next step holds all state, so a search is cancelled by
//! not requesting that URL, and needs no cleanup. A step ends after about a second, or a tenth of the search limit.

use maud::{Html, html};

use super::super::bad_request;
use super::super::browse::{Found, PAGE_MESSAGES, Position, Search};
use super::super::call::{Call, url};
use super::super::view::format;
use super::super::view::list::pager;
use super::super::view::message::positions_of;
use super::super::view::ui::Icon;
use super::position;
use super::stream::Selected;
use crate::service::{Availability, ServiceError};
use crate::wire::v1::{self, start_position::At};

/// The choices for the number of sequences after which a text search stops.
const LIMITS: [u64; 5] = [10_000, 100_000, 1_000_000, 10_000_000, 100_000_000];
const LIMIT_DEFAULT: u64 = 1_000_000;
/// A search that reaches its limit reports its progress at least this often.
const STEPS_MIN: u64 = 10;

/// The result of one step. The counts include the earlier steps for the same page.
pub struct Step {
    pub found: Found,
    searched: u64,
    matches: usize,
    limit: u64,
}

fn is_forward(call: &Call) -> bool {
    call.query.get("order") == "oldest"
}

pub fn is_filtered(call: &Call) -> bool {
    call.query.has("q") || call.query.has("filter")
}

/// Returns true if the page starts with the newest message.
pub fn starts_at_tail(call: &Call) -> bool {
    !is_forward(call) && !call.query.has("at") && !call.query.has("before")
}

/// Returns the URL of the same search without its start position, and with further parameters.
pub fn url_with(call: &Call, further: &[(&str, &str)]) -> String {
    let kept = ["q", "filter", "shard", "order", "limit"].map(|name| (name, call.query.get(name)));
    url(&call.path, kept.into_iter().chain(further.iter().copied()))
}

/// Returns the name of the parameter with the positions at which the previous page ended.
fn resume_parameter(call: &Call) -> &'static str {
    if is_forward(call) { "from" } else { "before" }
}

pub async fn run(call: &Call, selected: &Selected) -> Result<Step, ServiceError> {
    let filter = call.query.get("filter").trim();
    let search = Search {
        call,
        stream: &selected.stream,
        filters: selected.filters((!filter.is_empty()).then(|| filter.to_owned())),
        text: format::fold_case(call.query.get("q").trim()),
        is_forward: is_forward(call),
        consistency: selected.consistency(),
    };
    let resume = resume_parameter(call);
    let starts = if call.query.has(resume) {
        let positions = call.query.get(resume).split('.');
        let positions: Option<Vec<_>> = positions.map(|text| parse_position(text, '-')).collect();
        let positions = positions.filter(|positions| positions.len() <= selected.stream.shards.len());
        positions.ok_or_else(|| bad_request(format!("`{resume}` is not a position in this stream")))?
    } else {
        let (shards, start) = start(call, selected)?;
        search.locate(shards, start).await?
    };
    let limit = call.query.number("limit")?.unwrap_or(LIMIT_DEFAULT).max(1);
    let limit = if search.text.is_empty() { u64::MAX } else { limit };
    let searched = call.query.number("searched")?.unwrap_or(0_u64).min(limit);
    let matches = call.query.number("matches")?.unwrap_or(0_usize).min(PAGE_MESSAGES);
    let step_limit = limit.div_ceil(STEPS_MIN).min(limit - searched);
    let found = search.page(&starts, PAGE_MESSAGES - matches, step_limit).await?;
    call.audit_read("console.messages", selected.spec(), positions_of(&found.messages));
    Ok(Step {
        searched: searched.saturating_add(found.searched),
        matches: matches + found.messages.len(),
        limit,
        found,
    })
}

/// Returns the shards and the start position that the user chose.
fn start(call: &Call, selected: &Selected) -> Result<(Vec<u32>, At), ServiceError> {
    let (all, text) = (&selected.stream.shards, call.query.get("at").trim());
    if let Some((shard, sequence)) = parse_position(text, ':').filter(|(shard, _)| (*shard as usize) < all.len()) {
        return Ok((vec![shard], At::Sequence(sequence)));
    }
    let start = match text {
        "" if is_forward(call) => At::Beginning(v1::Beginning {}),
        "" => At::New(v1::New {}),
        _ => position::parse(text).ok_or_else(|| bad_request(format!("Start at: {}", position::EXPECTED)))?,
    };
    if let Some(shard) = call.query.number("shard")? {
        return Ok((vec![shard], start));
    }
    // Skip shards without a responding replica, unless there are no others. Reading those reports the error.
    let reachable = all
        .iter()
        .filter(|shard| shard.state.is_some() || shard.availability != Availability::Unavailable);
    let mut shards: Vec<_> = reachable.map(|shard| shard.index).collect();
    if shards.is_empty() {
        shards.extend(all.iter().map(|shard| shard.index));
    }
    Ok((shards, start))
}

pub fn parse_position(text: &str, separator: char) -> Option<Position> {
    let (shard, sequence) = text.split_once(separator)?;
    Some((shard.parse().ok()?, sequence.parse().ok()?))
}

pub fn form(call: &Call, selected: &Selected, shard: Option<u32>) -> Html {
    let example = selected.readable.first().or(selected.spec().subjects.last());
    let limit = call.query.get("limit").parse().unwrap_or(LIMIT_DEFAULT);
    html! {
        form.toolbar.query action=(call.path) role="search"
            autocomplete="off" autocapitalize="none" spellcheck="false" {
            label.text {
                "Contains"
                span.search {
                    (Icon::SEARCH)
                    input name="q" value=(call.query.get("q")) placeholder="Text in payload or headers";
                }
            }
            label.text { "Subject filter" input name="filter" value=(call.query.get("filter")) placeholder=[example]; }
            label.text {
                "Start at"
                input name="at" value=(call.query.get("at")) placeholder="Sequence, UTC time or 15m";
            }
            label {
                "Order"
                select name="order" {
                    option value="" { "Newest first" }
                    option value="oldest" selected[is_forward(call)] { "Oldest first" }
                }
            }
            @if selected.stream.shards.len() > 1 {
                label {
                    "Shard"
                    select name="shard" {
                        option value="" { "All" }
                        @for listed in &selected.stream.shards {
                            option selected[shard == Some(listed.index)] { (listed.index) }
                        }
                    }
                }
            }
            label {
                "Search limit"
                select name="limit" {
                    @for choice in LIMITS {
                        option value=(choice) selected[choice == limit] { (format::compact(choice as f32)) }
                    }
                }
            }
            button { "Search" }
        }
    }
}

impl Step {
    fn next_url(&self, call: &Call, searched: &str, matches: &str) -> Option<String> {
        let positions = Vec::from_iter(self.found.next.iter().map(|(shard, next)| format!("{shard}-{next}"))).join(".");
        let state = [
            ("at", call.query.get("at")),
            (resume_parameter(call), positions.as_str()),
            ("searched", searched),
            ("matches", matches),
        ];
        (!positions.is_empty()).then(|| url_with(call, &state))
    }

    pub fn is_empty(&self) -> bool {
        self.matches == 0
    }

    /// Renders the progress. If the page is incomplete, the script requests the URL in `data-next`.
    pub fn progress(&self, call: &Call) -> Html {
        let total = self.searched.saturating_add(self.found.remaining);
        let is_incomplete = self.matches < PAGE_MESSAGES && self.found.remaining > 0;
        let next = if is_incomplete && self.searched < self.limit {
            self.next_url(call, &self.searched.to_string(), &self.matches.to_string())
        } else {
            None
        };
        html! {
            div #progress role="status" data-next=[&next] hidden[!is_filtered(call) && !is_incomplete] {
                progress value=(self.searched) max=(total.min(self.limit)) aria-label="Progress" hidden {}
                span.counts {
                    "Searched " (format::count(self.searched)) " of " (format::plural(total, "sequence"))
                    " and found " (format::plural(self.matches as u64, "message")) "."
                    @if is_incomplete && next.is_none() { " The search reached its limit." }
                }
                span.outcome {}
                button type="button" hidden { "Stop" }
            }
        }
    }

    pub fn pager(&self, call: &Call) -> Html {
        let (order, back, onward) = if is_forward(call) {
            ("Oldest first", "Oldest", "Newer")
        } else {
            ("Newest first", "Newest", "Older")
        };
        let first = (call.query.has("at") || call.query.has(resume_parameter(call))).then(|| url_with(call, &[]));
        let next = self.next_url(call, "", "");
        html! { @if first.is_some() || next.is_some() { (pager(html! { (order) }, (back, first), (onward, next))) } }
    }
}
