//! Reads a declaration file, and keeps the position of each key for error messages.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::Path;

use mainstem_protocol::text;
use serde::Deserialize;
use toml::Spanned;

use crate::failure::Failure;

/// Holds the export of a cluster with the maximum number of streams.
const FILE_BYTES_MAX: usize = 64 << 20;

pub(super) type Key = Spanned<String>;
pub(super) type Named<T> = BTreeMap<Key, T>;
pub(super) type Settings = Named<toml::Value>;

/// `--prune` deletes nothing of a kind whose section is absent.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Sections {
    pub streams: Option<Named<Settings>>,
    pub buckets: Option<Named<Settings>>,
    /// By stream, and then by name.
    pub consumers: Option<Named<Named<Settings>>>,
    pub roles: Option<Named<Rights>>,
    pub issuers: Option<Named<super::issuers::Declared>>,
    pub users: Option<Named<Rights>>,
}

/// The roles, grants and token matches of a user, or the grants of a role. An absent list is left as it is.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rights {
    pub roles: Option<Vec<Key>>,
    pub grants: Option<Vec<Grant>>,
    pub tokens: Option<Vec<Key>>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Grant {
    pub actions: Vec<Key>,
    pub namespace: Option<String>,
    pub stream: Key,
    pub subjects: Option<Vec<String>>,
}

pub(super) struct File {
    name: String,
    text: String,
    pub sections: Sections,
}

fn read_text(path: &Path) -> io::Result<String> {
    let bytes = if path == Path::new("-") {
        text::bounded(io::stdin(), FILE_BYTES_MAX)
    } else {
        text::bounded(std::fs::File::open(path)?, FILE_BYTES_MAX)
    };
    text::decode(&bytes?)
}

impl File {
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let text = read_text(path).map_err(|error| Failure::usage(format!("cannot read {name}: {error}")))?;
        let mut file = Self {
            name,
            text,
            sections: Sections::default(),
        };
        let mistake = |error: toml::de::Error, kind: &str| {
            let offset = error.span().map_or(0, |span| span.start);
            file.mistake_at(offset, format!("{kind}{}", error.message()))
        };
        let document = toml::Deserializer::parse(&file.text)
            .map_err(|error| mistake(error, "expected TOML in the format of `mainstem export`: "))?;
        file.sections = Sections::deserialize(document).map_err(|error| mistake(error, ""))?;
        Ok(file)
    }

    /// Reports a problem with the line of `key`.
    pub fn mistake(&self, key: &Key, problem: impl Display) -> Failure {
        self.mistake_at(key.span().start, format!("{key}: {problem}"))
    }

    fn mistake_at(&self, offset: usize, problem: impl Display) -> Failure {
        let line = 1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
        Failure::usage(format!("{}:{line}: {problem}", self.name)).hint("nothing was changed")
    }
}
