//! The node's configuration, merged from defaults, a TOML file, the environment and flags. Each of these overrides the
//! ones before it, and the origin of each value is recorded.

pub mod args;
pub mod file;
mod remotes;
pub mod rules;
mod scale;
pub mod table;
pub mod value;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use args::{DevArgs, ServerArgs};
pub use remotes::Remotes;
pub(crate) use scale::Machine;
use table::{SECTIONS, SETTINGS, Setting};
pub use value::{Addresses, ByteSize, ClientAuth, Discovery, HostNames, LogFilter, LogFormat, Origins, Tags};

use crate::raft::RaftTimings;

/// The default peer address of a node that bootstraps or joins a cluster.
const PEER_DEFAULT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7412);
/// The default peer address of a node that discovers its peers on the local network.
const DISCOVERY_PEER_DEFAULT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 7412);
/// The default data directory of a cluster node.
const DATA_DIR_DEFAULT: &str = "mainstem-data";

/// The configuration of a node. Each field is documented in [`table::SETTINGS`].
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    pub node: NodeSection,
    pub cluster: ClusterSection,
    pub listen: ListenSection,
    pub tls: TlsSection,
    pub console: ConsoleSection,
    pub http: HttpSection,
    pub nats: NatsSection,
    pub kafka: KafkaSection,
    pub gateway: GatewaySection,
    pub limits: LimitsSection,
    pub storage: StorageSection,
    pub raft: RaftSection,
    pub clock: ClockSection,
    pub log: LogSection,
}

#[derive(Debug, Clone, PartialEq)]
pub struct NodeSection {
    pub name: String,
    /// The data directory, or an empty path if none is set. Only `--print-config` accepts an empty path.
    pub data_dir: PathBuf,
    pub drain_timeout: Duration,
    pub stop_delay: Option<Duration>,
    pub zone: Option<String>,
    pub tags: Option<Tags>,
    pub scale: u32,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClusterSection {
    pub name: String,
    pub bootstrap: bool,
    pub join: Option<Addresses>,
    pub discovery: Discovery,
    pub bootstrap_expect: Option<u32>,
    pub token_file: Option<PathBuf>,
    pub token_optional: bool,
    pub admin_key_file: Option<PathBuf>,
    pub allow_open: bool,
    pub rejoin: bool,
    pub recover_admin: Option<PathBuf>,
    pub replace_after: Duration,
    pub default_replicas: u32,
    pub upgrade_delay: Duration,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ListenSection {
    pub client: SocketAddr,
    /// The address of the peer listener, or `None` for a standalone node.
    pub peer: Option<SocketAddr>,
    pub advertise_client: Option<Addresses>,
    pub advertise_peer: Option<Addresses>,
    pub monitor: SocketAddr,
    pub prometheus: Option<SocketAddr>,
    pub ports_file: Option<PathBuf>,
    pub insecure: bool,
    pub insecure_monitoring: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ConsoleSection {
    pub enabled: bool,
    pub hosts: Option<HostNames>,
    pub descriptor_set: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct HttpSection {
    pub enabled: bool,
    pub origins: Option<Origins>,
    pub memory: ByteSize,
}

/// `[kafka]`
#[derive(Debug, Clone, PartialEq)]
pub struct KafkaSection {
    pub listen: Option<SocketAddr>,
    pub advertise: Option<Addresses>,
    pub auto_create: bool,
    pub partitions: u32,
    pub retention: Duration,
    pub connections_max: u32,
}

/// `[nats]`
#[derive(Debug, Clone, PartialEq)]
pub struct NatsSection {
    pub listen: Option<SocketAddr>,
    pub advertise: Option<Addresses>,
    pub monitor: Option<SocketAddr>,
    pub monitor_details: bool,
    pub websocket: Option<SocketAddr>,
    pub websocket_advertise: Option<Addresses>,
    pub websocket_origins: Option<Origins>,
    pub payload_max: ByteSize,
    pub connections_max: u32,
    pub pending_max: ByteSize,
    pub pending_memory: ByteSize,
}

#[derive(Debug, Clone, PartialEq)]
pub struct GatewaySection {
    /// The address of the gateway listener. If `None`, the node accepts no connections from other clusters.
    pub listen: Option<SocketAddr>,
    pub advertise: Option<Addresses>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub unauthenticated: bool,
    pub remotes: Option<Remotes>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct TlsSection {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub client_ca: Option<PathBuf>,
    pub client_auth: ClientAuth,
    pub peer_ca: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct LimitsSection {
    pub publish_memory: ByteSize,
    pub message_ids_max: u32,
    pub read_memory: ByteSize,
    pub connections_max: u32,
    pub connection_requests_max: u32,
    pub stream_window: ByteSize,
    pub connection_window: ByteSize,
    pub sessions_max: u32,
}

#[derive(Debug, Clone, PartialEq)]
pub struct StorageSection {
    pub log_write_buffer: ByteSize,
    pub state_write_buffer: ByteSize,
    pub block_cache: ByteSize,
    pub flush_interval: Duration,
    pub flush_min: ByteSize,
    pub min_free: ByteSize,
    pub commit_batch_max: ByteSize,
    pub min_blob: ByteSize,
    pub blob_file: ByteSize,
    pub payload_min: ByteSize,
    pub scrub_rate: ByteSize,
    pub space_interval: Duration,
    pub reclaim_interval: Duration,
    pub garbage_ratio_max: f64,
    pub garbage_min: ByteSize,
}

#[derive(Debug, Clone, PartialEq)]
pub struct RaftSection {
    pub pool_groups: u32,
    pub heartbeat: Duration,
    pub election_min: Duration,
    pub election_max: Duration,
    /// Maximum rate of snapshot transfers in bytes per second, or 0 for no limit.
    pub snapshot_rate: ByteSize,
    pub log_keep: ByteSize,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ClockSection {
    pub max_offline: Duration,
    pub accept: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub struct LogSection {
    pub level: LogFilter,
    pub format: LogFormat,
}

impl Default for Config {
    fn default() -> Self {
        let timings = RaftTimings::default();
        Self {
            node: NodeSection {
                name: host_name(),
                data_dir: PathBuf::new(),
                drain_timeout: Duration::from_secs(20),
                stop_delay: None,
                zone: None,
                tags: None,
                scale: 1,
            },
            cluster: ClusterSection {
                name: "mainstem".into(),
                bootstrap: false,
                join: None,
                discovery: Discovery::Off,
                bootstrap_expect: None,
                token_file: None,
                token_optional: false,
                admin_key_file: None,
                allow_open: false,
                rejoin: false,
                recover_admin: None,
                replace_after: Duration::from_secs(300),
                default_replicas: crate::wire::spec::REPLICAS_DEFAULT,
                upgrade_delay: Duration::from_hours(72),
            },
            listen: ListenSection {
                client: SocketAddr::from(([127, 0, 0, 1], 7411)),
                peer: None,
                advertise_client: None,
                advertise_peer: None,
                monitor: SocketAddr::from(([127, 0, 0, 1], 7413)),
                prometheus: None,
                ports_file: None,
                insecure: false,
                insecure_monitoring: false,
            },
            console: ConsoleSection {
                enabled: true,
                hosts: None,
                descriptor_set: None,
            },
            http: HttpSection {
                enabled: true,
                origins: None,
                memory: ByteSize::mib(128),
            },
            nats: NatsSection {
                listen: None,
                advertise: None,
                monitor: None,
                monitor_details: false,
                websocket: None,
                websocket_advertise: None,
                websocket_origins: None,
                payload_max: ByteSize::mib(1),
                connections_max: 10_000,
                pending_max: ByteSize::mib(64),
                pending_memory: ByteSize::mib(256),
            },
            kafka: KafkaSection {
                listen: None,
                advertise: None,
                auto_create: false,
                partitions: 1,
                retention: Duration::from_hours(7 * 24),
                connections_max: 10_000,
            },
            tls: TlsSection {
                cert: None,
                key: None,
                client_ca: None,
                client_auth: ClientAuth::Optional,
                peer_ca: None,
            },
            gateway: GatewaySection {
                listen: None,
                advertise: None,
                cert: None,
                key: None,
                ca: None,
                unauthenticated: false,
                remotes: None,
            },
            limits: LimitsSection {
                publish_memory: ByteSize::mib(64),
                message_ids_max: 32_000_000,
                read_memory: ByteSize::mib(64),
                connections_max: 8_192,
                connection_requests_max: 1_024,
                stream_window: ByteSize::mib(4),
                connection_window: ByteSize::mib(16),
                sessions_max: 4_096,
            },
            storage: StorageSection {
                log_write_buffer: ByteSize::mib(128),
                state_write_buffer: ByteSize::mib(16),
                block_cache: ByteSize::mib(64),
                flush_interval: Duration::from_secs(5),
                flush_min: ByteSize::mib(1),
                min_free: ByteSize::mib(512),
                commit_batch_max: ByteSize::mib(8),
                min_blob: ByteSize(1_024),
                blob_file: ByteSize::mib(64),
                payload_min: ByteSize(192 << 10),
                scrub_rate: ByteSize::mib(8),
                space_interval: Duration::from_millis(250),
                reclaim_interval: Duration::from_secs(10),
                garbage_ratio_max: 0.2,
                garbage_min: ByteSize::mib(16),
            },
            raft: RaftSection {
                pool_groups: 4,
                heartbeat: timings.heartbeat,
                election_min: timings.election_min,
                election_max: timings.election_max,
                snapshot_rate: ByteSize::mib(128),
                log_keep: ByteSize::mib(256),
            },
            clock: ClockSection {
                max_offline: Duration::from_hours(7 * 24),
                accept: false,
            },
            log: LogSection {
                level: LogFilter("info".into()),
                format: LogFormat::Text,
            },
        }
    }
}

fn host_name() -> String {
    std::fs::read_to_string("/proc/sys/kernel/hostname")
        .ok()
        .map(|name| name.trim().to_owned())
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "node".into())
}

/// Where a configuration value was set, for example in the file or by a flag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Default,
    /// Set by the command itself (`mainstem dev`).
    Command(&'static str),
    File {
        path: PathBuf,
        line: usize,
    },
    Env(&'static str),
    Flag(&'static str),
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Command(name) => write!(f, "mainstem {name}"),
            Origin::File { path, line } => write!(f, "{}:{line}", path.display()),
            Origin::Env(name) => write!(f, "environment {name}"),
            Origin::Flag(name) => write!(f, "flag --{name}"),
        }
    }
}

/// All configuration errors, displayed one per line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("\n"))]
pub struct ConfigError(pub Vec<String>);

/// A configuration with the origin of each value.
#[derive(Debug, Clone, PartialEq)]
pub struct Effective {
    pub config: Config,
    /// The origin of each value, by setting key. Settings that are not listed have their default value.
    pub origins: BTreeMap<String, Origin>,
    /// Warnings about possible mistakes.
    pub warnings: Vec<String>,
}

impl Effective {
    /// Loads the configuration from the file, the environment and the flags, on top of a command's `presets`. `env`
    /// looks up an environment variable. Validates each value on its own; [`Effective::check`] validates their
    /// combination.
    pub fn load(
        args: &ServerArgs,
        env: &dyn Fn(&str) -> Option<String>,
        presets: &[(&'static Setting, String, &'static str)],
    ) -> Result<Self, ConfigError> {
        let mut effective = Effective {
            config: Config::default(),
            origins: BTreeMap::new(),
            warnings: Vec::new(),
        };
        let home = env("HOME").filter(|home| !home.is_empty());
        let home = home.as_deref();
        let mut errors = Vec::new();
        for (setting, text, command) in presets {
            effective.apply(setting, text, Origin::Command(command), home, &mut errors);
        }
        let path = args
            .config
            .clone()
            .or_else(|| env("MAINSTEM_CONFIG").filter(|s| !s.is_empty()).map(PathBuf::from));
        if let Some(path) = path {
            effective.read_file(&path, home, &mut errors);
        }
        for setting in SETTINGS {
            if let Some(text) = env(setting.env) {
                effective.apply(setting, &text, Origin::Env(setting.env), home, &mut errors);
            }
        }
        for (setting, text) in &args.settings {
            effective.apply(setting, text, Origin::Flag(setting.flag), home, &mut errors);
        }
        effective.apply_cluster_defaults();
        if errors.is_empty() {
            Ok(effective)
        } else {
            Err(ConfigError(errors))
        }
    }

    /// Applies the defaults for the peer address and data directory of a node that bootstraps or joins a cluster.
    fn apply_cluster_defaults(&mut self) {
        let cluster = &self.config.cluster;
        let discovers = cluster.discovery != Discovery::Off;
        if !cluster.bootstrap && cluster.join.is_none() && !discovers {
            return;
        }
        // Respect an explicit `none`.
        if self.config.listen.peer.is_none() && !self.origins.contains_key("listen.peer") {
            self.config.listen.peer = Some(if discovers {
                DISCOVERY_PEER_DEFAULT
            } else {
                PEER_DEFAULT
            });
        }
        if self.config.node.data_dir.as_os_str().is_empty() {
            let dir = PathBuf::from(DATA_DIR_DEFAULT);
            let dir = std::path::absolute(&dir).unwrap_or(dir);
            self.warnings.push(format!(
                "no data directory was given, so the data is in {}, which depends on the working directory; pass \
                 --data-dir for a permanent location",
                dir.display()
            ));
            self.config.node.data_dir = dir;
        }
    }

    fn read_file(&mut self, path: &Path, home: Option<&str>, errors: &mut Vec<String>) {
        let input = match mainstem_protocol::text::read(path) {
            Ok(input) => input,
            Err(error) => {
                errors.push(format!(
                    "cannot read the configuration file {}: {error}",
                    path.display()
                ));
                return;
            }
        };
        match file::read(&input) {
            Ok(found) => {
                for file::FileValue { setting, text, line } in found {
                    self.apply(
                        setting,
                        &text,
                        Origin::File {
                            path: path.to_owned(),
                            line,
                        },
                        home,
                        errors,
                    );
                }
            }
            Err(complaints) => errors.extend(complaints.into_iter().map(|complaint| match complaint.line {
                Some(line) => format!("{}:{line}: {}", path.display(), complaint.message),
                None => format!("{}: {}", path.display(), complaint.message),
            })),
        }
    }

    fn apply(
        &mut self,
        setting: &'static Setting,
        text: &str,
        origin: Origin,
        home: Option<&str>,
        errors: &mut Vec<String>,
    ) {
        let text = self.expand_home(setting, text, home);
        match text.and_then(|text| setting.set(&mut self.config, &text)) {
            Ok(()) => {
                self.origins.insert(setting.key(), origin);
            }
            Err(error) => errors.push(format!("{origin}: {}: {error}", setting.key())),
        }
    }

    /// Expands a leading `~` in a path. Shells do not expand it in a file or in `--flag=~/path`.
    fn expand_home(&mut self, setting: &Setting, text: &str, home: Option<&str>) -> Result<String, value::ValueError> {
        let rest = text
            .strip_prefix('~')
            .filter(|rest| rest.is_empty() || rest.starts_with('/'));
        let (Some(rest), value::Kind::Path) = (rest, setting.kind) else {
            return Ok(text.to_owned());
        };
        // Earlier versions took `~` literally. Keep the literal path if it exists, so that a node with its data there
        // does not start with an empty directory.
        if Path::new(text).exists() {
            self.warnings.push(format!(
                "{}: {text} exists below a directory named `~` in the working directory, and is used as it is; write ./{text} to \
                 keep it, or move it to the home directory",
                setting.key()
            ));
            return Ok(text.to_owned());
        }
        let home = home.ok_or(value::ValueError::NoHome)?;
        Ok(format!("{home}{rest}"))
    }

    /// Warns about environment variables that look like misspelt settings. They are not errors, because client commands
    /// have their own `MAINSTEM_` variables.
    pub fn warn_about_misspelt_variables(&mut self, names: impl Iterator<Item = String>) {
        for name in names.filter(|name| name.starts_with("MAINSTEM_")) {
            // Valid variables that are not settings.
            let others = [
                "MAINSTEM_CONFIG",
                "MAINSTEM_SERVER",
                "MAINSTEM_CONTEXT",
                "MAINSTEM_NAMESPACE",
                "MAINSTEM_KEY",
                "MAINSTEM_KEY_FILE",
                "MAINSTEM_CLIENT_TOKEN_FILE",
                "MAINSTEM_INSECURE_KEY",
                "MAINSTEM_COMMIT",
            ];
            let known = others.contains(&name.as_str()) || SETTINGS.iter().any(|setting| setting.env == name);
            if known {
                continue;
            }
            let close = SETTINGS
                .iter()
                .map(|setting| setting.env)
                .filter(|env| is_likely_typo(&name, env));
            let suggestion = file::nearest(&name, close);
            if let Some(env) = suggestion {
                self.warnings.push(format!(
                    "the environment variable {name} is not known; did you mean {env}?"
                ));
            }
        }
    }

    /// Validates the combination of settings, such as settings that require or exclude each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        let wrong = rules::check(&self.config);
        if wrong.is_empty() {
            Ok(())
        } else {
            Err(ConfigError(wrong))
        }
    }

    /// Returns the origin of a setting's value.
    pub fn origin(&self, setting: &Setting) -> Origin {
        self.origins.get(&setting.key()).cloned().unwrap_or(Origin::Default)
    }

    /// Formats the configuration as a TOML file, with the origin of each value in a comment.
    pub fn print(&self) -> String {
        let mut page = String::new();
        for (section, _) in SECTIONS {
            if !page.is_empty() {
                page.push('\n');
            }
            page.push_str(&format!("[{section}]\n"));
            for setting in SETTINGS.iter().filter(|setting| setting.section == *section) {
                let origin = self.origin(setting);
                page.push_str(&match setting.show(&self.config) {
                    Some(text) => format!("{} = {} # {origin}\n", setting.field, setting.toml(&text)),
                    None => format!("# {} is not set ({origin})\n", setting.field),
                });
            }
        }
        page
    }
}

fn is_likely_typo(name: &str, env: &str) -> bool {
    file::nearest(name, std::iter::once(env)).is_some_and(|_| name.len().abs_diff(env.len()) <= 2)
}

#[cfg(test)]
mod tests;
