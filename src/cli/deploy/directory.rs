//! The output directory, which is also the only record of earlier runs.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use mainstem_protocol::text;

use super::config::Config;
use crate::api_key;
use crate::failure::{Exit, Failure};

pub(super) const CONFIG_FILE: &str = "mainstem.toml";
pub(super) const ADMIN_KEY_FILE: &str = "admin.key";
pub(super) const TOKEN_FILE: &str = "token";
pub(super) const NODE_CERTIFICATE_FILE: &str = "node.pem";
pub(super) const NODE_KEY_FILE: &str = "node-key.pem";

pub(super) fn node_dir(node: &str) -> PathBuf {
    Path::new("nodes").join(node)
}

/// An output directory that this process has locked. Its methods take relative paths.
pub(super) struct Directory {
    pub path: PathBuf,
    /// Where this run keeps the previous version of each file that it replaces.
    replaced: PathBuf,
    _lock: File,
}

fn failed(action: &str, path: &Path, error: io::Error) -> Failure {
    Failure::from(error).context(format!("cannot {action} {}", path.display()))
}

fn create_private_dir(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates or replaces a private file atomically and durably.
fn write_private(path: &Path, contents: &[u8]) -> Result<(), Failure> {
    let dir = path.parent().expect("the path has a parent directory");
    let temporary = dir.join(".incomplete");
    // An interrupted run may have left the file behind.
    let _ = fs::remove_file(&temporary);
    create_private_dir(dir)
        .and_then(|()| api_key::create_private(&temporary, contents))
        .and_then(|()| fs::rename(&temporary, path))
        .map_err(|error| failed("write", path, error))?;
    // Some file systems cannot fsync a directory.
    let _ = File::open(dir).and_then(|dir| dir.sync_all());
    Ok(())
}

impl Directory {
    pub fn open(path: &Path) -> Result<Self, Failure> {
        if !path.exists() {
            write_private(&path.join(".gitignore"), b"# This directory contains secrets.\n*\n")?;
        }
        let lock = File::open(path).map_err(|error| failed("open", path, error))?;
        // Other errors mean that the file system cannot lock a directory.
        if let Err(fs::TryLockError::WouldBlock) = lock.try_lock() {
            let message = format!("another `mainstem deploy` is writing to {}", path.display());
            return Err(Failure::new(Exit::Failed, message).hint("try again when it has finished"));
        }
        let now = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        Ok(Self {
            path: path.to_owned(),
            replaced: path.join("replaced").join(now.replace(':', "")),
            _lock: lock,
        })
    }

    fn read_bytes(&self, file: &Path) -> Result<Option<Vec<u8>>, Failure> {
        let path = self.path.join(file);
        match text::read_bytes(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path, error)),
        }
    }

    pub fn read(&self, file: &Path) -> Result<Option<String>, Failure> {
        let text = self.read_bytes(file)?.map(|bytes| text::decode(&bytes)).transpose();
        text.map_err(|error| failed("read", &self.path.join(file), error))
    }

    /// Writes a file, and keeps its previous version. Returns whether the file changed.
    pub fn write(&self, file: &Path, contents: &[u8]) -> Result<bool, Failure> {
        match self.read_bytes(file)? {
            Some(previous) if previous == contents => return Ok(false),
            Some(previous) => write_private(&self.replaced.join(file), &previous)?,
            None => {}
        }
        write_private(&self.path.join(file), contents)?;
        Ok(true)
    }

    /// Fails if a file that existing nodes depend on is missing.
    pub fn require(&self, file: &Path) -> Result<(), Failure> {
        let path = self.path.join(file);
        if path.exists() {
            return Ok(());
        }
        let message = format!(
            "{} is missing, and the existing nodes would reject a new one",
            path.display()
        );
        Err(Failure::new(Exit::Failed, message).hint("restore the file from a backup or from a node's directory"))
    }

    /// Returns the bytes of a secret, which nodes get unchanged. Generates it if it is missing and not in use.
    pub fn secret(&self, file: &Path, in_use: bool, generate: impl FnOnce() -> String) -> Result<Vec<u8>, Failure> {
        if in_use {
            self.require(file)?;
        }
        let secret = self.read_bytes(file)?.unwrap_or_else(|| (generate() + "\n").into());
        if secret.trim_ascii().is_empty() {
            return Err(Failure::usage(format!("{} is empty", self.path.join(file).display())).hint("restore the file"));
        }
        self.write(file, &secret)?;
        Ok(secret)
    }

    /// Returns the configurations that earlier runs wrote, by node name.
    pub fn configs(&self) -> Result<BTreeMap<String, Config>, Failure> {
        let (nodes, mut configs) = (self.path.join(node_dir("")), BTreeMap::new());
        if !nodes.exists() {
            return Ok(configs);
        }
        for entry in fs::read_dir(&nodes).map_err(|error| failed("read", &nodes, error))? {
            let name = entry?.file_name().to_string_lossy().into_owned();
            let file = node_dir(&name).join(CONFIG_FILE);
            if nodes.join(&name).is_dir()
                && let Some(text) = self.read(&file)?
            {
                let config = Config::parse(&text).map_err(|error| {
                    Failure::usage(format!("invalid file {}: {error}", self.path.join(&file).display()))
                })?;
                configs.insert(name, config);
            }
        }
        Ok(configs)
    }
}
