//! The frames of a tunnel, which carries one client's JetStream operations to a linked cluster.

use prost::encoding::{decode_varint, encode_varint};

use super::Message;
use super::frame::Frame;

/// The numbers are part of the protocol between clusters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EnvelopeKind {
    /// The first frame of a tunnel. Its message names the client's namespace.
    #[default]
    Open = 0,
    /// A message to store.
    Publish = 1,
    /// An API request, an ack or a flow control reply.
    Request = 2,
    /// Subscribes to a deliver subject. The note is the queue group.
    Subscribe = 3,
    /// Ends a subscription or a pull request.
    Cancel = 4,
    /// If the final status of a pull request has a note, the note names the new writer of the stream.
    Response = 5,
    /// The note is a JetStream error in JSON.
    Rejected = 6,
    /// The operation was not executed. The note names the cluster that should receive it.
    Redirect = 7,
    /// The last frame of a tunnel. Publishes and API requests without a response were not executed.
    Closed = 8,
}

impl EnvelopeKind {
    const ALL: [Self; 9] = [
        Self::Open,
        Self::Publish,
        Self::Request,
        Self::Subscribe,
        Self::Cancel,
        Self::Response,
        Self::Rejected,
        Self::Redirect,
        Self::Closed,
    ];
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Envelope<'a> {
    pub kind: EnvelopeKind,
    /// Identifies the operation or subscription, also in its responses.
    pub id: u64,
    /// The client has selected the cluster.
    pub has_domain: bool,
    /// No earlier publish to the same stream is in flight.
    pub is_first: bool,
    pub message: Message<'a>,
    pub note: &'a str,
}

impl<'a> Envelope<'a> {
    pub fn new(kind: EnvelopeKind, id: u64) -> Self {
        Self {
            kind,
            id,
            ..Self::default()
        }
    }

    #[must_use]
    pub fn with_message(self, message: Message<'a>) -> Self {
        Self { message, ..self }
    }

    #[must_use]
    pub fn with_note(self, note: &'a str) -> Self {
        Self { note, ..self }
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([
            self.kind as u8,
            u8::from(self.has_domain) | (u8::from(self.is_first) << 1),
        ]);
        encode_varint(self.id, out);
        Frame::Message(self.message, self.note).encode(out);
    }

    /// Appends the frame to a tunnel's outbox. If the outbox overflows, it closes the tunnel.
    pub fn send(&self, outbox: &super::Outbox) {
        outbox.push_control(|out| self.encode(out));
    }

    /// Removes the first frame from `input`. Returns `None` if the frame is malformed.
    pub fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let kind = *EnvelopeKind::ALL.get(usize::from(*input.split_off_first()?))?;
        let flags = *input.split_off_first()?;
        let id = decode_varint(input).ok()?;
        let Frame::Message(message, note) = Frame::decode(input)? else {
            return None;
        };
        // These fields become words of a client's control line.
        let is_word = |text: &&str| !text.bytes().any(|byte| matches!(byte, b' ' | b'\t' | b'\r' | b'\n'));
        [message.reply, message.stored_subject]
            .iter()
            .all(is_word)
            .then_some(Self {
                kind,
                id,
                has_domain: flags & 1 != 0,
                is_first: flags & 2 != 0,
                message,
                note,
            })
    }
}
