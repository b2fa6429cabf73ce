//! Finds the messages that a stream would never receive if an edit replaced one of its sources by a successor.

use std::time::{Duration, Instant};

use crate::client::proto::StreamSpec;
use crate::client::{Client, ClientError};

/// Time to wait for the status of a source, which is missing while its stream changes leaders or settings.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Describes the messages that may be only in a source that an edit of `paths` replaces.
pub(crate) async fn omitted(
    client: &Client,
    wanted: &StreamSpec,
    paths: &[String],
) -> Result<Option<String>, ClientError> {
    if !paths.iter().any(|path| path == "sources") {
        return Ok(None);
    }
    let stream = client.get_stream(&wanted.name).await?;
    let mut removed = stream.spec.unwrap_or_default().sources;
    // Only another stream of the same cluster can be a successor.
    removed.retain(|source| {
        let mut neighbours = wanted.sources.iter().filter(|other| other.cluster == source.cluster);
        !wanted.sources.contains(source) && neighbours.any(|other| other.stream != source.stream)
    });
    // The server rejects the edit of a stream that another cluster writes.
    if removed.is_empty() || !stream.written_in.is_empty() {
        return Ok(None);
    }
    let deadline = Instant::now() + STATUS_TIMEOUT;
    loop {
        for status in client.mirrors(Some(&wanted.name)).await?.sources {
            let source = status.source.unwrap_or_default();
            let has_started = status.missing.is_some() || !status.problem.is_empty();
            if has_started && status.has_remainder && removed.contains(&source) {
                return Ok(Some(format!(
                    "any uncopied backlog or scheduled messages of source {source}"
                )));
            }
            removed.retain(|other| !has_started || *other != source);
        }
        match removed.first() {
            None => return Ok(None),
            Some(source) if Instant::now() >= deadline => {
                return Ok(Some(format!(
                    "any uncopied messages of source {source}, whose state is unknown"
                )));
            }
            Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
