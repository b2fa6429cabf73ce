//! Displays payloads, and decodes those that are protobuf messages.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use clap::Args;
use mainstem_protocol::payloads::{DescriptorSet, MessageType, TYPE_KEY, to_json};
use serde_json::Value;

use crate::client::{Client, StoredMessage};
use crate::failure::Failure;
use crate::output::{self, message_json, printable};

/// The flags that give protobuf fields their names.
#[derive(Debug, Clone, Args)]
pub(crate) struct ProtobufArgs {
    /// Show protobuf fields by name, with this file from `protoc --include_imports --descriptor_set_out`
    ///
    /// Fields that the type does not have are shown by number. Payloads above 256 KiB, and nesting beyond 32 levels,
    /// are not decoded. In the console's lists, the limit is 4 KiB.
    #[arg(long, value_name = "FILE")]
    descriptor_set: Option<PathBuf>,
    /// The full name of the payloads' type [default: the stream's metadata `protobuf-type`]
    #[arg(long, value_name = "NAME", requires = "descriptor_set")]
    protobuf_type: Option<String>,
}

/// Formats the payloads of one stream.
#[derive(Debug, Default)]
pub(crate) struct Payloads(Option<MessageType>);

impl ProtobufArgs {
    pub(crate) async fn payloads(&self, client: &Client, stream: &str) -> Result<Payloads, Failure> {
        let Some(file) = &self.descriptor_set else {
            return Ok(Payloads(None));
        };
        let set = DescriptorSet::read(file).map_err(Failure::usage)?;
        let name = match self.protobuf_type.clone() {
            Some(name) => name,
            None => {
                let mut spec = client.get_stream(stream).await?.spec.unwrap_or_default();
                spec.metadata.remove(TYPE_KEY).ok_or_else(|| {
                    Failure::usage(format!("stream {stream} does not name the type of its payloads")).hint(format!(
                        "pass --protobuf-type NAME, or add the metadata {TYPE_KEY}=NAME to the stream"
                    ))
                })?
            }
        };
        Ok(Payloads(Some(set.message_type(&name).map_err(Failure::usage)?)))
    }
}

impl Payloads {
    /// Formats a payload on one line of at most `max` characters.
    pub(crate) fn line(&self, payload: &[u8], max: usize) -> String {
        match to_json(payload, self.0.as_ref()) {
            Some(json) => printable(format!("protobuf {json}").as_bytes(), max),
            None => printable(payload, max),
        }
    }

    /// Converts a message to JSON. If the type is known, `protobuf` has the decoded payload.
    pub(crate) fn json(&self, message: &StoredMessage) -> Value {
        let mut json = message_json(message);
        if self.0.is_some() {
            let decoded = to_json(&message.payload, self.0.as_ref());
            json["protobuf"] = decoded.and_then(|text| text.parse::<Value>().ok()).into();
        }
        json
    }

    /// Writes a whole payload. A pipe or a file receives the stored bytes, unless the type is known.
    pub(crate) fn write(&self, payload: &[u8]) -> Result<(), Failure> {
        let is_wanted = self.0.is_some() || io::stdout().is_terminal();
        match is_wanted.then(|| to_json(payload, self.0.as_ref())).flatten() {
            Some(json) if io::stdout().is_terminal() => output::line(printable(json.as_bytes(), usize::MAX)),
            Some(json) => output::line(json),
            None => output::payload(payload),
        }
    }
}
