//! Rewrites the server's errors about settings in terms of the command line: flags instead of protocol fields, and
//! durations instead of microseconds.

use super::failure::Failure;
use super::units::show_duration_us;
use crate::client::ClientError;

/// Protocol fields whose flag has an irregular name. For any other field, the flag is the field's name with hyphens and
/// without `limits.` and `_us`.
const RENAMED: &[(&str, &str)] = &[
    ("limits.max_message_bytes", "--max-message-size"),
    ("duplicate_ids_max", "--duplicate-ids"),
    ("discard_new_per_subject", "--discard new-per-subject"),
    ("bytes_per_second", "--rate-limit"),
    ("last_per_subject", "--from last-per-subject"),
    ("partitioning", "--partition-by"),
    ("transform", "--subject-transform"),
    ("sources", "--source"),
    ("filters", "--filter"),
    ("start", "--from"),
];

/// Words in server errors that look like field names but have no matching flag, and so stay unchanged.
const WITHOUT_FLAG: &[&str] = &[
    "name",
    "durability",
    "sealed",
    "paths",
    "update_mask",
    "time_us",
    "paused_until_us",
];

fn flag_of(field: &str) -> String {
    match RENAMED.iter().find(|(name, _)| *name == field) {
        Some((_, flag)) => (*flag).to_owned(),
        None => format!(
            "--{}",
            field
                .trim_start_matches("limits.")
                .trim_end_matches("_us")
                .replace('_', "-")
        ),
    }
}

/// Splits a message into words and the single characters between them. Quoted text is one piece.
fn pieces(mut text: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let mut pieces = Vec::new();
    while let Some(first) = text.chars().next() {
        let end = match first {
            '"' | '`' => text[1..].find(first).map_or(text.len(), |end| end + 2),
            first if is_word(first) => text.find(|c| !is_word(c)).unwrap_or(text.len()),
            first => first.len_utf8(),
        };
        let (piece, rest) = text.split_at(end);
        pieces.push(piece);
        text = rest;
    }
    pieces
}

/// Translates one `;`-separated clause of a server error. `in_microseconds` records that the last field was a duration,
/// because its numbers can continue in the next clause, as in `ttl_us: it is 0; at least 5`.
fn translate_clause(clause: &str, is_first: bool, in_microseconds: &mut bool) -> String {
    // Field names are listed in two places: the invalid fields at the start of the error, and the immutable fields
    // before "cannot be changed".
    let heading = if is_first {
        clause.split_once(": ").map(|(fields, _)| fields)
    } else {
        None
    };
    let listed = heading
        .or(clause.strip_suffix(" cannot be changed"))
        .unwrap_or_default();
    let is_list = listed.split(", ").all(|field| !field.contains(' '));
    let mut translated = String::new();
    let (mut offset, mut in_value) = (0, false);
    for piece in pieces(clause) {
        offset += piece.len();
        let rest = &clause[offset..];
        // A setting that differs from the existing one reads "field (OLD there, NEW asked)". The two values are the
        // user's own text, so they are not translated.
        let is_compared = rest.starts_with(" (") && rest.contains(" there, ");
        let is_identifier = piece.starts_with(|c: char| c.is_ascii_lowercase())
            && (piece.starts_with("limits.") || !piece.contains(['.', '-']));
        let is_marked = piece.contains('_') || is_compared || (is_list && offset <= listed.len());
        if is_identifier && is_marked && !in_value && !WITHOUT_FLAG.contains(&piece) {
            *in_microseconds = piece.ends_with("_us") && !rest.starts_with(": there are");
            in_value = is_compared;
            translated.push_str(&flag_of(piece));
        } else if *in_microseconds
            // The server gives durations without a unit, so a number that is followed by "bytes" is not a duration.
            && !rest.starts_with(" bytes")
            && let Ok(us) = piece.parse()
        {
            translated.push_str(&show_duration_us(us));
        } else {
            translated.push_str(piece);
        }
    }
    translated
}

fn translate(message: &str) -> String {
    let unbounded = format!(" to {} is allowed", u64::MAX);
    let mut in_microseconds = false;
    let mut clauses = Vec::new();
    for (index, clause) in message.split("; ").enumerate() {
        let clause = match (clause.strip_suffix(&unbounded), clause.split_once(" (")) {
            _ if clause.ends_with(" may be changed") => {
                clauses.push("`--help` lists the settings that can be changed".to_owned());
                continue;
            }
            (Some(least), _) => format!("at least {least} is needed"),
            (None, Some((least, rest))) if rest.ends_with(" ms) is needed") => format!("{least} is needed"),
            (None, Some(_) | None) => clause.to_owned(),
        };
        clauses.push(translate_clause(&clause, index == 0, &mut in_microseconds));
    }
    clauses.join("; ")
}

/// Converts the error of a create or edit request into a failure that names flags instead of protocol fields.
pub(super) fn failure(mut error: ClientError) -> Failure {
    if error.code == tonic::Code::InvalidArgument || error.reason.ends_with("_DIFFERS") {
        error.message = translate(&error.message);
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn microseconds_become_durations() {
        assert_eq!(
            translate("ack_wait_us: it is 5000; at least 100000 (100 ms) is needed"),
            "--ack-wait: it is 5ms; at least 100ms is needed"
        );
    }

    #[test]
    fn sizes_after_a_duration_field_are_unchanged() {
        assert_eq!(
            translate("delete_marker_ttl_us: a delete marker can be up to 512 bytes: raise limits.max_message_bytes"),
            "--delete-marker-ttl: a delete marker can be up to 512 bytes: raise --max-message-size"
        );
    }
}
