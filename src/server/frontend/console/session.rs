//! Logging in and out. A session is a signed token in a cookie, which every node of the cluster accepts.

use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use cookie::{Cookie, SameSite};
use maud::html;
use sha2::{Digest as _, Sha256};

use super::call::{Call, Outcome, Reply, url};
use super::guard::Rejection;
use super::view::{Tone, layout, ui};
use super::{bad_request, status_of};
use crate::base::Principal;
use crate::base::reason;
use crate::model::access::ApiKey;
use crate::service::{Credentials, Permission, RequestContext, SESSION_LIFETIME, ServiceError};

/// The session cookie of one cluster. Browsers share cookies between the ports of a host, so the name depends on the
/// cluster.
pub(super) struct SessionCookie {
    name: String,
    has_tls: bool,
}

impl SessionCookie {
    pub fn new(cluster_id: &str, has_tls: bool) -> Self {
        let digest = Sha256::digest(cluster_id);
        let suffix = data_encoding::HEXLOWER.encode(&digest[..6]);
        // The prefix keeps other hosts of the same domain from setting the cookie.
        let prefix = if has_tls { "__Host-" } else { "" };
        Self {
            name: format!("{prefix}mainstem-{suffix}"),
            has_tls,
        }
    }

    /// Returns the session token of a request.
    pub fn find(&self, headers: &HeaderMap) -> Option<String> {
        find_cookie(headers, &self.name)
    }

    /// Returns the state of the login that the browser has started at a provider.
    pub fn find_login(&self, headers: &HeaderMap) -> Option<String> {
        find_cookie(headers, &self.login_name())
    }

    fn login_name(&self) -> String {
        format!("{}-login", self.name)
    }

    /// Returns the `Set-Cookie` header of a session.
    pub fn session(&self, token: &str, lifetime: Duration, is_https: bool) -> String {
        self.header((self.name.as_str(), token), SameSite::Strict, lifetime, is_https)
    }

    /// Returns the `Set-Cookie` header of a login at a provider.
    pub fn login(&self, state: &str, lifetime: Duration, is_https: bool) -> String {
        self.header((self.login_name().as_str(), state), SameSite::Lax, lifetime, is_https)
    }

    fn header(&self, pair: (&str, &str), same_site: SameSite, lifetime: Duration, is_https: bool) -> String {
        Cookie::build(pair)
            .path("/")
            .http_only(true)
            .same_site(same_site)
            .secure(self.has_tls || is_https)
            .max_age(cookie::time::Duration::seconds(lifetime.as_secs() as i64))
            .to_string()
    }

    /// Redirects to `location`, and sets the cookie to `token` or removes it.
    fn redirect(&self, location: &str, token: Option<&str>, is_https: bool) -> Response {
        let lifetime = token.map_or(Duration::ZERO, |_| SESSION_LIFETIME);
        let cookie = self.session(token.unwrap_or_default(), lifetime, is_https);
        ([(header::SET_COOKIE, cookie)], Redirect::to(location)).into_response()
    }
}

fn find_cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    // Cookies of other applications on the same host need not be ASCII.
    headers.get_all(header::COOKIE).iter().find_map(|line| {
        let line = String::from_utf8_lossy(line.as_bytes());
        let mut cookies = Cookie::split_parse(&*line).flatten();
        let own = cookies.find(|cookie| cookie.name() == name && !cookie.value().is_empty());
        own.map(|cookie| cookie.value().to_owned())
    })
}

/// Sends an unauthenticated browser to the login page, and removes its cookie if it sent one.
pub(super) fn redirect_to_login(head: &Parts, cookie: &SessionCookie, had_session: bool) -> Response {
    let target = head.uri.path_and_query().map_or("", |target| target.as_str());
    let next = if head.method == Method::GET && target != "/" {
        target
    } else {
        ""
    };
    if had_session {
        return cookie.redirect(&url("/login", [("next", next), ("expired", "1")]), None, false);
    }
    Redirect::to(&url("/login", [("next", next)])).into_response()
}

/// Returns `next` if it is a path on this node, and otherwise the path of the overview.
pub(super) fn local_path(next: &str) -> &str {
    let is_plain = next.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && next.starts_with('/') && !next.starts_with("//") {
        next
    } else {
        "/"
    }
}

pub(super) async fn login_form(call: &Call) -> Outcome {
    Ok(login_page(call, StatusCode::OK, call.query.get("next"), None))
}

pub(super) async fn login(call: &Call) -> Outcome {
    let next = local_path(call.form.get("next"));
    if !call.channel.accepts_keys {
        let message = Rejection::InsecureKey.to_string();
        return Ok(login_page(call, StatusCode::FORBIDDEN, next, Some(&message)));
    }
    Ok(match start_session(call).await {
        Ok(token) => Reply::Raw(call.cookie.redirect(next, Some(&token), call.channel.is_https)),
        Err(error) => login_page(call, status_of(&error), next, Some(&error.message)),
    })
}

async fn start_session(call: &Call) -> Result<String, ServiceError> {
    let key = ApiKey::parse(call.form.get("key"));
    let key = key.map_err(|error| ServiceError::new(reason::BAD_CREDENTIAL, error.to_string()))?;
    let authorization = format!("Bearer {}", key.expose());
    let credentials = Credentials {
        principal: &Principal::Anonymous,
        authorization: Some(authorization.as_bytes()),
        session: None,
        peer: call.channel.peer,
    };
    let context = sign_in(call, credentials).await?;
    let token = call.service().issue_session(&context);
    token.ok_or_else(|| bad_request("this credential cannot start a session"))
}

/// Authenticates a login, and tells the audit log.
pub(super) async fn sign_in(call: &Call, credentials: Credentials<'_>) -> Result<RequestContext, ServiceError> {
    let context = call.service().authenticate(credentials).await?;
    call.service().audit.count_sign_in(&context, "console.sign_in");
    Ok(context)
}

pub(super) async fn logout(call: &Call) -> Outcome {
    Ok(Reply::Raw(call.cookie.redirect("/login", None, call.channel.is_https)))
}

pub(super) fn login_page(call: &Call, status: StatusCode, next: &str, error: Option<&str>) -> Reply {
    let next = local_path(next);
    let issuers = call.service().console_issuers();
    let body = html! {
        h1 { "Log in" }
        p.muted { "A session lasts up to " (SESSION_LIFETIME.as_secs() / 3_600) " hours." }
        @if let Some(error) = error {
            (ui::notice(Tone::Bad, ui::sentence(error)))
        } @else if call.query.has("expired") {
            (ui::notice(Tone::Warn, html! { "Your session has expired, or was revoked." }))
        }
        div #insecure hidden {
            (ui::notice(
                Tone::Warn,
                html! { "This connection is not encrypted. Others on the network can read your key or session." },
            ))
        }
        @for issuer in &issuers {
            form.stack method="post" action={ "/login/" (issuer) } {
                input type="hidden" name="next" value=(next);
                button.primary { "Log in with " (issuer) }
            }
        }
        form.stack method="post" action="/login" {
            input type="hidden" name="next" value=(next);
            label {
                "API key"
                input.mono type="password" name="key" placeholder="mst_…"
                    autocomplete="current-password" required autofocus[issuers.is_empty()];
            }
            button.primary[issuers.is_empty()] { "Log in" }
        }
        p.muted { "An administrator creates keys with " code { "mainstem key create USER" } "." }
        @if call.context.allows(Permission::Connect) {
            p { a href=(next) { "Continue without logging in" } }
        }
    };
    Reply::Raw((status, layout::standalone("Log in", &body)).into_response())
}
