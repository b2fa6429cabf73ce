//! The files of a context's login, in a directory that only its owner can access.
//!
//! The client reads the token like any token file, so running commands pick up a renewed token. Writers hold a lock,
//! because a provider may accept each refresh token only once.
//!
//! The names of the files depend on the context's servers. A command that started before the context was changed therefore
//! never reads a token that is meant for another cluster.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use mainstem_oauth::Provider;
use mainstem_protocol::text;
use serde::{Deserialize, Serialize};

use crate::api_key::create_private;
use crate::context::{Context, replace};
use crate::failure::{Exit, Failure};

/// Everything that is needed to obtain the next token.
#[derive(Serialize, Deserialize)]
pub(super) struct Renewal {
    pub refresh_token: String,
    /// The audiences that the cluster accepts.
    pub audiences: Vec<String>,
    pub provider: Provider,
}

/// The place of a context's login, whether or not it is logged in.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Login {
    context: String,
    folder: PathBuf,
    /// The checksum of the settings that select the cluster.
    destination: u32,
}

fn unless_missing<T>(result: io::Result<T>, verb: &str, path: &Path) -> Result<Option<T>, Failure> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(cannot(verb, path, error)),
    }
}

fn cannot(verb: &str, path: &Path, error: io::Error) -> Failure {
    Failure::from(error).context(format!("cannot {verb} {}", path.display()))
}

impl Login {
    /// `name` must be a valid name of a context.
    pub fn new(home: &Path, name: &str, context: &Context) -> Self {
        let destination = serde_json::json!([context.servers, context.tls]).to_string();
        Self {
            context: name.to_owned(),
            folder: home.join("logins").join(name),
            destination: crc32fast::hash(destination.as_bytes()),
        }
    }

    pub(super) fn context(&self) -> &str {
        &self.context
    }

    pub fn token_path(&self) -> PathBuf {
        self.folder.join(format!("{:08x}.token", self.destination))
    }

    fn renewal_path(&self) -> PathBuf {
        self.token_path().with_extension("renewal")
    }

    /// An unreadable login counts, so that a command fails instead of running as another user.
    pub fn exists(&self) -> bool {
        self.token_path().try_exists().unwrap_or(true)
    }

    pub(super) fn log_in_again(&self, failure: Failure) -> Failure {
        failure.hint(format!("run `mainstem login --context {}`", self.context))
    }

    pub(super) fn read_token(&self) -> Result<String, Failure> {
        let path = self.token_path();
        text::read(&path).map_err(|error| self.log_in_again(cannot("read", &path, error)))
    }

    /// Returns `None` if the provider does not renew the token.
    pub(super) fn read_renewal(&self) -> Result<Option<Renewal>, Failure> {
        let path = self.renewal_path();
        let Some(json) = unless_missing(text::read(&path), "read", &path)? else {
            return Ok(None);
        };
        // The parser's error could quote the refresh token.
        serde_json::from_str(&json).map_err(|_| Failure::new(Exit::Failed, format!("{} is damaged", path.display())))
    }

    fn create_folder(&self) -> Result<(), Failure> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.folder);
        created.map_err(|error| cannot("create", &self.folder, error))
    }

    fn with_lock_file<T>(&self, lock: impl FnOnce(File) -> io::Result<T>) -> Result<T, Failure> {
        let path = self.folder.join("lock");
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
        file.and_then(lock).map_err(|error| cannot("lock", &path, error))
    }

    /// Waits until no other command changes the login. Dropping the file releases the lock.
    pub(super) fn lock(&self) -> Result<File, Failure> {
        self.with_lock_file(|file| file.lock().map(|()| file))
    }

    /// Returns `None` if another command holds the lock.
    pub(super) fn try_lock(&self) -> Result<Option<File>, Failure> {
        self.with_lock_file(|file| match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        })
    }

    pub(super) fn create_and_lock(&self) -> Result<File, Failure> {
        self.create_folder()?;
        self.lock()
    }

    /// Calls `read` with a temporary file that contains `token`.
    pub(super) fn with_candidate<T>(
        &self,
        token: &str,
        read: impl FnOnce(&Path) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let _lock = self.create_and_lock()?;
        let path = self.folder.join("candidate");
        replace(&path, |new| create_private(new, token))?;
        let result = read(&path);
        std::fs::remove_file(&path).map_err(|error| cannot("remove", &path, error))?;
        result
    }

    /// Replaces the renewal, and the token if there is a new one. The caller must hold the lock.
    pub(super) fn save(&self, token: Option<&str>, renewal: Option<&Renewal>) -> Result<(), Failure> {
        // The refresh token comes first, because the previous one may be spent.
        let path = self.renewal_path();
        if let Some(renewal) = renewal {
            let json = serde_json::to_vec(renewal).expect("texts can be serialized");
            replace(&path, |new| create_private(new, json))?;
        } else {
            unless_missing(std::fs::remove_file(&path), "remove", &path)?;
        }
        match token {
            Some(token) => replace(&self.token_path(), |new| create_private(new, token)),
            None => Ok(()),
        }
    }

    /// Deletes the login, if there is one, and those of the context's earlier servers.
    pub fn remove(&self) -> Result<(), Failure> {
        if !self.folder.exists() {
            return Ok(());
        }
        // A renewal that is in progress would otherwise write its files again.
        let _lock = self.lock()?;
        std::fs::remove_dir_all(&self.folder).map_err(|error| cannot("remove", &self.folder, error))
    }
}
