//! Parses the lines of `pub --jsonl`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use crate::client::Message;

/// Field values from the command-line flags, used where a JSON line omits the field.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Defaults<'a> {
    pub(crate) subject: &'a str,
    pub(crate) key: Option<&'a str>,
    pub(crate) message_id: Option<&'a str>,
    /// Added only if the message has no header with the same name.
    pub(crate) headers: &'a [(String, String)],
}

/// A parsed line.
#[derive(Debug)]
pub(crate) struct Parsed {
    pub(crate) message: Message,
    pub(crate) has_subject: bool,
    /// The line has neither a payload nor headers, which is probably a mistake.
    pub(crate) has_no_content: bool,
    /// The payload is the JSON value `null`.
    pub(crate) has_null_payload: bool,
    /// The line has a `sequence` field, which means that a command such as `sub --jsonl` exported it.
    pub(crate) is_exported: bool,
}

/// A message as `sub`, `consume`, `stream get` and `consumer dlq ls` print it. The fields that describe where it was
/// stored and how it was delivered are ignored.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Line<'a> {
    #[serde(borrow)]
    subject: Option<&'a RawValue>,
    #[serde(borrow, deserialize_with = "raw_value")]
    payload: Option<&'a RawValue>,
    payload_base64: Option<String>,
    #[serde(borrow)]
    key: Option<&'a RawValue>,
    key_base64: Option<String>,
    #[serde(borrow)]
    message_id: Option<&'a RawValue>,
    #[serde(borrow)]
    event_time_us: Option<&'a RawValue>,
    headers: Option<Headers>,
    sequence: Option<IgnoredAny>,
    #[serde(rename = "shard")]
    _shard: IgnoredAny,
    #[serde(rename = "time_us")]
    _time_us: IgnoredAny,
    #[serde(rename = "append_time_us")]
    _append_time_us: IgnoredAny,
    #[serde(rename = "attempt")]
    _attempt: IgnoredAny,
    #[serde(rename = "reason")]
    _reason: IgnoredAny,
    #[serde(rename = "protobuf")]
    _protobuf: IgnoredAny,
}

/// Deserializes a raw value, and keeps an explicit `null` as a payload instead of treating it as absent.
fn raw_value<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// Headers in input order, whether given as an object or an array. Names may repeat.
#[derive(Debug, Default)]
struct Headers(Vec<Header>);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    name: String,
    #[serde(default)]
    value: Option<Box<RawValue>>,
    #[serde(default)]
    value_base64: Option<String>,
}

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Either;

        impl<'de> Visitor<'de> for Either {
            type Value = Headers;

            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("headers as {\"NAME\": \"VALUE\"} or [{\"name\": …, \"value\": …}]")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Headers, A::Error> {
                let mut headers = Vec::new();
                while let Some((name, value)) = map.next_entry()? {
                    headers.push(Header {
                        name,
                        value,
                        value_base64: None,
                    });
                }
                Ok(Headers(headers))
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Headers, A::Error> {
                let mut headers = Vec::new();
                while let Some(header) = list.next_element()? {
                    headers.push(header);
                }
                Ok(Headers(headers))
            }
        }

        deserializer.deserialize_any(Either)
    }
}

fn bytes(what: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>, String> {
    match (text, base64) {
        (Some(_), Some(_)) => Err(format!("both `{what}` and `{what}_base64` are given")),
        (Some(text), None) => Ok(Some(text.into())),
        (None, Some(base64)) => BASE64
            .decode(base64)
            .map(|b| Some(b.into()))
            .map_err(|e| format!("`{what}_base64` is not base64: {e}")),
        (None, None) => Ok(None),
    }
}

/// The bytes of a payload: the contents of a string, or any other value exactly as it was written.
fn payload(given: &RawValue) -> Result<String, serde_json::Error> {
    if given.get().starts_with('"') {
        serde_json::from_str(given.get())
    } else {
        Ok(given.get().to_owned())
    }
}

/// A text field: the contents of a string, or a number or boolean exactly as it was written.
fn text(field: &str, value: Option<&RawValue>) -> Result<Option<String>, String> {
    match value {
        None => Ok(None),
        Some(value) if value.get().starts_with(['{', '[']) => Err(format!("`{field}` must be a string or a number")),
        Some(value) => payload(value)
            .map(Some)
            .map_err(|e| format!("`{field}` is not valid text: {e}")),
    }
}

/// Parses `event_time_us`. Accepts an integer that is quoted or written as a float too, because database and data frame
/// exports use those forms.
fn event_time_us(value: Option<&RawValue>) -> Result<Option<u64>, String> {
    /// Largest value up to which an `f64` represents every integer exactly.
    const FLOAT_EXACT_MAX: f64 = (1_u64 << 53) as f64;
    let Some(text) = text("event_time_us", value)? else {
        return Ok(None);
    };
    let (whole, fraction) = text.split_once('.').unwrap_or((text.as_str(), ""));
    let is_whole = fraction.bytes().all(|digit| digit == b'0');
    let integer = if is_whole { whole.parse().ok() } else { None };
    let scientific = text.parse::<f64>().ok().filter(|number| {
        text.contains(['e', 'E']) && number.fract() == 0.0 && (0.0..=FLOAT_EXACT_MAX).contains(number)
    });
    match integer.or(scientific.map(|number| number as u64)) {
        Some(time) => Ok(Some(time)),
        None => Err(format!(
            "`event_time_us` is {text:?}; it must be a whole number of microseconds since 1970"
        )),
    }
}

/// Formats a parse error, with a hint if one applies. serde_json reports an unknown field only as text.
fn explain(e: &serde_json::Error) -> String {
    // Each line is parsed separately, so serde's line number is always 1 and is dropped.
    let why = e.to_string().replace("at line 1 column", "at column");
    let advice = if e.is_eof() {
        "; each message must be on one line, as printed by `jq -c . FILE`"
    } else if why.contains("unknown field") {
        "; without --jsonl, each line is stored unchanged"
    } else {
        ""
    };
    format!("invalid JSON message: {why}{advice}")
}

/// Parses one line of `--jsonl` input.
pub(crate) fn parse_json(line: &[u8], defaults: &Defaults<'_>) -> Result<Parsed, String> {
    let line = std::str::from_utf8(line).map_err(|e| {
        let at = e.valid_up_to();
        format!(
            "not UTF-8: byte {} is {:#04x}; if the text is in another encoding, convert it, as with `iconv -f WINDOWS-1252 -t UTF-8`",
            at + 1,
            line[at]
        )
    })?;
    if line.contains('\0') {
        return Err("the line has NUL bytes; save the input as UTF-8, or as UTF-16 with a byte order mark".to_owned());
    }
    if line.trim_start().starts_with('[') {
        // serde would otherwise accept an array as the struct's fields in order.
        return Err(
            "got a JSON array, but each line must be one message; convert it with `jq -c '.[]' FILE`".to_owned(),
        );
    }
    let parsed: Line<'_> = serde_json::from_str(line).map_err(|e| explain(&e))?;
    let has_null_payload = parsed.payload.is_some_and(|payload| payload.get() == "null");
    let payload = parsed
        .payload
        .map(payload)
        .transpose()
        .map_err(|e| format!("the payload is not valid text: {e}"))?;
    let payload = bytes("payload", payload, parsed.payload_base64)?;
    let mut headers = Vec::new();
    for header in parsed.headers.unwrap_or_default().0 {
        let value = text(&format!("headers.{}", header.name), header.value.as_deref())?;
        let value = bytes("value", value, header.value_base64)?.unwrap_or_default();
        headers.push((header.name, value));
    }
    for (name, value) in defaults.headers {
        if !headers.iter().any(|(own, _)| own == name) {
            headers.push((name.clone(), value.clone().into()));
        }
    }
    let key = bytes("key", text("key", parsed.key)?, parsed.key_base64)?;
    let subject = text("subject", parsed.subject)?;
    Ok(Parsed {
        has_subject: subject.is_some(),
        has_no_content: payload.is_none() && headers.is_empty(),
        has_null_payload,
        is_exported: parsed.sequence.is_some(),
        message: Message {
            subject: subject.unwrap_or_else(|| defaults.subject.to_owned()),
            payload: payload.unwrap_or_default(),
            key: key.or_else(|| defaults.key.map(|key| key.to_owned().into())),
            message_id: text("message_id", parsed.message_id)?.or_else(|| defaults.message_id.map(str::to_owned)),
            event_time_us: event_time_us(parsed.event_time_us)?,
            headers,
        },
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::client::StoredMessage;
    use crate::output::message_json;

    fn parse(line: impl AsRef<[u8]>) -> Result<Message, String> {
        let subject = "s";
        parse_json(
            line.as_ref(),
            &Defaults {
                subject,
                ..Defaults::default()
            },
        )
        .map(|parsed| parsed.message)
    }

    #[test]
    fn exported_messages_can_be_imported() {
        let stored = StoredMessage {
            shard: 1,
            sequence: 7,
            append_time_us: 9,
            subject: "a.b".into(),
            payload: Bytes::from_static(b"\xff\x00"),
            key: Some(Bytes::from_static(b"k")),
            message_id: Some("id".into()),
            event_time_us: Some(5),
            headers: vec![
                ("h".into(), Bytes::from_static(b"\xfe")),
                ("h".into(), Bytes::from_static(b"x")),
            ],
        };
        let message = parse(message_json(&stored).to_string()).unwrap();
        assert_eq!(message.subject, stored.subject);
        assert_eq!(message.payload, stored.payload);
        assert_eq!(message.key, stored.key);
        assert_eq!(message.message_id, stored.message_id);
        assert_eq!(message.event_time_us, stored.event_time_us);
        assert_eq!(message.headers, stored.headers);
    }

    /// Number formats, key order, repeated keys and whitespace are preserved.
    #[test]
    fn json_payloads_are_stored_verbatim() {
        for document in [
            r#"{"z":1, "id":23958446825181076828,"price":10.50,"a":2,"a":3,"e":1E5}"#,
            "[1.10,  null]",
            "12345678901234567890.10",
            "true",
            "null",
        ] {
            let message = parse(format!(r#"{{"payload": {document} , "subject": "x"}}"#)).unwrap();
            assert_eq!(message.payload, document);
        }
        assert_eq!(parse(r#"{"payload": "a\u00e9\n"}"#).unwrap().payload, "aé\n");
        assert_eq!(parse("{}").unwrap().payload, "");
    }

    #[test]
    fn headers_keep_their_order_and_repeat() {
        let map = parse(r#"{"headers": {"z": "1", "a": "2", "z": "3"}}"#).unwrap();
        let names = |message: &Message| message.headers.iter().map(|(name, _)| name.clone()).collect::<String>();
        assert_eq!(names(&map), "zaz");
        let e = parse(r#"{"headers": {"n": [1]}}"#).unwrap_err();
        assert!(e.contains("`headers.n` must be a string or a number"), "{e}");
    }

    /// Options on the command line apply to messages that do not set these fields themselves.
    #[test]
    fn flags_fill_in_missing_fields() {
        let headers = ["h", "i"].map(|name| (name.to_owned(), "option".to_owned()));
        let defaults = Defaults {
            subject: "option",
            key: Some("option"),
            message_id: Some("option"),
            headers: &headers,
        };
        let plain = parse_json(b"{}", &defaults).unwrap().message;
        assert_eq!(
            (plain.subject.as_str(), plain.key.unwrap()),
            ("option", "option".into())
        );
        assert_eq!(
            (plain.message_id.unwrap(), plain.headers.len()),
            ("option".to_owned(), 2)
        );
        let own = br#"{"subject":"own","key":"own","message_id":"own","headers":{"i":"own"}}"#;
        let own = parse_json(own, &defaults).unwrap().message;
        assert_eq!((own.subject.as_str(), own.key.unwrap()), ("own", "own".into()));
        assert_eq!(own.message_id.unwrap(), "own");
        assert_eq!(own.headers, [("i".into(), "own".into()), ("h".into(), "option".into())]);
    }

    #[test]
    fn errors_name_the_cause() {
        for (bad, why) in [
            ("", "EOF"),
            ("1", "expected struct"),
            ("{\0}\0", "UTF-16"),
            (r#"{"paylod": "x"}"#, "without --jsonl"),
            (r#"{"payload": "x", "payload_base64": "eA=="}"#, "both"),
            (r#"{"key_base64": "!"}"#, "not base64"),
            (r#"[{"payload": 1},"#, "jq -c '.[]'"),
            (r#"[{"payload": 1}]"#, "jq -c '.[]'"),
            (r#"{"payload": {"#, "jq -c ."),
            (r#"{"payload": "\ud800"}"#, "the payload is not valid text"),
        ] {
            let e = parse(bad).unwrap_err();
            assert!(e.contains(why), "{bad}: {e}");
        }
        let e = parse(b"{\"payload\": \"caf\xe9\"}").unwrap_err();
        assert!(e.contains("byte 17 is 0xe9") && e.contains("iconv"), "{e}");
    }
}
