//! Builds the [`RequestContext`] of a gRPC request.

use std::time::{Duration, Instant};

use http::HeaderMap;
use tonic::Request;

use crate::base::Principal;
use crate::service::RequestContext;

const TIMEOUT_HEADER: &str = "grpc-timeout";

/// Returns the caller and deadline of a request. The listener or the gateway stores the principal in the request's
/// extensions.
pub(super) fn context_of<T>(request: &Request<T>) -> RequestContext {
    let principal = request.extensions().get::<Principal>();
    let timeout = request.metadata().get(TIMEOUT_HEADER);
    let timeout = timeout.and_then(|value| parse_timeout(value.to_str().ok()?));
    RequestContext {
        principal: principal.cloned().unwrap_or(Principal::Anonymous),
        deadline: timeout.and_then(|timeout| Instant::now().checked_add(timeout)),
    }
}

/// Parses the `grpc-timeout` header.
pub fn timeout_of(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(TIMEOUT_HEADER)?.to_str().ok()?)
}

fn parse_timeout(timeout: &str) -> Option<Duration> {
    let (digits, unit) = timeout.split_at_checked(timeout.len().checked_sub(1)?)?;
    if !(1..=8).contains(&digits.len()) || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3_600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed() {
        let of = |text: &str| {
            timeout_of(&HeaderMap::from_iter([(
                TIMEOUT_HEADER.parse().ok()?,
                text.parse().ok()?,
            )]))
        };
        assert_eq!(of("2S"), Some(Duration::from_secs(2)));
        assert_eq!(of("99999999H"), Some(Duration::from_secs(99_999_999 * 3_600)));
        assert_eq!(of("1500m"), Some(Duration::from_millis(1_500)));
        for bad in ["", "S", "5", "5x", "123456789S", "+5S", "5ß"] {
            assert_eq!(of(bad), None, "{bad}");
        }
    }

    #[test]
    fn context_carries_principal_and_deadline() {
        let mut request = Request::new(());
        let context = context_of(&request);
        assert_eq!((context.principal, context.deadline), (Principal::Anonymous, None));

        let principal = Principal::Certificate {
            subject: "orders".into(),
            names: Vec::new(),
        };
        let (timeout, before) = (Duration::from_secs(2), Instant::now());
        request.extensions_mut().insert(principal.clone());
        request.set_timeout(timeout);
        let context = context_of(&request);
        assert_eq!(context.principal, principal);
        let deadline = context.deadline.expect("the request has a timeout");
        assert!((before + timeout..=Instant::now() + timeout).contains(&deadline));
    }
}
