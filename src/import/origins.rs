//! Finds the positions of a stream's sources, or of its mirror.
//!
//! JetStream reports only the lag of a source. The headers of the copies cannot provide the position, because the newest
//! copies may have been acknowledged or purged. The import therefore waits until a source has no lag, and takes its tail.

use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::Value;

use super::{Error, Source};

/// An idle source sends a heartbeat every 1 or 2 seconds.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(PartialEq, Eq, Serialize)]
pub(super) struct Position {
    pub name: String,
    pub domain: String,
    /// The first sequence that has not been copied. 0: the source's configured start.
    next: u64,
}

fn domain_of(source: &Value) -> &str {
    let api = source["external"]["api"].as_str();
    api.and_then(|api| api.strip_circumfix("$JS.", ".API"))
        .unwrap_or_default()
}

/// Returns the sources or the mirror in a stream's configuration, at their configured starts.
pub(super) fn listed(config: &Value) -> Vec<Position> {
    let sources = config["sources"]
        .as_array()
        .into_iter()
        .flatten()
        .chain([&config["mirror"]]);
    let position = |source: &Value| {
        Some(Position {
            name: source["name"].as_str()?.to_owned(),
            domain: domain_of(source).to_owned(),
            next: 0,
        })
    };
    sources.filter_map(position).collect()
}

/// Returns the positions that the stream has if its sources have no lag.
pub(super) async fn current(nats: &Source, config: &Value) -> Result<Vec<Position>, Error> {
    let mut positions = listed(config);
    for position in &mut positions {
        let last = if config["mirror"].is_object() {
            nats.last_sequence("", config["name"].as_str().unwrap_or_default())
                .await?
        } else {
            nats.last_sequence(&position.domain, &position.name).await?
        };
        position.next = last.filter(|last| *last > 0).map_or(0, |last| last + 1);
    }
    Ok(positions)
}

/// Waits until each source has been active since this call, and lags by at most `lag_max`.
pub(super) async fn confirm(nats: &Source, stream: &str, positions: &[Position], lag_max: u64) -> Result<(), Error> {
    let started = Instant::now();
    for position in positions.iter().filter(|position| position.next > 0) {
        loop {
            let waited = started.elapsed();
            let info = nats.stream(stream).await?;
            let states = info.sources.as_array().into_iter().flatten();
            let states: Vec<_> = states
                .filter(|state| state["name"] == position.name && domain_of(state) == position.domain)
                .collect();
            let is_current = |state: &&Value| {
                let is_active = state["active"]
                    .as_u64()
                    .is_some_and(|ago| Duration::from_nanos(ago) < waited);
                is_active && state["error"].is_null() && state["lag"].as_u64() <= Some(lag_max)
            };
            if info.config["mirror"].is_object() || (!states.is_empty() && states.iter().all(is_current)) {
                break;
            }
            if waited > CONFIRM_TIMEOUT {
                return Err(Error::SourcePositionUnknown(position.name.clone()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
    Ok(())
}
