//! Files of a snapshot that is being received. Each is a RocksDB table (SST file) with a `.toc` sidecar file that lists
//! the table's snapshot chunks and its CRC. The sidecar is written once the table is complete.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use rocksdb::{DBCompressionType, Options, SstFileWriter};

use super::export::{ExportedShards, check};
use super::pieces::{Digest, ExportPosition, Family, take_record};
use super::stage::{StageError, io_error};
use crate::datadir::identity;
use crate::model::GroupId;

pub(crate) const TOC_SUFFIX: &str = ".toc";
/// Target size of a received snapshot file, for the index and for batches. The size is limited because a crash loses
/// the file that is being written, and because a later attempt can reuse a file only if none of its data has changed.
/// Index files are smaller because the index changes in many places.
const FILE_BYTES: [u64; 2] = [8 << 20, 32 << 20];

/// A complete table file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StagedFile {
    pub family: Family,
    pub name: String,
    /// CRC-32 of the whole file.
    crc: u32,
    pub records: u64,
    /// Total size of the snapshot chunks in this file, as they were transferred.
    pub bytes: u64,
    pub pieces: Vec<(ExportPosition, Digest)>,
}

impl StagedFile {
    pub fn toc_name(&self) -> String {
        format!("{}{TOC_SUFFIX}", self.name)
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "mainstem-staged 1\nfamily {}\nfile {:08x} {} {}\n",
            self.family.name(),
            self.crc,
            self.records,
            self.bytes
        );
        for (place, digest) in &self.pieces {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "piece {digest} {}", HEXLOWER.encode(&place.key));
        }
        identity::seal(text)
    }

    pub fn parse(name: &str, text: &str) -> Option<Self> {
        let mut lines = identity::unseal(text).ok()?.lines();
        if lines.next()? != "mainstem-staged 1" {
            return None;
        }
        let family = lines.next()?.strip_prefix("family ")?;
        let family = Family::ALL.into_iter().find(|f| f.name() == family)?;
        let mut numbers = lines.next()?.strip_prefix("file ")?.split(' ');
        let crc = u32::from_str_radix(numbers.next()?, 16).ok()?;
        let (records, bytes) = (numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?);
        let piece = |line: &str| {
            let (digest, key) = line.strip_prefix("piece ")?.split_once(' ')?;
            Some((ExportPosition::new(family, unhex(key)?), digest.parse().ok()?))
        };
        Some(Self {
            family,
            name: name.to_owned(),
            crc,
            records,
            bytes,
            pieces: lines.map(piece).collect::<Option<_>>()?,
        })
    }

    pub fn remove(&self, dir: &Path) {
        // Remove the sidecar first, because a table without one is ignored.
        for name in [self.toc_name(), self.name.clone()] {
            if let Err(error) = fs::remove_file(dir.join(&name))
                && error.kind() != io::ErrorKind::NotFound
            {
                tracing::warn!(dir = %dir.display(), name, %error, "cannot remove a staged snapshot file");
            }
        }
    }
}

pub(crate) fn unhex(text: &str) -> Option<Vec<u8>> {
    HEXLOWER.decode(text.as_bytes()).ok()
}

fn crc_of(path: &Path) -> io::Result<u32> {
    let mut file = File::open(path)?;
    let mut hasher = crc32fast::Hasher::new();
    let mut buffer = vec![0; 256 << 10];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hasher.finalize()),
            n => hasher.update(&buffer[..n]),
        }
    }
}

/// SST writer options for each column family.
pub(crate) struct TableOptions([Options; 2]);

impl TableOptions {
    pub fn new() -> Self {
        let of = |compression| {
            let mut options = Options::default();
            options.set_compression_type(compression);
            options
        };
        Self([of(DBCompressionType::Lz4), of(DBCompressionType::None)])
    }
}

/// Writes received snapshot chunks to RocksDB table files.
pub(crate) struct TableWriter<'o> {
    options: &'o TableOptions,
    dir: PathBuf,
    /// The next file's number.
    pub next: u32,
    open: Option<(SstFileWriter<'o>, StagedFile, Bytes)>,
    pub done: Vec<StagedFile>,
}

impl<'o> TableWriter<'o> {
    pub fn new(options: &'o TableOptions, dir: &Path, next: u32) -> Self {
        Self {
            options,
            dir: dir.to_owned(),
            next,
            open: None,
            done: Vec::new(),
        }
    }

    pub fn put(&mut self, piece: &CheckedPiece) -> Result<(), StageError> {
        let (family, first) = (piece.from.family, &piece.from.key);
        if let Some((writer, file, last)) = &self.open
            && (file.family != family || last >= first || writer.file_size() >= FILE_BYTES[family as usize])
        {
            self.close()?;
        }
        if self.open.is_none() {
            let name = format!("{:06}.sst", self.next);
            self.next += 1;
            let writer = SstFileWriter::create(&self.options.0[family as usize]);
            open_at(&writer, &self.dir.join(&name))?;
            let file = StagedFile {
                family,
                name,
                crc: 0,
                records: 0,
                bytes: 0,
                pieces: Vec::new(),
            };
            self.open = Some((writer, file, Bytes::new()));
        }
        let Some((writer, file, last)) = &mut self.open else {
            return Ok(());
        };
        for (key, value) in &piece.records {
            writer.put(key, value).map_err(io_error)?;
            *last = key.clone();
        }
        file.records += piece.records.len() as u64;
        file.bytes += piece.bytes;
        file.pieces.push((piece.from.clone(), piece.digest));
        Ok(())
    }

    /// Finishes the open file and writes its sidecar. From then on the file survives a restart.
    pub fn close(&mut self) -> Result<(), StageError> {
        let Some((mut writer, mut file, _)) = self.open.take() else {
            return Ok(());
        };
        // RocksDB fsyncs the file.
        writer.finish().map_err(io_error)?;
        file.crc = crc_of(&self.dir.join(&file.name)).map_err(io_error)?;
        identity::write_atomically(&self.dir, &file.toc_name(), &file.to_text()).map_err(io_error)?;
        self.done.push(file);
        Ok(())
    }
}

fn open_at(writer: &SstFileWriter<'_>, path: &Path) -> Result<(), StageError> {
    writer.open(path).map_err(io_error)
}

/// A decoded snapshot chunk whose records have been verified to belong to the group.
pub(crate) struct CheckedPiece {
    pub from: ExportPosition,
    digest: Digest,
    bytes: u64,
    pub records: Vec<(Bytes, Bytes)>,
}

impl CheckedPiece {
    pub fn new(group: GroupId, shards: &ExportedShards, data: Bytes) -> Result<Self, StageError> {
        let (digest, bytes) = (Digest::of(&data), data.len() as u64);
        let rejected = |what: &str| StageError::Rejected(what.into());
        let mut rest = data;
        let mut records: Vec<(Bytes, Bytes)> = Vec::new();
        let mut of = None;
        while !rest.is_empty() {
            let (family, key, value) = take_record(&mut rest).ok_or_else(|| rejected("a record is truncated"))?;
            if *of.get_or_insert(family) != family {
                return Err(rejected("a piece spans two column families"));
            }
            if records.last().is_some_and(|(last, _)| *last >= key) {
                return Err(rejected("records are out of order"));
            }
            check(group, family, &key, &value, shards)?;
            records.push((key, value));
        }
        match (of, records.first()) {
            (Some(family), Some((first, _))) => Ok(Self {
                // Copy the key, because a slice would keep the whole chunk in memory for the rest of the transfer.
                from: ExportPosition::new(family, first.to_vec()),
                digest,
                bytes,
                records,
            }),
            _ => Err(rejected("a piece is empty")),
        }
    }

    pub fn last(&self) -> ExportPosition {
        let key = self.records.last().map_or(&self.from.key, |(key, _)| key);
        ExportPosition::new(self.from.family, key.to_vec())
    }
}

pub(crate) fn digests(files: &[StagedFile]) -> HashSet<Digest> {
    files
        .iter()
        .flat_map(|f| f.pieces.iter().map(|(_, digest)| *digest))
        .collect()
}

pub(crate) fn is_intact(dir: &Path, file: &StagedFile) -> bool {
    crc_of(&dir.join(&file.name)).is_ok_and(|crc| crc == file.crc)
}
