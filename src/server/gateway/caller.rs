//! Identifies the caller of a request between clusters.
//!
//! The first value of the `mainstem-passed-on` header is the name of the calling cluster. The second value is `link`
//! for the cluster's own requests, or `user NAME MODE` for a forwarded request.
//!
//! `NAME` is the name in the calling cluster, so it has the form `HOME/NAME` for a carried user.
//!
//! The receiver checks the link's rights, and then the user's grants in the stricter of the two clusters' access modes.
//! Without `MODE`, any user of a closed cluster would have the link's full rights in an open one. The caller's
//! certificate must confirm the first value, and a request without the second value is denied. A forwarding node
//! replaces every value of the header, so a client cannot forge an identity.

use http::{HeaderMap, HeaderValue};

use super::access::AccessError;
use crate::base::{ForwardedCaller, ForwardedMode};
use crate::model::access::check_user_name;
use crate::wire::PASSED_ON_HEADER;

const LINK: &str = "link";
const USER: &str = "user";
const MODES: [ForwardedMode; 3] = [ForwardedMode::Open, ForwardedMode::Watched, ForwardedMode::Closed];

fn mode_name(mode: ForwardedMode) -> &'static str {
    match mode {
        ForwardedMode::Open => "open",
        ForwardedMode::Watched => "watched",
        ForwardedMode::Closed => "closed",
    }
}

/// Sets the caller of an outgoing request, replacing any values that a client has sent.
pub(super) fn write(headers: &mut HeaderMap, cluster: &str, caller: &ForwardedCaller) {
    let caller = match caller {
        ForwardedCaller::Link => LINK.to_owned(),
        ForwardedCaller::User { name, mode } => format!("{USER} {name} {}", mode_name(*mode)),
    };
    // Valid names are valid header values. The receiver rejects the placeholder.
    let value = |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static("?"));
    headers.insert(PASSED_ON_HEADER, value(cluster));
    headers.append(PASSED_ON_HEADER, value(&caller));
}

/// Returns the origin of an incoming request within the calling cluster. `is_internal` is true for the methods of the
/// internal gateway service, which only a cluster itself may call.
pub(super) fn read(headers: &HeaderMap, is_internal: bool) -> Result<ForwardedCaller, AccessError> {
    let value = headers
        .get_all(PASSED_ON_HEADER)
        .iter()
        .nth(1)
        .ok_or(AccessError::BadCaller)?;
    // Ignore further words, so that a later release can add some.
    let mut words = value.to_str().unwrap_or_default().split(' ');
    match (words.next(), words.next(), words.next()) {
        (Some(LINK), ..) => Ok(ForwardedCaller::Link),
        (Some(USER), ..) if is_internal => Err(AccessError::InternalMethod),
        (Some(USER), Some(name), Some(mode)) if check_user_name(name).is_ok() => {
            let mode = MODES.into_iter().find(|known| mode_name(*known) == mode);
            Ok(ForwardedCaller::User {
                name: name.to_owned(),
                mode: mode.ok_or(AccessError::BadCaller)?,
            })
        }
        _ => Err(AccessError::BadCaller),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(values: &[&'static str]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(PASSED_ON_HEADER, HeaderValue::from_static(value));
        }
        headers
    }

    fn user(name: &str, mode: ForwardedMode) -> ForwardedCaller {
        let name = name.to_owned();
        ForwardedCaller::User { name, mode }
    }

    #[test]
    fn written_caller_replaces_client_values() {
        let users = MODES.map(|mode| user("billing", mode));
        for caller in users.into_iter().chain([ForwardedCaller::Link]) {
            let mut headers = headers(&["ap", "link", "link"]);
            write(&mut headers, "eu", &caller);
            assert_eq!(headers.get_all(PASSED_ON_HEADER).iter().count(), 2);
            assert_eq!(headers[PASSED_ON_HEADER], "eu");
            assert_eq!(read(&headers, false).ok(), Some(caller));
        }
    }

    #[test]
    fn malformed_caller_is_rejected() {
        for value in [
            "",
            "?",
            "user",
            "user anna",
            "user anna ajar",
            "user ap/eu/anna open",
            "user  open",
        ] {
            assert!(read(&headers(&["eu", value]), false).is_err(), "{value:?}");
        }
        assert!(read(&headers(&["eu", "user anna open"]), true).is_err());
        assert!(read(&headers(&["eu"]), true).is_err());
    }
}
