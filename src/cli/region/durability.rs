//! `mainstem region lower-durability`, and the values of `--durability`.

use std::time::Duration;

use clap::Args;

use crate::client::Client;
use crate::client::model::micros;
use crate::client::proto::{Durability, LowerDurabilityRequest};
use crate::confirm::confirm;
use crate::failure::{Exit, Failure};
use crate::output;
use crate::units::{self, show_quantity};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Level {
    Quorum,
    Mirrored,
}

impl From<Level> for Durability {
    fn from(level: Level) -> Self {
        Self::of(level == Level::Mirrored)
    }
}

/// Warns that the writer's publishes will fail without these mirrors, if its acks wait for any of them.
pub(crate) fn warn_of_standbys<'a>(mirrors: impl IntoIterator<Item = &'a crate::client::proto::Mirror>) {
    let standbys = mirrors
        .into_iter()
        .filter(|mirror| mirror.shards.iter().any(|shard| shard.has_acknowledged));
    let names = Vec::from_iter(standbys.map(|mirror| mirror.name.as_str())).join(", ");
    if !names.is_empty() {
        output::warning(format!(
            "this cluster is the standby of {names}, so the writer will reject publishes"
        ));
    }
}

#[derive(Debug, Args)]
pub(super) struct LowerArgs {
    /// Streams and buckets to lower [default: all that have this standby]
    #[arg(value_name = "PATTERN")]
    patterns: Vec<String>,
    /// Cluster that is unavailable
    #[arg(long, value_name = "CLUSTER")]
    standby: String,
    /// Keep the level lowered for at least this long, even if the standby has caught up
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = units::duration)]
    hold: Duration,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

impl LowerArgs {
    pub(super) async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        let standby = &self.standby;
        let request = |dry_run| LowerDurabilityRequest {
            standby: standby.clone(),
            patterns: super::qualify(namespace, &self.patterns),
            hold_us: micros(self.hold),
            dry_run,
        };
        let selected = client.lower_durability(request(true)).await?.streams;
        if selected.is_empty() {
            let message =
                format!("this cluster writes no matching stream whose standby is {standby}; nothing was changed");
            return Err(Failure::new(Exit::NotFound, message)
                .hint("`mainstem stream info NAME` shows the writer and the standby"));
        }
        output::warning(format!(
            "a failover to {standby} can lose the messages that are acknowledged until it has caught up. If {standby} has \
             already taken over, both regions will write. This affects {}",
            selected.join(", ")
        ));
        confirm(
            self.yes,
            &format!(
                "Lower the durability of {}?",
                show_quantity(selected.len() as u64, "stream")
            ),
        )?;
        let response = client.lower_durability(request(false)).await?;
        for (stream, why) in &response.failures {
            output::warning(format!("{stream}: {why}"));
        }
        let lowered = show_quantity(
            response.streams.len().saturating_sub(response.failures.len()) as u64,
            "stream",
        );
        output::line(format!(
            "lowered {lowered}; the level is restored when {standby} has caught up"
        ))?;
        if response.failures.is_empty() {
            return Ok(());
        }
        Err(Failure::new(Exit::Unhealthy, "some streams may still wait for the standby").hint("repeat the command"))
    }
}
