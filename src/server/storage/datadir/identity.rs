//! The `FORMAT` and `IDENTITY` files of a data directory. Both are small text files that end with a CRC line.
//!
//! `FORMAT` holds the format version of the whole directory and is read first. `IDENTITY` is written last when a
//! directory is created, so a directory that never had an `IDENTITY` file has never acknowledged a write.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use crate::error::OpenError;
use crate::model::NodeId;

/// The newest format of the data directory. Format 2 adds payload files.
pub const FORMAT_VERSION: u32 = 2;
/// The format of a new directory. It is raised before the first payload file is written, so that a node can be rolled
/// back until then.
pub const INITIAL_FORMAT_VERSION: u32 = 1;
/// Name of the version file.
pub const FORMAT_FILE: &str = "FORMAT";
/// Name of the identity file.
pub const IDENTITY_FILE: &str = "IDENTITY";

/// The identity of a store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Random ID assigned when the directory is created. A wiped disk gets a new ID, so the wipe can be detected.
    pub store_id: u128,
    /// The ID of the node's cluster. Set once the node has bootstrapped or joined a cluster.
    pub cluster_id: Option<String>,
    pub node_id: NodeId,
    /// Counter that is incremented and fsynced on every open. Used to detect a stale copy of the disk.
    pub incarnation: u64,
    /// One random number for each time the store was opened, newest last, up to [`STARTS_MAX`]. Peers use these to
    /// detect an old copy of the disk, even if restarting that copy has advanced its `incarnation` counter.
    pub starts: Vec<u64>,
}

/// Maximum length of the list of random numbers that identify the store's recent starts.
pub const STARTS_MAX: usize = 64;

/// Error returned when a text file cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TextFault {
    /// The file is corrupt or was not written by Mainstem.
    Bad(String),
    /// The file has this newer format version.
    Newer(u32),
}

/// Returns the contents of `FORMAT`.
pub fn format_text(version: u32) -> String {
    seal(format!("mainstem-data {version}\n"))
}

/// Parses `FORMAT` and returns the version.
pub fn parse_format(text: &str) -> Result<u32, TextFault> {
    let body = unseal(text)?;
    let version = body
        .strip_prefix("mainstem-data ")
        .and_then(|v| v.trim_end().parse::<u32>().ok())
        .ok_or_else(|| TextFault::Bad("the format version is missing".into()))?;
    if version > FORMAT_VERSION {
        return Err(TextFault::Newer(version));
    }
    Ok(version)
}

impl Identity {
    /// Returns the contents of `IDENTITY`.
    pub fn to_text(&self) -> String {
        let mut text = format!(
            "mainstem-identity 1\nstore {:032x}\ncluster {}\nnode {}\nincarnation {}\n",
            self.store_id,
            self.cluster_id.as_deref().unwrap_or("-"),
            self.node_id.get(),
            self.incarnation
        );
        if !self.starts.is_empty() {
            let starts: Vec<String> = self.starts.iter().map(|start| format!("{start:016x}")).collect();
            text.push_str(&format!("starts {}\n", starts.join(" ")));
        }
        seal(text)
    }

    /// Counts another start of the store, and records the random number that identifies this start.
    pub fn record_start(&mut self, start: u64) {
        self.incarnation += 1;
        self.starts.push(start);
        let over = self.starts.len().saturating_sub(STARTS_MAX);
        self.starts.drain(..over);
    }

    /// Parses `IDENTITY`.
    pub fn parse(text: &str) -> Result<Identity, TextFault> {
        let body = unseal(text)?;
        let bad = || TextFault::Bad("unexpected file format".into());
        let mut lines = body.lines();
        let mut next = |name: &str| -> Result<&str, TextFault> {
            lines
                .next()
                .and_then(|l| l.strip_prefix(name))
                .and_then(|l| l.strip_prefix(' '))
                .ok_or_else(bad)
        };
        let version: u32 = next("mainstem-identity")?.parse().map_err(|_| bad())?;
        if version > 1 {
            return Err(TextFault::Newer(version));
        }
        let store_id = u128::from_str_radix(next("store")?, 16).map_err(|_| bad())?;
        let cluster = next("cluster")?;
        let node: u64 = next("node")?.parse().map_err(|_| bad())?;
        let incarnation = next("incarnation")?.parse().map_err(|_| bad())?;
        // Older versions did not write this line.
        let starts = match lines.next() {
            None => Vec::new(),
            Some(line) => {
                let all = line.strip_prefix("starts ").ok_or_else(bad)?;
                let all: Result<Vec<u64>, _> = all.split(' ').map(|start| u64::from_str_radix(start, 16)).collect();
                all.map_err(|_| bad())?
            }
        };
        Ok(Identity {
            store_id,
            cluster_id: (cluster != "-").then(|| cluster.to_string()),
            node_id: NodeId::new(node),
            incarnation,
            starts,
        })
    }
}

/// Appends a line with the CRC of `body`.
pub fn seal(mut body: String) -> String {
    let crc = crc32fast::hash(body.as_bytes());
    body.push_str(&format!("crc {crc:08x}\n"));
    body
}

/// Verifies and removes the trailing CRC line that [`seal`] appended.
pub fn unseal(text: &str) -> Result<&str, TextFault> {
    let cut = text
        .strip_suffix('\n')
        .and_then(|t| t.rfind('\n'))
        .ok_or_else(|| TextFault::Bad("the file is truncated".into()))?;
    let (body, crc) = text.split_at(cut + 1);
    if crc != format!("crc {:08x}\n", crc32fast::hash(body.as_bytes())) {
        return Err(TextFault::Bad("the CRC does not match".into()));
    }
    Ok(body)
}

/// Writes a small file atomically: after a crash, either the old or the new content is there.
pub fn write_atomically(dir: &Path, name: &str, text: &str) -> std::io::Result<()> {
    let tmp = dir.join(format!("{name}.tmp"));
    let mut file = File::create(&tmp)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    drop(file);
    fs::rename(&tmp, dir.join(name))?;
    sync_dir(dir)
}

/// Fsyncs a directory, which makes its entries durable.
pub fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Reads a small text file. Returns `None` if it does not exist. Invalid UTF-8 is reported as corruption.
pub fn read_text(dir: &Path, name: &str) -> Result<Option<Result<String, TextFault>>, OpenError> {
    match fs::read(dir.join(name)) {
        Ok(bytes) => Ok(Some(
            String::from_utf8(bytes).map_err(|_| TextFault::Bad("the file is not valid UTF-8".into())),
        )),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(OpenError::Io {
            dir: dir.to_path_buf(),
            what: "reading the identity",
            detail: e.to_string(),
        }),
    }
}

/// Reads a small text file that ends with a CRC line, and parses its body. Returns `None` if the file does not exist.
pub fn read_sealed<T>(dir: &Path, name: &str, parse: impl FnOnce(&str) -> Option<T>) -> std::io::Result<Option<T>> {
    let Some(text) = read_text(dir, name).map_err(|error| std::io::Error::other(error.to_string()))? else {
        return Ok(None);
    };
    match text.ok().and_then(|text| parse(unseal(&text).ok()?)) {
        Some(value) => Ok(Some(value)),
        None => Err(std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            format!("{} is damaged", dir.join(name).display()),
        )),
    }
}
