//! Estimates how many stored messages an edit would delete, and asks for confirmation.

use mainstem_protocol::wire::losses::{Loss, of_edit};

use super::show::unreachable_shards;
use crate::client::proto::get_request::By;
use crate::client::proto::{GetFirstAtTime, Shard, Stream, StreamSpec};
use crate::client::wire::options::{self, STREAM};
use crate::client::{Client, ClientError};
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::units::show_count;

/// The messages that exceed the new limits.
#[derive(Debug, PartialEq)]
pub(crate) struct Losses {
    /// The stream at the time of the estimate.
    pub counted: Stream,
    /// The kinds of losses that affect stored messages.
    pub kinds: Vec<Loss>,
    removed: u64,
    /// Whether `removed` is only an upper bound, because the messages were not read.
    is_upper_bound: bool,
}

/// The number of a shard's messages that one kind of loss affects.
#[derive(Debug, PartialEq)]
enum Count {
    About(u64),
    AtMost(u64),
}

impl Losses {
    /// Estimates how many messages an edit of the fields in `paths` would delete. Returns `None` if there are none.
    pub async fn estimate(client: &Client, wanted: &StreamSpec, paths: &[String]) -> Result<Option<Self>, ClientError> {
        let stream = client.get_stream(&wanted.name).await?;
        let old = stream.spec.clone().unwrap_or_default();
        let mut new = old.clone();
        for option in paths.iter().filter_map(|path| options::find(STREAM, path)) {
            option.copy(wanted, &mut new);
        }
        let (mut kinds, mut is_upper_bound) = (Vec::new(), false);
        let mut removed = vec![0; stream.shards.len()];
        for loss in of_edit(&old, &new) {
            // An unreachable shard is described as empty, but applies the edit when it returns.
            if unreachable_shards(&stream) > 0 {
                kinds.push(loss);
                continue;
            }
            for (shard, removed) in stream.shards.iter().zip(&mut removed) {
                let count = count(client, &wanted.name, shard, loss).await?;
                let (Count::About(number) | Count::AtMost(number)) = count;
                if number > 0 && !kinds.contains(&loss) {
                    kinds.push(loss);
                }
                is_upper_bound |= matches!(count, Count::AtMost(1..));
                *removed = number.max(*removed);
            }
        }
        Ok((!kinds.is_empty()).then(|| Losses {
            counted: stream,
            kinds,
            removed: removed.iter().sum(),
            is_upper_bound,
        }))
    }

    /// Estimates the losses of an edit unless `yes` is set, and fails unless the user confirms them.
    pub async fn review(
        client: &Client,
        wanted: &StreamSpec,
        paths: &[String],
        yes: bool,
    ) -> Result<Option<Self>, Failure> {
        if yes {
            return Ok(None);
        }
        let losses = Self::estimate(client, wanted, paths).await?;
        if let Some(losses) = &losses {
            let question = format!(
                "The new limits remove {}. This cannot be undone. Continue?",
                losses.describe()
            );
            confirm(false, &question)?;
        }
        Ok(losses)
    }

    pub fn count(&self) -> String {
        if unreachable_shards(&self.counted) > 0 {
            return "an unknown number of messages".to_owned();
        }
        format!(
            "{} {} of {} messages",
            if self.is_upper_bound { "up to" } else { "about" },
            show_count(self.removed),
            show_count(self.counted.shards.iter().map(|shard| shard.messages).sum())
        )
    }

    fn describe(&self) -> String {
        let name = self.counted.spec.as_ref().map_or("", |spec| &spec.name);
        format!("{} from stream {name}", self.count())
    }
}

async fn count(client: &Client, stream: &str, shard: &Shard, loss: Loss) -> Result<Count, ClientError> {
    Ok(match loss {
        Loss::OlderThan(age_us) => {
            let time_us = client.server_info().await?.time_us.saturating_sub(age_us);
            match stored_before(client, stream, shard, time_us).await {
                Err(error) if error.is_access_denied() => Count::AtMost(shard.messages),
                count => Count::About(count?),
            }
        }
        Loss::BeyondBytes(max) => Count::About(beyond_bytes(shard, max)),
        Loss::BeyondMessages(max) => Count::About(shard.messages.saturating_sub(max)),
        Loss::BeyondHistory(max) => Count::AtMost(shard.messages.saturating_sub(max.into())),
        Loss::Scheduled | Loss::Compacted | Loss::Expired => Count::AtMost(shard.messages),
    })
}

/// Returns how many messages of a shard exceed a size limit, if all have the average size.
fn beyond_bytes(shard: &Shard, max: u64) -> u64 {
    let excess = u128::from(shard.bytes.saturating_sub(max));
    let messages = (u128::from(shard.messages) * excess).div_ceil(u128::from(shard.bytes.max(1)));
    u64::try_from(messages).unwrap_or(u64::MAX)
}

/// Returns how many messages of a shard were stored before `time_us`.
async fn stored_before(client: &Client, stream: &str, shard: &Shard, time_us: u64) -> Result<u64, ClientError> {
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
    fn messages_over_a_size_limit_are_counted() {
        let shard = Shard {
            messages: 1_000,
            bytes: 50_000,
            ..Shard::default()
        };
        assert_eq!(beyond_bytes(&shard, 50_000), 0);
        assert_eq!(beyond_bytes(&shard, 25_000), 500);
    }
}
