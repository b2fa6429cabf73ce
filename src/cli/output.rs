//! Command output. Data goes to standard output, and everything else to standard error.

use std::io::{self, IsTerminal as _, Write as _};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use serde_json::{Map, Value};

use super::failure::Failure;
pub(super) use super::table::Table;
use super::table::{terminal_width, wrap};
use crate::client::StoredMessage;

/// Output format of listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Format {
    /// Human-readable
    #[default]
    Table,
    /// One JSON document
    Json,
}

/// The `--format` flag, shared by all commands that print a listing.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct FormatArg {
    /// Output format; `--json` is short for `--format json`
    #[arg(long, value_enum, default_value_t = Format::Table)]
    pub(super) format: Format,
}

/// Writes to the standard output. If the reader has closed the pipe, as `head` does, the output is discarded. The command
/// then still finishes its work, and exits with its real status.
pub(super) fn data(bytes: &[u8]) -> Result<(), Failure> {
    match write(bytes) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}

/// Writes a stored payload: unchanged to a pipe or a file, and with its control characters escaped to a terminal.
pub(super) fn payload(bytes: &[u8]) -> Result<(), Failure> {
    if !io::stdout().is_terminal() {
        return data(bytes);
    }
    let mut lines = bytes.split(|byte| *byte == b'\n');
    lines.try_for_each(|text| line(printable(text, usize::MAX)))
}

/// Writes a line of a command that has no purpose without a reader, such as a watch. A closed pipe ends the command.
pub(super) fn feed_line(text: impl std::fmt::Display) -> Result<(), Failure> {
    Ok(write(format!("{text}\n").as_bytes())?)
}

fn write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)?;
    out.flush()
}

/// Writes a line to the standard output.
pub(super) fn line(text: impl std::fmt::Display) -> Result<(), Failure> {
    data(format!("{text}\n").as_bytes())
}

/// Clears the terminal, so that repeated output stays in place. Prints an empty line if the output is not a terminal.
pub(super) fn clear_screen() -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        data(b"\x1b[H\x1b[2J")
    } else {
        line("")
    }
}

/// Converts to a JSON value, whose objects have their keys in alphabetical order.
pub(crate) fn json_value(value: &impl Serialize) -> Value {
    serde_json::to_value(value).expect("output types serialize to JSON")
}

/// Formats a value as one line of JSON.
pub(crate) fn json_text(value: &impl Serialize) -> String {
    json_value(value).to_string()
}

/// Writes an indented JSON document to standard output.
pub(crate) fn json(value: &impl Serialize) -> Result<(), Failure> {
    line(format_args!("{:#}", json_value(value)))
}

/// Prints a status message to standard error.
pub(super) fn status(text: impl std::fmt::Display) {
    // If standard error is closed, there is nowhere to report that.
    let _ = writeln!(io::stderr().lock(), "{}", printable_lines(&text.to_string()));
}

/// Prints a warning about a probable mistake.
pub(super) fn warning(text: impl std::fmt::Display) {
    status(format_args!("warning: {text}"));
}

/// Creates a table with these columns. A leading `>` aligns a column to the right. A leading `?` marks it as optional:
/// optional columns are hidden, from right to left, if the terminal is too narrow. Columns with `??` are hidden first.
pub(super) fn table(columns: &[&str]) -> Table {
    Table::new(columns)
}

/// Formats names and values as two aligned columns.
pub(super) fn pairs(pairs: &[(&str, String)]) -> String {
    super::table::pairs(pairs, terminal_width().unwrap_or(usize::MAX))
}

/// Wraps a line of text for the standard output at spaces, if that is a terminal. Continuation lines are indented.
pub(super) fn wrapped(text: &str) -> String {
    let width = terminal_width().unwrap_or(usize::MAX).saturating_sub(4);
    let text = printable_lines(text);
    Vec::from_iter(text.split('\n').map(|line| wrap(line, width).join("\n    "))).join("\n")
}

/// Returns a stream's name, with its namespace unless that is the default one.
pub(super) fn qualified_name(namespace: &str, name: &str) -> String {
    if namespace == super::connect::DEFAULT_NAMESPACE {
        name.to_owned()
    } else {
        format!("{namespace}/{name}")
    }
}

/// Quotes a text for a POSIX shell, if necessary.
pub(super) fn shell_word(text: &str) -> String {
    let quoted = shlex::Quoter::new().allow_nul(true).quote(text);
    quoted.expect("only NUL cannot be quoted").into_owned()
}

/// Inserts `bytes` into a JSON object: under `name` if they are valid UTF-8, and otherwise base64-encoded under
/// `{name}_base64`.
pub(super) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_base64"), BASE64.encode(bytes).into()),
    };
}

/// Converts a message to the JSON form that `mainstem pub --jsonl` reads, plus its shard, sequence and time.
pub(super) fn message_json(m: &StoredMessage) -> Value {
    let mut object = Map::new();
    object.insert("shard".into(), m.shard.into());
    object.insert("sequence".into(), m.sequence.into());
    object.insert("time_us".into(), m.append_time_us.into());
    // The same value under the protocol's field name.
    object.insert("append_time_us".into(), m.append_time_us.into());
    object.insert("subject".into(), m.subject.as_str().into());
    put_bytes(&mut object, "payload", &m.payload);
    if let Some(key) = &m.key {
        put_bytes(&mut object, "key", key);
    }
    if let Some(id) = &m.message_id {
        object.insert("message_id".into(), id.as_str().into());
    }
    if let Some(time) = m.event_time_us {
        object.insert("event_time_us".into(), time.into());
    }
    if !m.headers.is_empty() {
        let headers = m.headers.iter().map(|(name, value)| {
            let mut header = Map::new();
            header.insert("name".into(), name.as_str().into());
            put_bytes(&mut header, "value", value);
            Value::Object(header)
        });
        object.insert("headers".into(), headers.collect());
    }
    Value::Object(object)
}

/// Formats bytes for display. Escapes control characters and invalid UTF-8, and truncates after `max` characters.
pub(super) fn printable(bytes: &[u8], max: usize) -> String {
    let mut shown = String::new();
    let mut count = 0;
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            if count == max {
                shown.push('…');
                return shown;
            }
            count += 1;
            if c.is_control() {
                shown.extend(c.escape_default());
            } else {
                shown.push(c);
            }
        }
        for byte in chunk.invalid() {
            shown.push_str(&format!("\\x{byte:02x}"));
            count += 1;
        }
    }
    shown
}

/// Escapes the control characters in a text of several lines, which may contain values that other users chose.
pub(super) fn printable_lines(text: &str) -> String {
    let lines = text.split('\n').map(|line| printable(line.as_bytes(), usize::MAX));
    lines.collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printable_escapes_and_truncates() {
        assert_eq!(printable("a\x1b[31m\né".as_bytes(), 100), "a\\u{1b}[31m\\né");
        assert_eq!(printable(b"\xff\x00a", 100), "\\xff\\u{0}a");
        assert_eq!(printable(b"abcdef", 3), "abc…");
    }

    #[test]
    fn message_json_includes_protocol_field_names() {
        let message = StoredMessage {
            append_time_us: 7,
            ..StoredMessage::default()
        };
        let json = message_json(&message);
        assert_eq!((&json["time_us"], &json["append_time_us"]), (&7.into(), &7.into()));
    }

    #[test]
    fn pairs_are_aligned() {
        assert_eq!(
            pairs(&[("a", "1".into()), ("long", "2\n3".into())]),
            "a     1\nlong  2\n      3\n"
        );
    }
}
