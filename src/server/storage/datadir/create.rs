//! Creates a data directory, and rejects directories that contain unrelated files.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rocksdb::Cache;

use super::identity::{self, FORMAT_FILE, FORMAT_VERSION, IDENTITY_FILE, Identity, TextFault};
use super::lock::LOCK_FILE;
use super::rebuild::{QUARANTINE_PREFIX, REBUILD_FILE, Rebuild};
use super::secrets::Secret;
use crate::engine::{self, OpenMode};
use crate::error::{Area, OpenError};
use crate::log::witness::Witness;
use crate::model::NodeId;
use crate::options::StoreOptions;
use crate::state::floors::DurableFloors;

/// Marker file that exists while a store is being created. An incomplete store has never acknowledged a write.
const INIT_FILE: &str = "INIT";

fn text_damage(dir: &Path, name: &str, why: &str) -> OpenError {
    OpenError::LogDamaged {
        what: format!("{name}: {why}"),
        file: dir.join(name),
    }
}

/// Reads the store's identity. Returns `None` if the directory has no store yet and one may be created.
pub(crate) fn read_identity(dir: &Path) -> Result<Option<Identity>, OpenError> {
    let newer = |found| OpenError::NewerFormat {
        dir: dir.to_path_buf(),
        found,
        known: FORMAT_VERSION,
    };
    let format = identity::read_text(dir, FORMAT_FILE)?;
    let identity = identity::read_text(dir, IDENTITY_FILE)?;
    match (format, identity) {
        (Some(format), Some(text)) => {
            match format.and_then(|t| identity::parse_format(&t)) {
                Ok(_) => {}
                Err(TextFault::Newer(found)) => return Err(newer(found)),
                Err(TextFault::Bad(why)) => return Err(text_damage(dir, FORMAT_FILE, &why)),
            }
            match text.and_then(|t| Identity::parse(&t)) {
                Ok(identity) => remove_init_marker(dir).map(|()| Some(identity)),
                Err(TextFault::Newer(found)) => Err(newer(found)),
                Err(TextFault::Bad(why)) => Err(text_damage(dir, IDENTITY_FILE, &why)),
            }
        }
        (None, Some(_)) => Err(text_damage(dir, FORMAT_FILE, "the file is missing")),
        (format, None) => {
            if let Some(Err(TextFault::Newer(found))) = format
                .as_ref()
                .map(|f| f.clone().and_then(|t| identity::parse_format(&t)))
            {
                return Err(newer(found));
            }
            may_create(dir, format.is_some())
        }
    }
}

/// Removes the creation marker once the identity file exists. If the marker stayed and the identity were later lost,
/// the store would be recreated empty.
fn remove_init_marker(dir: &Path) -> Result<(), OpenError> {
    let removed = match fs::remove_file(dir.join(INIT_FILE)) {
        Ok(()) => identity::sync_dir(dir),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    };
    removed.map_err(|e| OpenError::Io {
        dir: dir.to_path_buf(),
        what: "removing the INIT marker",
        detail: e.to_string(),
    })
}

fn may_create(dir: &Path, has_format: bool) -> Result<Option<Identity>, OpenError> {
    let io = |e: std::io::Error| OpenError::Io {
        dir: dir.to_path_buf(),
        what: "listing the directory",
        detail: e.to_string(),
    };
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).map_err(io)? {
        names.push(entry.map_err(io)?.file_name().to_string_lossy().into_owned());
    }
    // A store that has been written to is complete, even if the marker is still present.
    let is_used = Witness::number(dir).is_some_and(|number| number > 0);
    if names.iter().any(|n| n == INIT_FILE) && !is_used {
        return Ok(None);
    }
    if has_format {
        return Err(text_damage(dir, IDENTITY_FILE, "the file is missing"));
    }
    // A node that is being rebuilt keeps its quarantined data in the same directory.
    let unfinished = format!("{INIT_FILE}.tmp");
    let ignored = [LOCK_FILE, "lost+found", REBUILD_FILE, &unfinished];
    names.retain(|n| !ignored.contains(&n.as_str()) && !n.starts_with(QUARANTINE_PREFIX) && !Secret::is_file_name(n));
    match names.first() {
        None => Ok(None),
        Some(name) => Err(OpenError::NotADataDir {
            dir: dir.to_path_buf(),
            why: format!("it contains {name:?} but no {FORMAT_FILE} file"),
        }),
    }
}

/// Creates a store. The identity is written last, so an interrupted creation can safely start over.
pub(crate) fn create(opts: &StoreOptions, node_id: NodeId, cache: &Cache) -> Result<Identity, OpenError> {
    let dir = &opts.dir;
    let io = |e: std::io::Error| OpenError::Io {
        dir: dir.clone(),
        what: "creating a new store",
        detail: e.to_string(),
    };
    let engine_error = |e: rocksdb::Error| OpenError::Io {
        dir: dir.clone(),
        what: "creating a new store",
        detail: e.to_string(),
    };
    identity::write_atomically(dir, INIT_FILE, "being made\n").map_err(io)?;
    for area in [Area::Log, Area::State] {
        let path = dir.join(area.as_str());
        if path.exists() {
            fs::remove_dir_all(&path).map_err(io)?;
        }
    }
    identity::write_atomically(
        dir,
        FORMAT_FILE,
        &identity::format_text(identity::INITIAL_FORMAT_VERSION),
    )
    .map_err(io)?;
    let rebuild = Rebuild::load(dir).map_err(io)?;
    let identity = Identity {
        store_id: rebuild.map_or_else(rand::random, |rebuild| rebuild.store_id),
        cluster_id: None,
        node_id,
        incarnation: 0,
        starts: Vec::new(),
    };
    drop(engine::open_log(&dir.join(Area::Log.as_str()), opts, cache, true).map_err(engine_error)?);
    let floors = Arc::new(DurableFloors::default());
    drop(
        engine::open_state(&dir.join(Area::State.as_str()), opts, cache, &floors, OpenMode::Create)
            .map_err(engine_error)?,
    );
    Witness::create(dir, identity.store_id).map_err(io)?;
    identity::write_atomically(dir, IDENTITY_FILE, &identity.to_text()).map_err(io)?;
    remove_init_marker(dir)?;
    Ok(identity)
}

/// Creates a directory and any missing parents, and fsyncs each parent. If a power failure lost the directory entry,
/// all acknowledged data would be lost with it.
pub(crate) fn make_dir(dir: &Path) -> std::io::Result<()> {
    let parent = match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    };
    match fs::create_dir(dir) {
        Ok(()) => {}
        Err(e) if e.kind() == std::io::ErrorKind::AlreadyExists && dir.is_dir() => {}
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            make_dir(parent)?;
            fs::create_dir(dir)?;
        }
        Err(e) => return Err(e),
    }
    // Fsync the parent even if the directory existed, because its creator may have been interrupted before the fsync.
    // An unreadable parent cannot be fsynced. Ignore that error, because this process cannot have created such a
    // parent.
    match identity::sync_dir(parent) {
        Err(e) if e.kind() == std::io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use bytes::Bytes;

    use super::*;
    use crate::Store;
    use crate::model::GroupId;

    /// A crash can leave the creation marker behind, because removing it is the last step.
    #[test]
    fn used_store_is_never_recreated() {
        for opened_again in [true, false] {
            let dir = tempfile::tempdir().expect("a directory");
            let mut opts = StoreOptions::new(dir.path());
            opts.min_free_bytes = 0;
            let open = || Store::open(opts.clone(), None);
            let store = open().expect("new");
            let (tx, rx) = mpsc::channel();
            let done = Box::new(move |result| tx.send(result).expect("waited for"));
            store
                .log()
                .save_vote(GroupId::new(1), Bytes::from_static(b"a vote"), done);
            rx.recv().expect("an answer").expect("it is saved");
            drop(store);
            let left = dir.path().join(INIT_FILE);
            fs::write(&left, "being made\n").expect("written");
            if opened_again {
                drop(open().expect("it has an identity"));
                assert!(!left.exists());
            }
            let identity = dir.path().join(IDENTITY_FILE);
            let text = fs::read(&identity).expect("read");
            fs::remove_file(&identity).expect("removed");
            let refused = open().map(|_| ()).expect_err("it has no identity");
            assert!(refused.is_damage(), "{refused}");
            fs::write(&identity, text).expect("written");
            let store = open().expect("nothing was changed");
            let vote = store.log().meta(GroupId::new(1)).expect("read").vote;
            assert_eq!(vote.as_deref(), Some(&b"a vote"[..]));
        }
    }
}
