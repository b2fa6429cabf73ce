//! Administrator keys that a node reads from its own disk: the key of a new cluster, and a key that replaces lost ones.

use std::io;
use std::path::{Path, PathBuf};

use mainstem_protocol::text;

use crate::machine::MetaOutcome;
use crate::model::access::{ApiKey, KeyError};
use crate::wire::{internal as pb, v1};
use crate::{AdminError, Control, Origin};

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
    let path = path.to_owned();
    match text::read(&path) {
        Ok(text) => ApiKey::parse(&text).map_err(|error| AdminKeyError::Invalid { path, error }),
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn key_file_may_be_utf_16() {
        let (file, key) = (tempfile::NamedTempFile::new().unwrap(), ApiKey::generate());
        let text = format!("\u{feff}{}\r\n", key.expose());
        std::fs::write(&file, Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes))).unwrap();
        assert_eq!(read_admin_key(file.path()).unwrap(), key);
    }
}
