//! Keys and values: the last message of a key's subject is its value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;

use super::error::{ClientError, RetryClass, reason};
use super::gather::Gather;
use super::message::{Expect, Message, StoredMessage};
use super::proto::get_request::By;
use super::publisher::{Moment, PubAck};
use super::reader::{Reader, Start};
use super::repeat::Repeat;
use super::{Client, Purge, proto};
use crate::model::instruction::{KV_OPERATION, MARKER_BYTES, MARKER_REASON};
use crate::model::rollup::Rollup;

const DELETED: &str = "DEL";
/// Calls that share a request.
const GETS_TOGETHER: usize = 1_000;
const PUTS_TOGETHER: usize = 1_000;
const PUT_BYTES_TOGETHER: usize = 1 << 20;
/// A watcher that was away for no longer learns of keys that have expired.
const MARKER_TTL: Duration = Duration::from_secs(3_600);
/// Retries are recognised for so long: longer than a call is retried.
const REMEMBERED: Duration = Duration::from_secs(60);
/// Writes to one shard in that time.
const REMEMBERED_MAX: u32 = 1_000_000;

/// Settings of a bucket.
#[derive(Debug, Clone, Default)]
pub struct BucketSettings {
    /// Values that are kept of each key, 1–64; 0 means 1.
    pub history: u32,
    /// Replicas; 0 means 1.
    pub replicas: u32,
    /// Shards, over which the keys are distributed; 0 means 1.
    pub shards: u32,
    /// Values go after this time.
    pub max_age: Option<Duration>,
    /// For so long it can be seen that a key has expired, also by watchers that were away; at least a second. `None`: an hour, or never if
    /// values are limited to less than 512 bytes, which such a mark needs.
    pub marker_ttl: Option<Duration>,
    /// Bytes of a value with its key, at most.
    pub max_value_bytes: Option<u32>,
}

/// A value of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// `None`: the key was removed, or has expired.
    pub value: Option<Bytes>,
    /// Rises with each change of the key.
    pub revision: u64,
    /// When it was written, in microseconds since the Unix epoch.
    pub time_us: u64,
}

/// Keys and values, kept in a stream of its own.
///
/// ```no_run
/// use mainstem_client::{Client, ClientError};
///
/// # async fn example() -> Result<(), ClientError> {
/// let client = Client::connect("127.0.0.1:7411").await?;
/// client.create_bucket("settings", Default::default()).await?;
/// let settings = client.bucket("settings");
/// let revision = settings.put("shop.currency", "EUR").await?;
/// settings.update("shop.currency", "CHF", revision).await?;
/// # Ok(())
/// # }
/// ```
///
/// Reads and writes that are made at the same time with it or its clones share requests.
#[derive(Debug, Clone)]
pub struct Bucket {
    client: Client,
    stream: String,
    prefix: String,
    ttl: Option<Duration>,
    /// Shared by clones, like what follows.
    gets: Arc<Gather<String, StoredMessage>>,
    puts: Arc<Gather<Message, u64>>,
}

fn stream_of(bucket: &str) -> String {
    format!("KV_{bucket}")
}

impl Client {
    /// Creates a bucket. Creating the identical one again succeeds.
    pub async fn create_bucket(&self, name: &str, settings: BucketSettings) -> Result<(), ClientError> {
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let has_room = settings.max_value_bytes.is_none_or(|max| max >= MARKER_BYTES);
        let marker_ttl = settings.marker_ttl.or(has_room.then_some(MARKER_TTL));
        let spec = proto::StreamSpec {
            name: stream_of(name),
            subjects: vec![format!("$KV.{name}.>")],
            replicas: settings.replicas,
            shards: settings.shards,
            max_per_subject: settings.history.max(1),
            duplicate_window_us: Some(micros(REMEMBERED)),
            duplicate_ids_max: Some(REMEMBERED_MAX),
            allow_ttl: true,
            allow_rollup: true,
            delete_marker_ttl_us: marker_ttl.map(micros),
            limits: Some(proto::Limits {
                max_age_us: settings.max_age.map(micros),
                max_message_bytes: settings.max_value_bytes,
                ..proto::Limits::default()
            }),
            ..proto::StreamSpec::default()
        };
        self.create_stream(spec).await.map(drop)
    }

    /// A bucket, which must exist when it is used.
    pub fn bucket(&self, name: &str) -> Bucket {
        Bucket {
            client: self.clone(),
            stream: stream_of(name),
            prefix: format!("$KV.{name}."),
            ttl: None,
            gets: Arc::new(Gather::new(GETS_TOGETHER, usize::MAX)),
            puts: Arc::new(Gather::new(PUTS_TOGETHER, PUT_BYTES_TOGETHER)),
        }
    }

    /// The names of the buckets.
    pub async fn buckets(&self) -> Result<Vec<String>, ClientError> {
        let streams = self.list_streams("KV_").await?;
        let names = streams.into_iter().filter_map(|stream| stream.spec);
        Ok(names
            .filter_map(|spec| Some(spec.name.strip_prefix("KV_")?.to_owned()))
            .collect())
    }

    /// Removes a bucket with all its values.
    pub async fn delete_bucket(&self, name: &str) -> Result<(), ClientError> {
        self.delete_stream(&stream_of(name), None).await.map(drop)
    }
}

impl Bucket {
    /// The same bucket, whose values go after this time unless they are written again; at least 100 ms. Each replaces the key's history.
    ///
    /// ```no_run
    /// # async fn example(sessions: mainstem_client::Bucket) -> Result<(), mainstem_client::ClientError> {
    /// sessions.with_ttl(std::time::Duration::from_secs(900)).put("user.17", "online").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn with_ttl(&self, ttl: Duration) -> Self {
        Bucket {
            ttl: Some(ttl),
            ..self.clone()
        }
    }

    /// The message that sets a value.
    fn value(&self, key: &str, value: impl Into<Bytes>) -> Message {
        let message = Message::new(self.subject(key), value);
        match self.ttl {
            // When it goes, an older value must not come back.
            Some(ttl) => message.with_ttl(ttl).with_rollup(Rollup::Subject),
            None => message,
        }
    }

    fn subject(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    fn entry(&self, message: StoredMessage) -> Entry {
        let mut headers = message.headers.iter();
        let is_deleted = headers.any(|(name, _)| name == KV_OPERATION || name == MARKER_REASON);
        let key = message.subject.strip_prefix(&self.prefix).unwrap_or(&message.subject);
        Entry {
            key: key.to_owned(),
            value: (!is_deleted).then_some(message.payload),
            revision: message.sequence,
            time_us: message.append_time_us,
        }
    }

    async fn last(&self, key: &str) -> Result<Option<StoredMessage>, ClientError> {
        let (client, stream) = (self.client.clone(), self.stream.clone());
        let send = move |subjects| last_of_each(client.clone(), stream.clone(), subjects);
        match self.gets.call(self.subject(key), 0, send).await {
            Ok(message) => Ok(Some(message)),
            Err(error) if error.reason == "NO_MESSAGE" => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The last change of a key, also if that was its removal.
    pub(crate) async fn last_entry(&self, key: &str) -> Result<Option<Entry>, ClientError> {
        Ok(self.last(key).await?.map(|message| self.entry(message)))
    }

    /// The value of a key. `None`: it has none.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, ClientError> {
        Ok(self.last_entry(key).await?.filter(|entry| entry.value.is_some()))
    }

    /// Sets a value. Returns its revision.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.write(self.value(key, value), None).await
    }

    /// Sets a value if the key has none. Fails if it has: see [`ClientError::is_expectation_failed`].
    pub async fn create(&self, key: &str, value: impl Into<Bytes>) -> Result<u64, ClientError> {
        let value = value.into();
        let first = self.update(key, value.clone(), 0).await;
        let Err(error) = first else { return first };
        if !error.is_expectation_failed() {
            return Err(error);
        }
        // A key that was removed has none, either.
        match self.last_entry(key).await? {
            Some(entry) if entry.value.is_none() => self.update(key, value, entry.revision).await,
            Some(_) | None => Err(error),
        }
    }

    /// Sets a value if the key still has this revision; 0: if it never had one. Otherwise it fails, with the revision that the key has
    /// in [`ClientError::actual`].
    pub async fn update(&self, key: &str, value: impl Into<Bytes>, revision: u64) -> Result<u64, ClientError> {
        self.write(self.value(key, value), Some(revision)).await
    }

    /// Removes a key. With a revision: only if it still has that.
    pub async fn delete(&self, key: &str, revision: Option<u64>) -> Result<(), ClientError> {
        self.mark_deleted(key, revision).await.map(drop)
    }

    async fn mark_deleted(&self, key: &str, revision: Option<u64>) -> Result<u64, ClientError> {
        let marker = Message::new(self.subject(key), Bytes::new()).with_header(KV_OPERATION, DELETED);
        self.write(marker, revision).await
    }

    /// Removes a key with its history.
    pub async fn purge(&self, key: &str) -> Result<(), ClientError> {
        let removal = self.mark_deleted(key, None).await?;
        let purge = Purge {
            filter: self.subject(key),
            before_sequence: Some(removal),
            ..Purge::default()
        };
        let purged = self.client.purge_stream(&self.stream, purge).await;
        // The key is removed, whatever becomes of its history.
        purged.map(drop).map_err(|error| Repeat::ById.after_all(error, true))
    }

    async fn write(&self, message: Message, revision: Option<u64>) -> Result<u64, ClientError> {
        let id = format!("{:032x}", rand::random::<u128>());
        let message = message.with_message_id(id.as_str());
        match revision {
            // Boxed: its state is large, and would be copied with every put.
            Some(revision) => Box::pin(self.write_at(message, id, revision)).await,
            None => {
                let bytes = message.subject.len() + message.payload.len();
                let (client, stream) = (self.client.clone(), self.stream.clone());
                let send = move |messages| publish_each(client.clone(), stream.clone(), messages);
                self.puts.call(message, bytes, send).await
            }
        }
    }

    /// Writes a message with this id if its key has this revision.
    async fn write_at(&self, message: Message, id: String, revision: u64) -> Result<u64, ClientError> {
        let subject = message.subject.clone();
        let expect = Expect::subject_last_sequence(subject.as_str(), revision);
        let error = match self.client.publish(&self.stream, vec![message], Some(expect)).await {
            Ok(acks) => return Ok(revision_of(acks.first())),
            Err(error) => error,
        };
        if error.retry != RetryClass::MayHaveHappened {
            return Err(error);
        }
        // Whether it was stored can be seen, unless another value came after it.
        match self.client.get_last_by_subject(&self.stream, &subject).await {
            Ok(last) if last.message_id.as_ref() == Some(&id) => Ok(last.sequence),
            Ok(_) | Err(_) => Err(error),
        }
    }

    /// The values of a key that are kept, oldest first. Those of removed keys have none.
    pub async fn history(&self, key: &str) -> Result<Vec<Entry>, ClientError> {
        let reader = self.client.reader(&self.stream).from(Start::Beginning);
        let mut reader = reader.filter(self.subject(key)).stop_at_tail().open().await?;
        let mut entries = Vec::new();
        while let Some(message) = next_kept(&mut reader).await? {
            entries.push(self.entry(message));
        }
        Ok(entries)
    }

    /// The keys that have a value. Reads the whole bucket.
    pub async fn keys(&self) -> Result<Vec<String>, ClientError> {
        let reader = self.client.reader(&self.stream).from(Start::Beginning);
        let mut reader = reader.stop_at_tail().open().await?;
        let mut keys = BTreeMap::new();
        while let Some(message) = next_kept(&mut reader).await? {
            let entry = self.entry(message);
            keys.insert(entry.key, entry.value.is_some());
        }
        Ok(keys
            .into_iter()
            .filter(|(_, has_value)| *has_value)
            .map(|(key, _)| key)
            .collect())
    }

    /// Changes as they come: of this key, or of those that match a filter such as `shop.*` or `>`. `from_now`: not what there is
    /// already.
    pub async fn watch(&self, keys: &str, from_now: bool) -> Result<Watch, ClientError> {
        let start = if from_now { Start::New } else { Start::Beginning };
        let reader = self.client.reader(&self.stream).from(start);
        Ok(Watch {
            reader: reader.filter(self.subject(keys)).open().await?,
            bucket: self.clone(),
        })
    }
}

/// Of a retry whose first attempt was stored, and replaced since, the sequence is not known. It was below the first one that is left, so
/// the lowest one says the same: the key has another revision now.
fn revision_of(ack: Option<&PubAck>) -> u64 {
    ack.and_then(|ack| ack.sequence).unwrap_or(1)
}

/// Whether another request may have another outcome, if each call has one of its own.
fn is_of_one(error: &ClientError) -> bool {
    !error.is_silence() && error.retry != RetryClass::DidNotHappen
}

async fn last_of_each(
    client: Client,
    stream: String,
    subjects: Vec<String>,
) -> Vec<Result<StoredMessage, ClientError>> {
    if let [subject] = &subjects[..] {
        return vec![client.get_last_by_subject(&stream, subject).await];
    }
    let last = |subject: &String| {
        let subject = subject.clone();
        By::LastBySubject(proto::GetLastBySubject { subject })
    };
    match client.get_many(&stream, subjects.iter().map(last).collect()).await {
        Ok(found) => found,
        Err(error) if is_of_one(&error) => {
            let alone = subjects
                .iter()
                .map(|subject| client.get_last_by_subject(&stream, subject));
            join_all(alone).await
        }
        Err(error) => subjects.iter().map(|_| Err(error.clone())).collect(),
    }
}

/// Each message has an id, so that it may be sent again.
async fn publish_each(client: Client, stream: String, messages: Vec<Message>) -> Vec<Result<u64, ClientError>> {
    let begun = Moment::now();
    match client.publish(&stream, messages.clone(), None).await {
        Ok(acks) if acks.len() == messages.len() => acks.iter().map(|ack| Ok(revision_of(Some(ack)))).collect(),
        Err(error) if messages.len() > 1 && is_of_one(&error) => {
            let may_have = error.retry == RetryClass::MayHaveHappened;
            let alone = messages.into_iter().map(async |message| {
                let acks = client.publish_again(&stream, message, begun).await;
                let acks = acks.map_err(|alone| Repeat::ById.after_all(alone, may_have))?;
                Ok(revision_of(acks.first()))
            });
            join_all(alone).await
        }
        Ok(_) => vec![Err(ClientError::bad_answer("the server's answer has other acks"))],
        Err(error) => messages.iter().map(|_| Err(error.clone())).collect(),
    }
}

/// The next message. What is gone before it is read was replaced, or has expired: a later message tells that.
async fn next_kept(reader: &mut Reader) -> Result<Option<StoredMessage>, ClientError> {
    loop {
        match reader.next().await {
            Err(error) if error.reason == reason::TRUNCATED => {}
            next => return next,
        }
    }
}

/// The changes of a bucket.
#[derive(Debug)]
pub struct Watch {
    reader: Reader,
    bucket: Bucket,
}

impl Watch {
    /// The next change; waits for it.
    pub async fn next(&mut self) -> Result<Option<Entry>, ClientError> {
        let next = next_kept(&mut self.reader).await?;
        Ok(next.map(|message| self.bucket.entry(message)))
    }
}
