//! The table of all HTTP routes on the client listener.

use axum::http::header;
use axum::response::IntoResponse as _;
use futures_util::future::BoxFuture;

use super::call::{Call, Outcome, Reply};
use super::pages::edit;
use super::{pages, provider_login, session};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Get,
    /// Changes something, and is accepted only from the console's own pages.
    Post,
}

/// The callers that can reach a route's handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// Anyone. The response contains nothing about the cluster, except the issuers at which people log in.
    Public,
    /// Anyone who may connect to the cluster. The service decides what the page shows.
    User,
    /// Anyone who may observe the whole cluster. Errors are plain text.
    Scraper,
}

/// An HTTP route.
pub struct Route {
    pub verb: Verb,
    /// The path, with placeholders in braces.
    pub path: &'static str,
    pub audience: Audience,
    pub(super) handler: for<'a> fn(&'a Call) -> BoxFuture<'a, Outcome>,
}

macro_rules! routes {
    ($($($verb:ident)|+ $path:literal $audience:ident => $handler:path;)*) => {
        &[$($(Route {
            verb: Verb::$verb,
            path: $path,
            audience: Audience::$audience,
            handler: |call| Box::pin($handler(call)),
        }),+),*]
    };
}

/// All routes.
pub static ROUTES: &[Route] = routes! {
    Get "/" User => pages::overview::show;
    Get "/nodes" User => pages::nodes::list;
    Get "/clients" User => pages::clients::list;
    Post "/clients/disconnect" User => pages::clients::disconnect;
    Get "/streams" User => pages::streams::list;
    Get "/streams/{namespace}/{stream}" User => pages::stream::show;
    Get "/streams/{namespace}/{stream}/settings" User => pages::settings::show;
    Get "/streams/{namespace}/{stream}/messages" User => pages::messages::list;
    Get "/streams/{namespace}/{stream}/messages/{shard}/{sequence}" User => pages::messages::show;
    Get "/streams/{namespace}/{stream}/messages/{shard}/{sequence}/payload" User => pages::messages::download;
    Get "/streams/{namespace}/{stream}/publish" User => pages::publish::form;
    Post "/streams/{namespace}/{stream}/publish" User => pages::publish::submit;
    Get "/streams/{namespace}/{stream}/keys" User => pages::buckets::keys;
    Get "/streams/{namespace}/{stream}/consumers" User => pages::consumers::list_of_stream;
    Get "/streams/{namespace}/{stream}/consumers/{consumer}" User => pages::consumer::show;
    Post "/streams/{namespace}/{stream}/consumers/{consumer}/replay" User => pages::consumer::replay;
    Post "/streams/{namespace}/{stream}/consumers/{consumer}/retry" User => pages::failing::retry;
    Post "/streams/{namespace}/{stream}/consumers/{consumer}/skip" User => pages::failing::skip;
    Get | Post "/streams/new" User => edit::stream::create;
    Get | Post "/streams/{namespace}/{stream}/edit" User => edit::stream::edit;
    Get | Post "/streams/{namespace}/{stream}/purge" User => edit::removal::purge;
    Get | Post "/streams/{namespace}/{stream}/delete" User => edit::removal::delete_stream;
    Get | Post "/streams/{namespace}/{stream}/messages/{shard}/{sequence}/delete" User => edit::removal::delete_message;
    Get | Post "/streams/{namespace}/{stream}/new-consumer" User => edit::consumer::create;
    Get | Post "/streams/{namespace}/{stream}/consumers/{consumer}/edit" User => edit::consumer::edit;
    Get | Post "/streams/{namespace}/{stream}/consumers/{consumer}/reset" User => edit::consumer::reset;
    Get | Post "/streams/{namespace}/{stream}/consumers/{consumer}/delete" User => edit::consumer::delete;
    Get | Post "/streams/{namespace}/{stream}/keys/new" User => edit::key::create;
    Get | Post "/streams/{namespace}/{stream}/keys/edit" User => edit::key::edit;
    Get | Post "/streams/{namespace}/{stream}/keys/delete" User => edit::key::delete;
    Get "/consumers" User => pages::consumers::list;
    Get "/buckets" User => pages::buckets::list;
    Get | Post "/buckets/new" User => edit::key::create_bucket;
    Get "/regions" User => pages::regions::show;
    Get "/access" User => pages::access::show;
    Get "/login" Public => session::login_form;
    Post "/login" Public => session::login;
    Post "/login/{issuer}" Public => provider_login::start;
    Get "/login/{issuer}/callback" Public => provider_login::finish;
    Post "/logout" Public => session::logout;
    Get "/assets/console.css" Public => stylesheet;
    Get "/assets/console.js" Public => script;
    Get "/assets/icon.svg" Public => icon;
    Get "/metrics" Scraper => metrics;
    Get "/metrics/streams" Scraper => stream_metrics;
};

const STYLESHEET: &str = include_str!("assets/console.css");
const SCRIPT: &str = include_str!("assets/console.js");
const ICON: &str = include_str!("assets/icon.svg");

/// A checksum of the assets. Pages add it to the assets' URLs, so that browsers can cache them across page loads but
/// not across upgrades.
pub(super) static ASSET_VERSION: std::sync::LazyLock<u32> =
    std::sync::LazyLock::new(|| crc32fast::hash([STYLESHEET, SCRIPT, ICON].concat().as_bytes()));

fn asset(content_type: &'static str, content: &'static str) -> Outcome {
    let headers = [
        (header::CONTENT_TYPE, content_type),
        (header::CACHE_CONTROL, "max-age=86400"),
    ];
    Ok(Reply::Raw((headers, content).into_response()))
}

async fn stylesheet(_: &Call) -> Outcome {
    asset("text/css; charset=utf-8", STYLESHEET)
}

async fn script(_: &Call) -> Outcome {
    asset("text/javascript; charset=utf-8", SCRIPT)
}

async fn icon(_: &Call) -> Outcome {
    asset("image/svg+xml", ICON)
}

async fn metrics(call: &Call) -> Outcome {
    Ok(Reply::Raw(call.console.monitor.metrics_response()))
}

async fn stream_metrics(call: &Call) -> Outcome {
    Ok(Reply::Raw(call.console.monitor.stream_metrics_response().await))
}
