//! `mainstem stream purge`.

use std::collections::BTreeMap;

use clap::Args;

use crate::client::proto::Stream;
use crate::client::{Client, Purge};
use crate::confirm::confirm;
use crate::failure::Failure;
use crate::output;
use crate::units::{self, Position, show_count};

/// The confirmation prompt omits the count if the matching subjects fill more pages than this.
const COUNT_PAGES_MAX: usize = 20;

#[derive(Debug, Args)]
pub(super) struct PurgeArgs {
    /// Stream name
    name: String,
    /// Keep the last N matching messages of each shard
    #[arg(long, value_name = "N", value_parser = units::count, conflicts_with = "before")]
    keep: Option<u64>,
    /// Remove only messages below this sequence; SHARD:SEQUENCE also selects the shard
    #[arg(long, aliases = ["seq", "before-sequence"], value_name = "SEQ", value_parser = units::position)]
    before: Option<Position>,
    /// Remove only messages whose subject matches
    #[arg(long, alias = "subject", value_name = "FILTER")]
    filter: Option<String>,
    /// Purge only these shards; comma-separated or repeated
    #[arg(long, value_name = "INDEX", value_delimiter = ',')]
    shard: Vec<u32>,
    /// Do not ask for confirmation
    #[arg(long, short = 'y', alias = "force", short_alias = 'f')]
    yes: bool,
}

impl PurgeArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let base = match &self.filter {
            Some(filter) => Purge::matching(filter)?,
            None => Purge::default(),
        };
        let purge = Purge {
            shards: match self.before {
                Some(before) => before.shards(&self.shard)?,
                None => self.shard,
            },
            before_sequence: self.before.map(|before| before.sequence),
            keep: self.keep,
            ..base
        };
        // Pin the stream's ID, because another stream may take the name while the prompt is open.
        let stream = client.get_stream(&self.name).await?;
        if !self.yes {
            let count = count(client, &self.name, &stream, &purge).await;
            confirm(false, &prompt(&self.name, &purge, count))?;
        }
        let purged = client.meaning(&stream).purge_stream(&self.name, purge).await?;
        output::status(match purged {
            1 => "1 message is removed".to_owned(),
            _ => format!("{} messages are removed", show_count(purged)),
        });
        Ok(())
    }
}

/// The number of messages that the purge would remove now; an upper bound if it has `before_sequence`.
async fn count(client: &Client, name: &str, stream: &Stream, purge: &Purge) -> Option<u64> {
    let matching = if purge.filter.is_empty() {
        stream.shards.iter().map(|s| (s.index, s.messages)).collect()
    } else {
        count_matching(client, name, &purge.filter).await?
    };
    let mut total = 0;
    for shard in &stream.shards {
        if purge.shards.is_empty() || purge.shards.contains(&shard.index) {
            shard.leader_node?;
            let messages = matching.get(&shard.index).copied().unwrap_or(0);
            let below = purge.before_sequence.unwrap_or(u64::MAX).saturating_sub(shard.floor);
            total += messages.saturating_sub(purge.keep.unwrap_or(0)).min(below);
        }
    }
    Some(total)
}

/// The number of messages that match a filter, by shard.
async fn count_matching(client: &Client, name: &str, filter: &str) -> Option<BTreeMap<u32, u64>> {
    let (mut counts, mut after) = (BTreeMap::new(), String::new());
    for _ in 0..COUNT_PAGES_MAX {
        let page = client.list_subjects(name, &[filter.to_owned()], &after).await.ok()?;
        for subject in page.subjects {
            *counts.entry(subject.shard).or_default() += subject.messages;
        }
        if page.next.is_empty() {
            return Some(counts);
        }
        after = page.next;
    }
    None
}

fn prompt(name: &str, purge: &Purge, count: Option<u64>) -> String {
    let mut scope = Vec::new();
    if !purge.filter.is_empty() {
        scope.push(format!("subjects that match {}", purge.filter));
    }
    if !purge.shards.is_empty() {
        let shards: Vec<_> = purge.shards.iter().map(u32::to_string).collect();
        scope.push(format!("shard {}", shards.join(", ")));
    }
    scope.extend(purge.before_sequence.map(|before| format!("sequences below {before}")));
    scope.extend(purge.keep.map(|keep| format!("all but the last {keep} of each shard")));
    let amount = match count.map(show_count) {
        Some(count) if scope.is_empty() => format!("all {count}"),
        Some(count) if purge.before_sequence.is_some() => format!("up to {count}"),
        Some(count) => count,
        None if scope.is_empty() => "all".to_owned(),
        None => "the".to_owned(),
    };
    let scope = if scope.is_empty() {
        String::new()
    } else {
        format!(" ({})", scope.join("; "))
    };
    format!("Remove {amount} messages of stream {name}{scope}? This cannot be undone.")
}
