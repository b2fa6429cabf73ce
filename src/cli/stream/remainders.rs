//! Finds the messages that a stream would never receive if an edit removed one of its sources.

use std::time::{Duration, Instant};

use crate::client::proto::StreamSpec;
use crate::client::{Client, ClientError};

/// Time to wait for the status of a source, which is missing while its stream changes leaders or settings.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Describes the messages that are only in a source that an edit of `paths` removes, although that source has a successor.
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
    removed.retain(|source| !wanted.sources.contains(source));
    // The server rejects the edit of a stream that another cluster writes.
    if removed.is_empty() || !stream.written_in.is_empty() {
        return Ok(None);
    }
    let deadline = Instant::now() + STATUS_TIMEOUT;
    loop {
        for status in client.mirrors(Some(&wanted.name)).await?.sources {
            let source = status.source.unwrap_or_default();
            if status.has_remainder && removed.contains(&source) {
                return Ok(Some(format!(
                    "the uncopied backlog or scheduled messages of source {source}, which its successor does not have"
                )));
            }
            if status.missing.is_some() || !status.problem.is_empty() {
                removed.retain(|other| *other != source);
            }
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
