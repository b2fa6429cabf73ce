//! Rebuilds a node with corrupt data as a new, empty node.
//!
//! The `RENEWAL` file names the abandoned store and its successor, so that an interrupted rebuild can resume. It is
//! written only after the cluster has approved the rebuild. The old data is not deleted: it is quarantined in a
//! subdirectory of the data directory.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

use super::cluster_file::ClusterHints;
use super::identity::{self, IDENTITY_FILE, Identity};
use super::lock::{DirLock, LOCK_FILE};
use super::secrets::Secret;
use crate::model::NodeId;

pub(crate) const REBUILD_FILE: &str = "RENEWAL";
/// File that describes corruption detected at run time.
const DAMAGED_FILE: &str = "DAMAGED";
/// Name prefix of the directories that hold quarantined data.
pub(crate) const QUARANTINE_PREFIX: &str = "damaged-";

/// A plan to replace an abandoned store with a new one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebuild {
    /// The ID of the new store.
    pub store_id: u128,
    pub former_store_id: u128,
    pub former_node: NodeId,
    pub cluster_id: String,
    /// Name of the subdirectory that receives the old data.
    pub quarantine_dir: String,
    /// The addresses of the former node's peers.
    pub peers: Vec<String>,
}

impl Rebuild {
    /// Loads the rebuild that is in progress in a data directory, if any.
    pub fn load(dir: &Path) -> io::Result<Option<Self>> {
        let text = match identity::read_text(dir, REBUILD_FILE) {
            Ok(None) => return Ok(None),
            Ok(Some(text)) => text,
            Err(e) => return Err(io::Error::other(e.to_string())),
        };
        let bad = || {
            io::Error::other(format!(
                "{} is damaged. It was left by an unfinished rebuild; remove the whole data directory and let the \
                 node join again",
                dir.join(REBUILD_FILE).display()
            ))
        };
        let text = text.map_err(|_| bad())?;
        Self::parse(&text).ok_or_else(bad).map(Some)
    }

    /// Plans a rebuild of the data directory without changing anything. Returns `None` if the directory has no cluster
    /// ID or peer list, in which case no other node can supply the data.
    pub fn plan(dir: &Path, now_s: u64) -> Option<Self> {
        let former = read_identity(dir)?;
        let (Some(cluster_id), Ok(Some(hints))) = (former.cluster_id, ClusterHints::load(dir)) else {
            return None;
        };
        let peers = hints.peers.iter().filter(|peer| peer.node != former.node_id);
        Some(Self {
            store_id: successor(former.store_id),
            former_store_id: former.store_id,
            former_node: former.node_id,
            cluster_id,
            quarantine_dir: format!("{QUARANTINE_PREFIX}{now_s}"),
            peers: peers
                .map(|peer| peer.address.clone())
                .filter(|address| !address.is_empty())
                .collect(),
        })
    }

    /// Checks that [`begin`](Self::begin) can write its file and that the old data can be moved. Call this before
    /// asking the cluster to approve the rebuild. Blocks on disk I/O.
    pub fn preflight(&self, dir: &Path) -> io::Result<()> {
        const NO_FILE: &str = "no such file";
        for entry in old_data(dir)? {
            // Detect a mount point, including a bind mount, by renaming a nonexistent file into the entry. `rename`
            // reports a move across devices before it reports that the file is missing.
            let moved = fs::rename(dir.join(NO_FILE), entry.path().join(NO_FILE));
            if moved.is_err_and(|e| e.kind() == io::ErrorKind::CrossesDevices) && !entry.file_type()?.is_symlink() {
                let name = entry.file_name();
                return Err(io::Error::other(format!("{} is on a separate volume", name.display())));
            }
        }
        let path = dir.join(format!("{REBUILD_FILE}.tmp"));
        let mut file = fs::File::create(&path)?;
        file.write_all(self.to_text().as_bytes())?;
        file.sync_all()?;
        fs::remove_file(path)
    }

    /// Starts the rebuild, which cannot be undone. Call this only after the cluster has approved it. Blocks on disk
    /// I/O.
    pub fn begin(&self, dir: &Path) -> io::Result<()> {
        identity::write_atomically(dir, REBUILD_FILE, &self.to_text())
    }

    /// Returns whether the directory still contains all or part of the abandoned store.
    pub fn needs_quarantine(&self, dir: &Path) -> bool {
        read_identity(dir).is_some_and(|identity| identity.store_id == self.former_store_id)
    }

    /// Moves the old data into the quarantine directory. The identity file is moved last, so an interrupted move is
    /// repeated at the next start. Blocks on disk I/O.
    pub fn quarantine(&self, dir: &Path) -> io::Result<PathBuf> {
        let _lock = DirLock::take(dir).map_err(|e| io::Error::other(e.to_string()))?;
        let aside = dir.join(&self.quarantine_dir);
        fs::create_dir_all(&aside)?;
        for entry in old_data(dir)? {
            fs::rename(entry.path(), aside.join(entry.file_name()))?;
        }
        identity::sync_dir(dir)?;
        identity::sync_dir(&aside)?;
        fs::rename(dir.join(IDENTITY_FILE), aside.join(IDENTITY_FILE))?;
        identity::sync_dir(dir)?;
        Ok(aside)
    }

    /// Completes the rebuild, after the new store has joined the cluster.
    pub fn finish(dir: &Path) -> io::Result<()> {
        match fs::remove_file(dir.join(REBUILD_FILE)) {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
            Ok(()) | Err(_) => identity::sync_dir(dir),
        }
    }

    fn to_text(&self) -> String {
        let mut text = format!(
            "mainstem-renewal 1\nstore {:032x}\nformer-store {:032x}\nformer-node {}\ncluster {}\naside {}\n",
            self.store_id,
            self.former_store_id,
            self.former_node.get(),
            self.cluster_id,
            self.quarantine_dir
        );
        for peer in &self.peers {
            text.push_str(&format!("peer {peer}\n"));
        }
        identity::seal(text)
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = identity::unseal(text).ok()?.lines();
        let mut next = |name: &str| lines.next()?.strip_prefix(name)?.strip_prefix(' ');
        if next("mainstem-renewal")? != "1" {
            return None;
        }
        let hex = |text: &str| u128::from_str_radix(text, 16).ok();
        let (store, former) = (hex(next("store")?)?, hex(next("former-store")?)?);
        let node: u64 = next("former-node")?.parse().ok()?;
        let (cluster, aside) = (next("cluster")?.to_owned(), next("aside")?.to_owned());
        let peers: Option<Vec<String>> = lines.map(|line| Some(line.strip_prefix("peer ")?.to_owned())).collect();
        let is_plain = aside.starts_with(QUARANTINE_PREFIX) && !aside.contains(['/', '\\']);
        is_plain.then_some(Self {
            store_id: store,
            former_store_id: former,
            former_node: NodeId::new(node),
            cluster_id: cluster,
            quarantine_dir: aside,
            peers: peers?,
        })
    }
}

/// Writes a description of corruption that was detected at run time to the `DAMAGED` file, because the startup checks
/// might miss the corruption. The file is quarantined along with the data. Blocks on disk I/O.
pub fn record_damage(dir: &Path, what: &str) -> io::Result<()> {
    identity::write_atomically(dir, DAMAGED_FILE, what)
}

/// Returns whether the databases of a data directory may be compacted. A compaction that meets recorded corruption would
/// stop the store again, and the cluster may need the node's votes until it is rebuilt.
pub(crate) fn may_compact(dir: &Path) -> bool {
    !dir.join(DAMAGED_FILE).exists()
}

/// Returns the recorded corruption, if there is any and the directory is not in use.
pub fn recorded_damage(dir: &Path) -> Option<String> {
    let what = fs::read(dir.join(DAMAGED_FILE)).ok()?;
    let _lock = DirLock::take(dir).ok()?;
    Some(String::from_utf8_lossy_owned(what))
}

/// Derives the new store ID from the old one. This makes the rebuild request idempotent: the cluster recognizes a retry
/// after a lost response.
fn successor(store_id: u128) -> u128 {
    let digest = Sha256::new()
        .chain_update(b"mainstem renewal")
        .chain_update(store_id.to_be_bytes())
        .finalize();
    digest.iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte))
}

fn read_identity(dir: &Path) -> Option<Identity> {
    let text = identity::read_text(dir, IDENTITY_FILE).ok()??.ok()?;
    Identity::parse(&text).ok()
}

/// Lists the directory entries to quarantine, excluding the identity file and the secrets.
fn old_data(dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let mut all = fs::read_dir(dir)?.collect::<io::Result<Vec<_>>>()?;
    all.retain(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        ![LOCK_FILE, REBUILD_FILE, IDENTITY_FILE, "lost+found"].contains(&&*name)
            && !name.starts_with(QUARANTINE_PREFIX)
            && !Secret::is_file_name(&name)
    });
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ReplicaId;
    use crate::{PeerHint, Store, StoreOptions};

    fn options(dir: &Path) -> StoreOptions {
        let mut options = StoreOptions::new(dir);
        options.min_free_bytes = 0;
        options
    }

    /// Creates the data directory of a cluster member.
    fn member() -> (tempfile::TempDir, Identity) {
        let dir = tempfile::tempdir().expect("a directory");
        let store = Store::open(options(dir.path()), None).expect("a new store");
        let hints = ClusterHints {
            founder: false,
            meta_replica: ReplicaId::new(7),
            peers: vec![PeerHint {
                node: NodeId::new(9),
                address: "there:1".into(),
                meta_replica: None,
                seen: None,
            }],
        };
        hints.store(dir.path()).expect("hints");
        store.join_cluster("abc", NodeId::new(3)).expect("noted");
        let identity = store.identity();
        store.close().expect("closed");
        (dir, identity)
    }

    #[test]
    fn quarantines_old_store_and_creates_planned_successor() {
        let (dir, former) = member();
        let dir = dir.path();
        let rebuild = Rebuild::plan(dir, 5).expect("it is in a cluster");
        assert_eq!(Rebuild::load(dir).expect("read"), None, "nothing is changed yet");
        assert_ne!(rebuild.store_id, former.store_id);
        assert_eq!(
            (rebuild.former_store_id, rebuild.former_node),
            (former.store_id, former.node_id)
        );
        assert_eq!(
            (rebuild.peers.as_slice(), rebuild.quarantine_dir.as_str()),
            (&["there:1".to_owned()][..], "damaged-5")
        );
        assert_eq!(
            Rebuild::plan(dir, 6).map(|again| again.store_id),
            Some(rebuild.store_id)
        );
        rebuild.begin(dir).expect("written");
        assert_eq!(Rebuild::load(dir).expect("read"), Some(rebuild.clone()));
        assert!(rebuild.needs_quarantine(dir));
        // Simulate a move that was interrupted before the identity file.
        fs::create_dir_all(dir.join("damaged-5")).expect("a folder");
        fs::rename(dir.join("log"), dir.join("damaged-5/log")).expect("moved");
        assert!(rebuild.needs_quarantine(dir));
        let aside = rebuild.quarantine(dir).expect("set aside");
        assert!(!rebuild.needs_quarantine(dir));
        assert_eq!(read_identity(&aside), Some(former));
        assert!(aside.join("log").is_dir() && aside.join("state").is_dir());
        let store = Store::open(options(dir), None).expect("a new store");
        assert_eq!(store.identity().store_id, rebuild.store_id);
        assert_eq!(store.identity().cluster_id, None);
        store.close().expect("closed");
        drop(store);
        Rebuild::finish(dir).expect("removed");
        assert_eq!(Rebuild::load(dir).expect("read"), None);
        let again = Store::open(options(dir), None).expect("opens");
        assert_eq!(again.identity().store_id, rebuild.store_id);
    }

    #[test]
    fn standalone_store_cannot_be_rebuilt() {
        let dir = tempfile::tempdir().expect("a directory");
        Store::open(options(dir.path()), None)
            .expect("a new store")
            .close()
            .expect("closed");
        assert_eq!(Rebuild::plan(dir.path(), 5), None);
    }

    #[test]
    fn a_damaged_file_is_reported() {
        let (dir, _) = member();
        let rebuild = Rebuild::plan(dir.path(), 5).expect("it is in a cluster");
        rebuild.begin(dir.path()).expect("written");
        let path = dir.path().join(REBUILD_FILE);
        let text = fs::read_to_string(&path)
            .expect("text")
            .replace("damaged-5", "../../../x");
        fs::write(&path, text).expect("written");
        let error = Rebuild::load(dir.path()).expect_err("its CRC is wrong");
        assert!(error.to_string().contains("is damaged"), "{error}");
    }
}
