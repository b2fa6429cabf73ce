//! Every setting, in one table: key, type, flag, environment variable, range, help. The file reader, the flags, the
//! environment, `--print-config` and `docs/reference/config.md` are generated from it.

use std::fmt::Write as _;

use super::Config;
use super::human::{Human, Kind};
use crate::machine::placement::Settings;

/// One setting.
#[derive(Debug)]
pub struct Setting {
    /// The section of the file.
    pub section: &'static str,
    /// The key within the section.
    pub field: &'static str,
    /// The long flag, without dashes.
    pub flag: &'static str,
    /// The environment variable.
    pub env: &'static str,
    pub kind: Kind,
    /// Lowest and highest value, in the notation of the value.
    pub range: Option<(&'static str, &'static str)>,
    pub help: &'static str,
    set: fn(&mut Config, &str) -> Result<(), String>,
    show: fn(&Config) -> Option<String>,
}

impl Setting {
    /// "section.field".
    pub fn key(&self) -> String {
        format!("{}.{}", self.section, self.field)
    }

    /// Parses `text` into the configuration.
    pub fn set(&self, config: &mut Config, text: &str) -> Result<(), String> {
        (self.set)(config, text)
    }

    /// The value in the configuration, as text; none if not set.
    pub fn show(&self, config: &Config) -> Option<String> {
        (self.show)(config).filter(|text| !text.is_empty())
    }

    /// Another long flag for the same setting, which people try.
    pub fn alias(&self) -> Option<&'static str> {
        (self.flag == "cluster-name").then_some("cluster")
    }

    /// What is allowed, for errors and the reference.
    pub fn allowed(&self) -> String {
        match self.range {
            Some((low, high)) => format!("{low} to {high}"),
            None => self.kind.allowed(),
        }
    }

    /// The default, as shown in the reference.
    pub fn default_text(&self) -> String {
        match (self.section, self.field) {
            ("node", "name") => "the host's name".into(),
            _ => self.show(&Config::default()).unwrap_or_else(|| "not set".into()),
        }
    }

    /// The value as TOML.
    pub fn toml(&self, text: &str) -> String {
        if self.kind.is_quoted() {
            toml::Value::String(text.to_owned()).to_string()
        } else {
            text.to_owned()
        }
    }
}

/// The setting with this key.
pub fn find(section: &str, field: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.section == section && setting.field == field)
}

/// The sections with their descriptions, in the order of the reference.
pub const SECTIONS: &[(&str, &str)] = &[
    ("node", "This node."),
    ("cluster", "The cluster it belongs to."),
    (
        "listen",
        "Where it listens. An address that others can reach needs TLS or `insecure`.",
    ),
    ("tls", "TLS of the client listener. Paths are of PEM files."),
    (
        "gateway",
        "Links to other clusters. `mainstem gateway` manages them while the nodes run.",
    ),
    (
        "limits",
        "Limits on memory and connections. Overload is refused early, as not processed.",
    ),
    (
        "storage",
        "The store. The defaults suit a machine with 2 cores and 2 GiB.",
    ),
    ("raft", "Replication."),
    (
        "clock",
        "Messages expire by the wall clock. One that is far off must not empty a stream.",
    ),
    ("log", "Log lines go to standard error."),
];

macro_rules! settings {
    ($($section:ident . $field:ident : $type:ty, $flag:literal, $env:literal, $range:expr, $help:literal;)*) => {
        /// Every setting, section by section.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            section: stringify!($section),
            field: stringify!($field),
            flag: $flag,
            env: $env,
            kind: <$type as Human>::KIND,
            range: $range,
            help: $help,
            set: |config, text| {
                config.$section.$field = <$type as Human>::read(text, $range)?;
                Ok(())
            },
            show: |config| Human::show(&config.$section.$field),
        }),*];
    };
}

use super::human::{Addresses, ByteSize, ClientAuth, LogFilter, LogFormat, Tags};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

settings! {
    node.name: String, "name", "MAINSTEM_NAME", None,
        "The node's name, shown in reports and logs.";
    node.data_dir: PathBuf, "data-dir", "MAINSTEM_DATA_DIR", None,
        "The data directory. Created if it is missing; only one process may use it at a time. With --bootstrap or --join it defaults to mainstem-data in the working directory.";
    node.drain_timeout: Duration, "drain-timeout", "MAINSTEM_DRAIN_TIMEOUT", Some(("0s", "1h")),
        "How long a stopping node waits for its clients to leave and for publishes to be acknowledged.";
    node.zone: Option<String>, "zone", "MAINSTEM_ZONE", None,
        "The node's failure domain, such as a rack, a room or a data centre. Replicas are spread over zones.";

    node.tags: Option<Tags>, "tags", "MAINSTEM_TAGS", None,
        "Labels for placement, as comma-separated KEY=VALUE pairs, such as disk=ssd,rack=7. Streams select them with `stream create --placement tag:disk=ssd`.";

    cluster.name: String, "cluster-name", "MAINSTEM_CLUSTER_NAME", None,
        "The cluster's name; `--cluster` is the same flag. Nodes with another cluster name are refused.";
    cluster.bootstrap: bool, "bootstrap", "MAINSTEM_BOOTSTRAP", None,
        "Create a new cluster with this node as its first member. Together with --join, it is created only if this node is listed there and every listed node confirms that no cluster exists: both flags can then stay in a unit file, and a node whose disk was emptied does not create a second cluster. Has no effect if the data directory already belongs to a cluster.";
    cluster.join: Option<Addresses>, "join", "MAINSTEM_JOIN", None,
        "Join a cluster through any of these nodes: the comma-separated HOST:PORT of their peer listeners; this node may be among them. If the data directory already belongs to a cluster, the addresses are only used to find nodes that have moved.";
    cluster.token_file: Option<PathBuf>, "token-file", "MAINSTEM_TOKEN_FILE", None,
        "A file with the cluster's shared secret, the same on every node. Any node that has it may join. Nodes prove that they have it and never send it. Required unless all nodes listen on loopback.";
    cluster.replace_after: Duration, "replace-after", "MAINSTEM_REPLACE_AFTER", Some(("1s", "30days")),
        "With --bootstrap: how long a node may be unreachable before its replicas are rebuilt on others. Read once, when the cluster is created; change it later with `mainstem cluster set replace-after=DURATION`.";

    listen.client: SocketAddr, "listen", "MAINSTEM_LISTEN", None,
        "The gRPC address for clients.";
    listen.peer: Option<SocketAddr>, "peer-listen", "MAINSTEM_PEER_LISTEN", None,
        "The address for the other nodes of the cluster. Not set: 127.0.0.1:7412 with --bootstrap or --join; otherwise the node has no peers.";
    listen.advertise_client: Option<Addresses>, "advertise-client", "MAINSTEM_ADVERTISE_CLIENT", None,
        "Where clients find this node, HOST:PORT. Not set: the address it listens on.";
    listen.advertise_peer: Option<Addresses>, "advertise-peer", "MAINSTEM_ADVERTISE_PEER", None,
        "Where the other nodes find this one, HOST:PORT. Not set: the address it listens on.";
    listen.monitor: SocketAddr, "monitor-listen", "MAINSTEM_MONITOR_LISTEN", None,
        "The plain HTTP address for health checks and reports.";
    listen.prometheus: Option<SocketAddr>, "prometheus-listen-on", "MAINSTEM_PROMETHEUS_LISTEN_ON", None,
        "A separate plain HTTP address for metrics. Not set: the monitor listener serves them.";
    listen.ports_file: Option<PathBuf>, "ports-file", "MAINSTEM_PORTS_FILE", None,
        "A JSON file with the addresses in use and the process id, written when the node is ready, removed when it stops.";
    listen.insecure: bool, "insecure", "MAINSTEM_INSECURE", None,
        "Allow listening on non-loopback addresses without TLS.";

    tls.cert: Option<PathBuf>, "tls-cert", "MAINSTEM_TLS_CERT", None,
        "The server's certificate chain. Switches TLS on.";
    tls.key: Option<PathBuf>, "tls-key", "MAINSTEM_TLS_KEY", None,
        "Its private key.";
    tls.client_ca: Option<PathBuf>, "tls-client-ca", "MAINSTEM_TLS_CLIENT_CA", None,
        "The authority that signs client certificates. Not set: none is asked for.";
    tls.client_auth: ClientAuth, "tls-client-auth", "MAINSTEM_TLS_CLIENT_AUTH", None,
        "Whether a client must show a certificate, where client_ca is set.";
    tls.peer_ca: Option<PathBuf>, "tls-peer-ca", "MAINSTEM_TLS_PEER_CA", None,
        "The authority that signs the nodes' certificates. Switches TLS between nodes on: each shows tls.cert to the others.";

    gateway.listen: Option<SocketAddr>, "gateway-listen", "MAINSTEM_GATEWAY_LISTEN", None,
        "The address for nodes of other clusters. Not set: this node only makes outgoing connections to them.";
    gateway.advertise: Option<Addresses>, "gateway-advertise", "MAINSTEM_GATEWAY_ADVERTISE", None,
        "Where nodes of other clusters find this one, HOST:PORT. Not set: the address it listens on.";
    gateway.cert: Option<PathBuf>, "gateway-cert", "MAINSTEM_GATEWAY_CERT", None,
        "The certificate that this node shows to other clusters, PEM. It names the cluster by a URI, such as mainstem://eu.";
    gateway.key: Option<PathBuf>, "gateway-key", "MAINSTEM_GATEWAY_KEY", None,
        "Its private key.";
    gateway.ca: Option<PathBuf>, "gateway-ca", "MAINSTEM_GATEWAY_CA", None,
        "The authority that signs the certificates of all linked clusters.";
    gateway.remotes: Option<super::Remotes>, "gateway-remotes", "MAINSTEM_GATEWAY_REMOTES", None,
        "Clusters to link to. Each link is added once; after that `mainstem gateway` changes or removes it. The own cluster's entry is skipped, so all regions can have the same list.";

    limits.publish_memory: ByteSize, "publish-memory", "MAINSTEM_PUBLISH_MEMORY", Some(("16MiB", "3GiB")),
        "Memory for publishes, from their arrival to their acknowledgement.";
    limits.read_memory: ByteSize, "read-memory", "MAINSTEM_READ_MEMORY", Some(("16MiB", "3GiB")),
        "Bytes of messages read for clients and not yet sent; docs/reference/memory.md says how it is shared.";
    limits.connections_max: u32, "connections-max", "MAINSTEM_CONNECTIONS_MAX", Some(("1", "100000")),
        "Client connections at a time. Requests on further ones are refused: `TOO_MANY_CONNECTIONS`.";
    limits.connection_requests_max: u32, "connection-requests-max", "MAINSTEM_CONNECTION_REQUESTS_MAX", Some(("1", "100000")),
        "Requests and sessions at a time on one connection.";
    limits.stream_window: ByteSize, "stream-window", "MAINSTEM_STREAM_WINDOW", Some(("64KiB", "1GiB")),
        "HTTP/2 flow control: bytes a client may send on one request or session before the node has taken them.";
    limits.connection_window: ByteSize, "connection-window", "MAINSTEM_CONNECTION_WINDOW", Some(("64KiB", "1GiB")),
        "HTTP/2 flow control: the same over all requests and sessions of a connection. Less than 1MiB counts as 1MiB.";
    limits.sessions_max: u32, "sessions-max", "MAINSTEM_SESSIONS_MAX", Some(("1", "1000000")),
        "Publish and read sessions at a time, over all connections.";

    storage.log_write_buffer: ByteSize, "storage-log-write-buffer", "MAINSTEM_STORAGE_LOG_WRITE_BUFFER", Some(("16MiB", "4GiB")),
        "One write buffer of the log; at most two exist. Several times that of the state, so that most entries are purged before they are written twice.";
    storage.state_write_buffer: ByteSize, "storage-state-write-buffer", "MAINSTEM_STORAGE_STATE_WRITE_BUFFER", Some(("4MiB", "4GiB")),
        "The state is flushed when this much was written to it; at most two such buffers exist.";
    storage.block_cache: ByteSize, "storage-block-cache", "MAINSTEM_STORAGE_BLOCK_CACHE", Some(("4MiB", "1TiB")),
        "Cache of blocks read from disk, shared by log and state.";
    storage.flush_interval: Duration, "storage-flush-interval", "MAINSTEM_STORAGE_FLUSH_INTERVAL", Some(("100ms", "1h")),
        "The state is also flushed when this has passed since its last flush, so that an idle stream does not pin the log.";
    storage.flush_min: ByteSize, "storage-flush-min", "MAINSTEM_STORAGE_FLUSH_MIN", Some(("0", "1GiB")),
        "A state with fewer unflushed bytes than this is flushed only after sixty flush intervals.";
    storage.min_free: ByteSize, "storage-min-free", "MAINSTEM_STORAGE_MIN_FREE", Some(("1MiB", "1TiB")),
        "Below this much free space the node transfers its leaderships; where no other node can lead, publishes are refused as not processed until free space is a quarter above this value. Reads continue.";
    storage.commit_batch_max: ByteSize, "storage-commit-batch-max", "MAINSTEM_STORAGE_COMMIT_BATCH_MAX", Some(("64KiB", "64MiB")),
        "Maximum size of one synced write; a larger request is written on its own.";
    storage.min_blob: ByteSize, "storage-min-blob", "MAINSTEM_STORAGE_MIN_BLOB", Some(("0", "64MiB")),
        "Batches of at least this size go to blob files, which compaction does not rewrite.";
    storage.blob_file: ByteSize, "storage-blob-file", "MAINSTEM_STORAGE_BLOB_FILE", Some(("1MiB", "16GiB")),
        "A blob file is closed at this size.";
    storage.space_interval: Duration, "storage-space-interval", "MAINSTEM_STORAGE_SPACE_INTERVAL", Some(("10ms", "1m")),
        "How often free disk space is checked.";
    storage.reclaim_interval: Duration, "storage-reclaim-interval", "MAINSTEM_STORAGE_RECLAIM_INTERVAL", Some(("100ms", "1h")),
        "How often, at most, space of removed messages is reclaimed.";
    storage.garbage_ratio_max: f64, "storage-garbage-ratio-max", "MAINSTEM_STORAGE_GARBAGE_RATIO_MAX", Some(("0.01", "1.0")),
        "Blob garbage is collected when its share of all blob bytes is above this and it amounts to at least garbage_min.";
    storage.garbage_min: ByteSize, "storage-garbage-min", "MAINSTEM_STORAGE_GARBAGE_MIN", Some(("0", "1TiB")),
        "Minimum amount of blob garbage for a collection; see garbage_ratio_max.";

    raft.pool_groups: u32, "raft-pool-groups", "MAINSTEM_RAFT_POOL_GROUPS", Some(("1", "256")),
        "Raft groups that share the shards of ordinary streams. Read when a data directory is first made.";
    raft.heartbeat: Duration, "raft-heartbeat", "MAINSTEM_RAFT_HEARTBEAT", Some(("20ms", "10s")),
        "Heartbeat interval; must match on all nodes. Like the election timeouts, it applies only to nodes with peers.";
    raft.election_min: Duration, "raft-election-min", "MAINSTEM_RAFT_ELECTION_MIN", Some(("40ms", "1m")),
        "Lower bound of the random election timeout; must match on all nodes. A follower asks for votes when it has not heard from a leader for election_max plus this timeout.";
    raft.election_max: Duration, "raft-election-max", "MAINSTEM_RAFT_ELECTION_MAX", Some(("60ms", "2m")),
        "Upper bound of the random election timeout; must match on all nodes.";
    raft.snapshot_rate: ByteSize, "raft-snapshot-rate", "MAINSTEM_RAFT_SNAPSHOT_RATE", Some(("0", "1TiB")),
        "Maximum bytes per second for all snapshots that this node sends, and likewise for those that it receives. Snapshots go to replicas that are new or too far behind for the log. At least 1MiB, or 0 for no limit. Data that the replica already has is not sent; reading it for the comparison counts a quarter.";
    raft.log_keep: ByteSize, "raft-log-keep", "MAINSTEM_RAFT_LOG_KEEP", Some(("0", "1TiB")),
        "How much log a group keeps on each node for an absent replica, so that it needs no snapshot when it returns; eight times as much for entries of the last 15 seconds. All groups of a node together use at most a quarter of its free space. Nothing is kept while every replica is current.";

    clock.max_offline: Duration, "clock-max-offline", "MAINSTEM_CLOCK_MAX_OFFLINE", Some(("1m", "100years")),
        "The longest plausible downtime between two runs. If the wall clock shows a longer one at start, or has gone backwards, the `clock_jump` alarm is raised, nothing expires and time continues from the last run, until the clock is corrected or accepted. The default of a week is longer than most repairs and shorter than the jumps of broken clocks.";
    clock.accept: bool, "accept-clock", "MAINSTEM_ACCEPT_CLOCK", None,
        "Trust the wall clock at this start, whatever it shows. Check the clock first, and pass this once, as a flag. Messages past their age limit by that clock are removed; those stored while the clock was not trusted keep their real age.";

    log.level: LogFilter, "log-level", "MAINSTEM_LOG_LEVEL", None,
        "Which lines are written: off, error, warn, info, debug, trace, or directives by module such as `info,mainstem::raft=debug`.";
    log.format: LogFormat, "log-format", "MAINSTEM_LOG_FORMAT", None,
        "The log format: readable text, or one JSON object per line.";
}

/// The reference page: `docs/reference/config.md`.
pub fn reference() -> String {
    let mut page = String::from(
        "# Configuration\n\n\
         `mainstem server` takes each setting from a TOML file (`--config FILE`, or `MAINSTEM_CONFIG`), from the \
         environment, or from a flag; later ones win over earlier ones. Unknown keys are refused. \
         `mainstem server --print-config` prints what is in effect, as TOML, and where each value came from.\n\n\
         Sizes are written as `65536`, `64KiB`, `128MiB`, `2GiB`, `10GB`; durations as `250ms`, `5s`, `2m`, `1h`. \
         `none` takes away what a lower layer has set.\n\n\
         In the file, a list may be a TOML array (`join = [\"a:7412\", \"b:7412\"]`), and `tags` may be a table \
         (`tags = { disk = \"ssd\" }`). A leading `~` in a path is the home directory.\n\n\
         <!-- Made from src/node/config/table.rs; `UPDATE_DOCS=1 cargo test --workspace --test house docs_sync` writes it again. -->\n",
    );
    for (section, about) in SECTIONS {
        write!(
            page,
            "\n## [{section}]\n\n{about}\n\n| key | flag | environment | default | allowed | what |\n|---|---|---|---|---|---|\n"
        )
        .expect("a string takes any text");
        for setting in SETTINGS.iter().filter(|setting| setting.section == *section) {
            writeln!(
                page,
                "| `{}` | `--{}` | `{}` | {} | {} | {} |",
                setting.field,
                setting.flag,
                setting.env,
                setting.default_text(),
                setting.allowed(),
                setting.help
            )
            .expect("a string takes any text");
        }
    }
    page + &of_the_cluster()
}

/// Settings of the cluster, which are in no file, but which people look for in the same place.
fn of_the_cluster() -> String {
    let default = Settings::default();
    format!(
        "\n## In the cluster\n\nWhat the cluster as a whole is set to is in its catalog, the same for all nodes. \
         `mainstem cluster settings` shows it, `mainstem cluster set KEY=VALUE` changes it while everything goes on.\n\n\
         | key | default | allowed | what |\n|---|---|---|---|\n\
         | `replace-after` | {} | 1s to 30days | How long a node may be gone before its replicas are rebuilt on others. One \
         in maintenance (`mainstem node drain NODE --leaders-only`) is waited for, however long that takes. |\n\
         | `moves-per-node` | {} | 1 to 64 | How many replicas may come to a node or leave it at a time. More of them are \
         done sooner, and take more from those who publish and read. |\n\
         | `meta-voters` | {} | 1, 3 or 5 | How many nodes vote on the catalog, at most: 1 bears no failure, 3 bear one, 5 \
         bear two. |\n",
        humantime::format_duration(Duration::from_micros(default.replace_after_us)),
        default.moves_per_node_max,
        default.meta_voters_max,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_table_is_regular() {
        let mut flags = BTreeSet::new();
        let mut keys = BTreeSet::new();
        for setting in SETTINGS {
            assert!(flags.insert(setting.flag), "--{} twice", setting.flag);
            assert!(keys.insert(setting.key()), "{} twice", setting.key());
            let env = format!("MAINSTEM_{}", setting.flag.replace('-', "_").to_uppercase());
            assert_eq!(setting.env, env, "the variable follows the flag");
            assert!(
                SECTIONS.iter().any(|(section, _)| *section == setting.section),
                "{}",
                setting.section
            );
            assert!(
                !setting.help.contains('|') && !setting.allowed().contains('|'),
                "{}: cells",
                setting.key()
            );
        }
    }

    #[test]
    fn every_default_can_be_written_and_is_within_its_range() {
        let default = Config::default();
        for setting in SETTINGS {
            let Some(text) = setting.show(&default) else { continue };
            let mut config = Config::default();
            setting
                .set(&mut config, &text)
                .unwrap_or_else(|error| panic!("{}: {error}", setting.key()));
            assert_eq!(config, default, "{}", setting.key());
        }
    }
}
