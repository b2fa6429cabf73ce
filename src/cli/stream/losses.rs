//! Estimates how many stored messages a stream's new limits would remove.

use super::edit::Edit;
use crate::client::proto::get_request::By;
use crate::client::proto::{DiscardPolicy, GetFirstAtTime, Limits, Shard, Stream};
use crate::client::{Client, ClientError};
use crate::units::show_count;

/// The messages that exceed the new limits.
#[derive(Debug, PartialEq)]
pub(super) struct Losses {
    stream: String,
    /// The stream at the time of the estimate.
    pub(super) counted: Stream,
    removed: u64,
    /// Whether `removed` is only an upper bound, because the messages' times or subjects were not read.
    is_upper_bound: bool,
    /// Number of messages in the stream before the edit.
    messages: u64,
}

/// Describes the messages that an edit of these fields would remove, if there are any.
pub(crate) async fn describe(
    client: &Client,
    spec: crate::client::proto::StreamSpec,
    paths: Vec<String>,
) -> Result<Option<String>, ClientError> {
    let edit = Edit {
        spec,
        paths,
        metadata: super::edit::Metadata::default(),
        expected_revision: None,
        no_wait: false,
        within: None,
        yes: false,
        format: crate::output::Format::Table,
    };
    Ok(Losses::estimate(client, &edit).await?.map(|losses| losses.count()))
}

impl Losses {
    /// Estimates how many messages the edit would remove. Returns `None` if there are none.
    pub(super) async fn estimate(client: &Client, edit: &Edit) -> Result<Option<Self>, ClientError> {
        if !edit.changes_limits() {
            return Ok(None);
        }
        let stream = client.get_stream(&edit.spec.name).await?;
        let before = stream.spec.as_ref().and_then(|spec| spec.limits).unwrap_or_default();
        let after = edit.limits(before);
        let younger_than = match (before.max_age_us, after.max_age_us) {
            (before, Some(age)) if before.is_none_or(|before| age < before) => {
                Some(client.server_info().await?.time_us.saturating_sub(age))
            }
            _ => None,
        };
        let compacts_sooner = compacts_sooner(&stream, edit);
        let (mut gone, mut is_upper_bound) = (0, false);
        for shard in &stream.shards {
            let excess =
                Some(excess_messages(shard, &after)).filter(|excess| *excess > excess_messages(shard, &before));
            let expired = match younger_than {
                Some(time_us) => match expired(client, &edit.spec.name, shard, time_us).await {
                    Err(error) if error.is_access_denied() => {
                        is_upper_bound = true;
                        shard.messages
                    }
                    count => count?,
                },
                None => 0,
            };
            let replaced = if compacts_sooner {
                shard.messages
            } else {
                excess_history(&stream, shard, edit.spec.max_per_subject)
            };
            is_upper_bound |= replaced > 0;
            gone += excess.unwrap_or(0).max(expired).max(replaced);
        }
        Ok((gone > 0).then(|| Losses {
            stream: edit.spec.name.clone(),
            removed: gone,
            is_upper_bound,
            messages: stream.shards.iter().map(|shard| shard.messages).sum(),
            counted: stream,
        }))
    }

    fn count(&self) -> String {
        format!(
            "{} {} of {} messages",
            if self.is_upper_bound { "up to" } else { "about" },
            show_count(self.removed),
            show_count(self.messages)
        )
    }

    pub(super) fn question(&self) -> String {
        format!(
            "The new limits remove {} from stream {}. This cannot be undone. Continue?",
            self.count(),
            self.stream
        )
    }

    /// Returns the notice that replaces the prompt when there is no terminal.
    pub(super) fn note(&self) -> String {
        format!("the new limits remove {} from stream {}", self.count(), self.stream)
    }
}

/// Returns how many messages of a shard exceed the limits. For a size limit, assumes that all have the average size.
fn excess_messages(shard: &Shard, limits: &Limits) -> u64 {
    if limits.discard() == DiscardPolicy::New {
        return 0;
    }
    let too_many = shard.messages.saturating_sub(limits.max_messages.unwrap_or(u64::MAX));
    let bytes = shard.bytes.saturating_sub(limits.max_bytes.unwrap_or(u64::MAX));
    let too_large = (u128::from(shard.messages) * u128::from(bytes)).div_ceil(u128::from(shard.bytes.max(1)));
    too_many.max(u64::try_from(too_large).unwrap_or(u64::MAX))
}

/// Returns an upper bound on the messages that a shard loses if the limit per subject becomes `max`.
fn excess_history(stream: &Stream, shard: &Shard, max: u32) -> u64 {
    let before = stream.spec.as_ref().map_or(0, |spec| spec.max_per_subject);
    if max == 0 || (1..=max).contains(&before) {
        0
    } else {
        shard.messages.saturating_sub(max.into())
    }
}

/// Returns whether the edit replaces more messages, or shortens the time for which they or delete markers are kept.
fn compacts_sooner(stream: &Stream, edit: &Edit) -> bool {
    let is_shorter = |before: Option<u64>, after: Option<u64>| after.is_some_and(|us| us < before.unwrap_or(u64::MAX));
    stream.spec.as_ref().is_some_and(|before| {
        let changes_rules = is_shorter(before.tombstone_ttl_us, edit.spec.tombstone_ttl_us)
            || (edit.spec.compact_by_key && !before.compact_by_key);
        // The server rejects any other attempt to enable compaction.
        let may_enable = before.compact_by_key || edit.spec.compact_by_key;
        let is_sooner = is_shorter(before.compact_after_us, edit.spec.compact_after_us);
        match before.compact_after_us {
            Some(_) => is_sooner || changes_rules,
            None => is_sooner && may_enable,
        }
    })
}

/// Returns how many messages of a shard were stored before `time_us`.
async fn expired(client: &Client, stream: &str, shard: &Shard, time_us: u64) -> Result<u64, ClientError> {
    if shard.first_time_us.is_none_or(|first| first >= time_us) {
        return Ok(0);
    }
    let first_left = By::FirstAtTime(GetFirstAtTime {
        shard: shard.index,
        time_us,
    });
    match client.get(stream, first_left).await {
        Ok((message, _)) => Ok(message.sequence.saturating_sub(shard.floor).min(shard.messages)),
        Err(e) if e.is_not_found() => Ok(shard.messages),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_over_a_limit_are_counted() {
        let shard = Shard {
            messages: 1_000,
            bytes: 50_000,
            ..Shard::default()
        };
        let over = |max_messages, max_bytes, discard: DiscardPolicy| {
            let limits = Limits {
                max_messages,
                max_bytes,
                discard: discard.into(),
                ..Limits::default()
            };
            excess_messages(&shard, &limits)
        };
        assert_eq!(over(None, None, DiscardPolicy::Old), 0);
        assert_eq!(over(Some(5), None, DiscardPolicy::Old), 995);
        assert_eq!(over(Some(900), Some(25_000), DiscardPolicy::Old), 500);
        assert_eq!(
            over(Some(5), Some(1), DiscardPolicy::New),
            0,
            "discard-new keeps stored messages"
        );
    }
}
