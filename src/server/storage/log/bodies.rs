//! Log entries whose body is in a payload file. The record of such an entry holds a pointer followed by the entry's head.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::LogDb;
use super::queue::{Op, Request};
use crate::error::{Area, StorageError};
use crate::format::pointer::Pointer;
use crate::format::record::{Layout, corrupt, frame, frame_as, unframe_any};
use crate::keys::Key;
use crate::model::{GroupId, LogIndex};
use crate::payload::{PayloadFiles, PayloadReader, SyncedBody};
use crate::shared::read_error;

/// The fsync time up to which `StoreOptions::payload_min_bytes` applies unchanged.
const FAST_SYNC: Duration = Duration::from_micros(200);
/// A load is sustained if its large bodies reach this multiple of `StoreOptions::payload_min_bytes` per second.
const SUSTAINED_FACTOR: f64 = 40.0;
/// The time constant of the moving average of that rate.
const RATE_WINDOW: Duration = Duration::from_millis(250);
/// Size at which a request that moves entries out of a payload file is submitted.
const INLINE_REQUEST_BYTES: usize = 1 << 20;

/// An encoded log entry in two parts, so that a large body need not be copied. Reads return the concatenation.
#[derive(Debug, Clone)]
pub struct EntryBytes {
    head: Bytes,
    body: Bytes,
    prepared: Option<Prepared>,
    /// Set by the committer once the body is in a payload file.
    pub(super) synced: Option<SyncedBody>,
}

/// The work that the caller has done for the committer, whose thread all groups share.
#[derive(Debug, Clone)]
enum Prepared {
    /// The complete inline record.
    Record(Vec<u8>),
    /// The checksum for a pointer to the body.
    BodyChecksum(u32),
}

impl EntryBytes {
    pub fn new(head: Bytes, body: Bytes) -> Self {
        Self {
            head,
            body,
            prepared: None,
            synced: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.head.len() + self.body.len()
    }

    fn inline_record(&self, key: &[u8]) -> Vec<u8> {
        frame(key, self.bytes(), |out| {
            out.extend_from_slice(&self.head);
            out.extend_from_slice(&self.body);
        })
    }

    /// Returns the entry's record. It is encoded now if the caller has prepared the other layout.
    pub(super) fn into_record(mut self, key: &[u8]) -> Vec<u8> {
        let (synced, crc) = match (&self.synced, self.prepared.take()) {
            (None, Some(Prepared::Record(record))) => return record,
            (None, Some(Prepared::BodyChecksum(_)) | None) => return self.inline_record(key),
            (Some(synced), Some(Prepared::BodyChecksum(crc))) => (synced, crc),
            (Some(synced), Some(Prepared::Record(_)) | None) => (synced, crc32fast::hash(&self.body)),
        };
        let mut record = Vec::new();
        frame_as(Layout::External, &mut record, key, |out| {
            Pointer::with_checksum(synced.file(), synced.offset, self.body.len(), crc).encode(out);
            out.extend_from_slice(&self.head);
        });
        record
    }
}

impl From<Bytes> for EntryBytes {
    fn from(entry: Bytes) -> Self {
        Self::new(Bytes::new(), entry)
    }
}

/// The verified record of a log entry.
pub(super) struct EntryRecord<'v> {
    inline: &'v [u8],
    pub pointer: Option<Pointer>,
}

impl<'v> EntryRecord<'v> {
    pub fn decode(key: &[u8], value: &'v [u8]) -> Result<Self, StorageError> {
        let (layout, mut inline) = unframe_any(Area::Log, key, value)?;
        let pointer = match layout {
            Layout::Inline => None,
            Layout::External => {
                Some(Pointer::take(&mut inline).ok_or_else(|| corrupt(Area::Log, key, "invalid pointer"))?)
            }
        };
        Ok(Self { inline, pointer })
    }

    pub fn bytes(&self) -> usize {
        self.inline.len() + self.pointer.as_ref().map_or(0, Pointer::bytes)
    }

    pub fn read(&self, reader: &PayloadReader<'_>) -> Result<Bytes, StorageError> {
        match &self.pointer {
            Some(pointer) => reader.read(self.inline, pointer),
            None => Ok(Bytes::copy_from_slice(self.inline)),
        }
    }
}

/// The bodies of a group's entries on disk, in ascending order of both index and file. A body is removed only after the
/// deletion or replacement of its record has been fsynced.
#[derive(Debug, Clone, Default)]
pub(crate) struct Bodies(VecDeque<(LogIndex, SyncedBody)>);

impl Bodies {
    pub fn push(&mut self, index: LogIndex, body: SyncedBody) {
        self.0.push_back((index, body));
    }

    fn position(&self, index: LogIndex) -> usize {
        self.0.partition_point(|(at, _)| *at < index)
    }

    pub fn get(&self, index: LogIndex) -> Option<&SyncedBody> {
        let (at, body) = self.0.get(self.position(index))?;
        (*at == index).then_some(body)
    }

    /// Removes the bodies of the entries in `from..to`.
    pub fn remove(&mut self, from: LogIndex, to: LogIndex) {
        self.0.drain(self.position(from)..self.position(to));
    }

    fn in_file(&self, file: u64) -> impl Iterator<Item = LogIndex> {
        let from = self.0.partition_point(|(_, body)| body.file() < file);
        let bodies = self.0.range(from..).take_while(move |(_, body)| body.file() == file);
        bodies.map(|(index, _)| *index)
    }
}

/// A moving average of bytes per second, and the time at which it was computed.
#[derive(Default)]
struct ByteRate(Option<(f64, Instant)>);

impl ByteRate {
    /// Returns the rate before these bytes.
    fn record(&mut self, bytes: usize, now: Instant) -> f64 {
        let decayed = |(rate, at): (f64, Instant)| rate / (now - at).div_duration_f64(RATE_WINDOW).exp();
        let earlier = self.0.map_or(0.0, decayed);
        self.0 = Some((earlier + bytes as f64 / RATE_WINDOW.as_secs_f64(), now));
        earlier
    }
}

/// Decides for each group commit whether its large bodies go to a payload file, and writes them.
pub(super) struct BodyWriter {
    files: Arc<PayloadFiles>,
    bytes_min: usize,
    /// The fastest WAL write so far, which approximates the fixed cost of an fsync.
    fastest_sync: Option<Duration>,
    rate: ByteRate,
    /// See [`LogDb::expects_payload_file`].
    expected_from: Arc<AtomicUsize>,
}

impl BodyWriter {
    pub fn new(files: Arc<PayloadFiles>, bytes_min: usize, expected_from: Arc<AtomicUsize>) -> Self {
        Self {
            files,
            bytes_min,
            fastest_sync: None,
            rate: ByteRate::default(),
            expected_from,
        }
    }

    pub fn record_sync(&mut self, took: Duration) {
        self.fastest_sync = Some(self.fastest_sync.map_or(took, |fastest| fastest.min(took)));
    }

    /// Returns the size from which writing the bodies only once is worth a second fsync.
    fn commit_bytes_min(&self) -> usize {
        let slowdown = self.fastest_sync.unwrap_or_default().div_duration_f64(FAST_SYNC);
        (self.bytes_min as f64 * slowdown.max(1.0)) as usize
    }

    /// Writes and fsyncs the large bodies among `requests` if there are enough of them. Returns the bytes written.
    pub fn write(&mut self, requests: &mut [Request]) -> io::Result<usize> {
        let mut large = Vec::new();
        for request in requests {
            if let Op::Append(entries) = &mut request.op {
                let entries = entries.iter_mut().map(|(_, entry)| entry);
                large.extend(entries.filter(|entry| entry.body.len() >= self.files.value_bytes_min));
            }
        }
        if large.is_empty() || !self.files.is_enabled() {
            return Ok(0);
        }
        let (bytes, bytes_min) = (
            large.iter().map(|entry| entry.body.len()).sum(),
            self.commit_bytes_min(),
        );
        // A disk with slow fsyncs usually has little bandwidth too.
        let rate = self.rate.record(bytes, Instant::now());
        let is_sustained = self.fastest_sync > Some(FAST_SYNC) && rate >= self.bytes_min as f64 * SUSTAINED_FACTOR;
        if bytes < bytes_min && !is_sustained {
            self.expected_from.store(bytes_min, Ordering::Relaxed);
            return Ok(0);
        }
        self.expected_from.store(self.files.value_bytes_min, Ordering::Relaxed);
        let bodies: Vec<&[u8]> = large.iter().map(|entry| &entry.body[..]).collect();
        let synced = self.files.append(&bodies)?;
        for (entry, synced) in large.into_iter().zip(synced) {
            entry.synced = Some(synced);
        }
        Ok(bytes)
    }
}

impl LogDb {
    /// Builds an append, and does its copying and checksums on the caller's thread.
    pub(super) fn prepare_append(&self, group: GroupId, entries: Vec<(LogIndex, impl Into<EntryBytes>)>) -> Op {
        let prepared = entries.into_iter().map(|(index, entry)| {
            let mut entry: EntryBytes = entry.into();
            entry.prepared = Some(if self.expects_payload_file(entry.body.len()) {
                Prepared::BodyChecksum(crc32fast::hash(&entry.body))
            } else {
                Prepared::Record(entry.inline_record(&Key::Entry(group, index).encode()))
            });
            (index, entry)
        });
        Op::Append(prepared.collect())
    }

    /// Allows payload files until the store is closed. The first file raises the data format, so call this only when
    /// the node can no longer be rolled back to a release without payload files.
    pub fn enable_payload_files(&self) {
        self.0.payload.enable();
    }

    /// Returns whether a body of this size is likely to go to a payload file, judging by the latest commits.
    pub fn expects_payload_file(&self, body_bytes: usize) -> bool {
        body_bytes >= self.0.expected_from.load(Ordering::Relaxed)
    }

    /// Returns the location of an entry's body, if the entry has been fsynced with its body in a payload file.
    pub fn synced_body(&self, group: GroupId, index: LogIndex) -> Option<SyncedBody> {
        let groups = self.0.groups.lock();
        let log = groups.get(&group).filter(|log| index.get() < log.end_exclusive())?;
        log.bodies.get(index).cloned()
    }

    /// Returns the number of bytes that the logs refer to in each payload file.
    pub(crate) fn payload_bytes(&self) -> BTreeMap<u64, u64> {
        let mut bytes = BTreeMap::new();
        for (_, body) in self.0.groups.lock().values().flat_map(|log| &log.bodies.0) {
            *bytes.entry(body.file()).or_default() += body.bytes as u64;
        }
        bytes
    }

    /// Rewrites the entries whose body is in a closed file as inline records. Otherwise a few entries that are retained
    /// for an offline replica could keep any amount of other groups' garbage on disk.
    pub(crate) fn store_inline(&self, file: u64) -> Result<(), StorageError> {
        let indexes: Vec<(GroupId, Vec<LogIndex>)> = (self.0.groups.lock().iter())
            .map(|(group, log)| (*group, log.bodies.in_file(file).collect()))
            .collect();
        for (group, indexes) in indexes {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            for &index in &indexes {
                if let Some(entry) = self.0.shared.track_damage(self.read_record(group, index))? {
                    bytes += entry.len();
                    entries.push((index, entry));
                }
                if bytes >= INLINE_REQUEST_BYTES || Some(&index) == indexes.last() {
                    self.submit_and_wait(group, Op::StoreInline(file, std::mem::take(&mut entries)))?;
                    bytes = 0;
                }
            }
        }
        Ok(())
    }

    /// Reads an entry even if it is hidden from readers or its group is quarantined.
    fn read_record(&self, group: GroupId, index: LogIndex) -> Result<Option<Bytes>, StorageError> {
        let (reader, key) = (self.0.payload.reader(Area::Log), Key::Entry(group, index).encode());
        let found = self.0.db.get_pinned(&key);
        let found = found.map_err(|e| read_error(Area::Log, "reading entries", &e))?;
        found
            .map(|value| EntryRecord::decode(&key, &value)?.read(&reader))
            .transpose()
    }

    /// Without a committer thread, this only queues the request.
    fn submit_and_wait(&self, group: GroupId, op: Op) -> Result<(), StorageError> {
        let (done, result) = mpsc::sync_channel(1);
        self.submit(group, op, Box::new(move |result| drop(done.send(result))));
        if !self.0.has_committer_thread {
            return Ok(());
        }
        result.recv().unwrap_or(Err(StorageError::Closed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_record_does_not_depend_on_the_prepared_layout() {
        let entry = EntryBytes::new(Bytes::from_static(b"head"), Bytes::from_static(b"body"));
        let record = entry.inline_record(b"key");
        for prepared in [Prepared::Record(record.clone()), Prepared::BodyChecksum(0)] {
            let prepared = Some(prepared);
            assert_eq!(
                EntryBytes {
                    prepared,
                    ..entry.clone()
                }
                .into_record(b"key"),
                record
            );
        }
    }

    #[test]
    fn rate_follows_a_steady_load_and_forgets_it() {
        let (mut rate, start) = (ByteRate::default(), Instant::now());
        let rates = Vec::from_iter((0..2_000).map(|ms| rate.record(1_000, start + Duration::from_millis(ms))));
        assert!(rates[10] < 50_000.0 && (990_000.0..1_010_000.0).contains(&rates[1_999]));
        assert!(rate.record(0, start + Duration::from_secs(5)) < 100.0);
    }
}
