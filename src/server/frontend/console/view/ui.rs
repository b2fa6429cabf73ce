//! Small components that many pages use.

use maud::{Html, Output, ToHtml, html};

use super::Tone;
use crate::service::ServiceError;

/// The outline of an icon on a 24 × 24 grid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Icon(&'static str);

impl Icon {
    pub const OVERVIEW: Self = Self("M4 4h6v8H4zM14 4h6v4h-6zM14 12h6v8h-6zM4 16h6v4H4z");
    pub const STREAMS: Self = Self("M3 7c3-3 6 3 9 0s6 3 9 0M3 12c3-3 6 3 9 0s6 3 9 0M3 17c3-3 6 3 9 0s6 3 9 0");
    pub const CONSUMERS: Self = Self("M12 3v10M8 9l4 4 4-4M4 13v5a2 2 0 0 0 2 2h12a2 2 0 0 0 2-2v-5");
    pub const BUCKETS: Self = Self("M4 7a8 3 0 1 0 16 0A8 3 0 1 0 4 7l2 11c1 3 11 3 12 0l2-11");
    pub const CLIENTS: Self = Self("M4 5h16v11H4zM2 20h20");
    pub const NODES: Self = Self("M4 4h16v6H4zM4 14h16v6H4zM7.5 7h.1M7.5 17h.1");
    pub const REGIONS: Self = Self("M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0h18M12 3c-5 5-5 13 0 18c5-5 5-13 0-18");
    pub const ACCESS: Self = Self("M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3M12 15v1");
    pub const MESSAGE: Self = Self("M3 6h18v12H3zM3 7l9 6 9-6");
    pub const SEARCH: Self = Self("M4 10.5a6.5 6.5 0 1 0 13 0a6.5 6.5 0 1 0-13 0M15.5 15.5L20 20");
    pub const CHECK: Self = Self("M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M8 12.5l3 3 5-6");
    pub const WARNING: Self = Self("M12 4L2.5 20h19zM12 10v4M12 17v.1");
    pub const INFO: Self = Self("M3 12a9 9 0 1 0 18 0a9 9 0 1 0-18 0M12 11v5M12 8v.1");

    pub fn of(tone: Tone) -> Self {
        match tone {
            Tone::Good => Self::CHECK,
            Tone::Warn | Tone::Bad => Self::WARNING,
            Tone::Info | Tone::Neutral => Self::INFO,
        }
    }
}

impl ToHtml for Icon {
    fn append_html_to(&self, output: &mut Output) {
        output.push(html! { svg.icon viewBox="0 0 24 24" aria-hidden="true" { path d=(self.0) {} } });
    }
}

pub fn badge(tone: Tone, text: impl ToHtml) -> Html {
    html! { span class={ "badge " (tone.class()) } { (text) } }
}

/// A state, shown as a coloured dot and a word.
pub fn status(tone: Tone, text: impl ToHtml) -> Html {
    html! { span class={ "status " (tone.class()) } { (text) } }
}

pub fn notice(tone: Tone, body: Html) -> Html {
    html! {
        div class={ "notice " (tone.class()) } role=(if tone == Tone::Bad { "alert" } else { "status" }) {
            (Icon::of(tone))
            div { (body) }
        }
    }
}

pub fn error(error: &ServiceError) -> Html {
    notice(
        Tone::Bad,
        html! { (sentence(&error.message)) " " span.reason { (error.reason.word) } },
    )
}

/// Renders a message from the server, with the parts in backticks as code.
pub fn text(message: &str) -> Html {
    html! {
        @for (at, part) in message.split('`').enumerate() {
            @if at % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Like [`text`], but starts with a capital letter.
pub fn sentence(message: &str) -> Html {
    let mut message = message.to_owned();
    if let Some(first) = message.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    text(&message)
}

/// A titled section. `id` identifies it across live updates.
pub fn card(id: &str, title: &str, actions: Html, body: Html) -> Html {
    html! {
        section.card id=(id) {
            header { h2 { (title) } (actions) }
            (body)
        }
    }
}

/// A part of a page that live updates leave alone. Their responses can omit its content.
pub fn fixed(id: &str, body: Html) -> Html {
    html! { div.fixed id=(id) data-fixed { (body) } }
}

/// A headline number. Wrap several in `dl.stats`.
pub fn stat(label: &str, value: impl ToHtml, detail: impl ToHtml) -> Html {
    html! { div { dt { (label) } dd.value { (value) } dd.detail { (detail) } } }
}

/// A row of a `dl.properties` list.
pub fn property(label: &str, value: impl ToHtml) -> Html {
    html! { div { dt { (label) } dd { (value) } } }
}

pub fn codes<T: ToHtml>(values: impl IntoIterator<Item = T>) -> Html {
    html! { span.codes { @for value in values { code { (value) } " " } } }
}

/// Explains why a list is empty, optionally with a command that fills it.
pub fn empty(icon: Icon, title: &str, explanation: &str, command: Option<&str>) -> Html {
    html! {
        div.empty {
            (icon)
            h3 { (title) }
            p { (explanation) }
            @if let Some(command) = command { code.command { (command) } }
        }
    }
}

/// A horizontal bar that is filled to `part` of `whole`.
pub fn meter(tone: Tone, part: u64, whole: u64) -> Html {
    let percent = (100.0 * part as f64 / whole.max(1) as f64).ceil().min(100.0);
    html! {
        svg class={ "meter " (tone.class()) } viewBox="0 0 100 1" preserveAspectRatio="none" aria-hidden="true" {
            rect width=(percent) height="1" {}
        }
    }
}

/// A table that scrolls sideways if it does not fit.
pub fn table(head: Html, rows: Html) -> Html {
    html! { div.table { table { thead { tr { (head) } } tbody { (rows) } } } }
}
