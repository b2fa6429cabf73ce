//! Takes a message's headers and ID from the request headers and query parameters that the URL names.

use http::{HeaderName, header};

use super::{ApiError, Call, Query};
use crate::wire::v1;

const CREDENTIALS: [HeaderName; 3] = [header::AUTHORIZATION, header::PROXY_AUTHORIZATION, header::COOKIE];

/// Returns the header names in a parameter, which may be repeated or have a comma-separated list.
fn names(query: &Query, parameter: &str) -> Result<Vec<String>, ApiError> {
    let is_allowed = |name: &str| {
        name.parse::<HeaderName>()
            .is_ok_and(|name| !CREDENTIALS.contains(&name))
    };
    let lists = query.parse_all(parameter, "header names other than those of credentials", |list| {
        list.split(',')
            .map(|name| is_allowed(name).then(|| name.to_owned()))
            .collect::<Option<Vec<_>>>()
    })?;
    Ok(lists.concat())
}

/// Returns the headers that `keep_header` names, in its spelling, and the attributes of a binary CloudEvent.
pub(super) fn kept_headers(call: &Call, query: &Query) -> Result<Vec<v1::Header>, ApiError> {
    let mut names = names(query, "keep_header")?;
    let (received, mut kept) = (&call.head.headers, Vec::<v1::Header>::new());
    if received.contains_key("ce-specversion") {
        let attributes = received
            .keys()
            .filter(|name| name.as_str().starts_with("ce-") || *name == header::CONTENT_TYPE);
        names.extend(attributes.map(ToString::to_string));
    }
    for name in names {
        if !kept.iter().any(|header| header.name.eq_ignore_ascii_case(&name)) {
            kept.extend(received.get_all(&name).iter().map(|value| v1::Header {
                name: name.clone(),
                value: value.as_bytes().to_vec().into(),
            }));
        }
    }
    Ok(kept)
}

/// Returns the names of the query parameters that `keep_query` lists.
pub(super) fn kept_parameters(call: &Call) -> Vec<String> {
    let lists = call.unchecked_query().all("keep_query");
    lists
        .iter()
        .flat_map(|list| list.split(','))
        .map(str::to_owned)
        .collect()
}

/// Returns the query parameters that `keep_query` lists, as message headers.
pub(super) fn parameters_as_headers(call: &Call, query: &Query) -> Vec<v1::Header> {
    let mut headers = Vec::new();
    for name in kept_parameters(call) {
        headers.extend(query.all(&name).into_iter().map(|value| v1::Header {
            name: name.clone(),
            value: value.into(),
        }));
    }
    headers
}

/// Returns the values of the headers that `id_header` names, or else `Idempotency-Key`.
pub(super) fn message_id(call: &Call, query: &Query) -> Result<Option<String>, ApiError> {
    let mut parts = Vec::new();
    for name in names(query, "id_header")? {
        let missing = || ApiError::bad_request(format!("the request has no header {name}, which `id_header` names"));
        parts.push(
            call.header(&name)?
                .filter(|value| !value.is_empty())
                .ok_or_else(missing)?,
        );
    }
    if parts.is_empty() {
        parts.extend(call.header("idempotency-key")?);
    }
    Ok((!parts.is_empty()).then(|| parts.join(" ")))
}
