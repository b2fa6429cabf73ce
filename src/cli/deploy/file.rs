//! Parses and validates a deployment file.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstem_backup::{Location, location};
use mainstem_protocol::text;
use serde::Deserialize;
use toml::{Spanned, Value};

use super::address::{Address, PORTS, parse_host};
use crate::client::model::access::NamePattern;
use crate::client::model::limits::REMOTES_MAX;
use crate::failure::Failure;

const CERTIFICATE_DAYS_DEFAULT: u64 = 730;
const CERTIFICATE_DAYS_MAX: u64 = 36_500;
const EXAMPLE: &str = "each region has a line such as [regions.eu], followed by nodes = [\"eu1\", \"eu2\", \"eu3\"]";

/// Server settings, by section and key.
pub(super) type Settings = BTreeMap<String, BTreeMap<Spanned<String>, Value>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FileEntry {
    certificate_days: Option<Spanned<u64>>,
    #[serde(default)]
    regions: BTreeMap<Spanned<String>, RegionEntry>,
    #[serde(default)]
    settings: Settings,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with the key `nodes`")]
struct RegionEntry {
    nodes: Vec<Spanned<Value>>,
    #[serde(default)]
    aliases: Vec<Spanned<String>>,
    protect: Option<Vec<Spanned<String>>>,
    standby: Option<Vec<Spanned<String>>>,
    tier: Option<Spanned<String>>,
    #[serde(default)]
    kafka: bool,
    #[serde(default)]
    settings: Settings,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a host in quotes, or a table with the key `host`")]
struct NodeEntry {
    host: String,
    name: Option<String>,
    zone: Option<String>,
}

pub(super) struct Deployment {
    pub source: Source,
    /// In the order of the file.
    pub regions: Vec<Region>,
    pub certificate_lifetime: Duration,
    pub settings: Settings,
}

pub(super) struct Region {
    pub name: String,
    pub nodes: Vec<Node>,
    /// Further hosts in the certificates of the region's nodes.
    pub aliases: Vec<String>,
    /// Patterns of the streams that the standby regions mirror, as `NAMESPACE/STREAM`.
    pub protect: Vec<String>,
    pub standby: Vec<String>,
    /// The location of the region's offloaded messages.
    pub tier: Option<String>,
    /// Whether the nodes accept Kafka clients.
    pub kafka: bool,
    pub settings: Settings,
}

pub(super) struct Node {
    pub name: String,
    pub address: Address,
    pub zone: Option<String>,
    /// Byte offset of the node's entry in the file.
    pub offset: usize,
    /// Whether the node may create the cluster. Nodes that are added later only join.
    pub bootstraps: bool,
}

/// The text of a deployment file.
pub(super) struct Source {
    path: PathBuf,
    text: String,
}

impl Source {
    fn read(path: &Path) -> io::Result<Self> {
        let text = text::read(path)?.replace("\r\n", "\n").replace('\r', "\n");
        Ok(Self {
            path: path.to_owned(),
            text,
        })
    }

    fn line(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
    }

    /// Returns an error for the line that contains the byte at `offset`.
    pub fn error(&self, offset: usize, message: impl Display) -> Failure {
        Failure::usage(format!("{}:{}: {message}", self.path.display(), self.line(offset)))
    }

    fn parse_error(&self, error: &toml::de::Error) -> Failure {
        let offset = error.span().map_or(0, |span| span.start);
        let failure = self.error(offset, error.message().trim());
        // Pasted text can contain no-break spaces and typographic quotes, which are hard to see.
        let line = self.text.lines().nth(self.line(offset) - 1).unwrap_or_default();
        match line.chars().take_while(|c| *c != '#').find(|c| !c.is_ascii()) {
            Some(c) => failure.hint(format!(
                "the line contains U+{:04X}; use plain spaces and quotes",
                u32::from(c)
            )),
            None => failure.hint(EXAMPLE),
        }
    }

    /// Checks a name, which must also be usable as a file name.
    fn check_name(&self, offset: usize, kind: &str, name: &str) -> Result<(), Failure> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if name.len() <= 63 && name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed) {
            return Ok(());
        }
        Err(self
            .error(offset, format!("invalid {kind} name {name:?}"))
            .hint("use 1 to 63 letters, digits, `-`, `_` and `.`, and start with a letter or digit"))
    }

    fn node(&self, entry: &Spanned<Value>) -> Result<Node, Failure> {
        let (offset, value) = (entry.span().start, entry.get_ref());
        let entry = match value.as_str() {
            Some(host) => NodeEntry {
                host: host.to_owned(),
                name: None,
                zone: None,
            },
            // Serde would read a nested list of hosts as the fields of one node.
            None if value.is_array() => return Err(self.error(offset, "a node cannot be a list").hint(EXAMPLE)),
            None => NodeEntry::deserialize(value.clone()).map_err(|error| self.error(offset, error.message()))?,
        };
        let address = Address::parse(entry.host.trim()).map_err(|error| self.error(offset, error))?;
        let name = entry.name.unwrap_or_else(|| address.default_name());
        self.check_name(offset, "node", &name)?;
        if let Some(zone) = &entry.zone {
            self.check_name(offset, "zone", zone)?;
        }
        Ok(Node {
            name,
            address,
            zone: entry.zone,
            offset,
            bootstraps: true,
        })
    }

    fn pattern(&self, entry: &Spanned<String>) -> Result<String, Failure> {
        let text = entry.get_ref().as_str();
        let (namespace, stream) = text.split_once('/').unwrap_or(("default", text));
        NamePattern::parse_namespace(namespace)
            .and(NamePattern::parse(stream))
            .map_err(|error| self.error(entry.span().start, format!("invalid pattern {text:?}: {error}")))?;
        Ok(format!("{namespace}/{stream}"))
    }

    fn region(&self, name: Spanned<String>, entry: RegionEntry, all: &[String]) -> Result<Region, Failure> {
        let (offset, name) = (name.span().start, name.into_inner());
        self.check_name(offset, "region", &name)?;
        if entry.nodes.is_empty() {
            return Err(self.error(offset, format!("region {name} has no nodes")).hint(EXAMPLE));
        }
        let mut standby: Vec<String> = all.iter().filter(|other| **other != name).cloned().collect();
        if let Some(listed) = entry.standby {
            if let Some(unknown) = listed.iter().find(|other| !standby.contains(other.get_ref())) {
                let message = format!("the standby {:?} is not another region of this file", unknown.get_ref());
                return Err(self.error(unknown.span().start, message));
            }
            standby = listed.into_iter().map(Spanned::into_inner).collect();
        }
        let alias = |host: &Spanned<String>| parse_host(host.get_ref()).map_err(|e| self.error(host.span().start, e));
        let tier = |text: Spanned<String>| match location(text.get_ref()) {
            Ok(Location::Directory(path)) if path.is_relative() => {
                Err(self.error(text.span().start, "a tier's directory must have an absolute path"))
            }
            Ok(_) => Ok(text.into_inner()),
            Err(error) => Err(self.error(text.span().start, error)),
        };
        Ok(Region {
            name,
            nodes: entry
                .nodes
                .iter()
                .map(|node| self.node(node))
                .collect::<Result<_, _>>()?,
            kafka: entry.kafka,
            aliases: entry.aliases.iter().map(alias).collect::<Result<_, _>>()?,
            protect: match &entry.protect {
                Some(patterns) => patterns
                    .iter()
                    .map(|text| self.pattern(text))
                    .collect::<Result<_, _>>()?,
                None => vec!["*/*".to_owned()],
            },
            standby,
            tier: entry.tier.map(tier).transpose()?,
            settings: entry.settings,
        })
    }
}

impl Deployment {
    pub fn read(path: &Path) -> Result<Self, Failure> {
        let source = Source::read(path).map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?;
        let file = toml::from_str::<FileEntry>(&source.text).map_err(|error| source.parse_error(&error))?;
        let days = file
            .certificate_days
            .unwrap_or(Spanned::new(0..0, CERTIFICATE_DAYS_DEFAULT));
        if !(1..=CERTIFICATE_DAYS_MAX).contains(days.get_ref()) {
            return Err(source.error(
                days.span().start,
                format!("certificate_days must be 1 to {CERTIFICATE_DAYS_MAX}"),
            ));
        }
        let names: Vec<String> = file.regions.keys().map(|name| name.get_ref().clone()).collect();
        let mut entries: Vec<_> = file.regions.into_iter().collect();
        entries.sort_by_key(|(name, _)| name.span().start);
        if entries.is_empty() {
            return Err(source.error(0, "the file has no regions").hint(EXAMPLE));
        }
        if let Some((name, _)) = entries.get(REMOTES_MAX + 1) {
            return Err(source.error(
                name.span().start,
                format!("a region can be linked to at most {REMOTES_MAX} others"),
            ));
        }
        for (index, (name, _)) in entries.iter().enumerate() {
            let mut earlier = entries[..index].iter().map(|(other, _)| other);
            if let Some(other) = earlier.find(|other| other.get_ref().eq_ignore_ascii_case(name.get_ref())) {
                let message = format!(
                    "region {} conflicts with {} on line {}: names must differ in more than case",
                    name.get_ref(),
                    other.get_ref(),
                    source.line(other.span().start)
                );
                return Err(source.error(name.span().start, message));
            }
        }
        let regions = entries
            .into_iter()
            .map(|(name, entry)| source.region(name, entry, &names));
        let deployment = Self {
            regions: regions.collect::<Result<_, _>>()?,
            certificate_lifetime: Duration::from_secs(days.into_inner() * 86_400),
            settings: file.settings,
            source,
        };
        deployment.check_conflicts()?;
        Ok(deployment)
    }

    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.regions.iter().flat_map(|region| &region.nodes)
    }

    fn check_conflicts(&self) -> Result<(), Failure> {
        for (index, node) in self.nodes().enumerate() {
            for other in self.nodes().take(index) {
                let is_loopback = node.address.is_loopback();
                let conflicts = node.address.conflicts_with(&other.address);
                let reason = if is_loopback != other.address.is_loopback() {
                    "other machines cannot reach a loopback address, so use one for all nodes or for none".to_owned()
                } else if conflicts && is_loopback {
                    format!("each node uses {PORTS} consecutive ports, so choose ports that are further apart")
                } else if conflicts {
                    "each node needs its own host, unless all nodes are on loopback".to_owned()
                } else if node.name.eq_ignore_ascii_case(&other.name) {
                    "each node needs its own name".to_owned()
                } else {
                    continue;
                };
                let line = self.source.line(other.offset);
                let message = format!(
                    "node {} conflicts with {} on line {line}: {reason}",
                    node.name, other.name
                );
                return Err(self.source.error(node.offset, message));
            }
        }
        Ok(())
    }
}
