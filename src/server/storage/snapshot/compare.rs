//! Determines which chunks of a snapshot a replica already has, either in previously staged files or in its own state.

use std::collections::HashSet;

use bytes::Bytes;

use super::export::{ExportedShards, Visited};
use super::pieces::{Digest, ExportRange, Family, Piece, merge_ranges, put_record};
use super::stage::{StageError, Staging};
use super::staged_file::{CheckedPiece, TableOptions, digests};
use crate::model::ShardId;

/// The result of comparing a snapshot with the local data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Comparison {
    /// The ranges that must be transferred, sorted and merged.
    pub wanted: Vec<ExportRange>,
    pub wanted_bytes: u64,
    /// Number of bytes that do not need to be transferred.
    pub reused_bytes: u64,
}

impl Staging {
    /// Compares the digests of the sender's snapshot chunks with the local data, to find the chunks that must be
    /// transferred. `next` must yield the chunk descriptions in order, then `None`. Reads the group's entire state and
    /// blocks, so do not call it from an async task.
    pub fn compare(
        &mut self,
        next: impl FnMut() -> Result<Option<Piece>, StageError>,
    ) -> Result<Comparison, StageError> {
        let options = TableOptions::new();
        let mut writer = self.writer(&options);
        let staged: HashSet<Digest> = digests(&self.files);
        let (group, shards) = (self.incoming.group, self.shards.clone());
        // Matching chunks of the local index are copied to staging files before the transfer checks free space, so
        // limit their total size here.
        let mut available = self.incoming.db.catch_up_bytes(false).unwrap_or(u64::MAX);
        let mut matcher = PieceMatcher::new(next, |piece, data| {
            if piece.from.family == Family::Index && !staged.contains(&piece.digest) && piece.bytes <= available {
                available -= piece.bytes;
                writer.put(&CheckedPiece::new(group, &shards, data)?)?;
            }
            Ok(())
        })?;
        let db = &self.incoming.db;
        let mut here = ExportedShards::new();
        let walked = db.view_group(group, |view| {
            // Ignore shards that another local group still owns, because that group can delete them at any time.
            let owned = |shard: &ShardId| view.shards().contains_key(shard);
            here = self.shards.clone();
            here.retain(|shard, _| owned(shard));
            view.walk(&here, &ExportRange::everything(), |record| {
                if let Visited::Damaged(_, _, error) = &record {
                    db.0.shared.record_error(error);
                }
                matcher.visit(record)
            })
        });
        if let Err(error) = &walked {
            tracing::warn!(%group, %error, "could not compare all local state with the snapshot; the rest will be replaced");
            matcher.mismatch = true;
        }
        let found = matcher.end()?;
        writer.close()?;
        self.collect_files(writer);
        self.kept_shards = here.into_keys().collect();
        Ok(self.decide(found))
    }

    fn decide(&mut self, found: Vec<(Piece, bool)>) -> Comparison {
        let all: HashSet<Digest> = found.iter().map(|(piece, _)| piece.digest).collect();
        let dir = &self.incoming.dir;
        self.files.retain(|file| {
            let current = file.pieces.iter().all(|(_, digest)| all.contains(digest));
            if !current {
                file.remove(dir);
            }
            current
        });
        let staged = digests(&self.files);
        let mut compared = Comparison {
            wanted: Vec::new(),
            wanted_bytes: 0,
            reused_bytes: 0,
        };
        let mut kept = Vec::new();
        for (at, (piece, same)) in found.iter().enumerate() {
            let range = ExportRange {
                from: piece.from.clone(),
                to: found.get(at + 1).map(|(next, _)| next.from.clone()),
            };
            if *same && piece.from.family == Family::Batches {
                kept.push(range);
            } else if !staged.contains(&piece.digest) {
                compared.wanted.push(range);
                compared.wanted_bytes += piece.bytes;
                continue;
            }
            compared.reused_bytes += piece.bytes;
        }
        compared.wanted = merge_ranges(compared.wanted);
        self.kept = merge_ranges(kept);
        self.starts = found.into_iter().map(|(piece, _)| piece.from).collect();
        compared
    }
}

/// Matches local records against the sender's snapshot chunks in a single ordered pass.
struct PieceMatcher<N, T> {
    next: N,
    take: T,
    current: Option<Piece>,
    following: Option<Piece>,
    /// The local records in the key range of the sender's current chunk, encoded as the sender would encode them.
    data: Vec<u8>,
    /// Set once the local records can no longer match the sender's current chunk.
    mismatch: bool,
    found: Vec<(Piece, bool)>,
    failed: Option<StageError>,
}

impl<N, T> PieceMatcher<N, T>
where
    N: FnMut() -> Result<Option<Piece>, StageError>,
    T: FnMut(&Piece, Bytes) -> Result<(), StageError>,
{
    fn new(next: N, take: T) -> Result<Self, StageError> {
        let mut matcher = Self {
            next,
            take,
            current: None,
            following: None,
            data: Vec::new(),
            mismatch: false,
            found: Vec::new(),
            failed: None,
        };
        matcher.following = matcher.pull()?;
        matcher.advance()?;
        Ok(matcher)
    }

    fn pull(&mut self) -> Result<Option<Piece>, StageError> {
        let piece = (self.next)()?;
        match (&self.following, &piece) {
            (Some(before), Some(piece)) if before.from >= piece.from => {
                Err(StageError::Rejected("pieces are out of order".into()))
            }
            _ => Ok(piece),
        }
    }

    /// Compares the buffered records with the sender's current chunk, and moves on to the next chunk.
    fn advance(&mut self) -> Result<(), StageError> {
        if let Some(piece) = self.current.take() {
            let same =
                !self.mismatch && self.data.len() as u64 == piece.bytes && Digest::of(&self.data) == piece.digest;
            if same {
                (self.take)(&piece, Bytes::copy_from_slice(&self.data))?;
            }
            self.found.push((piece, same));
        }
        self.data.clear();
        self.mismatch = false;
        if self.following.is_some() {
            let pulled = self.pull()?;
            self.current = std::mem::replace(&mut self.following, pulled);
        }
        Ok(())
    }

    /// Processes one local record. Returns `false` if the comparison should stop.
    fn visit(&mut self, record: Visited<'_>) -> bool {
        let (family, key) = match &record {
            Visited::Record(family, key, _) | Visited::Damaged(family, key, _) => (*family, *key),
        };
        while (self.following.as_ref()).is_some_and(|f| (f.from.family, &f.from.key[..]) <= (family, key)) {
            if let Err(error) = self.advance() {
                self.failed = Some(error);
                return false;
            }
        }
        match record {
            Visited::Record(_, _, value) if !self.mismatch => {
                put_record(&mut self.data, family, key, value);
                // Stop buffering once the local data is longer than the sender's chunk.
                self.mismatch = (self.current.as_ref()).is_none_or(|piece| self.data.len() as u64 > piece.bytes);
            }
            Visited::Record(..) => {}
            Visited::Damaged(..) => self.mismatch = true,
        }
        true
    }

    /// Finishes after the last local record. Returns each of the sender's chunks and whether the local data matched it.
    fn end(mut self) -> Result<Vec<(Piece, bool)>, StageError> {
        if let Some(error) = self.failed {
            return Err(error);
        }
        while self.current.is_some() {
            self.advance()?;
        }
        Ok(self.found)
    }
}
