//! Administrator keys that a node reads from its own disk: the key of a new cluster, and a key that replaces lost ones.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use crate::machine::MetaOutcome;
use crate::model::access::{ApiKey, KeyError};
use crate::wire::{internal as pb, v1};
use crate::{AdminError, Control, Origin};

/// Maximum number of bytes that are read from a key file.
const FILE_BYTES_MAX: u64 = 4_096;

/// A key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AdminKeyError {
    #[error("cannot read the admin key file {}: {error}; `mainstem key generate FILE` creates one", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("the admin key file {} is not valid: {error}; `mainstem key generate FILE` creates one", path.display())]
    Invalid { path: PathBuf, error: KeyError },
}

/// Reads the API key in a file.
pub fn read_admin_key(path: &Path) -> Result<ApiKey, AdminKeyError> {
    let mut text = String::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
    let path = path.to_owned();
    match read {
        Ok(_) => ApiKey::parse(&text).map_err(|error| AdminKeyError::Invalid { path, error }),
        Err(error) => Err(AdminKeyError::Unreadable { path, error }),
    }
}

impl Control {
    /// Gives a key to the user `admin`, unless the key was used for a recovery before. Returns true if the key now
    /// belongs to an enabled administrator.
    pub async fn recover_admin(&self, key: &ApiKey) -> Result<bool, AdminError> {
        self.catch_up().await?;
        let origin = Origin {
            request_id: String::new(),
            actor: Some(pb::Actor {
                user: "system".into(),
                node: self.local.facts.name.clone(),
                ..pb::Actor::default()
            }),
        };
        let op = pb::meta_command::Op::RecoverAdmin(v1::Credential::from(key));
        if let MetaOutcome::Rejected(rejection) = self.catalog.propose_as(origin, op).await? {
            return Err(AdminError::Refused(rejection));
        }
        self.catch_up().await?;
        let access = self.view().access();
        let owner = access.credential(key.id());
        Ok(owner.is_some_and(|(user, _)| user.is_admin() && !user.record.disabled))
    }
}
