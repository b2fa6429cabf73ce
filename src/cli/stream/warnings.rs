//! Warnings about stream settings that are valid, but probably do not do what the user expects.

use std::time::Duration;

use super::messages::explain_unmatched_filters;
use crate::client::Client;
use crate::client::proto::{DiscardPolicy, RetentionPolicy, StreamSource, StreamSpec};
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

/// Warns if the new stream `name` has one replica in a cluster that could hold three.
pub(crate) async fn about_replicas(client: &Client, name: &str) {
    let lookup = async {
        let stream = client.get_stream(name).await.ok()?;
        let is_single = stream.written_in.is_empty() && stream.spec?.replicas == 1;
        Some(is_single && client.nodes(false).await.ok()?.len() >= 3)
    };
    if tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await == Ok(Some(true)) {
        output::warning(format!(
            "{name} has one replica, so the loss of one disk loses its messages. Run `mainstem stream edit {name} \
             --replicas 3`; for new streams, run `mainstem cluster set default-replicas=3`"
        ));
    }
}

/// Warns about limits that delete messages, if the retention or discard policy would lead the user to expect that no
/// message is lost.
pub(super) fn about_limits(spec: &StreamSpec) {
    let limits = spec.limits.unwrap_or_default();
    let discards_new = limits.discard() == DiscardPolicy::New;
    let is_queue = matches!(spec.retention(), RetentionPolicy::Interest | RetentionPolicy::WorkQueue);
    if spec.max_per_subject > 0 && !spec.discard_new_per_subject && (discards_new || is_queue) {
        output::warning(format!(
            "when a subject has {} messages (--max-per-subject), a new message deletes the oldest one, even if no consumer \
             has acknowledged it; `--discard new-per-subject` rejects the new message instead",
            spec.max_per_subject
        ));
    }
    if is_queue && !discards_new && (limits.max_messages.is_some() || limits.max_bytes.is_some()) {
        output::warning(
            "when the stream is full, its oldest messages are deleted, even if no consumer has acknowledged them; \
             `--discard new` rejects new messages instead",
        );
    }
    if is_queue && limits.max_age_us.is_some() {
        output::warning("messages older than --max-age are deleted, even if no consumer has acknowledged them");
    }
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
