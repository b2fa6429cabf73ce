//! Key-value buckets. Each key maps to a subject, and the last message on that subject is the key's value.
//!
//! The storage format is described in `docs/reference/buckets.md`.

mod admin;
mod compact;
mod errors;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::future::join_all;

use mainstem_protocol::kv::{BucketName, BucketSettings, Entry, format};
pub use watch::{Watch, WatchEvent, WatchFrom};

use self::errors::{about_bucket, about_key, invalid};
use super::error::{ClientError, RetryClass, reason};
use super::message::{Expect, Message, StoredMessage};
use super::publisher::{Moment, PubAck};
use super::reader::{Reader, Start};
use crate::coalescer::{CallKind, Coalescer};
use crate::connection::Channel;
use crate::idempotency::Idempotency;
use crate::message;
use crate::model::instruction::{TTL, span_us};
use crate::model::micros;
use crate::proto::get_request::By;
use crate::wire::v1::key_value_service_client::KeyValueServiceClient;
use crate::{Client, Purge, proto};

/// Limits for coalescing concurrent calls into one request.
const GET_BATCH_MAX: usize = 1_000;
const PUT_BATCH_MAX: usize = 1_000;
const PUT_BATCH_BYTES_MAX: usize = 1 << 20;

/// An [`Entry`] with additional metadata.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct EntryDetails {
    /// The revision.
    pub entry: Entry,
    /// The TTL of this revision, measured from [`Entry::time_us`].
    pub ttl: Option<Duration>,
    /// Whether a newer revision may exist: the read was local, or was served by a mirror or by a writer that cannot
    /// reach its standby.
    pub stale: bool,
}

/// A key-value store backed by a dedicated stream.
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
/// Concurrent reads and writes on a bucket and its clones are coalesced into shared requests.
#[derive(Debug, Clone)]
pub struct Bucket {
    pub(crate) client: Client,
    pub(crate) name: String,
    stream: String,
    pub(crate) ttl: Option<Duration>,
    /// The queue that coalesces concurrent reads. Clones of the bucket share it, as they do `puts`.
    gets: Arc<Coalescer<String, StoredMessage>>,
    puts: Arc<Coalescer<Message, u64>>,
}

impl Client {
    /// Returns a handle to a bucket, without checking that the bucket exists.
    pub fn bucket(&self, name: &str) -> Bucket {
        Bucket {
            // Trace headers would be stored with every value.
            client: Client {
                is_traced: false,
                ..self.clone()
            },
            name: name.to_owned(),
            stream: BucketName::new(name).stream(),
            ttl: None,
            gets: Arc::new(Coalescer::new(CallKind::Read, GET_BATCH_MAX, usize::MAX)),
            puts: Arc::new(Coalescer::new(CallKind::Write, PUT_BATCH_MAX, PUT_BATCH_BYTES_MAX)),
        }
    }
}

impl Bucket {
    /// Returns a handle that writes values with a TTL of at least 100 ms.
    ///
    /// A value expires after `ttl` unless it is overwritten. Each such write also replaces the history of the key.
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

    /// Builds the message that stores a value.
    fn value_message(&self, key: &str, value: impl Into<Bytes>) -> Message {
        format::value_message(self.subject(key), value.into(), self.ttl)
    }

    fn name(&self) -> BucketName<'_> {
        BucketName::new(&self.name)
    }

    fn check_filter(&self, keys: &str) -> Result<(), ClientError> {
        self.name().check_filter(keys).map_err(invalid("BAD_FILTER"))
    }

    fn subject(&self, key: &str) -> String {
        self.name().subject(key)
    }

    fn entry(&self, message: StoredMessage) -> Entry {
        format::entry_of(self.name(), message)
    }

    fn explain(&self, error: ClientError) -> ClientError {
        about_bucket(&self.name, error)
    }

    /// Calls a method of `KeyValueService` that is safe to retry, in the cluster that writes the bucket.
    pub(crate) fn call<'a, T, F>(
        &'a self,
        call: impl Fn(KeyValueServiceClient<Channel>) -> F + Send + 'a,
    ) -> BoxFuture<'a, Result<T, ClientError>>
    where
        T: Send + 'static,
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>> + Send + 'a,
    {
        let call = move |channel| call(KeyValueServiceClient::new(channel));
        self.client
            .connection
            .call_for_stream(Some(&self.stream), Idempotency::Safe, call)
    }

    async fn last(&self, key: &str) -> Result<Option<StoredMessage>, ClientError> {
        self.name().check_key(key).map_err(invalid("BAD_REQUEST"))?;
        let (client, stream) = (self.client.clone(), self.stream.clone());
        let send = move |subjects| last_of_each(client.clone(), stream.clone(), subjects);
        match self.gets.call(self.subject(key), 0, send).await {
            Ok(message) => Ok(Some(message)),
            Err(error) if error.reason == "NO_MESSAGE" => Ok(None),
            Err(error) => Err(self.explain(error)),
        }
    }

    /// Returns the last revision of a key, which may be a delete marker.
    async fn last_entry(&self, key: &str) -> Result<Option<Entry>, ClientError> {
        Ok(self.last(key).await?.map(|message| self.entry(message)))
    }

    /// Like [`last_entry`](Self::last_entry), after a failed write has reported the revision `actual`. Reads from the
    /// bucket's writer if a mirror has not received that revision yet.
    async fn last_entry_since(&self, key: &str, actual: Option<u64>) -> Result<Option<Entry>, ClientError> {
        let last = self.last_entry(key).await?;
        if last.as_ref().map_or(0, |entry| entry.revision) >= actual.unwrap_or(0) {
            return Ok(last);
        }
        match Box::pin(self.client.get_stream(&self.stream)).await {
            Ok(stream) if !stream.written_in.is_empty() => {
                let writer = self.client.of_cluster(&stream.written_in)?.bucket(&self.name);
                writer.last_entry(key).await
            }
            // The revision has expired or was purged.
            Ok(_) | Err(_) => Ok(last),
        }
    }

    /// Returns the current value of a key, or `None` if it has no value.
    pub async fn get(&self, key: &str) -> Result<Option<Entry>, ClientError> {
        Ok(self.last_entry(key).await?.filter(|entry| entry.value.is_some()))
    }

    /// Returns a retained revision of a key, or the last revision if `revision` is `None`. The result may be a delete
    /// marker.
    pub async fn details(&self, key: &str, revision: Option<u64>) -> Result<Option<EntryDetails>, ClientError> {
        Ok(self.lookup(key, revision).await?.0)
    }

    /// Like [`details`](Self::details), but also returns whether the result may be stale, even if the key is missing.
    pub async fn lookup(&self, key: &str, revision: Option<u64>) -> Result<(Option<EntryDetails>, bool), ClientError> {
        self.name().check_key(key).map_err(invalid("BAD_REQUEST"))?;
        let by = By::LastBySubject(message!(proto::GetLastBySubject {
            subject: self.subject(key)
        }));
        let (mut found, stale) = match self.client.get(&self.stream, by).await {
            Ok((last, freshness)) => (Some(last), freshness.is_some()),
            Err(error) if error.reason == "NO_MESSAGE" => (None, error.details.metadata.contains_key("stale")),
            Err(error) => return Err(self.explain(error)),
        };
        if let (Some(revision), Some(last)) = (revision, &found)
            && last.sequence != revision
        {
            found = match self.client.get_by_sequence(&self.stream, last.shard, revision).await {
                Ok(message) => Some(message).filter(|message| message.subject == last.subject),
                Err(error) if matches!(error.reason.as_str(), "NOT_RETAINED" | "DELETED") => None,
                Err(error) => return Err(self.explain(error)),
            };
        }
        let details = found.map(|message| {
            let header = message.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case(TTL));
            let ttl_us = header.and_then(|(_, value)| span_us(std::str::from_utf8(value).ok()?));
            EntryDetails {
                entry: self.entry(message),
                ttl: ttl_us.map(Duration::from_micros),
                stale,
            }
        });
        Ok((details, stale))
    }

    /// Sets the value of a key and returns the new revision.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.write(key, self.value_message(key, value), None).await
    }

    /// Sets the value of a key that has no value. If the key has one, the call fails with an error for which
    /// [`ClientError::is_expectation_failed`] is `true`.
    pub async fn create(&self, key: &str, value: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.name().check_key(key).map_err(invalid(reason::BAD_MESSAGE))?;
        let request = message!(proto::PutKeyRequest {
            namespace: self.client.namespace(),
            bucket: self.name.clone(),
            key: key.to_owned(),
            value: value.into(),
            if_revision: Some(0),
            ttl_us: self.ttl.map(micros),
            request_id: format!("{:032x}", rand::random::<u128>()),
        });
        let created = self.call(|mut service| {
            let request = self.client.request(request.clone());
            async move { service.put(request).await }
        });
        match created.await {
            Ok(response) => Ok(response.revision),
            // Unlike the service, this library accepts a TTL in a bucket without expiry markers.
            Err(error) if error.reason == "HEADER_NOT_ALLOWED" => self.create_by_publishing(key, request.value).await,
            Err(error) => Err(error),
        }
    }

    async fn create_by_publishing(&self, key: &str, value: Bytes) -> Result<u64, ClientError> {
        let mut revision = 0;
        let mut conflict = None;
        // Loop, because the delete marker of a removed key can expire or be compacted between reading its revision and
        // writing the value.
        loop {
            let error = match self.update(key, value.clone(), revision).await {
                Err(error) if error.is_expectation_failed() => error,
                result => return result,
            };
            let last = self.last_entry_since(key, error.actual).await?;
            let current = last.as_ref().map_or(0, |entry| entry.revision);
            // The marker that caused the conflict may be gone already, so only a repeated conflict ends the loop.
            let repeated = conflict.replace((revision, error.actual)) == Some((current, error.actual));
            if last.is_some_and(|entry| entry.value.is_some()) || repeated {
                return Err(error);
            }
            revision = current;
        }
    }

    /// Sets the value of a key if its current revision is `revision` (compare-and-set).
    ///
    /// Revision 0 means that neither a value nor a delete marker is retained. On a mismatch, [`ClientError::actual`]
    /// holds the current revision.
    pub async fn update(&self, key: &str, value: impl Into<Bytes>, revision: u64) -> Result<u64, ClientError> {
        self.write(key, self.value_message(key, value), Some(revision)).await
    }

    /// Deletes a key. If `revision` is given, the call fails unless that is the current revision.
    pub async fn delete(&self, key: &str, revision: Option<u64>) -> Result<(), ClientError> {
        self.mark_deleted(key, revision).await.map(drop)
    }

    async fn mark_deleted(&self, key: &str, revision: Option<u64>) -> Result<u64, ClientError> {
        let marker = format::delete_marker(self.subject(key));
        self.write(key, marker, revision).await
    }

    /// Deletes a key and its history.
    pub async fn purge(&self, key: &str) -> Result<(), ClientError> {
        let removal = self.mark_deleted(key, None).await?;
        let purge = Purge {
            filter: self.subject(key),
            before_sequence: Some(removal),
            ..Purge::default()
        };
        let purged = self.client.purge_stream(&self.stream, purge).await;
        // Report a failed purge as possibly applied, because the key itself has already been deleted.
        purged.map(drop).map_err(|mut error| {
            if error.is_access_denied() {
                error.message = format!("the key was deleted, but not its history: {}", error.message);
            }
            Idempotency::ById.final_error(self.explain(error), true)
        })
    }

    async fn write(&self, key: &str, message: Message, revision: Option<u64>) -> Result<u64, ClientError> {
        self.name().check_key(key).map_err(invalid(reason::BAD_MESSAGE))?;
        let id = format!("{:032x}", rand::random::<u128>());
        let message = message.with_message_id(id.as_str());
        let written = match revision {
            // Boxed because this future is large and would otherwise be copied with every put.
            Some(revision) => Box::pin(self.write_at(message, id, revision)).await,
            None => {
                let bytes = message.subject.len() + message.payload.len();
                let (client, stream) = (self.client.clone(), self.stream.clone());
                let send = move |messages| publish_each(client.clone(), stream.clone(), messages);
                self.puts.call(message, bytes, send).await
            }
        };
        written.map_err(|error| about_key(&self.name, key, error))
    }

    /// Writes a message with the given ID if its key is at `revision`. Returns the new revision.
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
        // The outcome is unknown. If the key's last message has this ID, the write succeeded.
        match self.client.get_last_by_subject(&self.stream, &subject).await {
            Ok(last) if last.message_id.as_ref() == Some(&id) => Ok(last.sequence),
            Ok(_) | Err(_) => Err(error),
        }
    }

    /// Returns the retained revisions of a key, including delete markers, oldest first.
    pub async fn history(&self, key: &str) -> Result<Vec<Entry>, ClientError> {
        self.check_filter(key)?;
        let reader = self.client.reader(&self.stream).from(Start::Beginning);
        let opened = reader.filter(self.subject(key)).stop_at_tail().open().await;
        let mut reader = opened.map_err(|error| self.explain(error))?;
        let mut entries = Vec::new();
        while let Some(message) = next_retained(&mut reader).await.map_err(|error| self.explain(error))? {
            entries.push(self.entry(message));
        }
        Ok(entries)
    }
}

/// Returns the key's revision after a write, which is the sequence in the write's ack.
fn revision_of(ack: Option<&PubAck>) -> u64 {
    ack.and_then(|ack| ack.sequence).unwrap_or(format::OUTDATED_REVISION)
}

/// Returns whether the error of a coalesced request may be caused by just one of its calls, so that the calls should be
/// retried separately.
fn is_per_call_error(error: &ClientError) -> bool {
    !error.is_connection_failure() && error.retry != RetryClass::DidNotHappen && error.reason != reason::BAD_CREDENTIAL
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
        By::LastBySubject(message!(proto::GetLastBySubject { subject }))
    };
    match client.get_many(&stream, subjects.iter().map(last).collect()).await {
        Ok(found) => found,
        Err(error) if is_per_call_error(&error) => {
            let alone = subjects
                .iter()
                .map(|subject| client.get_last_by_subject(&stream, subject));
            join_all(alone).await
        }
        Err(error) => subjects.iter().map(|_| Err(error.clone())).collect(),
    }
}

/// Publishes a batch of puts. Every message has an ID, so retries are safe.
async fn publish_each(client: Client, stream: String, messages: Vec<Message>) -> Vec<Result<u64, ClientError>> {
    let first_sent = Moment::now();
    match client.publish(&stream, messages.clone(), None).await {
        Ok(acks) if acks.len() == messages.len() => acks.iter().map(|ack| Ok(revision_of(Some(ack)))).collect(),
        Err(error) if messages.len() > 1 && is_per_call_error(&error) => {
            let may_have = error.retry == RetryClass::MayHaveHappened;
            let alone = messages.into_iter().map(async |message| {
                let acks = client.republish(&stream, message, first_sent).await;
                let acks = acks.map_err(|alone| Idempotency::ById.final_error(alone, may_have))?;
                Ok(revision_of(acks.first()))
            });
            join_all(alone).await
        }
        Ok(_) => vec![Err(ClientError::bad_response(
            "the server returned an unexpected number of acks",
        ))],
        Err(error) => messages.iter().map(|_| Err(error.clone())).collect(),
    }
}

/// Returns the next message, ignoring gaps in the stream. In a bucket, a gap is harmless: the missing value was
/// overwritten or has expired, and a later message records that change.
async fn next_retained(reader: &mut Reader) -> Result<Option<StoredMessage>, ClientError> {
    loop {
        match reader.next().await {
            Err(error) if error.reason == reason::TRUNCATED => {}
            next => return next,
        }
    }
}
