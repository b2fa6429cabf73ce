//! Warnings about stream settings that are valid, but probably do not do what the user expects.

use std::time::Duration;

use super::messages::explain_unmatched_filters;
use crate::client::Client;
use crate::client::proto::StreamSource;
use crate::{output, suggest};

/// Time that a command spends on a lookup that it needs only for a warning.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the warning to show after creating the stream `name`, if a linked cluster that does not share names has it.
pub(crate) async fn for_duplicate(client: &Client, name: &str) -> Option<String> {
    let lookup = tokio::time::timeout(LOOKUP_TIMEOUT, client.get_stream(name)).await;
    let error = lookup.ok()?.err().filter(|error| error.is_not_found())?;
    let owner = match error.cluster() {
        Some(cluster) => format!("cluster {cluster} also has"),
        // If several clusters have the name, only the text of the error says so.
        None if error.message.ends_with(" --cluster") => "several linked clusters also have".to_owned(),
        None => return None,
    };
    Some(format!(
        "{owner} a stream {name}; the new stream is separate, and shares no messages, keys or locks. To use one stream, \
         remove the new one, and run `mainstem gateway add CLUSTER --share names` in both clusters"
    ))
}

/// Warns about sources that will deliver nothing. They are allowed, because a source may be created later.
pub(crate) async fn about_sources(client: &Client, sources: &[StreamSource]) {
    for source in sources {
        let linked = client.of_cluster(&source.cluster).ok();
        let client = match &linked {
            Some(linked) if !source.cluster.is_empty() => linked,
            Some(_) | None => client,
        };
        let problem = match client.get_stream(&source.stream).await {
            Ok(_) if source.filter.is_empty() => None,
            Ok(_) => explain_unmatched_filters(client, &source.stream, std::slice::from_ref(&source.filter)).await,
            Err(error) if error.is_not_found() => {
                let streams = client.list_streams("").await.unwrap_or_default();
                Some(match suggest::similar_stream(&streams, &source.stream) {
                    Some(name) => format!("there is no such stream; did you mean {name}?"),
                    None => error.message,
                })
            }
            // The other cluster may be offline; `mirror ls` shows the state of each source.
            Err(_) => None,
        };
        if let Some(problem) = problem {
            output::warning(format!("the source {source} delivers nothing: {problem}"));
        }
    }
}
