//! Logging in at an OpenID Connect provider.
//!
//! The state, the nonce and the PKCE verifier wait in a cookie, so no node keeps anything between the two requests. That
//! cookie is `SameSite=Lax`, because the browser returns from the provider's site.
//!
//! Both requests respond with a page that refreshes to the next URL. A redirect would fail twice: `form-action 'self'`
//! forbids one from a form to the provider, and a browser withholds the strict session cookie from the target of a
//! navigation that another site has started.
//!
//! Each issuer has its own redirect URI, so that one provider cannot obtain the code of another.

use std::time::Duration;

use axum::http::{StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use maud::html;
use serde::{Deserialize, Serialize};

use super::call::{Call, Outcome, Reply};
use super::guard::Rejection;
use super::session::{local_path, login_page, sign_in};
use super::status_of;
use super::view::layout;
use crate::base::Principal;
use crate::service::{Credentials, LoginAttempt, OAuthError, PersonSession, ServiceError};

/// The time that a person has at the provider.
const LOGIN_TIMEOUT: Duration = Duration::from_mins(15);
/// A longer path could make the cookie too large, so the login leads to the overview instead.
const NEXT_BYTES_MAX: usize = 1_024;

/// A login that waits for the provider. It needs no signature, because a forged one is no better than a new one.
#[derive(Serialize, Deserialize)]
struct Pending {
    issuer: String,
    next: String,
    attempt: LoginAttempt,
}

impl Pending {
    /// Returns the browser's login, if the request continues it.
    fn of(call: &Call) -> Option<Self> {
        let json = URL_SAFE_NO_PAD.decode(call.cookie.find_login(&call.headers)?).ok()?;
        let pending: Self = serde_json::from_slice(&json).ok()?;
        let is_same = pending.issuer == call.params.get("issuer") && pending.attempt.state == call.query.get("state");
        is_same.then_some(pending)
    }

    fn encode(&self) -> String {
        URL_SAFE_NO_PAD.encode(serde_json::to_vec(self).expect("texts can be serialized"))
    }
}

fn continue_at(location: &str, cookies: Vec<String>) -> Reply {
    let body = html! { h1 { "Logging in…" } p { a href=(location) { "Continue" } } };
    let mut headers = vec![(header::REFRESH, format!("0; url={location}"))];
    headers.extend(cookies.into_iter().map(|cookie| (header::SET_COOKIE, cookie)));
    Reply::Raw((AppendHeaders(headers), layout::standalone("Logging in", &body)).into_response())
}

fn insecure_page(call: &Call, next: &str) -> Reply {
    let message = Rejection::InsecureKey.to_string();
    login_page(call, StatusCode::FORBIDDEN, next, Some(&message))
}

/// Sends the browser to the provider. It handles a form, because only its `Origin` tells whether a proxy uses TLS.
pub(super) async fn start(call: &Call) -> Outcome {
    let (issuer, next) = (call.params.get("issuer"), local_path(call.form.get("next")));
    let next = if next.len() <= NEXT_BYTES_MAX { next } else { "/" };
    if !call.channel.accepts_keys {
        return Ok(insecure_page(call, next));
    }
    // The guard has checked that the origin names this node.
    let origin = call.headers.get(header::ORIGIN).and_then(|origin| origin.to_str().ok());
    let redirect_uri = format!("{}/login/{issuer}/callback", origin.unwrap_or_default());
    let (location, attempt) = match call.service().start_login(issuer, redirect_uri) {
        Ok(started) => started,
        Err(error) => return Ok(login_page(call, status_of(&error), next, Some(&error.message))),
    };
    let pending = Pending {
        issuer: issuer.to_owned(),
        next: next.to_owned(),
        attempt,
    };
    let cookie = call
        .cookie
        .login(&pending.encode(), LOGIN_TIMEOUT, call.channel.is_https);
    Ok(continue_at(&location, vec![cookie]))
}

/// Receives the browser from the provider.
pub(super) async fn finish(call: &Call) -> Outcome {
    // This comes first, so that a link cannot make the page show its own text as the provider's error.
    let Some(pending) = Pending::of(call) else {
        let message = "this login has expired, or is not the latest one of this browser; try again";
        return Ok(login_page(call, StatusCode::BAD_REQUEST, "", Some(message)));
    };
    let next = local_path(&pending.next);
    if !call.channel.accepts_keys {
        return Ok(insecure_page(call, next));
    }
    let session = match start_session(call, &pending).await {
        Ok(session) => session,
        Err(error) => return Ok(login_page(call, status_of(&error), next, Some(&error.message))),
    };
    let is_https = pending.attempt.redirect_uri.starts_with("https://");
    let cookies = vec![
        call.cookie.session(&session.token, session.lifetime, is_https),
        call.cookie.login("", Duration::ZERO, is_https),
    ];
    Ok(continue_at(next, cookies))
}

async fn start_session(call: &Call, pending: &Pending) -> Result<PersonSession, ServiceError> {
    let (query, peer) = (&call.query, call.channel.peer);
    if query.has("error") || !query.has("code") {
        let why = format!("{} {}", query.get("error"), query.get("error_description"));
        let why = if query.has("error") {
            why.trim()
        } else {
            "it has sent no code"
        };
        return Err(OAuthError::rejected(why).into());
    }
    let service = call.service();
    let session = service
        .finish_login(&pending.issuer, &pending.attempt, query.get("code"), peer)
        .await?;
    let credentials = Credentials {
        principal: &Principal::Anonymous,
        authorization: None,
        session: Some(session.token.as_str()),
        peer,
    };
    sign_in(call, credentials).await?;
    Ok(session)
}
