//! `mainstem cluster events`.

use std::time::{Duration, Instant};

use clap::Args;

use super::event_json::event_json;
use super::is_transient;
use crate::client::model::micros;
use crate::client::proto::ClusterEvent;
use crate::client::{Client, ClientError, ClusterEvents};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_age_us, show_time_ms};

/// Delay before each reconnection attempt.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Follow cluster events: leader elections, node status, replica changes and problems
#[derive(Debug, Args)]
pub(super) struct EventsArgs {
    /// Interval at which the server polls other nodes
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = units::duration)]
    interval: Duration,
    /// Exit after this many events
    #[arg(long, value_name = "N", value_parser = units::count)]
    count: Option<u64>,
    /// Accepted for symmetry with other commands; events are always followed
    #[arg(long, hide = true)]
    watch: bool,
    /// With `--format json`, each event is one line.
    #[command(flatten)]
    format: FormatArg,
}

impl EventsArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let mut events = self.connect(client).await?;
        let mut printed = 0;
        loop {
            let end = match events.next().await {
                Ok(Some(event)) => {
                    self.print(&event)?;
                    printed += 1;
                    if self.count.is_some_and(|count| printed >= count) {
                        return Ok(());
                    }
                    continue;
                }
                Ok(None) => "the server closed the event stream".to_owned(),
                Err(e) if is_transient(&e) => e.message,
                Err(e) => return Err(e.into()),
            };
            output::status(format!("disconnected, retrying: {end}"));
            events = self.reconnect(client).await?;
        }
    }

    async fn connect(&self, client: &Client) -> Result<ClusterEvents, ClientError> {
        let interval = micros(self.interval);
        client.watch_cluster(Some(interval)).await
    }

    /// Retries until a server responds. Events are not stored, so any that occur in the meantime are lost; the user is
    /// warned.
    async fn reconnect(&self, client: &Client) -> Result<ClusterEvents, Failure> {
        let disconnected = Instant::now();
        loop {
            // Sleep before the first attempt too, because a server may accept the call and close it immediately.
            tokio::time::sleep(RECONNECT_DELAY).await;
            match self.connect(client).await {
                Ok(events) => {
                    output::status(format!(
                        "watching again after {}; events in between may be missing, and `mainstem cluster report` \
                         shows the current state",
                        show_age_us(micros(disconnected.elapsed()))
                    ));
                    return Ok(events);
                }
                Err(e) if is_transient(&e) => {}
                Err(e) => return Err(e.into()),
            }
        }
    }

    fn print(&self, event: &ClusterEvent) -> Result<(), Failure> {
        match self.format.format {
            Format::Json => output::feed_line(output::json_value(&event_json(event))),
            Format::Table => output::feed_line(format!("{}  {}", show_time_ms(event.time_us), event.text)),
        }
    }
}
