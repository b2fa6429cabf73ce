//! Checks that only a retention rule deletes messages, by reading both copies of each stream throughout the faults.
//!
//! The final checks cannot do this. They accept a message that survives only in a quarantined copy, and they run after
//! most short-lived messages have expired.

use tokio::runtime::Runtime;
use tokio::task::JoinHandle;

use super::api::{Api, Region};
use super::checks::read;
use super::history::{Contents, History, Message, Token};
use super::operator::{BUCKET, EVENTS, EVENTS_MAX_AGE, JOBS, STREAMS};
use crate::env::host;
use crate::env::net::MS;

const NAME: &str = "only a retention rule deletes a message";
/// Time for which a node may still serve a copy that a rejoin has replaced.
const STALE_CATALOG: u64 = 2_000 * MS;

/// Starts one reader for each copy of each stream. The readers end once the history is quiet.
pub fn spawn(api: &Api, runtime: &Runtime) -> Vec<JoinHandle<()>> {
    let copies = STREAMS
        .into_iter()
        .flat_map(|stream| Region::BOTH.map(|region| (region, stream)));
    copies
        .map(|(region, stream)| runtime.spawn(watch(api.clone(), region, stream)))
        .collect()
}

async fn watch(api: Api, region: Region, stream: &'static str) {
    let (mut previous, mut previous_at) = (Contents::new(), 0);
    while !api.is_quiet() {
        let requested = host::now();
        if let Ok(current) = read(&api, region, stream).await {
            let mut history = api.history();
            let replaced_at = history.replaced_at.get(&(region, stream));
            if replaced_at.is_none_or(|at| at.saturating_add(STALE_CATALOG) < previous_at) {
                compare(&mut history, region, &previous, &current);
            }
            (previous, previous_at) = (current, requested);
        }
        api.pause(4_000).await;
    }
}

fn compare(history: &mut History, region: Region, previous: &Contents, current: &Contents) {
    for (position, token) in previous.iter().filter(|(at, token)| current.get(at) != Some(token)) {
        let stream = history.message(*token).stream;
        history.count(
            if stream == EVENTS {
                "expiries checked"
            } else {
                "other deletions checked"
            },
            1,
        );
        if !may_be_deleted(history, *token) {
            history.fail(NAME, format!("{region} deleted m{token} of {stream} at {position:?}"));
        }
    }
}

fn may_be_deleted(history: &History, token: Token) -> bool {
    let message = &history.messages[&token];
    let may_supersede = |(other_token, other): (&Token, &Message)| {
        *other_token != token
            && other.subject == message.subject
            && other.acked_at.is_none_or(|acked_at| acked_at >= message.created_at)
    };
    match message.stream {
        JOBS => message.is_processed,
        BUCKET => history.messages.iter().any(may_supersede),
        _ => may_have_expired(history, message),
    }
}

/// Returns whether the message has reached its stream's maximum age, within the error of the clocks.
pub fn may_have_expired(history: &History, message: &Message) -> bool {
    message.stream == EVENTS && host::now() + history.clock_error >= message.created_at + EVENTS_MAX_AGE
}
