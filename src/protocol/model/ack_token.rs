//! The encoding of ack tokens.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use prost::Message;

/// Maximum number of acks in one `Settle` request.
pub const SETTLE_ACKS_MAX: usize = 1_000;
/// Maximum length of a token in a `Settle` request, which is decoded before authorization. The longest valid tokens are
/// those that a client builds from a session's resume token, which holds the writer epochs of every shard.
pub const TOKEN_TEXT_BYTES_MAX: usize = 256 << 10;

/// Identifies one delivery. It is not authenticated, because using it requires the right to consume.
#[derive(Clone, PartialEq, Message)]
pub struct AckToken {
    #[prost(string, tag = "1")]
    pub namespace: String,
    #[prost(string, tag = "2")]
    pub stream: String,
    #[prost(string, tag = "3")]
    pub consumer: String,
    /// Identifies the consumer, its revision, and the copy of the stream.
    #[prost(bytes = "bytes", tag = "4")]
    pub resume_token: Bytes,
    /// The ID of the request that holds the message, or 0 if it is unknown.
    #[prost(fixed64, tag = "5")]
    pub request: u64,
    #[prost(uint32, tag = "6")]
    pub attempt: u32,
    #[prost(uint32, tag = "7")]
    pub shard: u32,
    /// Encoded last and never 0, so that a truncated token is invalid.
    #[prost(uint64, tag = "15")]
    pub sequence: u64,
}

impl AckToken {
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() > TOKEN_TEXT_BYTES_MAX {
            return None;
        }
        let token = Self::decode(Bytes::from(URL_SAFE_NO_PAD.decode(text).ok()?)).ok()?;
        (token.sequence > 0).then_some(token)
    }

    pub fn to_text(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }

    /// Returns the names of the namespace, the stream and the consumer.
    pub fn names(&self) -> (&str, &str, &str) {
        (&self.namespace, &self.stream, &self.consumer)
    }
}
