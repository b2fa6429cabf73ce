//! Displays payloads as formatted JSON, text or a hex dump.

use std::fmt::Write as _;

use maud::{Html, html};

/// JSON that is nested more deeply is not indented further, which limits the size of the output.
const INDENT_LEVELS_MAX: usize = 12;
const HEX_LINE_BYTES: usize = 16;
/// Number of characters in the one-line summary of a payload.
const SUMMARY_CHARS: usize = 160;

/// A payload, classified by its content.
#[derive(Debug, PartialEq, Eq)]
pub enum Payload<'a> {
    Empty,
    Json(&'a str),
    /// A protobuf message, as JSON.
    Protobuf(&'a str),
    Text(&'a str),
    Binary(&'a [u8]),
}

impl<'a> Payload<'a> {
    /// Classifies `bytes`. If `is_complete` is false, they are the start of a longer payload.
    pub fn new(bytes: &'a [u8], is_complete: bool) -> Self {
        let text = match std::str::from_utf8(bytes) {
            Ok(text) => Some(text),
            // The last character may have been cut in half.
            Err(error) if !is_complete && error.error_len().is_none() => bytes.utf8_chunks().next().map(|c| c.valid()),
            Err(_) => None,
        };
        let is_printable = |text: &&str| text.chars().all(|c| !c.is_control() || matches!(c, '\n' | '\r' | '\t'));
        let is_json = |text: &str| {
            text.trim_start().starts_with(['{', '[']) && serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()
        };
        match text.filter(is_printable) {
            _ if bytes.is_empty() => Self::Empty,
            Some(text) if is_complete && is_json(text) => Self::Json(text),
            Some(text) => Self::Text(text),
            None => Self::Binary(bytes),
        }
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Json(_) => "JSON",
            Self::Protobuf(_) => "protobuf",
            Self::Text(_) => "text",
            Self::Binary(_) => "binary",
        }
    }

    /// Returns the start of the payload, for display on one line.
    pub fn summary(&self) -> String {
        match self {
            Self::Empty => "(empty)".to_owned(),
            Self::Json(text) | Self::Protobuf(text) | Self::Text(text) => text.chars().take(SUMMARY_CHARS).collect(),
            Self::Binary(bytes) => hex(&bytes[..bytes.len().min(SUMMARY_CHARS / 3)]),
        }
    }

    pub fn render(&self) -> Html {
        html! {
            @match self {
                Self::Empty => p.muted { "The payload is empty." },
                Self::Json(text) | Self::Protobuf(text) => pre.payload tabindex="0" { (pretty_json(text)) },
                // HTML parsers drop a newline that directly follows `<pre>`.
                Self::Text(text) => pre.payload tabindex="0" { "\n" (text) },
                Self::Binary(bytes) => pre.payload.hex tabindex="0" { (hex_dump(bytes)) },
            }
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    let pairs: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    pairs.join(" ")
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut dump = String::new();
    for (line, chunk) in bytes.chunks(HEX_LINE_BYTES).enumerate() {
        let printable = |byte: &u8| {
            if matches!(byte, b' '..=b'~') {
                char::from(*byte)
            } else {
                '.'
            }
        };
        let (offset, text): (_, String) = (line * HEX_LINE_BYTES, chunk.iter().map(printable).collect());
        // Writing to a string cannot fail.
        let _ = writeln!(dump, "{offset:08x}  {:47}  {text}", hex(chunk));
    }
    dump
}

/// Splits valid JSON into strings, other literals and punctuation.
fn json_tokens(mut rest: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    loop {
        rest = rest.trim_start();
        let length = match rest.bytes().next() {
            None => return tokens,
            Some(b'{' | b'}' | b'[' | b']' | b',' | b':') => 1,
            Some(b'"') => {
                let mut is_escaped = false;
                let end = rest.bytes().skip(1).position(|byte| {
                    let is_end = byte == b'"' && !is_escaped;
                    is_escaped = byte == b'\\' && !is_escaped;
                    is_end
                });
                end.map_or(rest.len(), |end| end + 2)
            }
            Some(_) => rest.find([',', '}', ']']).unwrap_or(rest.len()),
        };
        let (token, after) = rest.split_at(length);
        tokens.push(token.trim_end());
        rest = after;
    }
}

/// Indents and highlights valid JSON. Unlike parsing and printing it, this keeps the order of keys, duplicate keys and
/// the exact digits of numbers.
fn pretty_json(text: &str) -> Html {
    let tokens = json_tokens(text);
    let (mut depth, mut previous) = (0_usize, "");
    let mut parts = Vec::with_capacity(tokens.len());
    for (at, token) in tokens.iter().copied().enumerate() {
        let (follows_opening, is_closing) = (matches!(previous, "{" | "["), matches!(token, "}" | "]"));
        depth = (depth + usize::from(follows_opening)).saturating_sub(usize::from(is_closing));
        let space = if previous == "," || follows_opening != is_closing {
            format!("\n{}", "  ".repeat(depth.min(INDENT_LEVELS_MAX)))
        } else {
            " ".repeat(usize::from(previous == ":"))
        };
        let class = match token {
            "{" | "}" | "[" | "]" | "," | ":" => None,
            _ if tokens.get(at + 1) == Some(&":") => Some("key"),
            _ if token.starts_with('"') => Some("string"),
            _ => Some("literal"),
        };
        parts.push((space, class, token));
        previous = token;
    }
    html! {
        @for (space, class, token) in parts {
            (space)
            @if let Some(class) = class { span class=(class) { (token) } } @else { (token) }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_are_classified() {
        let kind = |bytes: &[u8], is_complete| Payload::new(bytes, is_complete).kind();
        assert_eq!(kind(b" [1]\n", true), "JSON");
        assert_eq!(kind(b"[1]", false), "text");
        assert_eq!(kind(b"{oops", true), "text");
        assert_eq!(kind(b"a\0b", true), "binary");
        assert_eq!(kind(b"caf\xc3", true), "binary");
        assert_eq!(Payload::new(b"caf\xc3", false), Payload::Text("caf"));
    }

    #[test]
    fn json_keeps_its_order_digits_and_escapes() {
        let json = r#"{"z":12345678901234567890123 ,"a":["<\"é\\",{},[]],"z":null}"#;
        let mut text = pretty_json(json).into_string().replace("</span>", "");
        for class in ["key", "string", "literal"] {
            text = text.replace(&format!("<span class=\"{class}\">"), "");
        }
        let expected = r#"{
  "z": 12345678901234567890123,
  "a": [
    "&lt;\"é\\",
    {},
    []
  ],
  "z": null
}"#;
        assert_eq!(text.replace("&quot;", "\""), expected);
    }
}
