//! Formats the details of an error about settings in terms of the command line: flags instead of protocol fields, and
//! durations instead of microseconds.

use std::collections::HashMap;

use super::failure::Failure;
use super::units::show_duration_us;
use crate::client::ClientError;
use crate::client::wire::options::{self, CONSUMER, STREAM};

/// Protocol fields that errors do not name by their flag in the option tables.
const RENAMED: &[(&str, &str)] = &[
    ("subjects", "subjects"),
    ("discard_new_per_subject", "discard new-per-subject"),
    ("last_per_subject", "from last-per-subject"),
];

/// Fields that have no flag.
const WITHOUT_FLAG: &[&str] = &[
    "name",
    "durability",
    "sealed",
    "limits",
    "paths",
    "update_mask",
    "paused_until_us",
];

/// Fields that the description of another field's problem can refer to.
const RELATED: &[&str] = &[
    "ack_wait_us",
    "allow_ttl",
    "backoff_us",
    "delete_marker_ttl_us",
    "deny_purge",
    "discard_new_per_subject",
    "last_per_subject",
    "limits.discard",
    "limits.max_message_bytes",
    "max_deliver",
    "max_per_subject",
];

fn flag_of(field: &str) -> String {
    let renamed = RENAMED.iter().find(|(name, _)| *name == field).map(|(_, flag)| *flag);
    let flag = renamed
        .or_else(|| options::find(STREAM, field)?.flag)
        .or_else(|| options::find(CONSUMER, field)?.flag);
    match flag {
        Some(flag) => format!("--{flag}"),
        None if WITHOUT_FLAG.contains(&field) => field.to_owned(),
        // A newer server can name an option that the tables do not have.
        None => format!(
            "--{}",
            field
                .trim_start_matches("limits.")
                .trim_end_matches("_us")
                .replace('_', "-")
        ),
    }
}

/// Formats the value of a field, with durations in place of microseconds.
fn show_value(field: &str, value: &str) -> String {
    if !field.ends_with("_us") || WITHOUT_FLAG.contains(&field) {
        return value.to_owned();
    }
    let numbers = value.trim_matches(['[', ']']).split(", ");
    let durations: Result<Vec<_>, _> = numbers.map(|us| us.parse().map(show_duration_us)).collect();
    durations.map_or_else(|_| value.to_owned(), |durations| durations.join(","))
}

fn invalid_field(details: &HashMap<String, String>) -> Option<String> {
    let field = details.get("field")?;
    let show = |key: &str| details.get(key).map(|value| show_value(field, value));
    let problem = match (show("value"), show("min"), show("max")) {
        (Some(value), Some(min), Some(max)) => format!("it is {value}; {min} to {max} is allowed"),
        (Some(value), Some(min), None) => format!("it is {value}; at least {min} is needed"),
        _ => RELATED
            .iter()
            .fold(details.get("problem")?.clone(), |problem, related| {
                problem.replace(&format!(" {related}"), &format!(" {}", flag_of(related)))
            }),
    };
    Some(format!("{}: {problem}", flag_of(field)))
}

fn differences(reason: &str, details: &HashMap<String, String>) -> Option<String> {
    let mut clauses = Vec::new();
    for (index, field) in details.get("fields")?.split(',').enumerate() {
        let show = |key: &str| Some(show_value(field, details.get(&format!("{key}_{index}"))?));
        let (current, requested) = (show("current")?, show("requested")?);
        clauses.push(format!("{} ({current} there, {requested} asked)", flag_of(field)));
    }
    if let Some(immutable) = details.get("immutable") {
        let flags: Vec<_> = immutable.split(',').map(flag_of).collect();
        clauses.push(format!("{} cannot be changed", flags.join(", ")));
    }
    let heading = match reason {
        "STREAM_DIFFERS" => "the stream exists and differs in",
        "CONSUMER_DIFFERS" => "the consumer exists and differs in",
        _ => "the edit changes",
    };
    Some(format!("{heading} {}", clauses.join("; ")))
}

/// Converts the error of a create or edit request into a failure that names flags instead of protocol fields. An error
/// without details keeps the server's message.
pub(super) fn failure(mut error: ClientError) -> Failure {
    let details = &error.details.metadata;
    if let Some(message) = invalid_field(details).or_else(|| differences(&error.reason, details)) {
        error.message = message;
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(pairs: &[(&str, &str)]) -> HashMap<String, String> {
        pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
    }

    #[test]
    fn microseconds_become_durations() {
        let range = details(&[("field", "ack_wait_us"), ("value", "5000"), ("min", "100000")]);
        assert_eq!(
            invalid_field(&range).as_deref(),
            Some("--ack-wait: it is 5ms; at least 100ms is needed")
        );
        assert_eq!(show_value("backoff_us", "[1000000, 60000000]"), "1s,1m");
        assert_eq!(show_value("inactive_us", "none"), "none");
    }

    #[test]
    fn related_fields_become_flags() {
        let problem = "up to 512 bytes: raise limits.max_message_bytes";
        assert_eq!(
            invalid_field(&details(&[("field", "delete_marker_ttl_us"), ("problem", problem)])).as_deref(),
            Some("--delete-marker-ttl: up to 512 bytes: raise --max-message-size")
        );
    }
}
