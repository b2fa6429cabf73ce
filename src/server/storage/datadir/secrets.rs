//! Secrets that a node generates and keeps in its data directory. They outlive a rebuild of the store.

use std::io;
use std::path::{Path, PathBuf};

use super::identity;

pub(crate) const TOKEN_FILE: &str = "token";

/// A generated secret. Its file has the format of the setting that it replaces, so an operator can copy it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secret {
    /// The first key of the user `admin`.
    AdminKey,
    /// The cluster token.
    Token,
}

impl Secret {
    fn file_name(self) -> &'static str {
        match self {
            Self::AdminKey => "admin.key",
            Self::Token => TOKEN_FILE,
        }
    }

    pub(crate) fn is_file_name(name: &str) -> bool {
        [Self::AdminKey, Self::Token].map(Self::file_name).contains(&name)
    }

    pub fn path(self, dir: &Path) -> PathBuf {
        dir.join(self.file_name())
    }

    /// Writes the secret durably. The process's umask keeps the file private. Blocks on disk I/O.
    pub fn store(self, dir: &Path, text: &str) -> io::Result<()> {
        identity::write_atomically(dir, self.file_name(), &format!("{text}\n"))
    }
}
