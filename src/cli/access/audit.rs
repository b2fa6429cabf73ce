//! `mainstem access audit`.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::Value;

use super::show::escaped;
use crate::client::model::access::AUDIT_STREAM;
use crate::client::{Client, ClientError, Reader, Start, StoredMessage, reason};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, Begin, show_count, show_time_s};

#[derive(Debug, Args)]
pub(super) struct AuditArgs {
    /// Where to start: beginning, new, last-N, a time, or a duration ago [default: last-100, or beginning with --user]
    #[arg(long, alias = "since", value_name = "WHERE", value_parser = units::begin)]
    from: Option<Begin>,
    /// Keep waiting for new events, and print them as they are stored; counts arrive up to a minute late
    #[arg(long, short = 'f')]
    follow: bool,
    /// Show only the actions of this user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    #[command(flatten)]
    format: FormatArg,
}

/// Number of events that are shown by default.
const RECENT_EVENTS: u64 = 100;
/// Number of events that are buffered for sorting.
const SORT_WINDOW: usize = 10_000;

impl AuditArgs {
    /// Prints one line per event. `client` must use the system namespace.
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let start = match self.from.clone() {
            Some(begin) => begin.start(client).await?,
            None if self.user.is_some() => Start::Beginning,
            None => Start::Last(RECENT_EVENTS),
        };
        let opened = client.reader(AUDIT_STREAM).from(start).stop_at_tail().open().await;
        let mut reader = opened.map_err(|error| {
            if error.is_not_found() {
                Failure::new(Exit::NotFound, "the cluster has no audit log yet")
                    .hint("the log starts with `mainstem access watch` or `mainstem access close`")
            } else {
                error.into()
            }
        })?;
        let printed = self.print_events(&mut reader, SORT_WINDOW).await?;
        if self.follow {
            let start = reader.cursor().cloned().map_or(Start::New, Start::Cursor);
            let mut reader = client.reader(AUDIT_STREAM).from(start).open().await?;
            self.print_events(&mut reader, 0).await?;
        } else if printed == 0 {
            output::status("no matching events");
        }
        Ok(())
    }

    /// Prints the reader's events, and returns their number. Up to `window` events are held back to sort them by time,
    /// because counts of denials are stored up to a minute after the requests.
    async fn print_events(&self, reader: &mut Reader, window: usize) -> Result<u64, Failure> {
        let (mut held, mut count) = (BTreeMap::new(), 0);
        while let Some(message) = next_retained(reader).await? {
            let event: Value = serde_json::from_slice(&message.payload).map_err(|error| {
                let text = format!("audit event {} is not valid JSON: {error}", message.sequence);
                Failure::new(Exit::Failed, text)
            })?;
            if self.user.as_deref().is_some_and(|user| event["user"] != user) {
                continue;
            }
            let time_us = event["time_us"].as_u64().unwrap_or(message.append_time_us);
            let line = match self.format.format {
                Format::Json => event.to_string(),
                Format::Table => describe(&event, time_us),
            };
            count += 1;
            held.insert((time_us, message.sequence), line);
            if held.len() > window
                && let Some((_, line)) = held.pop_first()
            {
                output::feed_line(line)?;
            }
        }
        held.into_values().try_for_each(output::line)?;
        Ok(count)
    }
}

/// Returns the next message, and warns about any that expired before they were read.
async fn next_retained(reader: &mut Reader) -> Result<Option<StoredMessage>, ClientError> {
    loop {
        match reader.next().await {
            Err(error) if error.reason == reason::TRUNCATED => output::warning(error.message),
            next => return next,
        }
    }
}

/// Formats an event as `TIME USER ACTION TARGET: OUTCOME, N times (DETAIL)`.
fn describe(event: &Value, time_us: u64) -> String {
    let field = |name: &str| event[name].as_str().filter(|text| !text.is_empty());
    let holder = field("email").or(field("token_subject"));
    let mut text = format!(
        "{} {}{} {}",
        show_time_s(time_us),
        field("user").or(field("address")).unwrap_or("-"),
        holder.map(|holder| format!(" ({holder})")).unwrap_or_default(),
        field("action").unwrap_or("-"),
    );
    let failed_key = field("credential").filter(|_| field("user").is_none());
    let subjects = event["subjects"].as_array().into_iter().flatten();
    let subjects = subjects.filter_map(Value::as_str).filter(|subject| *subject != ">");
    for word in field("target").or(failed_key).into_iter().chain(subjects) {
        text += &format!(" {word}");
    }
    text += &format!(": {}", field("outcome").unwrap_or("-"));
    if let Some(count) = event["count"].as_u64().filter(|count| *count > 1) {
        text += &format!(", {} times", show_count(count));
    }
    if let Some(detail) = field("detail") {
        text += &format!(" ({detail})");
    }
    escaped(&text)
}
