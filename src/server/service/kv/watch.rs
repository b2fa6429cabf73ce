//! Watches: a decoded tail whose cursors also record where the initial snapshot ends.

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use prost::Message as _;

use super::{Bucket, KeyValueHandler, to_proto};
use crate::base::reason;
use crate::wire::v1::{self, WatchStart, start_position::At};
use crate::{RequestContext, ServiceError};

/// The position of a watch. Clients receive it with a checksum appended.
#[derive(Clone, PartialEq, prost::Message)]
struct Position {
    #[prost(bytes = "bytes", tag = "1")]
    read_cursor: Bytes,
    #[prost(message, repeated, tag = "2")]
    snapshot_end: Vec<v1::ShardPosition>,
}

impl Position {
    fn to_cursor(&self) -> Bytes {
        let mut cursor = self.encode_to_vec();
        cursor.extend(crc32fast::hash(&cursor).to_le_bytes());
        cursor.into()
    }

    fn from_cursor(cursor: &[u8]) -> Result<Self, ServiceError> {
        let checked = cursor
            .split_last_chunk::<4>()
            .filter(|(body, crc)| crc32fast::hash(body).to_le_bytes() == **crc);
        let position = checked.and_then(|(body, _)| Self::decode(body).ok());
        position.ok_or_else(|| {
            ServiceError::new(
                reason::BAD_CURSOR,
                "the cursor is damaged, or does not come from a watch",
            )
        })
    }
}

impl KeyValueHandler {
    /// Opens a watch. An error is the last item of the stream.
    pub fn watch(
        &self,
        context: RequestContext,
        request: v1::WatchKeysRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchKeysResponse, ServiceError>>, ServiceError> {
        let bucket = Bucket::new(request.namespace, request.bucket)?;
        let start = WatchStart::try_from(request.start);
        let start = start.map_err(|error| ServiceError::new(reason::BAD_REQUEST, format!("start: {error}")))?;
        let mut position = Position::default();
        let at = if !request.cursor.is_empty() {
            position = Position::from_cursor(&request.cursor)?;
            At::Cursor(position.read_cursor.clone())
        } else if start == WatchStart::New {
            At::New(v1::New {})
        } else {
            At::Beginning(v1::Beginning {})
        };
        let mut tail = v1::TailRequest::default();
        tail.namespace.clone_from(&bucket.namespace);
        tail.stream.clone_from(&bucket.stream);
        tail.filters = vec![bucket.filter(&request.filter)?];
        tail.consistency = request.consistency;
        tail.start = Some(v1::StartPosition { at: Some(at) });
        tail.watch = Some(v1::ReadWatch {
            snapshot_end: position.snapshot_end.clone(),
            history: start == WatchStart::History,
        });
        let responses = self.read.tail(context, tail)?.map(move |frame| {
            let frame = frame.map_err(|error| bucket.explain(error))?;
            // Keep the value of the first session, so that a resumed watch detects a purge that it has missed.
            if let Some(opened) = frame.opened
                && position.snapshot_end.is_empty()
            {
                position.snapshot_end = opened.snapshot_end;
            }
            position.read_cursor = frame.cursor;
            let entries = frame
                .messages
                .into_iter()
                .map(|message| to_proto(bucket.entry(message)));
            Ok(v1::WatchKeysResponse {
                entries: entries.collect(),
                cursor: position.to_cursor(),
                caught_up: frame.caught_up,
            })
        });
        Ok(responses.boxed())
    }
}
