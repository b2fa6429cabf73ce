//! Corrupts files in the data directory of a stopped node.

use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// A part of a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Log,
    /// `state/`, and the payload files that it points to.
    State,
    Payload,
    /// The top-level files, such as the identity, the witness and the clock.
    TopLevel,
}

/// Describes one injected corruption.
#[derive(Debug)]
pub struct Damage {
    pub file: PathBuf,
    pub what: String,
}

/// Lists the non-empty files of a part, excluding RocksDB's text logs and lock files.
fn files_of(data: &Path, part: Part) -> Vec<PathBuf> {
    let is_for_people = |file: &Path| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with("LOG") || name == "LOCK"
    };
    let below = |name: &str| match data.join(name) {
        dir if dir.is_dir() => super::files(&dir),
        _ => Vec::new(),
    };
    let all = match part {
        Part::Log => below("log"),
        Part::State => [below("state"), below("payload")].concat(),
        Part::Payload => below("payload"),
        Part::TopLevel => {
            let entries = std::fs::read_dir(data).into_iter().flatten().flatten();
            entries.map(|e| e.path()).filter(|path| path.is_file()).collect()
        }
    };
    all.into_iter()
        .filter(|file| !is_for_people(file) && file.metadata().is_ok_and(|m| m.len() > 0))
        .collect()
}

fn one_of(mut files: Vec<PathBuf>, rng: &mut StdRng) -> Option<(PathBuf, Vec<u8>)> {
    files.sort();
    let file = files.choose(rng)?.clone();
    let bytes = std::fs::read(&file).ok()?;
    Some((file, bytes))
}

/// Flips one random bit. Returns `None` if the part has no files.
pub fn flip_bit(data: &Path, part: Part, rng: &mut StdRng) -> Option<Damage> {
    flip_in(files_of(data, part), rng)
}

/// Flips one bit in any file that the node reads. The node may be running.
pub fn flip_any_bit(data: &Path, rng: &mut StdRng) -> Option<Damage> {
    let parts = [Part::Log, Part::State, Part::TopLevel];
    flip_in(parts.into_iter().flat_map(|part| files_of(data, part)).collect(), rng)
}

/// Deletes the parity, so that the damage which has been done cannot be repaired locally.
pub fn remove_parity(data: &Path) {
    for entry in std::fs::read_dir(data.join("parity")).into_iter().flatten().flatten() {
        // A running node may delete the file too.
        let _ = std::fs::remove_file(entry.path());
    }
}

/// Flips one bit in a blob or payload file, which the startup checks do not read.
pub fn flip_blob_bit(data: &Path, rng: &mut StdRng) -> Option<Damage> {
    let mut files = files_of(data, Part::State);
    files.retain(|file| file.extension().is_some_and(|end| end == "blob" || end == "payload"));
    flip_in(files, rng)
}

fn flip_in(files: Vec<PathBuf>, rng: &mut StdRng) -> Option<Damage> {
    let (file, bytes) = one_of(files, rng)?;
    let (at, bit) = (rng.random_range(0..bytes.len()), rng.random_range(0..8));
    let open = std::fs::File::options().write(true).open(&file).ok()?;
    std::os::unix::fs::FileExt::write_all_at(&open, &[bytes[at] ^ 1 << bit], at as u64).unwrap();
    let what = format!("bit {bit} of byte {at} of {}, in {}", bytes.len(), file.display());
    Some(Damage { file, what })
}

/// Truncates a random file by at least one byte.
pub fn truncate(data: &Path, part: Part, rng: &mut StdRng) -> Option<Damage> {
    let (file, bytes) = one_of(files_of(data, part), rng)?;
    let keep = if rng.random_bool(0.5) {
        rng.random_range(0..bytes.len())
    } else {
        bytes.len().saturating_sub(rng.random_range(1..100))
    };
    std::fs::write(&file, &bytes[..keep]).unwrap();
    let what = format!("{keep} of {} bytes left of {}", bytes.len(), file.display());
    Some(Damage { file, what })
}
