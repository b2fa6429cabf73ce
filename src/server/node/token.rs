//! Loads the cluster token, or generates one for a cluster whose nodes all listen on loopback.

use std::io;
use std::path::{Path, PathBuf};

use mainstem_protocol::text;

use super::config::{Config, Discovery};
use crate::base::cluster_token;
use crate::control::membership::TokenOrigin;
use crate::storage::Secret;

/// Minimum length of the cluster token.
const BYTES_MIN: usize = 8;
/// Minimum length of the token with discovery. A node proves its token to anyone who connects and knows the cluster
/// name, which allows offline guessing, and an announcement reveals both the address and the name.
const DISCOVERY_BYTES_MIN: usize = 32;

/// The cluster token cannot be loaded or stored.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cluster.token_file: {} cannot be read: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("cluster.token_file: {} has {bytes} bytes, but at least {min} are required; generate a token with \
         `openssl rand -hex 32`", path.display())]
    TooShort { path: PathBuf, bytes: usize, min: usize },
    #[error("cannot store the cluster token: {0}")]
    Store(io::Error),
}

/// The secret with which the nodes of a cluster authenticate each other.
#[derive(Clone)]
pub(super) struct Token {
    /// The contents of the file, from which [`cluster_token::key`] derives the key. Empty if the node has no token.
    pub bytes: Vec<u8>,
    pub origin: TokenOrigin,
}

impl Token {
    /// Returns the file of the configured token, or else that of the generated token if it exists.
    pub fn file(config: &Config) -> Option<(PathBuf, TokenOrigin)> {
        if let Some(path) = &config.cluster.token_file {
            return Some((path.clone(), TokenOrigin::Configured));
        }
        let path = Secret::Token.path(&config.node.data_dir);
        path.exists().then_some((path, TokenOrigin::Generated))
    }

    /// Reads the token from its file.
    pub fn load(config: &Config) -> Result<Self, TokenError> {
        let Some((path, origin)) = Self::file(config) else {
            return Ok(Self {
                bytes: Vec::new(),
                origin: TokenOrigin::Configured,
            });
        };
        let bytes = match text::read_bytes(&path) {
            Ok(bytes) => bytes,
            Err(error) => return Err(TokenError::Unreadable { path, error }),
        };
        let min = match config.cluster.discovery {
            Discovery::Off => BYTES_MIN,
            Discovery::Mdns => DISCOVERY_BYTES_MIN,
        };
        let is_blank = cluster_token::key(&bytes, true).is_empty();
        let length = if is_blank { 0 } else { bytes.trim_ascii().len() };
        if length < min {
            return Err(TokenError::TooShort {
                path,
                bytes: length,
                min,
            });
        }
        Ok(Self { bytes, origin })
    }

    /// Generates the token of a cluster that has only this node, and stores it in the data directory.
    pub fn generate(dir: &Path) -> Result<Self, TokenError> {
        let [high, low]: [u128; 2] = rand::random();
        let token = Self::store(dir, format!("{high:032x}{low:032x}"))?;
        tracing::info!(file = %Secret::Token.path(dir).display(), "generated the cluster token");
        Ok(token)
    }

    /// Stores the cluster's generated token in the data directory.
    pub fn store(dir: &Path, text: String) -> Result<Self, TokenError> {
        Secret::Token.store(dir, &text).map_err(TokenError::Store)?;
        Ok(Self {
            bytes: text.into_bytes(),
            origin: TokenOrigin::Generated,
        })
    }
}
