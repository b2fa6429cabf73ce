//! Decodes a message with a descriptor set.

use std::io::{self, Write};
use std::path::Path;

use prost::Message as _;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::ser::{Formatter, Serializer};

use super::{DEPTH_MAX, is_text, numbered};
use crate::text;

/// Names can make the JSON far larger than its payload.
const JSON_BYTES_MAX: usize = 4 << 20;

/// The message types in a file that `protoc --descriptor_set_out` or `buf build` has written.
#[derive(Debug, Clone)]
pub struct DescriptorSet(DescriptorPool);

#[derive(Debug, Clone)]
pub struct MessageType(MessageDescriptor);

impl DescriptorSet {
    /// Reads a file. The error names it.
    pub fn read(path: &Path) -> Result<Self, String> {
        let file = path.display();
        let bytes = text::read_bytes(path).map_err(|error| format!("cannot read {file}: {error}"))?;
        Self::decode(&bytes).map_err(|why| {
            format!(
                "{file} is not a complete descriptor set: {why}; create it with `protoc --include_imports \
                 --descriptor_set_out=FILE`"
            )
        })
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let pool = DescriptorPool::decode(bytes).map_err(|error| error.to_string())?;
        if pool.all_messages().len() == 0 {
            return Err("it has no message type".to_owned());
        }
        Ok(Self(pool))
    }

    /// Finds a type by its full name.
    pub fn message_type(&self, name: &str) -> Result<MessageType, String> {
        self.0.get_message_by_name(name).map(MessageType).ok_or_else(|| {
            let short_name = name.rsplit('.').next();
            let namesake = self.0.all_messages().find(|other| Some(other.name()) == short_name);
            let hint = namesake.map(|other| format!("; did you mean {:?}?", other.full_name()));
            format!("the descriptor set has no type {name:?}{}", hint.unwrap_or_default())
        })
    }
}

impl MessageType {
    /// Returns `None` if the payload is not of this type.
    ///
    /// Unknown fields follow by number. So do those without a JSON form, such as an `Any` of an unknown type.
    pub(super) fn to_json(&self, payload: &[u8]) -> Option<String> {
        let mut message = DynamicMessage::decode(self.0.clone(), payload).ok()?;
        let mut others = Vec::new();
        message.unknown_fields().for_each(|field| field.encode(&mut others));
        if !others.is_empty() && (is_text(payload) || others.len() == payload.len()) {
            return None;
        }
        let named = serialize(&message).or_else(|| {
            others.extend(take_unprintable(&mut message));
            serialize(&message)
        })?;
        if others.is_empty() {
            return Some(named);
        }
        let (numbered, separator) = (numbered::message(&others, 0)?, if named == "{}" { "" } else { "," });
        Some([named.strip_suffix('}')?, numbered.strip_prefix('{')?].join(separator))
    }
}

/// Removes the fields that cannot be serialized, and returns their encoding.
fn take_unprintable(message: &mut DynamicMessage) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (field, value) in Vec::from_iter(message.take_fields()) {
        let mut alone = DynamicMessage::new(field.parent_message().clone());
        alone.set_field(&field, value.clone());
        match serialize(&alone) {
            Some(_) => message.set_field(&field, value),
            None => encoded.extend(alone.encode_to_vec()),
        }
    }
    encoded
}

fn serialize(message: &DynamicMessage) -> Option<String> {
    let mut output = Output(Vec::new());
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut serializer = Serializer::with_formatter(&mut output, Depth(0));
    message.serialize_with_options(&mut serializer, &options).ok()?;
    String::from_utf8(output.0).ok()
}

/// A buffer with a limit on its size.
struct Output(Vec<u8>);

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > JSON_BYTES_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Limits the nesting of objects. The decoder's own limit starts again in each `google.protobuf.Any`.
struct Depth(usize);

impl Formatter for Depth {
    fn begin_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 += 1;
        if self.0 > DEPTH_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        writer.write_all(b"{")
    }

    fn end_object<W: ?Sized + Write>(&mut self, writer: &mut W) -> io::Result<()> {
        self.0 -= 1;
        writer.write_all(b"}")
    }
}
