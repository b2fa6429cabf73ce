//! The frame around every page.

use axum::http::StatusCode;
use axum::response::Html as Document;
use maud::{DOCTYPE, Html, html};

use super::super::call::{Call, Outcome, Reply, url};
use super::super::routes::ASSET_VERSION;
use super::super::status_of;
use super::Tone;
use super::ui::{self, Icon};
use crate::service::{Overview, Permission, ServiceError};

/// An entry of the main navigation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    Overview,
    Streams,
    Consumers,
    Buckets,
    Clients,
    Nodes,
    Regions,
    Access,
}

const NAVIGATION: [(Section, &str, &str, Icon); 8] = [
    (Section::Overview, "/", "Overview", Icon::OVERVIEW),
    (Section::Streams, "/streams", "Streams", Icon::STREAMS),
    (Section::Consumers, "/consumers", "Consumers", Icon::CONSUMERS),
    (Section::Buckets, "/buckets", "Buckets", Icon::BUCKETS),
    (Section::Clients, "/clients", "Clients", Icon::CLIENTS),
    (Section::Nodes, "/nodes", "Nodes", Icon::NODES),
    (Section::Regions, "/regions", "Regions", Icon::REGIONS),
    (Section::Access, "/access", "Access", Icon::ACCESS),
];

impl Section {
    fn permission(self) -> Permission<'static> {
        match self {
            Self::Overview | Self::Streams | Self::Consumers | Self::Buckets => Permission::Connect,
            Self::Nodes | Self::Regions => Permission::OBSERVE_CLUSTER,
            Self::Clients | Self::Access => Permission::Admin,
        }
    }
}

pub struct Page {
    pub status: StatusCode,
    section: Option<Section>,
    title: String,
    /// The titles and URLs of the pages above this one.
    parents: Vec<(String, String)>,
    body: Html,
    /// For a page with live updates, the age of its data in seconds.
    age: Option<u64>,
    /// The URL of the updates, if it is not the page's own.
    live_url: Option<String>,
}

impl Page {
    pub fn new(section: Section, title: impl Into<String>, body: Html) -> Self {
        Self {
            status: StatusCode::OK,
            section: Some(section),
            title: title.into(),
            parents: Vec::new(),
            body,
            age: None,
            live_url: None,
        }
    }

    pub fn below(mut self, title: &str, url: &str) -> Self {
        self.parents.push((title.to_owned(), url.to_owned()));
        self
    }

    /// Enables live updates.
    pub fn live(mut self, overview: &Overview) -> Self {
        self.age = Some(overview.age().as_secs());
        self
    }

    pub fn live_url(mut self, url: String) -> Self {
        self.live_url = Some(url);
        self
    }

    /// Sets the status for a page that shows an error.
    pub fn failed(mut self, error: Option<&ServiceError>) -> Self {
        self.status = error.map_or(StatusCode::OK, status_of);
        self
    }

    pub fn reply(self) -> Outcome {
        Ok(Reply::Page(self))
    }
}

/// Renders a whole document, or only its content for a live update.
pub fn render(call: &Call, page: &Page) -> Document<String> {
    let content = html! { div #content data-age=[page.age] data-url=[&page.live_url] { (page.body) } };
    if call.is_live {
        return Document(content.into_string());
    }
    let body = html! {
        a.skip href="#main" { "Skip to content" }
        (sidebar(call, page.section))
        main #main tabindex="-1" {
            div.topbar {
                nav.breadcrumbs aria-label="Breadcrumbs" {
                    span { (call.label.cluster) }
                    @for (title, url) in &page.parents { a href=(url) { (title) } }
                    span aria-current="page" { (page.title) }
                }
                @if page.age.is_some() {
                    button #live type="button" data-state="live" title="Pause or resume live updates" hidden { "Live" }
                }
            }
            div #connection .notice.bad role="alert" hidden { (Icon::WARNING) div {} }
            (change_notice(call))
            (content)
        }
    };
    document(&format!("{} · {}", page.title, call.label.cluster), "app", &body)
}

/// Reports the change that redirected to this page. The texts are fixed, so that a link cannot supply its own.
fn change_notice(call: &Call) -> Html {
    let text = match call.query.get("done") {
        "created" => "Created.",
        "existed" => "Nothing was created, because it already exists with these settings.",
        "saved" => "Your changes were saved.",
        "reset" => "The consumer was reset.",
        "retried" => "The message will be redelivered, unless it has no attempts left.",
        "skipped" => "The message is a dead letter, unless a worker has just acknowledged it.",
        "purged" => "The messages were purged.",
        "deleted" => "Deleted.",
        "disconnected" => "The client was disconnected.",
        _ => return html! {},
    };
    html! { div #done { (ui::notice(Tone::Good, html! { (text) })) } }
}

fn sidebar(call: &Call, current: Option<Section>) -> Html {
    let email = call.context.actor().unwrap_or_default().email;
    html! {
        header.sidebar {
            a.brand href="/" { (logo()) "Mainstem" }
            nav aria-label="Main" {
                @for (section, path, title, icon) in NAVIGATION {
                    @if call.context.allows(section.permission()) {
                        a href=(path) aria-current=[(current == Some(section)).then_some("page")] {
                            (icon) span { (title) }
                        }
                    }
                }
            }
            div.account {
                div {
                    strong #user { (call.context.user()) }
                    @if !email.is_empty() { small #email { (email) } }
                    small { "on node " (call.label.node) }
                }
                @if call.has_session {
                    form method="post" action="/logout" { button { "Log out" } }
                } @else if call.context.is_anonymous() {
                    a.button href=(login_url(call)) { "Log in" }
                }
            }
        }
    }
}

fn login_url(call: &Call) -> String {
    // Only a page that was loaded without a form can be loaded again after the login.
    let next = if call.has_form() {
        String::new()
    } else {
        call.url_with(&[])
    };
    url("/login", [("next", next.as_str())])
}

fn logo() -> Html {
    html! { img src={ "/assets/icon.svg?v=" (*ASSET_VERSION) } alt="" width="28" height="28"; }
}

fn document(title: &str, class: &str, body: &Html) -> Document<String> {
    let version = *ASSET_VERSION;
    let document = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Mainstem" }
                link rel="icon" href={ "/assets/icon.svg?v=" (version) };
                link rel="stylesheet" href={ "/assets/console.css?v=" (version) };
                script type="module" src={ "/assets/console.js?v=" (version) } {}
            }
            body class=(class) { (body) }
        }
    };
    Document(document.into_string())
}

/// Renders a page without navigation, which reveals nothing about the cluster.
pub fn standalone(title: &str, body: &Html) -> Document<String> {
    let body = html! { main { div.brand { (logo()) "Mainstem" } div.card { (body) } } };
    document(title, "standalone", &body)
}

pub fn not_found() -> Document<String> {
    let body = html! { h1 { "Page not found" } p { a href="/" { "Go to the overview" } } };
    standalone("Page not found", &body)
}

pub fn error(call: &Call, error: &ServiceError) -> Document<String> {
    let status = status_of(error);
    let is_denied = [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&status);
    let title = match status {
        _ if is_denied => "Access denied",
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::BAD_REQUEST => "Invalid request",
        _ => "Request failed",
    };
    let body = html! {
        section.card {
            div.empty {
                (if is_denied { Icon::ACCESS } else { Icon::WARNING })
                h1 { (title) }
                p { (ui::sentence(&error.message)) }
                span.reason { (error.reason.word) }
                @if is_denied && call.context.is_anonymous() { a.button.primary href=(login_url(call)) { "Log in" } }
            }
        }
    };
    let page = Page {
        section: None,
        ..Page::new(Section::Overview, title, body)
    };
    render(call, &page)
}
