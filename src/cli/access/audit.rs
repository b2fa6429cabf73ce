//! `mainstem access audit`.

use clap::Args;
use serde_json::Value;

use super::show::escaped;
use crate::client::model::access::AUDIT_STREAM;
use crate::client::{Client, Start, reason};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::{self, Begin, show_count, show_time_s};

#[derive(Debug, Args)]
pub(super) struct AuditArgs {
    /// Where to start: beginning, new, last-N, a time, or a duration ago [default: last-100, or beginning with --user]
    #[arg(long, alias = "since", value_name = "WHERE", value_parser = units::begin)]
    from: Option<Begin>,
    /// Keep waiting for new events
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

impl AuditArgs {
    /// Prints one line per event. `client` must use the system namespace.
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let start = match self.from {
            Some(begin) => begin.start(client).await?,
            None if self.user.is_some() => Start::Beginning,
            None => Start::Last(RECENT_EVENTS),
        };
        let mut builder = client.reader(AUDIT_STREAM).from(start);
        if !self.follow {
            builder = builder.stop_at_tail();
        }
        let mut reader = builder.open().await.map_err(|error| {
            if error.is_not_found() {
                Failure::new(Exit::NotFound, "the cluster has no audit log yet")
                    .hint("the log starts with `mainstem access watch` or `mainstem access close`")
            } else {
                error.into()
            }
        })?;
        let mut is_empty = true;
        loop {
            let message = match reader.next().await {
                Ok(Some(message)) => message,
                Ok(None) => break,
                Err(error) if error.reason == reason::TRUNCATED => {
                    output::warning(error.message);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            let event: Value = serde_json::from_slice(&message.payload).map_err(|error| {
                let text = format!("audit event {} is not valid JSON: {error}", message.sequence);
                Failure::new(Exit::Failed, text)
            })?;
            if self.user.as_deref().is_some_and(|user| event["user"] != user) {
                continue;
            }
            is_empty = false;
            match self.format.format {
                Format::Json => output::json_line(&event)?,
                Format::Table => output::line(describe(&event, message.append_time_us))?,
            }
        }
        if is_empty {
            output::status("no matching events");
        }
        Ok(())
    }
}

/// Formats an event as `TIME USER ACTION TARGET: OUTCOME, N times (DETAIL)`.
fn describe(event: &Value, stored_us: u64) -> String {
    let field = |name: &str| event[name].as_str().filter(|text| !text.is_empty());
    let mut text = format!(
        "{} {} {}",
        show_time_s(event["time_us"].as_u64().unwrap_or(stored_us)),
        field("user").or(field("address")).unwrap_or("-"),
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
