//! The names and subjects of one cluster's streams, in a form that is cheap to copy and to compare.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use prost::Message;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::model::subject_index::SubjectIndex;
use crate::model::{Filter, StreamId};
use crate::wire::internal::v1::{self as pb, DirectoryEntry};

/// Part of the protocol between clusters, like [`key_of`].
const PARTITIONS: u128 = 256;

fn key_of(namespace: &str, name: &str) -> u128 {
    xxh3_128_with_seed(name.as_bytes(), xxh3_64(namespace.as_bytes()))
}

fn partition_of(key: u128) -> u32 {
    (key % PARTITIONS) as u32
}

impl DirectoryEntry {
    /// Sets the digest of an entry that has none.
    #[must_use]
    pub fn with_digest(mut self) -> Self {
        self.digest = xxh3_64(&self.encode_to_vec());
        self
    }

    pub fn filters(&self) -> impl Iterator<Item = Filter> {
        self.subjects.iter().filter_map(|text| Filter::parse(text).ok())
    }

    /// Returns a subject filter of this stream and one of `other` that overlap.
    pub fn overlap(&self, other: &Self) -> Option<(String, String)> {
        let others: Vec<Filter> = other.filters().collect();
        self.filters().find_map(|ours| {
            let theirs = others.iter().find(|theirs| theirs.overlaps(&ours))?;
            Some((ours.to_string(), theirs.to_string()))
        })
    }

    /// Returns true if one cluster could not have both streams.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.namespace == other.namespace && (self.name == other.name || self.overlap(other).is_some())
    }

    fn key(&self) -> u128 {
        key_of(&self.namespace, &self.name)
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
struct Partition {
    /// The XOR of the digests of the entries.
    digest: u64,
    entries: BTreeMap<u128, Arc<DirectoryEntry>>,
}

/// The streams of one cluster, partitioned by a hash of their names. Clones share their partitions, and a comparison
/// skips the partitions that have equal digests.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Listing {
    /// No partition is empty.
    partitions: BTreeMap<u32, Arc<Partition>>,
}

impl Listing {
    pub fn len(&self) -> usize {
        self.partitions.values().map(|partition| partition.entries.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    pub fn entries(&self) -> impl Iterator<Item = &Arc<DirectoryEntry>> {
        self.partitions
            .values()
            .flat_map(|partition| partition.entries.values())
    }

    pub fn get(&self, namespace: &str, name: &str) -> Option<&Arc<DirectoryEntry>> {
        self.by_key(key_of(namespace, name))
    }

    fn by_key(&self, key: u128) -> Option<&Arc<DirectoryEntry>> {
        self.partitions.get(&partition_of(key))?.entries.get(&key)
    }

    /// Adds an entry, or replaces the entry that has its name.
    pub fn insert(&mut self, entry: Arc<DirectoryEntry>) {
        let key = entry.key();
        let partition = Arc::make_mut(self.partitions.entry(partition_of(key)).or_default());
        partition.digest ^= entry.digest;
        if let Some(old) = partition.entries.insert(key, entry) {
            partition.digest ^= old.digest;
        }
    }

    /// Removes an entry, unless another stream has taken its name.
    pub fn remove(&mut self, entry: &DirectoryEntry) -> bool {
        let key = entry.key();
        if self.by_key(key).is_none_or(|known| known.stream_id != entry.stream_id) {
            return false;
        }
        let partition = Arc::make_mut(self.partitions.entry(partition_of(key)).or_default());
        if let Some(old) = partition.entries.remove(&key) {
            partition.digest ^= old.digest;
        }
        if partition.entries.is_empty() {
            self.partitions.remove(&partition_of(key));
        }
        true
    }

    /// Returns a hash of all entries.
    pub fn digest(&self) -> u64 {
        self.partitions
            .values()
            .fold(0, |all, partition| all ^ partition.digest)
    }

    /// Returns the digest of each partition.
    pub fn digests(&self) -> BTreeMap<u32, u64> {
        let partitions = self.partitions.iter();
        partitions
            .map(|(index, partition)| (*index, partition.digest))
            .collect()
    }

    /// Returns the entries that `other` does not have, or has with other contents.
    pub fn difference<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a Arc<DirectoryEntry>> {
        self.partitions
            .iter()
            .filter(move |(index, ours)| other.partitions.get(*index).map(|theirs| theirs.digest) != Some(ours.digest))
            .flat_map(|(_, partition)| partition.entries.iter())
            .filter(move |(key, ours)| other.by_key(**key).map(|theirs| theirs.digest) != Some(ours.digest))
            .map(|(_, entry)| entry)
    }

    /// Returns the partitions that differ from a copy with the `known` digests. Stops after the partition that exceeds
    /// `bytes_max`.
    pub fn update_for(&self, known: &BTreeMap<u32, u64>, bytes_max: usize) -> pb::ListingUpdate {
        let (mut update, mut bytes) = (pb::ListingUpdate::default(), 0);
        let indexes: BTreeSet<u32> = self.partitions.keys().chain(known.keys()).copied().collect();
        for index in indexes {
            let partition = self.partitions.get(&index);
            if partition.map(|partition| partition.digest) == known.get(&index).copied() {
                continue;
            }
            if bytes > bytes_max {
                update.more = true;
                break;
            }
            update.partitions.push(index);
            for entry in partition.into_iter().flat_map(|partition| partition.entries.values()) {
                bytes += entry.encoded_len();
                update.entries.push(DirectoryEntry::clone(entry));
            }
        }
        update
    }

    /// Applies a result of [`update_for`](Self::update_for).
    pub fn apply(&mut self, update: pb::ListingUpdate) {
        for index in &update.partitions {
            self.partitions.remove(index);
        }
        for entry in update.entries {
            self.insert(Arc::new(entry));
        }
    }
}

/// A listing that can also be searched by subject.
#[derive(Debug, Default)]
pub struct IndexedListing {
    listing: Listing,
    /// By namespace. The owner of a filter is the key of its entry.
    subjects: HashMap<String, SubjectIndex>,
}

impl IndexedListing {
    pub fn listing(&self) -> &Listing {
        &self.listing
    }

    /// Replaces the listing. The cost depends on the size of the change.
    pub fn set(&mut self, listing: Listing) {
        for entry in self.listing.difference(&listing) {
            if let Some(index) = self.subjects.get_mut(&entry.namespace) {
                for filter in entry.filters() {
                    index.remove(&filter, StreamId::new(entry.key()));
                }
                if index.is_empty() {
                    self.subjects.remove(&entry.namespace);
                }
            }
        }
        for entry in listing.difference(&self.listing) {
            for filter in entry.filters() {
                let index = self.subjects.entry(entry.namespace.clone()).or_default();
                index.insert(&filter, StreamId::new(entry.key()));
            }
        }
        self.listing = listing;
    }

    pub fn by_subject(&self, namespace: &str, subject: &str) -> Option<&Arc<DirectoryEntry>> {
        let owner = self.subjects.get(namespace)?.owner_of(subject)?;
        self.listing.by_key(owner.get())
    }

    /// Returns a stream with another name that has one of the subjects of `stream`.
    pub fn overlapping(&self, stream: &DirectoryEntry) -> Option<&Arc<DirectoryEntry>> {
        let (index, except) = (self.subjects.get(&stream.namespace)?, Some(StreamId::new(stream.key())));
        let owner = stream
            .filters()
            .find_map(|filter| index.find_overlap(&filter, except))?;
        self.listing.by_key(owner.get())
    }

    /// Returns the stream that has the name of `stream`, or else one of its subjects.
    pub fn conflict(&self, stream: &DirectoryEntry) -> Option<&Arc<DirectoryEntry>> {
        self.listing.by_key(stream.key()).or_else(|| self.overlapping(stream))
    }
}
