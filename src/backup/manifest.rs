//! Manifests. A manifest is written after all objects of its run, and the run exists only from then on.
//!
//! A manifest is JSON with a format version, the description of the run, and the digest of that description. It lists
//! every object that the run needs, including the segments of earlier runs, so no manifest depends on another one.
//!
//! The digests only detect damage. In an encrypted location, the manifest is sealed, which authenticates the whole run. A
//! plaintext manifest there is listed as a damaged run, and its content is never used.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use mainstem_client::proto::{Stream, StreamSpec};
use prost::Message as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::Error;
use super::object::{Damage, ObjectRef, sha256};
use super::store::{SEALED_SUFFIX, Store};

pub(super) const PREFIX: &str = "runs";
/// The newest version of the manifest and object formats. Adding a field that older releases can ignore does not change it.
pub(super) const FORMAT: u32 = 4;
/// The version of an encrypted location. A sealed manifest also contains the version that its streams need.
const ENCRYPTED_FORMAT: u32 = 4;
/// The run ID of the marker of an encrypted backup. It sorts after every time.
const MARKER_RUN: &str = "encrypted-Z";
/// The version of a run that every release can restore.
pub(super) const FIRST_FORMAT: u32 = 1;
pub(super) const NAME_LENGTH_MAX: usize = 64;

/// Parses the name of a backup.
pub fn backup_name(text: &str) -> Result<String, Error> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
    if (1..=NAME_LENGTH_MAX).contains(&text.len()) && text.bytes().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err(Error::InvalidName)
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Envelope {
    format: u32,
    /// Digest of the exact text of `run`.
    sha256: String,
    run: Box<RawValue>,
}

/// One run of a backup. All times are from the cluster's clock.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) cluster: String,
    pub(super) cluster_id: String,
    /// 0 in a run of release 0.4.0 or earlier.
    #[serde(default)]
    pub(super) cluster_version: u32,
    pub(super) started_us: u64,
    pub(super) finished_us: u64,
    pub(super) streams: Vec<StreamBackup>,
    /// Users, roles and quotas.
    pub(super) access: Option<ObjectRef>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct StreamBackup {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) stream_id: String,
    pub(super) created_us: u64,
    /// A `StreamSpec` in protobuf and base64.
    pub(super) spec: String,
    /// A `Stream` in protobuf and base64, with the fields that `BeginRestoreRequest.original` needs.
    #[serde(default)]
    pub(super) description: String,
    /// By shard index.
    pub(super) shards: Vec<ShardBackup>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ShardBackup {
    /// Random, and inherited by incremental runs. Runs with the same lineage agree on the message at each sequence.
    pub(super) lineage: String,
    pub(super) floor: u64,
    pub(super) tail: u64,
    /// The exact number of messages. Absent if messages were deleted during an export without a snapshot.
    pub(super) messages: Option<u64>,
    pub(super) messages_at_start: u64,
    /// The size of the shard's messages.
    #[serde(default)]
    pub(super) message_bytes: u64,
    /// By how much the uncompressed segments exceeded `message_bytes` after the last full copy.
    #[serde(default)]
    pub(super) overhead_bytes: u64,
    pub(super) consumers: u32,
    /// The server's token for the next incremental export, in base64.
    pub(super) continuation: String,
    /// Stored size of the objects that this run wrote.
    pub(super) new_bytes: u64,
    /// The messages, in order. Later runs reuse these objects.
    pub(super) segments: Vec<Segment>,
    /// Deletions, message IDs, source positions and consumers, in order.
    pub(super) state: Vec<ObjectRef>,
}

/// An object with the messages of the sequences `first..end`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) first: u64,
    pub(super) end: u64,
    /// Append time of the first batch. Absent if the segment has no batch.
    pub(super) first_time_us: Option<u64>,
    pub(super) object: ObjectRef,
}

impl Manifest {
    pub(super) fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        self.streams.iter().flat_map(StreamBackup::objects).chain(&self.access)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.objects().map(|object| object.bytes).sum()
    }

    pub(super) fn stream(&self, namespace: &str, name: &str) -> Option<&StreamBackup> {
        self.streams.iter().find(|s| s.namespace == namespace && s.name == name)
    }
}

impl StreamBackup {
    pub(super) fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        self.shards.iter().flat_map(ShardBackup::objects)
    }

    pub(super) fn decode_spec(&self) -> Result<StreamSpec, Damage> {
        let what = format!("the settings of stream {}", self.name);
        let bytes = BASE64.decode(&self.spec).map_err(|e| Damage::encoding(&what, e))?;
        StreamSpec::decode(&bytes[..]).map_err(|e| Damage::encoding(&what, e))
    }

    pub(super) fn decode_description(&self) -> Result<Stream, Damage> {
        let what = format!("the description of stream {}", self.name);
        let bytes = BASE64
            .decode(&self.description)
            .map_err(|e| Damage::encoding(&what, e))?;
        Stream::decode(&bytes[..]).map_err(|e| Damage::encoding(&what, e))
    }
}

impl ShardBackup {
    /// Returns the uncompressed size of the segments.
    pub(super) fn raw_bytes(&self) -> u64 {
        self.segments
            .iter()
            .map(|segment| segment.object.raw_bytes as u64)
            .sum()
    }

    pub(super) fn objects(&self) -> impl Iterator<Item = &ObjectRef> {
        self.segments.iter().map(|segment| &segment.object).chain(&self.state)
    }
}

/// Identifies a run. The IDs of a backup sort by time.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[non_exhaustive]
pub struct RunId {
    pub name: String,
    pub run: String,
}

impl std::fmt::Display for RunId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "run {} of {}", self.run, self.name)
    }
}

impl RunId {
    pub(super) fn directory(&self) -> String {
        format!("{PREFIX}/{}", self.name)
    }

    /// Returns the key of the manifest in an unencrypted location.
    pub(super) fn key(&self) -> String {
        format!("{}/{}.json", self.directory(), self.run)
    }

    fn key_in(&self, store: &Store) -> String {
        self.key() + store.suffix()
    }

    /// Returns `None` unless `key` has exactly the layout of a manifest's key.
    pub(super) fn parse(key: &str) -> Option<RunId> {
        Self::parse_run_or_marker(key).filter(|id| id.run != MARKER_RUN)
    }

    fn parse_run_or_marker(key: &str) -> Option<RunId> {
        let key = key.strip_suffix(SEALED_SUFFIX).unwrap_or(key);
        let (name, file) = key.strip_prefix(PREFIX)?.strip_prefix('/')?.split_once('/')?;
        let run = file.strip_suffix(".json")?;
        (run.ends_with('Z') && !run.contains('/')).then(|| RunId {
            name: name.to_owned(),
            run: run.to_owned(),
        })
    }

    /// Returns the runs in a listing, in order. Fails if the listing has an encrypted backup that `store` cannot read.
    fn parse_listing(store: &Store, keys: &[String]) -> Result<Vec<RunId>, Error> {
        let is_encrypted = |key: &String| {
            Self::parse_run_or_marker(key).is_some_and(|id| id.run == MARKER_RUN || key.ends_with(SEALED_SUFFIX))
        };
        if !store.is_encrypted() && keys.iter().any(is_encrypted) {
            return Err(Error::KeyRequired(store.location.clone()));
        }
        let mut runs: Vec<_> = keys.iter().filter_map(|key| Self::parse(key)).collect();
        runs.sort();
        runs.dedup();
        Ok(runs)
    }

    /// Lists all runs, by backup name and then from oldest to newest.
    pub async fn list(store: &Store) -> Result<Vec<RunId>, Error> {
        Self::parse_listing(store, &store.keys(PREFIX, None).await?)
    }

    /// Returns the newest run of a backup. The ID of a `recent` run shortens the listing, and need not exist.
    ///
    /// Before the first run of an unencrypted backup, fails if any other backup in the location is encrypted. This
    /// detects an encrypted location that has lost its wrapped keys.
    pub(super) async fn newest(store: &Store, name: &str, recent: Option<&str>) -> Result<Option<RunId>, Error> {
        let directory = format!("{PREFIX}/{name}");
        let mut after = recent.map(|run| format!("{directory}/{run}"));
        loop {
            let keys = store.keys(&directory, after.as_deref()).await?;
            let newest = Self::parse_listing(store, &keys)?.pop();
            if newest.is_some() {
                return Ok(newest);
            }
            if after.take().is_none() {
                break;
            }
        }
        if !store.is_encrypted() {
            Self::list(store).await?;
        }
        Ok(None)
    }

    /// Formats a time as the ID of a run.
    pub(super) fn format_time(us: u64) -> String {
        let time = humantime::format_rfc3339_millis(super::system_time(us));
        time.to_string().replace(['-', ':'], "")
    }

    pub(super) async fn write(&self, store: &Store, manifest: &Manifest) -> Result<(), Error> {
        let specs = manifest.streams.iter().filter_map(|stream| stream.decode_spec().ok());
        let format = specs.map(|spec| format_for(&spec)).max().unwrap_or(FIRST_FORMAT);
        let key = self.key_in(store);
        store.put(&key, store.seal(&key, encode(manifest, format))).await
    }

    /// Marks a backup as encrypted. A release without encryption takes the marker for the newest run, and rejects its
    /// format. It therefore neither adds plaintext to this backup nor reports the location as empty.
    pub(super) async fn write_marker(store: &Store, name: &str) -> Result<(), Error> {
        let marker = RunId {
            name: name.to_owned(),
            run: MARKER_RUN.to_owned(),
        };
        let text = format!(r#"{{"format":{ENCRYPTED_FORMAT}}}"#);
        store.put(&marker.key(), text.into()).await
    }

    /// Deletes the manifest, and in an encrypted location also a plaintext one with this ID.
    pub(super) async fn delete(&self, store: &Store) -> Result<(), Error> {
        if store.is_encrypted() {
            store.delete(&self.key()).await?;
        }
        store.delete(&self.key_in(store)).await
    }

    /// Reads and checks the manifest. The outer error is a failure of the store, a wrong key or an unsupported format.
    pub(super) async fn inspect(&self, store: &Store) -> Result<Result<Manifest, Damage>, Error> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }

        let key = self.key_in(store);
        let Some(stored) = store.get(&key).await? else {
            if store.is_encrypted() && store.get(&self.key()).await?.is_some() {
                return Ok(Err(Damage::Unencrypted(self.key())));
            }
            return Ok(Err(Damage::Missing(key)));
        };
        if store.keyring().is_some_and(|keys| keys.needs_another_key(&stored)) {
            return Err(Error::WrongKey(store.location.clone()));
        }
        let text = match store.unseal(&key, stored) {
            Ok(text) => text,
            Err(damage) => return Ok(Err(damage)),
        };
        if let Ok(Version { format }) = serde_json::from_slice(&text)
            && !(FIRST_FORMAT..=FORMAT).contains(&format)
        {
            return Err(Error::UnsupportedFormat { key, format });
        }
        Ok(decode(&key, &text))
    }

    /// Like [`inspect`](Self::inspect), but damage is a failure.
    pub(super) async fn read(&self, store: &Store) -> Result<Manifest, Error> {
        Ok(self.inspect(store).await??)
    }
}

/// Returns the lowest format whose readers restore a stream correctly.
fn format_for(spec: &StreamSpec) -> u32 {
    if spec.compact_by_key || spec.hashed_shards > 0 || !spec.key_prefix.is_empty() {
        // Earlier releases would compact by subject, spread subjects over the added shards, or derive other keys.
        3
    } else if spec.overrides_partitioning() || spec.compact_after_us.is_some() {
        // Earlier releases would look up a subject in only one shard, and would never compact.
        2
    } else {
        FIRST_FORMAT
    }
}

/// Encodes a manifest or a checkpoint with its digest.
pub(super) fn encode(run: &impl Serialize, format: u32) -> Vec<u8> {
    let run = serde_json::value::to_raw_value(run).expect("a run serializes to JSON");
    let envelope = Envelope {
        format,
        sha256: sha256(run.get().as_bytes()),
        run,
    };
    serde_json::to_vec(&envelope).expect("a run serializes to JSON")
}

pub(super) fn decode<T: DeserializeOwned>(key: &str, text: &[u8]) -> Result<T, Damage> {
    let envelope: Envelope = serde_json::from_slice(text).map_err(|e| Damage::encoding(key, e))?;
    if sha256(envelope.run.get().as_bytes()) != envelope.sha256 {
        return Err(Damage::Digest(key.to_owned()));
    }
    serde_json::from_str(envelope.run.get()).map_err(|e| Damage::encoding(key, e))
}
