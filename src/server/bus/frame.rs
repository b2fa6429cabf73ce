//! The encoding of messages and subscriptions on a link.
//!
//! A frame is a kind byte followed by fields, each with a varint length. Decoding borrows from the received chunk,
//! which generated protobuf types cannot do.

use prost::encoding::{decode_varint, encode_varint};

use super::Message;

const MESSAGE: u8 = 1;
const INTEREST: u8 = 2;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame<'a> {
    /// A message, and the queue groups that the receiver must serve.
    Message(Message<'a>, &'a str),
    /// A namespace, filter and queue group, and their number of members. 0 removes the interest.
    Interest([&'a str; 3], u32),
}

fn put(out: &mut Vec<u8>, field: &[u8]) {
    encode_varint(field.len() as u64, out);
    out.extend_from_slice(field);
}

fn bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(input).ok()?).ok()?;
    input.split_off(..length)
}

fn text<'a>(input: &mut &'a [u8]) -> Option<&'a str> {
    str::from_utf8(bytes(input)?).ok()
}

impl<'a> Frame<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Message(message, queues) => {
                out.push(MESSAGE);
                for field in [
                    message.namespace,
                    message.subject,
                    message.reply,
                    message.stream,
                    message.stored_subject,
                ] {
                    put(out, field.as_bytes());
                }
                for field in [message.headers, message.payload, queues.as_bytes()] {
                    put(out, field);
                }
            }
            Self::Interest(fields, members) => {
                out.push(INTEREST);
                fields.iter().for_each(|field| put(out, field.as_bytes()));
                encode_varint((*members).into(), out);
            }
        }
    }

    /// Removes the first frame from `input`. Returns `None` if the frame is malformed.
    pub fn decode(input: &mut &'a [u8]) -> Option<Self> {
        match *input.split_off_first()? {
            MESSAGE => {
                let message = Message {
                    namespace: text(input)?,
                    subject: text(input)?,
                    reply: text(input)?,
                    stream: text(input)?,
                    stored_subject: text(input)?,
                    headers: bytes(input)?,
                    payload: bytes(input)?,
                };
                Some(Self::Message(message, text(input)?))
            }
            INTEREST => {
                let fields = [text(input)?, text(input)?, text(input)?];
                Some(Self::Interest(fields, decode_varint(input).ok()?.try_into().ok()?))
            }
            _ => None,
        }
    }
}
