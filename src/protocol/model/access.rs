//! API keys, the names of users and roles, and the name patterns of grants.

#[doc(hidden)]
pub mod password;

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::RngExt;
use sha2::{Digest, Sha256};

use super::limits::{LABEL_BYTES_MAX, NAME_BYTES_MAX, NAMESPACE_BYTES_MAX, USER_NAME_BYTES_MAX};

/// The start of every API key.
pub const KEY_PREFIX: &str = "mst_";
/// The length of an API key's ID.
pub const KEY_ID_LENGTH: usize = 6;
/// The length of an API key.
pub const KEY_LENGTH: usize = KEY_PREFIX.len() + KEY_ID_LENGTH + 1 + SECRET_LENGTH;
/// The length of a 256-bit secret in unpadded base64.
const SECRET_LENGTH: usize = 43;
const ID_ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";

/// The user that a request without a credential runs as.
pub const ANONYMOUS: &str = "anonymous";
/// The built-in role that allows everything, including the management of users and roles.
pub const ROLE_ADMIN: &str = "admin";
/// The built-in role that allows the actions `operate` and `observe`.
pub const ROLE_OPERATOR: &str = "operator";
/// The built-in role that allows the action `observe`.
pub const ROLE_OBSERVER: &str = "observer";
/// The namespace of the streams that the cluster itself writes.
pub const SYSTEM_NAMESPACE: &str = "mainstem.system";
/// The stream in [`SYSTEM_NAMESPACE`] that holds the audit log.
pub const AUDIT_STREAM: &str = "audit";

/// The reason why a text is not an API key. The error never contains the text, which may be a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// The text is empty or only whitespace.
    #[error("the API key is empty")]
    Empty,
    /// The text does not start with [`KEY_PREFIX`].
    #[error("the API key does not start with \"{KEY_PREFIX}\"")]
    Prefix,
    /// The text is truncated, or something follows the key.
    #[error("the API key has {found} characters, but must have {KEY_LENGTH}")]
    Length {
        /// The number of characters in the text.
        found: usize,
    },
    /// The text contains a character that is not allowed at its position.
    #[error("the API key has an invalid character at position {position}")]
    Character {
        /// The position of the character, counted from 1.
        position: usize,
    },
}

/// An API key: `mst_`, a public ID of 6 characters, `_`, and a 256-bit secret.
///
/// The type does not implement `Display`, and its `Debug` output contains only the ID.
#[derive(Clone, PartialEq, Eq)]
pub struct ApiKey(Box<str>);

impl ApiKey {
    /// Generates a key from a cryptographically secure random number generator.
    pub fn generate() -> Self {
        let mut rng = rand::rng();
        let id: String = (0..KEY_ID_LENGTH)
            .map(|_| char::from(ID_ALPHABET[rng.random_range(0..ID_ALPHABET.len())]))
            .collect();
        let secret = URL_SAFE_NO_PAD.encode(rng.random::<[u8; 32]>());
        Self(format!("{KEY_PREFIX}{id}_{secret}").into())
    }

    /// Parses a key. Surrounding whitespace and a byte order mark are ignored, because editors add them to key files.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let text = text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        if text.is_empty() {
            return Err(KeyError::Empty);
        }
        if !text.starts_with(KEY_PREFIX) {
            return Err(KeyError::Prefix);
        }
        let found = text.chars().count();
        if found != KEY_LENGTH {
            return Err(KeyError::Length { found });
        }
        let separator = KEY_PREFIX.len() + KEY_ID_LENGTH;
        for (at, c) in text.chars().enumerate().skip(KEY_PREFIX.len()) {
            let is_valid = match at.cmp(&separator) {
                std::cmp::Ordering::Less => is_id_character(c),
                std::cmp::Ordering::Equal => c == '_',
                std::cmp::Ordering::Greater => c.is_ascii_alphanumeric() || c == '-' || c == '_',
            };
            if !is_valid {
                return Err(KeyError::Character { position: at + 1 });
            }
        }
        Ok(Self(text.into()))
    }

    /// Returns the key's ID, which is not secret.
    pub fn id(&self) -> &str {
        &self.0[KEY_PREFIX.len()..KEY_PREFIX.len() + KEY_ID_LENGTH]
    }

    /// Returns the SHA-256 of the whole key. The server stores only this hash.
    pub fn sha256(&self) -> [u8; 32] {
        Sha256::digest(self.0.as_bytes()).into()
    }

    /// Returns the whole key, including the secret.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ApiKey({KEY_PREFIX}{}_<redacted>)", self.id())
    }
}

impl std::str::FromStr for ApiKey {
    type Err = KeyError;

    fn from_str(text: &str) -> Result<Self, KeyError> {
        Self::parse(text)
    }
}

fn is_id_character(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Returns whether `text` has the form of an API key's ID.
pub fn is_key_id(text: &str) -> bool {
    text.len() == KEY_ID_LENGTH && text.chars().all(is_id_character)
}

/// Returns whether an API key appears anywhere in `text`. Such text must not be stored, logged or repeated in an error.
pub fn contains_key(text: &str) -> bool {
    text.match_indices(KEY_PREFIX).any(|(at, _)| {
        let candidate = text.get(at..at + KEY_LENGTH);
        candidate.is_some_and(|candidate| ApiKey::parse(candidate).is_ok())
    })
}

/// The reason why a name or a name pattern is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The name is empty.
    #[error("the name is empty")]
    Empty,
    /// The name exceeds its length limit.
    #[error("the name has {found} bytes; at most {max} are allowed")]
    TooLong {
        /// The length of the name.
        found: usize,
        /// The limit.
        max: usize,
    },
    /// The name contains a character that is not allowed.
    #[error("the name contains {character:?}; only letters, digits and the characters {allowed:?} are allowed")]
    Character {
        /// The first such character.
        character: char,
        /// The punctuation that is allowed.
        allowed: &'static str,
    },
    /// The name of a user or role starts with punctuation.
    #[error("the name must start with a letter or a digit")]
    FirstCharacter,
    /// A pattern has `*` before its end.
    #[error("'*' is allowed only at the end of a pattern")]
    Wildcard,
    /// An API key was given in place of a name.
    #[error("an API key was given in place of a name")]
    IsKey,
}

fn check_characters(text: &str, max: usize, allowed: &'static str) -> Result<(), NameError> {
    if text.is_empty() {
        return Err(NameError::Empty);
    }
    if contains_key(text) {
        return Err(NameError::IsKey);
    }
    if text.len() > max {
        return Err(NameError::TooLong { found: text.len(), max });
    }
    let is_invalid = |c: &char| !c.is_ascii_alphanumeric() && !allowed.contains(*c);
    match text.chars().find(is_invalid) {
        Some(character) => Err(NameError::Character { character, allowed }),
        None => Ok(()),
    }
}

fn check_principal(name: &str, allowed: &'static str) -> Result<(), NameError> {
    check_characters(name, USER_NAME_BYTES_MAX, allowed)?;
    // A leading '-' would be parsed as a command-line flag.
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        Ok(())
    } else {
        Err(NameError::FirstCharacter)
    }
}

/// Splits a user name into the linked cluster that the user belongs to, if any, and the user's name in that cluster.
pub fn split_user_name(name: &str) -> (Option<&str>, &str) {
    match name.split_once('/') {
        Some((cluster, user)) => (Some(cluster), user),
        None => (None, name),
    }
}

/// Precedes an owner `CLUSTER/NAME` that a restore has separated from the current user of that name. No user name starts with
/// it, so only a user with the former name `CLUSTER/NAME` takes the owner's place.
pub const FORMER_OWNER_PREFIX: char = '~';

/// Returns the name under which `cluster` restores an `owner` that another cluster has recorded, or `None` if it keeps the name.
///
/// The other cluster may have meant a user of an earlier cluster with the same name.
pub fn former_owner(owner: &str, cluster: &str) -> Option<String> {
    let owner = owner.trim_end_matches('/');
    (split_user_name(owner).0 == Some(cluster)).then(|| format!("{FORMER_OWNER_PREFIX}{owner}"))
}

/// Validates a user name: `NAME`, or `CLUSTER/NAME` for a user of a linked cluster.
///
/// `NAME` has 1-64 letters, digits, `_`, `-`, `.` and `@`, and starts with a letter or a digit.
pub fn check_user_name(name: &str) -> Result<(), NameError> {
    let (cluster, user) = split_user_name(name);
    if let Some(cluster) = cluster {
        check_characters(cluster, LABEL_BYTES_MAX, "_-.")?;
    }
    check_principal(user, "_-.@")
}

/// Validates a role name: 1-64 letters, digits, `_`, `-` and `.`, starting with a letter or a digit.
pub fn check_role_name(name: &str) -> Result<(), NameError> {
    check_principal(name, "_-.")
}

/// The namespace, stream or consumer of a grant: an exact name, `PREFIX*`, or `*`.
///
/// A pattern with `*` never matches [`SYSTEM_NAMESPACE`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NamePattern(Box<str>);

impl NamePattern {
    /// Returns the pattern `*`.
    pub fn any() -> Self {
        Self("*".into())
    }

    /// Parses a pattern for stream names.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        Self::parse_with(text, NAME_BYTES_MAX, "_-")
    }

    /// Parses a pattern for the names of consumers and the IDs of Kafka groups.
    pub fn parse_consumer(text: &str) -> Result<Self, NameError> {
        Self::parse_with(text, NAME_BYTES_MAX, "_-.:/@+=")
    }

    /// Parses a pattern for namespaces.
    pub fn parse_namespace(text: &str) -> Result<Self, NameError> {
        if text == SYSTEM_NAMESPACE {
            return Ok(Self(text.into()));
        }
        Self::parse_with(text, NAMESPACE_BYTES_MAX, "_-")
    }

    fn parse_with(text: &str, max: usize, allowed: &'static str) -> Result<Self, NameError> {
        let literal = text.strip_suffix('*').unwrap_or(text);
        if literal.contains('*') {
            return Err(NameError::Wildcard);
        }
        if text != "*" {
            check_characters(literal, max, allowed)?;
        }
        Ok(Self(text.into()))
    }

    /// Returns the pattern as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns whether the pattern is `*`.
    pub fn is_any(&self) -> bool {
        self.as_str() == "*"
    }

    /// Returns whether the pattern has no `*`, and so matches exactly one name.
    pub fn is_exact(&self) -> bool {
        !self.0.ends_with('*')
    }

    /// Returns whether a namespace or stream name matches.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix) && name != SYSTEM_NAMESPACE,
            None => self.as_str() == name,
        }
    }

    /// Returns whether this pattern matches every name that `other` matches.
    pub fn covers(&self, other: &NamePattern) -> bool {
        self.matches(other.as_str())
    }

    /// Returns whether some name matches both patterns.
    pub fn overlaps(&self, other: &NamePattern) -> bool {
        self.covers(other) || other.covers(self)
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The stream of a grant: `STREAM`, or `STREAM/CONSUMER` for a grant on some of its consumers.
///
/// The consumer is deliberately not a separate field of the protocol. Protobuf drops unknown fields, so an older node,
/// linked cluster or command line would turn a narrow grant into a wide one. They copy this text unchanged, or reject it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub struct StreamPattern {
    /// The names of the streams.
    pub streams: NamePattern,
    /// The names of their consumers and the IDs of their Kafka groups. `None` includes the streams themselves.
    pub consumers: Option<NamePattern>,
}

impl StreamPattern {
    /// Parses `STREAM` or `STREAM/CONSUMER`.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let (streams, consumers) = match text.split_once('/') {
            Some((streams, consumers)) => (streams, Some(consumers)),
            None => (text, None),
        };
        Ok(Self {
            streams: NamePattern::parse(streams)?,
            consumers: consumers.map(NamePattern::parse_consumer).transpose()?,
        })
    }

    /// Returns whether this pattern matches everything that `other` matches.
    pub fn covers(&self, other: &Self) -> bool {
        let covers_consumers = match (&self.consumers, &other.consumers) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(other)) => own.covers(other),
        };
        covers_consumers && self.streams.covers(&other.streams)
    }

    /// Returns whether some stream or consumer matches both patterns.
    pub fn overlaps(&self, other: &Self) -> bool {
        let consumers = self.consumers.as_ref().zip(other.consumers.as_ref());
        self.streams.overlaps(&other.streams) && consumers.is_none_or(|(own, other)| own.overlaps(other))
    }
}

impl fmt::Display for StreamPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.consumers {
            Some(consumers) => write!(f, "{}/{consumers}", self.streams),
            None => write!(f, "{}", self.streams),
        }
    }
}
