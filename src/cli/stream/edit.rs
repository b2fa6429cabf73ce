//! Applies `mainstem stream edit`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::client::proto::{Stream, StreamSpec};
use crate::client::{Client, ClientError};
use crate::output::Format;

/// Delay before retrying after a revision conflict.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A requested change to a stream.
#[derive(Debug)]
pub(super) struct Edit {
    pub(super) spec: StreamSpec,
    /// Field mask: the fields of `spec` to change.
    pub(super) paths: Vec<String>,
    pub(super) metadata: Metadata,
    pub(super) expected_revision: Option<u64>,
    pub(super) no_wait: bool,
    pub(super) within: Option<Duration>,
    /// Do not ask for confirmation.
    pub(super) yes: bool,
    pub(super) format: Format,
}

/// Changes to individual metadata keys. The protocol can only replace the whole map, so the client merges them.
#[derive(Debug, Default)]
pub(super) struct Metadata {
    pub(super) set: BTreeMap<String, String>,
    pub(super) removed: Vec<String>,
}

impl Metadata {
    fn apply_to(&self, mut pairs: BTreeMap<String, String>) -> BTreeMap<String, String> {
        pairs.extend(self.set.clone());
        pairs.retain(|key, _| !self.removed.contains(key));
        pairs
    }
}

impl Edit {
    /// If the edit newly denies purges or deletes, returns the current stream and a description for the prompt.
    pub(super) async fn new_denial(&self, client: &Client) -> Result<Option<(Stream, String)>, ClientError> {
        if self.yes || !(self.spec.deny_purge || self.spec.deny_delete) {
            return Ok(None);
        }
        let stream = client.get_stream(&self.spec.name).await?;
        let before = stream.spec.clone().unwrap_or_default();
        let denied = match (
            self.spec.deny_purge && !before.deny_purge,
            self.spec.deny_delete && !before.deny_delete,
        ) {
            (true, true) => "Purging and deleting single messages",
            (true, false) => "Purging",
            (false, true) => "Deleting single messages",
            (false, false) => return Ok(None),
        };
        Ok(Some((
            stream,
            format!("{denied} will be denied in stream {}", self.spec.name),
        )))
    }

    /// Returns whether the edit adds, removes or moves replicas.
    pub(super) fn moves_replicas(&self) -> bool {
        self.spec.dedicated || self.paths.iter().any(|path| path == "replicas" || path == "placement")
    }

    pub(super) async fn apply(&self, client: &Client) -> Result<Stream, ClientError> {
        if !self.paths.iter().any(|path| path == "metadata") {
            return self.update(client, self.spec.clone(), self.expected_revision).await;
        }
        loop {
            let now = client.get_stream(&self.spec.name).await?;
            let spec = StreamSpec {
                metadata: self.metadata.apply_to(now.spec.unwrap_or_default().metadata),
                ..self.spec.clone()
            };
            let revision = self.expected_revision.unwrap_or(now.revision);
            match self.update(client, spec, Some(revision)).await {
                // Another client changed the stream after it was read.
                Err(e) if e.reason == "REVISION_MISMATCH" && self.expected_revision.is_none() => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                done => return done,
            }
        }
    }

    async fn update(&self, client: &Client, spec: StreamSpec, revision: Option<u64>) -> Result<Stream, ClientError> {
        client.update_stream(spec, self.paths.clone(), revision).await
    }
}
