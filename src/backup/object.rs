//! Data objects: immutable, compressed lists of protobuf messages.
//!
//! An object is one zstd frame of length-delimited messages: `BackupPiece`, or `AccessBackup` for the users. Its key
//! contains the SHA-256 digest of that frame, so a key always has the same content. In an encrypted location, the digest
//! is keyed, and the frame is sealed.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::Error;
use super::store::Store;
use mainstem_objects::directory::unfinished_key;

/// The prefix of all data objects.
const PREFIX: &str = "data";
/// An object is closed when its uncompressed size reaches this value.
pub(super) const TARGET_BYTES: usize = 8 << 20;
/// State objects of this uncompressed size are reused by the next run if their content is unchanged.
pub(super) const REUSED_STATE_BYTES_MIN: usize = 64 << 10;
/// Limits the allocation that a manifest can cause.
const RAW_BYTES_MAX: usize = 256 << 20;
/// The fastest regular zstd level.
const COMPRESSION_LEVEL: i32 = 1;

/// A manifest's reference to an object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ObjectRef {
    /// Contains the digest of the compressed content.
    pub(super) key: String,
    /// Stored size.
    pub(super) bytes: u64,
    /// Uncompressed size.
    pub(super) raw_bytes: usize,
}

/// Why an object or a manifest cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Damage {
    #[error("{0} is missing")]
    Missing(String),
    #[error("{key} has {actual} bytes instead of {expected}")]
    Size { key: String, actual: u64, expected: u64 },
    #[error("{0} does not match its SHA-256 digest")]
    Digest(String),
    #[error("{0} fails authentication: it was corrupted, replaced or renamed")]
    Authentication(String),
    #[error(
        "{key} names the unknown data key {id}: encryption-keys/ is incomplete or from another location, or the object's \
         header is corrupted"
    )]
    UnknownDataKey { key: String, id: String },
    #[error("{0} is not encrypted, so it cannot be authenticated")]
    Unencrypted(String),
    #[error("{key} cannot be decoded: {cause}")]
    Encoding { key: String, cause: String },
}

impl Damage {
    pub(super) fn encoding(key: &str, cause: impl ToString) -> Self {
        Damage::Encoding {
            key: key.to_owned(),
            cause: cause.to_string(),
        }
    }
}

pub(super) fn sha256(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(bytes))
}

/// The uncompressed content of an object that is being filled.
#[derive(Debug, Default)]
pub(super) struct ObjectBuffer(Vec<u8>);

impl ObjectBuffer {
    pub(super) fn push(&mut self, message: &impl Message) {
        message
            .encode_length_delimited(&mut self.0)
            .expect("a vector grows as needed");
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= TARGET_BYTES
    }

    /// Compresses the content and stores it as `data/{stem}-DIGEST`.
    pub(super) async fn write(self, store: &Store, stem: &str) -> Result<ObjectRef, Error> {
        let (object, stored) = self.encode(store, stem).await?;
        store.put(&object.key, stored).await?;
        Ok(object)
    }

    /// Returns the object's reference, and the bytes to store.
    pub(super) async fn encode(self, store: &Store, stem: &str) -> Result<(ObjectRef, Bytes), Error> {
        let raw_bytes = self.0.len();
        let (store, stem) = (store.clone(), stem.to_owned());
        let encoded = tokio::task::spawn_blocking(move || {
            let compressed = zstd::bulk::compress(&self.0, COMPRESSION_LEVEL)?;
            let digest = match store.keyring() {
                Some(keyring) => keyring.data_key().digest(&stem, &compressed),
                None => sha256(&compressed),
            };
            let key = format!("{PREFIX}/{stem}-{digest}{}", store.suffix());
            let stored = store.seal(&key, compressed);
            io::Result::Ok((key, stored))
        });
        let (key, stored) = encoded.await.map_err(io::Error::other)??;
        let object = ObjectRef {
            key,
            bytes: stored.len() as u64,
            raw_bytes,
        };
        Ok((object, stored))
    }
}

impl ObjectRef {
    /// Compares the size in a listing with the expected size.
    fn check_size(&self, listed: Option<u64>) -> Result<(), Damage> {
        match listed {
            None => Err(Damage::Missing(self.key.clone())),
            Some(actual) if actual == self.bytes => Ok(()),
            Some(actual) => Err(Damage::Size {
                key: self.key.clone(),
                actual,
                expected: self.bytes,
            }),
        }
    }

    /// Downloads, checks and decodes the object. The outer error is a failure of the store.
    pub(super) async fn inspect<M>(&self, store: &Store) -> Result<Result<Vec<M>, Damage>, Error>
    where
        M: Message + Default + 'static,
    {
        let Some(stored) = store.get(&self.key).await? else {
            return Ok(Err(Damage::Missing(self.key.clone())));
        };
        let (object, store) = (self.clone(), store.clone());
        let decoded = tokio::task::spawn_blocking(move || object.decode(&store, stored));
        Ok(decoded.await.map_err(io::Error::other)?)
    }

    /// Like [`inspect`](Self::inspect), but damage is a failure.
    pub(super) async fn read<M: Message + Default + 'static>(&self, store: &Store) -> Result<Vec<M>, Error> {
        Ok(self.inspect(store).await??)
    }

    fn decode<M: Message + Default>(&self, store: &Store, stored: Bytes) -> Result<Vec<M>, Damage> {
        self.check_size(Some(stored.len() as u64))?;
        // Authentication binds a sealed object to its key, so its digest needs no check.
        if !store.is_encrypted() && !self.key.ends_with(&sha256(&stored)) {
            return Err(Damage::Digest(self.key.clone()));
        }
        let compressed = store.unseal(&self.key, stored)?;
        let raw = zstd::bulk::decompress(&compressed, self.raw_bytes.min(RAW_BYTES_MAX));
        let mut raw = Bytes::from(raw.map_err(|e| Damage::encoding(&self.key, e))?);
        let mut messages = Vec::new();
        while !raw.is_empty() {
            messages.push(M::decode_length_delimited(&mut raw).map_err(|e| Damage::encoding(&self.key, e))?);
        }
        Ok(messages)
    }
}

fn is_object_key(key: &str) -> bool {
    let is_hex = |text: &str, length: usize| text.len() == length && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_number = |text: &str| text.parse::<u64>().is_ok();
    let (stem, digest) = key.rsplit_once('-').unwrap_or_default();
    let has_layout = match Vec::from_iter(stem.split('/'))[..] {
        [PREFIX, "access", "users"] => true,
        [PREFIX, stream, shard, name] => {
            let is_segment = name
                .split_once('-')
                .is_some_and(|(first, end)| is_number(first) && is_number(end));
            is_hex(stream, 32) && is_number(shard) && (is_segment || name == "state")
        }
        _ => false,
    };
    has_layout && is_hex(digest, 64)
}

/// The keys and sizes of data objects in a store.
#[derive(Debug)]
pub(super) struct Inventory(pub(super) BTreeMap<String, u64>);

impl Inventory {
    /// Lists all data objects and their temporary files. Ignores other files, such as those of a nested backup.
    pub(super) async fn list(store: &Store) -> Result<Self, Error> {
        let entries = store.list(PREFIX).await?.into_iter();
        let objects = entries.filter(|entry| {
            let key = unfinished_key(&entry.key).unwrap_or(&entry.key);
            is_object_key(key.strip_suffix(store.suffix()).unwrap_or(key))
        });
        Ok(Inventory(objects.map(|entry| (entry.key, entry.bytes)).collect()))
    }

    /// Looks up only the given objects.
    pub(super) async fn of<'a>(store: &Store, objects: impl Iterator<Item = &'a ObjectRef>) -> Result<Self, Error> {
        let found = store
            .find(PREFIX, objects.map(|object| object.key.as_str()).collect())
            .await?;
        Ok(Inventory(
            found.into_iter().map(|entry| (entry.key, entry.bytes)).collect(),
        ))
    }

    /// Checks that an object exists and has the right size.
    pub(super) fn check(&self, object: &ObjectRef) -> Result<(), Damage> {
        object.check_size(self.0.get(&object.key).copied())
    }
}
