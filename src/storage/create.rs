//! Creates a data directory, and recognises directories that are not one.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rocksdb::Cache;

use super::engine::{self, How};
use super::error::{Area, OpenError};
use super::floors::DurableFloors;
use super::identity::{self, FORMAT_FILE, FORMAT_VERSION, IDENTITY_FILE, Identity, TextFault};
use super::lock::LOCK_FILE;
use super::options::StoreOptions;
use super::rebuild::{ASIDE, REBUILD_FILE, Rebuild};
use super::witness::Witness;
use crate::model::NodeId;

/// Marks a directory that is being created: nothing in it was ever acknowledged.
const INIT_FILE: &str = "INIT";

fn text_damage(dir: &Path, name: &str, why: &str) -> OpenError {
    OpenError::LogDamaged {
        what: format!("{name}: {why}"),
        file: dir.join(name),
    }
}

/// `None`: there is no store yet, and one may be created.
pub(super) fn read_identity(dir: &Path) -> Result<Option<Identity>, OpenError> {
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
                Ok(identity) => was_made(dir).map(|()| Some(identity)),
                Err(TextFault::Newer(found)) => Err(newer(found)),
                Err(TextFault::Bad(why)) => Err(text_damage(dir, IDENTITY_FILE, &why)),
            }
        }
        (None, Some(_)) => Err(text_damage(dir, FORMAT_FILE, "it is missing")),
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

/// Removes the marker of an unfinished creation, since the directory has its identity. If the marker stayed and the
/// identity got lost, the store would be created again.
fn was_made(dir: &Path) -> Result<(), OpenError> {
    let removed = match fs::remove_file(dir.join(INIT_FILE)) {
        Ok(()) => identity::sync_dir(dir),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(e),
    };
    removed.map_err(|e| OpenError::Io {
        dir: dir.to_path_buf(),
        what: "removing what is left of making the store",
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
    // A store with writes is complete, whatever markers are left in it.
    let is_used = Witness::number(dir).is_some_and(|number| number > 0);
    if names.iter().any(|n| n == INIT_FILE) && !is_used {
        return Ok(None);
    }
    if has_format {
        return Err(text_damage(dir, IDENTITY_FILE, "it is missing"));
    }
    // A node that starts over has its former data in the same directory.
    let unfinished = format!("{INIT_FILE}.tmp");
    let ignored = [LOCK_FILE, "lost+found", REBUILD_FILE, &unfinished];
    names.retain(|n| !ignored.contains(&n.as_str()) && !n.starts_with(ASIDE));
    match names.first() {
        None => Ok(None),
        Some(name) => Err(OpenError::NotADataDir {
            dir: dir.to_path_buf(),
            why: format!("it has {name:?} in it, but no {FORMAT_FILE}"),
        }),
    }
}

/// Creates a store. Until its identity is written, everything in the directory may be created again.
pub(super) fn create(opts: &StoreOptions, node_id: NodeId, cache: &Cache) -> Result<Identity, OpenError> {
    let dir = &opts.dir;
    let io = |e: std::io::Error| OpenError::Io {
        dir: dir.clone(),
        what: "making a new store",
        detail: e.to_string(),
    };
    let engine_error = |e: rocksdb::Error| OpenError::Io {
        dir: dir.clone(),
        what: "making a new store",
        detail: e.to_string(),
    };
    identity::write_atomically(dir, INIT_FILE, "being made\n").map_err(io)?;
    for area in [Area::Log, Area::State] {
        let path = dir.join(area.as_str());
        if path.exists() {
            fs::remove_dir_all(&path).map_err(io)?;
        }
    }
    identity::write_atomically(dir, FORMAT_FILE, &identity::format_text()).map_err(io)?;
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
    drop(engine::open_state(&dir.join(Area::State.as_str()), opts, cache, &floors, How::Create).map_err(engine_error)?);
    Witness::create(dir, identity.store_id).map_err(io)?;
    identity::write_atomically(dir, IDENTITY_FILE, &identity.to_text()).map_err(io)?;
    was_made(dir)?;
    Ok(identity)
}

/// Creates a directory and its missing parents, and syncs the name of each in its parent: if the name of a store is
/// lost in a power failure, everything that it acknowledged is lost.
pub(super) fn make_dir(dir: &Path) -> std::io::Result<()> {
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
    // Sync even if the directory existed: its creator may have been interrupted before the sync. A parent that this
    // process may not read was not created by it.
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
    use crate::model::GroupId;
    use crate::storage::Store;

    /// The last step of creating a store is the removal of the marker, and a crash may come before it.
    #[test]
    fn a_store_that_was_used_is_never_made_again_from_nothing() {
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
