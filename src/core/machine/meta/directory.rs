//! The stored streams of the clusters that share names with this one, and this cluster's claims on new names.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message;

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::listing::Listing;
use super::{MetaMachine, MetaRejection};
use crate::machine::LoadError;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::{MetaKind, ShardSink};
use crate::wire::internal::v1::directory_record::Record;
use crate::wire::internal::v1::update_directory::Change;
use crate::wire::internal::v1::{self as pb, DirectoryEntry};

/// Maximum number of concurrent claims.
const CLAIMS_MAX: usize = 4_096;
/// A command stores or removes entries until it has reached this size.
const COMMAND_BYTES_MAX: usize = 64 << 10;

/// The stored streams of one linked cluster.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredNames {
    pub link: pb::DirectoryLink,
    pub listing: Listing,
}

impl StoredNames {
    /// Returns the next command that brings the stored streams closer to `wanted`, or `None` if they are equal. `wanted`
    /// is `None` if the link does not share names.
    pub fn next_command(&self, cluster: &str, wanted: Option<&Listing>) -> Option<pb::StoreNames> {
        let (shared, empty) = (wanted.is_some(), Listing::default());
        let wanted = wanted.unwrap_or(&empty);
        let mut bytes = 0;
        let mut fitting = |entry: &Arc<DirectoryEntry>| {
            let fits = bytes < COMMAND_BYTES_MAX;
            bytes += entry.encoded_len();
            fits.then(|| DirectoryEntry::clone(entry))
        };
        let outdated = self.listing.difference(wanted);
        let remove: Vec<_> = outdated
            .filter(|entry| wanted.get(&entry.namespace, &entry.name).is_none())
            .map_while(&mut fitting)
            .collect();
        let put: Vec<_> = wanted.difference(&self.listing).map_while(&mut fitting).collect();
        let differs = shared != self.link.shared || !remove.is_empty() || !put.is_empty();
        differs.then(|| pb::StoreNames {
            cluster: cluster.to_owned(),
            base_revision: self.link.revision,
            shared,
            put,
            remove,
        })
    }
}

/// The catalog's part of the directory.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoredDirectory {
    pub clusters: BTreeMap<String, Arc<StoredNames>>,
    /// By token.
    pub claims: BTreeMap<u64, Arc<DirectoryEntry>>,
}

fn claim_key(token: u64) -> String {
    format!("\0{token:016x}")
}

fn entry_key(cluster: &str, entry: &DirectoryEntry) -> String {
    format!("{cluster}\0{}\0{}", entry.namespace, entry.name)
}

impl StoredDirectory {
    pub(super) fn load_record(&mut self, bytes: &[u8]) -> Result<(), LoadError> {
        let record = pb::DirectoryRecord::decode(bytes).map_err(|error| LoadError::new("the directory", error))?;
        self.insert(record);
        Ok(())
    }

    fn names_mut(&mut self, cluster: &str) -> &mut StoredNames {
        Arc::make_mut(self.clusters.entry(cluster.to_owned()).or_default())
    }

    fn insert(&mut self, stored: pb::DirectoryRecord) {
        match stored.record {
            Some(Record::Link(link)) => self.names_mut(&stored.cluster).link = link,
            Some(Record::Entry(entry)) => self.names_mut(&stored.cluster).listing.insert(Arc::new(entry)),
            Some(Record::Claim(claim)) => {
                self.claims
                    .insert(claim.token, Arc::new(claim.stream.unwrap_or_default()));
            }
            None => {}
        }
    }

    fn put(&mut self, sink: &mut dyn ShardSink, key: &str, cluster: &str, record: Record) {
        let stored = pb::DirectoryRecord {
            cluster: cluster.to_owned(),
            record: Some(record),
        };
        sink.put_meta(MetaKind::Directory, key.as_bytes(), &stored.encode_to_vec());
        self.insert(stored);
    }

    fn store(&mut self, sink: &mut dyn ShardSink, store: &pb::StoreNames, revision: u64) {
        let (cluster, shared) = (store.cluster.as_str(), store.shared);
        for entry in &store.remove {
            if self.names_mut(cluster).listing.remove(entry) {
                sink.drop_meta(MetaKind::Directory, entry_key(cluster, entry).as_bytes());
            }
        }
        for entry in &store.put {
            self.put(sink, &entry_key(cluster, entry), cluster, Record::Entry(entry.clone()));
        }
        if shared || !self.names_mut(cluster).listing.is_empty() {
            self.put(
                sink,
                cluster,
                cluster,
                Record::Link(pb::DirectoryLink { revision, shared }),
            );
        } else {
            self.clusters.remove(cluster);
            sink.drop_meta(MetaKind::Directory, cluster.as_bytes());
        }
    }

    /// Applies a command, which will be stored as the catalog's `revision`.
    fn update(
        &mut self,
        sink: &mut dyn ShardSink,
        update: &pb::UpdateDirectory,
        revision: u64,
    ) -> Result<(), MetaRejection> {
        match &update.change {
            Some(Change::Store(store)) => {
                let known = self.clusters.get(&store.cluster);
                if known.map_or(0, |names| names.link.revision) != store.base_revision {
                    let why = "another node has updated the directory".to_owned();
                    return Err(MetaRejection::BadSettings { why });
                }
                self.store(sink, store, revision);
            }
            Some(Change::Claim(_)) if self.claims.len() >= CLAIMS_MAX => {
                let why = format!("{CLAIMS_MAX} streams are already being declared; try again");
                return Err(MetaRejection::BadSettings { why });
            }
            Some(Change::Claim(claim)) => self.put(sink, &claim_key(claim.token), "", Record::Claim(claim.clone())),
            Some(Change::Release(release)) => {
                for token in &release.tokens {
                    if self.claims.remove(token).is_some() {
                        sink.drop_meta(MetaKind::Directory, claim_key(*token).as_bytes());
                    }
                }
            }
            None => {}
        }
        Ok(())
    }
}

impl pb::ClusterRecord {
    /// Returns the linked clusters with which this cluster has chosen to share names.
    pub fn sharing_names(&self) -> Vec<String> {
        let linked = self.remotes.iter().map(|remote| &remote.name);
        linked.filter(|name| self.sharing(name).names).cloned().collect()
    }
}

impl ClusterState {
    /// Returns `StreamRecord.shared_with` for a stream that takes its name now.
    pub fn shared_with(&self, copy: Option<&pb::StreamCopy>) -> Vec<String> {
        match self.get() {
            Some(cluster) if copy.is_none_or(|copy| copy.role() != pb::CopyRole::Mirror) => cluster.sharing_names(),
            Some(_) | None => Vec::new(),
        }
    }
}

impl MetaMachine {
    pub(super) fn update_directory(&mut self, sink: &mut dyn ShardSink, update: &pb::UpdateDirectory) -> Applied {
        self.cluster.require(FrozenRule::Directory)?;
        let revision = self.cluster.revision().get() + 1;
        Arc::make_mut(&mut self.directory).update(sink, update, revision)?;
        self.raise_revision(sink);
        // Unlike `ClusterChanged`, this outcome does not make every node reload all streams.
        Ok(Commit::Done(self.access.outcome(pb::AccessChange::default())))
    }
}
