//! Searching, sorting and paging of lists. The state is kept in the URL.

use maud::{Html, html};

use super::super::call::Call;
use super::format;
use super::ui::Icon;
use crate::service::ServiceError;

const PAGE_SIZE: usize = 50;
const PAGE_SIZE_MAX: usize = 1_000;

/// The text in a list's search field.
pub struct SearchText(String);

impl SearchText {
    pub fn of(call: &Call) -> Self {
        Self(format::fold_case(call.query.get("q").trim()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if any of `texts` contains the search text, ignoring case.
    pub fn matches<'a>(&self, texts: impl IntoIterator<Item = &'a String>) -> bool {
        self.is_empty() || texts.into_iter().any(|text| format::fold_case(text).contains(&self.0))
    }
}

/// A search field that filters the list while the user types. `extra` holds further fields.
pub fn search_form(call: &Call, label: &str, extra: Html) -> Html {
    html! {
        form.toolbar #search role="search" data-fixed data-search {
            label.search {
                (Icon::SEARCH)
                input type="search" name="q" value=(call.query.get("q"))
                    placeholder=(label) aria-label=(label) autocomplete="off";
            }
            (extra)
            noscript { button { "Search" } }
        }
    }
}

/// A column header that sorts the list by `key`. The empty key is the default order, by name.
pub fn sort_header(call: &Call, class: &str, title: &str, key: &str) -> Html {
    let direction = if key.is_empty() { "ascending" } else { "descending" };
    html! {
        th class=(class) aria-sort=[(call.query.get("sort") == key).then_some(direction)] {
            a href=(call.url_with(&[("sort", key), ("page", "")])) { (title) }
        }
    }
}

/// Returns the items on the requested page, and the links to the other pages.
pub fn paginate<'a, T>(call: &Call, items: &'a [T]) -> Result<(&'a [T], Html), ServiceError> {
    let size = call.query.number("size")?.unwrap_or(PAGE_SIZE).clamp(1, PAGE_SIZE_MAX);
    let pages = items.len().div_ceil(size).max(1);
    let page = call.query.number("page")?.unwrap_or(1_usize).clamp(1, pages);
    let (start, end) = ((page - 1) * size, items.len().min(page * size));
    let link = |page: usize| call.url_with(&[("page", &page.to_string())]);
    let footer = html! {
        @if pages > 1 {
            (pager(
                html! {
                    (format::count(start as u64 + 1)) "–" (format::count(end as u64)) " of " (format::count(
                        items.len() as u64,
                    ))
                },
                ("Previous", (page > 1).then(|| link(page - 1))),
                ("Next", (page < pages).then(|| link(page + 1))),
            ))
        }
    };
    Ok((&items[start..end], footer))
}

/// A footer with two links, each a title and a URL. A link without a URL is disabled.
pub fn pager(summary: Html, back: (&str, Option<String>), forward: (&str, Option<String>)) -> Html {
    html! {
        nav.pager aria-label="Pages" {
            span { (summary) }
            @for (title, url) in [back, forward] {
                a.button href=[&url] aria-disabled=[url.is_none().then_some("true")] { (title) }
            }
        }
    }
}
