//! The table of all settings: key, type, flag, environment variable, range and description. It drives the file parser,
//! the flags, the environment lookup, `--print-config` and `docs/reference/config.md`.

use std::fmt::Write as _;

use super::Config;
use super::value::{Kind, SettingValue, ValueError};
use crate::machine::placement::Settings;

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The section of the configuration file that contains the setting.
    pub section: &'static str,
    /// The key within the section.
    pub field: &'static str,
    /// The long flag, without dashes.
    pub flag: &'static str,
    /// The environment variable.
    pub env: &'static str,
    pub kind: Kind,
    /// Inclusive bounds, in the same syntax as the value.
    pub range: Option<(&'static str, &'static str)>,
    /// The text for `--help`. The reference page and `-h` have only its first paragraph.
    pub help: &'static str,
    set: fn(&mut Config, &str) -> Result<(), ValueError>,
    show: fn(&Config) -> Option<String>,
}

impl Setting {
    /// Returns the full key, `section.field`.
    pub fn key(&self) -> String {
        format!("{}.{}", self.section, self.field)
    }

    /// Parses `text` into the configuration.
    pub fn set(&self, config: &mut Config, text: &str) -> Result<(), ValueError> {
        (self.set)(config, text)
    }

    /// Returns the setting's value in `config` as text, or `None` if it is not set.
    pub fn show(&self, config: &Config) -> Option<String> {
        (self.show)(config).filter(|text| !text.is_empty())
    }

    /// Returns an alternative long flag, if there is one.
    pub fn alias(&self) -> Option<&'static str> {
        (self.flag == "cluster-name").then_some("cluster")
    }

    /// Returns the first paragraph of the help text.
    pub fn summary(&self) -> &'static str {
        self.help.lines().next().unwrap_or_default()
    }

    /// Describes the accepted values for the reference page, unless its introduction covers them.
    pub fn allowed(&self) -> Option<String> {
        if let Some((low, high)) = self.range {
            return Some(format!("{low} to {high}"));
        }
        let is_common = matches!(
            self.kind,
            Kind::Text | Kind::Path | Kind::Address | Kind::Hosts | Kind::Switch
        );
        (!is_common).then(|| self.kind.allowed())
    }

    /// Returns the default value as shown in help texts and the reference page.
    pub fn default_text(&self) -> String {
        match (self.section, self.field) {
            ("node", "name") => "the hostname".into(),
            ("node", "scale") => "detected".into(),
            _ => self.show(&Config::default()).unwrap_or_else(|| "not set".into()),
        }
    }

    /// Formats a value as TOML.
    pub fn toml(&self, text: &str) -> String {
        if self.kind.is_quoted() {
            toml::Value::String(text.to_owned()).to_string()
        } else {
            text.to_owned()
        }
    }
}

/// Finds a setting by its section and key.
pub fn find(section: &str, field: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.section == section && setting.field == field)
}

/// The sections of the configuration file with their descriptions, in the order of the reference page.
pub const SECTIONS: &[(&str, &str)] = &[
    ("node", "Identity and data directory of this node."),
    ("cluster", "Cluster membership."),
    (
        "listen",
        "Listen addresses. A non-loopback address requires TLS or `insecure`.",
    ),
    ("tls", "TLS for clients and between nodes. All files are PEM."),
    ("console", "The web console, which is served on the client port."),
    ("http", "The HTTP API, which is served on the client port."),
    (
        "nats",
        "The listener for NATS clients. It uses the TLS settings of the client port.",
    ),
    (
        "kafka",
        "The listener for Kafka clients. It uses the TLS settings of the client port.",
    ),
    (
        "gateway",
        "Links to other clusters. Use `mainstem gateway` to manage them at run time.",
    ),
    (
        "limits",
        "Limits on memory and connections. Requests over a limit are rejected before they are processed.",
    ),
    (
        "storage",
        "The storage engine. The defaults suit a machine with 2 cores and 2 GiB of memory.",
    ),
    ("raft", "Replication."),
    (
        "clock",
        "Protection against a wrong wall clock, which could otherwise expire all messages of a stream.",
    ),
    ("log", "Logging. Log lines go to standard error."),
];

macro_rules! settings {
    ($($section:ident . $field:ident : $type:ty, $flag:literal, $env:literal, $range:expr, $help:literal;)*) => {
        /// Every setting, section by section.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            section: stringify!($section),
            field: stringify!($field),
            flag: $flag,
            env: $env,
            kind: <$type as SettingValue>::KIND,
            range: $range,
            help: $help,
            set: |config, text| {
                config.$section.$field = <$type as SettingValue>::read(text, $range)?;
                Ok(())
            },
            show: |config| SettingValue::show(&config.$section.$field),
        }),*];
    };
}

use super::value::{Addresses, ByteSize, ClientAuth, Discovery, HostNames, LogFilter, LogFormat, Origins, Tags};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

settings! {
    node.name: String, "name", "MAINSTEM_NAME", None,
        "Node name, shown in reports and logs.";
    node.data_dir: PathBuf, "data-dir", "MAINSTEM_DATA_DIR", None,
        "Data directory, created if it is missing. Only one process may use it at a time. With --bootstrap, \
         --join or --discovery, it defaults to mainstem-data in the working directory.";
    node.drain_timeout: Duration, "drain-timeout", "MAINSTEM_DRAIN_TIMEOUT", Some(("0s", "1h")),
        "Maximum time that a stopping node waits for clients to disconnect and for in-flight publishes to be \
         acknowledged.";
    node.stop_delay: Option<Duration>, "stop-delay", "MAINSTEM_STOP_DELAY", Some(("0s", "10m")),
        "Time for which a stopping node fails its probes but still serves clients. By default, it is 15s if a load \
         balancer probes /readyz/balancer, and 0s otherwise.";
    node.zone: Option<String>, "zone", "MAINSTEM_ZONE", None,
        "Failure domain of the node, such as a rack or an availability zone. Replicas are spread across zones.";
    node.scale: u32, "scale", "MAINSTEM_SCALE", Some(("1", "32")),
        "Multiplies the defaults of raft.pool_groups, storage.block_cache, limits.publish_memory and \
         limits.read_memory, the cache of recent batches, and the background jobs. By default, it is 1 for each 4 \
         cores and 4 GiB of memory, from 1 to 8.\n\n\
         A container's own limits count, but not those of a parent cgroup, such as an ECS task.";

    node.tags: Option<Tags>, "tags", "MAINSTEM_TAGS", None,
        "Labels for placement, as comma-separated KEY=VALUE pairs, such as disk=ssd,rack=7.\n\n\
         Streams select them with `stream create --placement tag:disk=ssd`.";

    cluster.name: String, "cluster-name", "MAINSTEM_CLUSTER_NAME", None,
        "Cluster name; `--cluster` is an alias. Nodes with a different cluster name cannot join.";
    cluster.bootstrap: bool, "bootstrap", "MAINSTEM_BOOTSTRAP", None,
        "Create a new cluster with this node as its first member. If all nodes have this flag and the same --join \
         list, exactly one of them creates it.\n\n\
         With --join, the cluster is created only if this node is listed there and every listed node confirms that \
         no cluster exists. Both flags can then stay in a unit file, and a node that lost its disk does not create \
         a second cluster. Has no effect if the data directory already belongs to a cluster.";
    cluster.join: Option<Addresses>, "join", "MAINSTEM_JOIN", None,
        "Join a cluster through any of these peer addresses; the list may include this node.\n\n\
         If the data directory already belongs to a cluster, the addresses are used only to find nodes whose \
         address has changed.";
    cluster.rejoin: bool, "rejoin", "MAINSTEM_REJOIN", None,
        "Rejoin as a new member if the node starts with an empty data directory, or with that of a removed node.\n\n\
         An offline member with the same name and peer address is removed first, but only if every Raft group with \
         data keeps an up-to-date quorum. Existing data is moved aside, not deleted.";
    cluster.discovery: Discovery, "discovery", "MAINSTEM_DISCOVERY", None,
        "With `mdns`, the node announces `_mainstem._tcp.local.` and finds the nodes that have the same cluster \
         name and token, so --join is not needed. Requires a token of at least 32 bytes.\n\n\
         The announcement has the text records `cluster`, `peer` and `member`, and nothing derived from the token.";
    cluster.bootstrap_expect: Option<u32>, "bootstrap-expect", "MAINSTEM_BOOTSTRAP_EXPECT", Some(("2", "64")),
        "With --discovery: create a cluster once this many nodes with the same value have found each other and no \
         cluster exists. Set it to the number of initial nodes.\n\n\
         A node without it only joins. A node with admin_key_file is preferred as the creator. Has no effect if the \
         data directory already belongs to a cluster.";
    cluster.token_file: Option<PathBuf>, "token-file", "MAINSTEM_TOKEN_FILE", None,
        "File with the cluster's shared secret, which must be the same on every node. Any node that has the secret \
         can join. Required unless all nodes listen on loopback.\n\n\
         Such a cluster generates the file `token` in its data directories, and gives it to joining nodes until the \
         cluster is closed.";
    cluster.token_optional: bool, "token-optional", "MAINSTEM_TOKEN_OPTIONAL", None,
        "Also accept peers that have no token, so that a running cluster can get its first token one node at a \
         time.\n\n\
         Allowed only with a loopback peer address. Remove it once every node has the token.";
    cluster.admin_key_file: Option<PathBuf>, "admin-key-file", "MAINSTEM_ADMIN_KEY_FILE", None,
        "File with an API key from `mainstem key generate`. A new cluster or standalone node starts closed, and the \
         key belongs to the user `admin`.\n\n\
         The file is read only when the cluster is created, and can be deleted afterwards. Without it, a new node \
         with a client listener beyond loopback generates `admin.key` in its data directory, and also starts \
         closed.";
    cluster.allow_open: bool, "allow-open", "MAINSTEM_ALLOW_OPEN", None,
        "Serve clients beyond loopback although the cluster is not closed. Anyone who can connect can then read and \
         delete all streams. `mainstem dev` enables this.";
    cluster.recover_admin: Option<PathBuf>, "recover-admin", "MAINSTEM_RECOVER_ADMIN", None,
        "File with a new API key to give to the user `admin` at this start, if all administrators' keys are lost.\n\n\
         The change is audited. Each key is added only once, so a restart does not restore it after it is revoked.";
    cluster.replace_after: Duration, "replace-after", "MAINSTEM_REPLACE_AFTER", Some(("1s", "30days")),
        "With --bootstrap: how long a node may be unreachable before its replicas are rebuilt on others. Read once, when the cluster is created; change it later with `mainstem cluster set replace-after=DURATION`.";
    cluster.default_replicas: u32, "default-replicas", "MAINSTEM_DEFAULT_REPLICAS", Some(("1", "7")),
        "With --bootstrap: the number of replicas of a stream or bucket that specifies none. Read once, when the cluster is created; change it later with `mainstem cluster set default-replicas=N`.";
    cluster.upgrade_delay: Duration, "upgrade-delay", "MAINSTEM_UPGRADE_DELAY", Some(("0s", "1year")),
        "How long this node must have been running before the cluster activates a new cluster version automatically. \
         Until then, the nodes can return to their previous binary. See `mainstem cluster upgrade`.";

    listen.client: SocketAddr, "listen", "MAINSTEM_LISTEN", None,
        "gRPC address for clients.";
    listen.peer: Option<SocketAddr>, "peer-listen", "MAINSTEM_PEER_LISTEN", None,
        "Address for the other nodes of the cluster. If not set, it is 127.0.0.1:7412 with --bootstrap or --join, \
         and 0.0.0.0:7412 with --discovery; otherwise the node runs standalone.";
    listen.advertise_client: Option<Addresses>, "advertise-client", "MAINSTEM_ADVERTISE_CLIENT", None,
        "Address that clients use to reach this node. If not set, the listen address is used.";
    listen.advertise_peer: Option<Addresses>, "advertise-peer", "MAINSTEM_ADVERTISE_PEER", None,
        "Address that other nodes use to reach this node. If not set, the listen address is used.";
    listen.monitor: SocketAddr, "monitor-listen", "MAINSTEM_MONITOR_LISTEN", None,
        "Plain HTTP address for health checks, status and metrics.";
    listen.prometheus: Option<SocketAddr>, "prometheus-listen-on", "MAINSTEM_PROMETHEUS_LISTEN_ON", None,
        "Separate plain HTTP address for Prometheus metrics. If not set, the monitor listener serves them.";
    listen.ports_file: Option<PathBuf>, "ports-file", "MAINSTEM_PORTS_FILE", None,
        "JSON file that lists the bound addresses and the process id.\n\n\
         It is written when the node is ready, and removed when it stops.";
    listen.insecure: bool, "insecure", "MAINSTEM_INSECURE", None,
        "Allow listening on non-loopback addresses without TLS.";
    listen.insecure_monitoring: bool, "insecure-monitoring", "MAINSTEM_INSECURE_MONITORING", None,
        "Allow only the monitor and Prometheus listeners on non-loopback addresses. They serve health, status and \
         metrics over plain HTTP and without authentication.\n\n\
         A closed cluster omits the names of streams and consumers.";

    tls.cert: Option<PathBuf>, "tls-cert", "MAINSTEM_TLS_CERT", None,
        "Certificate chain of the server. Enables TLS.";
    tls.key: Option<PathBuf>, "tls-key", "MAINSTEM_TLS_KEY", None,
        "Private key for tls.cert.";
    tls.client_ca: Option<PathBuf>, "tls-client-ca", "MAINSTEM_TLS_CLIENT_CA", None,
        "CA that signs client certificates. If not set, the server does not request client certificates.";
    tls.client_auth: ClientAuth, "tls-client-auth", "MAINSTEM_TLS_CLIENT_AUTH", None,
        "Whether clients must present a certificate. Applies only if tls.client_ca is set.";
    tls.peer_ca: Option<PathBuf>, "tls-peer-ca", "MAINSTEM_TLS_PEER_CA", None,
        "CA that signs node certificates. Enables mutual TLS between nodes, using tls.cert.";

    console.enabled: bool, "console", "MAINSTEM_CONSOLE", None,
        "Serve the web console on the client port.";
    console.hosts: Option<HostNames>, "console-hosts", "MAINSTEM_CONSOLE_HOSTS", None,
        "Additional host names that clients may use for the console, the HTTP API and the monitoring ports, such as \
         the name of a load balancer. Loopback and advertised addresses are always accepted.\n\n\
         The monitoring ports also accept IP addresses, names without a dot, and all probes.";
    console.descriptor_set: Option<PathBuf>, "descriptor-set", "MAINSTEM_DESCRIPTOR_SET", None,
        "File from `protoc --include_imports --descriptor_set_out`. With it, the console shows protobuf fields by name in \
         streams whose metadata has `protobuf-type`.";

    http.enabled: bool, "http", "MAINSTEM_HTTP", None,
        "Serve the HTTP API on the client port.";
    http.origins: Option<Origins>, "http-origins", "MAINSTEM_HTTP_ORIGINS", None,
        "Origins of the web pages that may call the HTTP API (CORS). If not set, requests from other sites are rejected.";
    http.memory: ByteSize, "http-memory", "MAINSTEM_HTTP_MEMORY", Some(("32MiB", "3GiB")),
        "Memory for the bodies of HTTP requests and responses; see docs/reference/memory.md.";

    nats.listen: Option<SocketAddr>, "nats-listen", "MAINSTEM_NATS_LISTEN", None,
        "Address for NATS clients, such as 127.0.0.1:4222. If not set, this node accepts none.";
    nats.advertise: Option<Addresses>, "nats-advertise", "MAINSTEM_NATS_ADVERTISE", None,
        "Address that NATS clients of other nodes use to reach this node. If not set, the listen address is used; for a \
         wildcard address, its host is taken from listen.advertise_client.";
    nats.monitor: Option<SocketAddr>, "nats-monitor-listen", "MAINSTEM_NATS_MONITOR_LISTEN", None,
        "Address for the HTTP monitoring endpoints of NATS, such as 127.0.0.1:8222.";
    nats.monitor_details: bool, "nats-monitor-details", "MAINSTEM_NATS_MONITOR_DETAILS", None,
        "Show the names and states of accounts, streams and consumers on the NATS monitoring port of a closed cluster. \
         KEDA needs them. The port has no authentication.";
    nats.websocket: Option<SocketAddr>, "nats-websocket-listen", "MAINSTEM_NATS_WEBSOCKET_LISTEN", None,
        "Address for NATS clients that connect over WebSocket. If not set, this node accepts none.";
    nats.websocket_advertise: Option<Addresses>, "nats-websocket-advertise", "MAINSTEM_NATS_WEBSOCKET_ADVERTISE", None,
        "Like nats.advertise, for WebSocket clients.";
    nats.websocket_origins: Option<Origins>, "nats-websocket-origins", "MAINSTEM_NATS_WEBSOCKET_ORIGINS", None,
        "Origins of the web pages that may connect over WebSocket. If not set, every request with an Origin header is \
         rejected.";
    nats.payload_max: ByteSize, "nats-payload-max", "MAINSTEM_NATS_PAYLOAD_MAX", Some(("1KiB", "8MiB")),
        "Maximum size of a NATS message, including its headers. Streams store at most 4 MiB per message.";
    nats.connections_max: u32, "nats-connections-max", "MAINSTEM_NATS_CONNECTIONS_MAX", Some(("1", "1000000")),
        "Maximum number of NATS client connections, including those over WebSocket.";
    nats.pending_max: ByteSize, "nats-pending-max", "MAINSTEM_NATS_PENDING_MAX", Some(("16MiB", "64GiB")),
        "Maximum size of the messages that are waiting for one NATS client or route.\n\n\
         At the limit, a client is disconnected as a slow consumer, and a route drops messages.";
    nats.pending_memory: ByteSize, "nats-pending-memory", "MAINSTEM_NATS_PENDING_MEMORY", Some(("16MiB", "64GiB")),
        "Memory for NATS messages that are waiting to be sent.\n\n\
         At the limit, the clients with the largest backlogs are disconnected.";

    kafka.listen: Option<SocketAddr>, "kafka-listen", "MAINSTEM_KAFKA_LISTEN", None,
        "Address for Kafka clients, such as 127.0.0.1:9092. If not set, this node accepts none.";
    kafka.advertise: Option<Addresses>, "kafka-advertise", "MAINSTEM_KAFKA_ADVERTISE", None,
        "Address that Kafka clients use to reach this node. If not set, the listen address is used; for a wildcard \
         address, the host comes from listen.advertise_client.";
    kafka.auto_create: bool, "kafka-auto-create", "MAINSTEM_KAFKA_AUTO_CREATE", None,
        "Create an unknown topic when a client uses it. `mainstem dev` enables this.";
    kafka.partitions: u32, "kafka-partitions", "MAINSTEM_KAFKA_PARTITIONS", Some(("1", "1024")),
        "Number of partitions of a new topic that specifies none.";
    kafka.retention: Duration, "kafka-retention", "MAINSTEM_KAFKA_RETENTION", Some(("1s", "100years")),
        "Age limit of a new topic that specifies none.\n\n\
         Use the same value on every node. Existing topics keep their limit.";
    kafka.connections_max: u32, "kafka-connections-max", "MAINSTEM_KAFKA_CONNECTIONS_MAX", Some(("1", "1000000")),
        "Maximum number of Kafka client connections.";

    gateway.listen: Option<SocketAddr>, "gateway-listen", "MAINSTEM_GATEWAY_LISTEN", None,
        "Address for nodes of other clusters. If not set, this node makes only outgoing connections to them.";
    gateway.advertise: Option<Addresses>, "gateway-advertise", "MAINSTEM_GATEWAY_ADVERTISE", None,
        "Address that other clusters use to reach this node. If not set, the listen address is used.";
    gateway.cert: Option<PathBuf>, "gateway-cert", "MAINSTEM_GATEWAY_CERT", None,
        "Certificate that this node presents to other clusters (PEM). It must name this cluster in a URI, such as \
         mainstem://eu.";
    gateway.key: Option<PathBuf>, "gateway-key", "MAINSTEM_GATEWAY_KEY", None,
        "Private key for gateway.cert.";
    gateway.ca: Option<PathBuf>, "gateway-ca", "MAINSTEM_GATEWAY_CA", None,
        "CA that signs the certificates of all linked clusters.";
    gateway.unauthenticated: bool, "gateway-unauthenticated", "MAINSTEM_GATEWAY_UNAUTHENTICATED", None,
        "Allow a gateway listener without certificates in a closed cluster. Anyone who can connect then has the rights of \
         every linked cluster. `mainstem dev` enables this.";
    gateway.remotes: Option<super::Remotes>, "gateway-remotes", "MAINSTEM_GATEWAY_REMOTES", None,
        "Clusters to link to. Each link is added once; change or remove it afterwards with `mainstem gateway`.\n\n\
         The entry for this cluster is ignored, so all regions can share one list. `share=names,users` sets the \
         sharing options of a new link, and `protect=PATTERN,...` creates its region policy.";

    limits.publish_memory: ByteSize, "publish-memory", "MAINSTEM_PUBLISH_MEMORY", Some(("16MiB", "3GiB")),
        "Memory for in-flight publishes, from arrival to acknowledgement.";
    limits.read_memory: ByteSize, "read-memory", "MAINSTEM_READ_MEMORY", Some(("16MiB", "3GiB")),
        "Memory for messages that were read for clients but not yet sent; see docs/reference/memory.md.";
    limits.message_ids_max: u32, "message-ids-max", "MAINSTEM_MESSAGE_IDS_MAX", Some(("1000", "4000000000")),
        "Number of message IDs that all replicas on the node keep in memory; see docs/reference/memory.md.";
    limits.connections_max: u32, "connections-max", "MAINSTEM_CONNECTIONS_MAX", Some(("1", "100000")),
        "Maximum number of client connections. Requests on further connections are rejected with \
         `TOO_MANY_CONNECTIONS`.\n\n\
         A node reserves half of its open-file limit, up to 32,768, for its store, and lowers its connection limits \
         to fit the rest.";
    limits.connection_requests_max: u32, "connection-requests-max", "MAINSTEM_CONNECTION_REQUESTS_MAX", Some(("1", "100000")),
        "Maximum number of concurrent requests and sessions on one connection.";
    limits.stream_window: ByteSize, "stream-window", "MAINSTEM_STREAM_WINDOW", Some(("64KiB", "1GiB")),
        "HTTP/2 flow-control window per request or session: the bytes that a client may send before the node has \
         read them.";
    limits.connection_window: ByteSize, "connection-window", "MAINSTEM_CONNECTION_WINDOW", Some(("64KiB", "1GiB")),
        "HTTP/2 flow-control window per connection.\n\n\
         Values below 1MiB are raised to 1MiB.";
    limits.sessions_max: u32, "sessions-max", "MAINSTEM_SESSIONS_MAX", Some(("1", "1000000")),
        "Maximum number of concurrent publish and read sessions across all connections.\n\n\
         Readers cannot use the last eighth.";

    storage.log_write_buffer: ByteSize, "storage-log-write-buffer", "MAINSTEM_STORAGE_LOG_WRITE_BUFFER", Some(("16MiB", "4GiB")),
        "Size of a write buffer of the Raft log database; there are at most two.\n\n\
         Keep it several times larger than state_write_buffer, so that most log entries are purged before they are \
         flushed.";
    storage.state_write_buffer: ByteSize, "storage-state-write-buffer", "MAINSTEM_STORAGE_STATE_WRITE_BUFFER", Some(("4MiB", "4GiB")),
        "Size of a write buffer of the state database; there are at most two.\n\n\
         The state is flushed when a buffer is full.";
    storage.block_cache: ByteSize, "storage-block-cache", "MAINSTEM_STORAGE_BLOCK_CACHE", Some(("4MiB", "1TiB")),
        "Size of the block cache, which the log and state databases share.";
    storage.flush_interval: Duration, "storage-flush-interval", "MAINSTEM_STORAGE_FLUSH_INTERVAL", Some(("100ms", "1h")),
        "Flush the state after this time even if its buffer is not full, so that an idle stream does not prevent log \
         truncation.";
    storage.flush_min: ByteSize, "storage-flush-min", "MAINSTEM_STORAGE_FLUSH_MIN", Some(("0", "1GiB")),
        "If the state has fewer unflushed bytes than this, it is flushed only every 60 flush intervals.";
    storage.min_free: ByteSize, "storage-min-free", "MAINSTEM_STORAGE_MIN_FREE", Some(("1MiB", "1TiB")),
        "Minimum free disk space. Below it, the node transfers its leaderships.\n\n\
         Where no other node can lead, publishes are rejected until free space is 25% above this value. Reads are \
         not affected.";
    storage.commit_batch_max: ByteSize, "storage-commit-batch-max", "MAINSTEM_STORAGE_COMMIT_BATCH_MAX", Some(("64KiB", "64MiB")),
        "Maximum size of one group commit (one fsync).\n\n\
         A larger request is written on its own.";
    storage.min_blob: ByteSize, "storage-min-blob", "MAINSTEM_STORAGE_MIN_BLOB", Some(("0", "64MiB")),
        "Batches of at least this size are stored in blob or payload files, which compaction does not rewrite.";
    storage.blob_file: ByteSize, "storage-blob-file", "MAINSTEM_STORAGE_BLOB_FILE", Some(("1MiB", "16GiB")),
        "Target size of a blob or payload file.\n\n\
         For payload files, the target is at most 256MiB. A target above 4MiB is limited to a quarter of \
         `min_free`, so that a file can be rewritten on a full disk.";
    storage.payload_min: ByteSize, "storage-payload-min", "MAINSTEM_STORAGE_PAYLOAD_MIN", Some(("0", "1GiB")),
        "A group commit of at least this size is written once, to a payload file, at the cost of a second fsync.\n\n\
         The threshold rises in proportion if the disk's fastest fsync takes more than 0.2 ms.";
    storage.scrub_rate: ByteSize, "storage-scrub-rate", "MAINSTEM_STORAGE_SCRUB_RATE", Some(("0", "16GiB")),
        "Bytes per second at which stored data is verified in the background. 0 disables the scrubber, but not repairs \
         or `mainstem cluster verify`.";
    storage.space_interval: Duration, "storage-space-interval", "MAINSTEM_STORAGE_SPACE_INTERVAL", Some(("10ms", "1m")),
        "Interval between checks of free disk space.";
    storage.reclaim_interval: Duration, "storage-reclaim-interval", "MAINSTEM_STORAGE_RECLAIM_INTERVAL", Some(("100ms", "1h")),
        "Minimum interval between runs that reclaim the space of removed messages.";
    storage.garbage_ratio_max: f64, "storage-garbage-ratio-max", "MAINSTEM_STORAGE_GARBAGE_RATIO_MAX", Some(("0.01", "1.0")),
        "Collect garbage in blob or payload files when it exceeds this fraction of their size and is at least garbage_min.";
    storage.garbage_min: ByteSize, "storage-garbage-min", "MAINSTEM_STORAGE_GARBAGE_MIN", Some(("0", "1TiB")),
        "Minimum amount of garbage for a collection; see garbage_ratio_max.";

    raft.pool_groups: u32, "raft-pool-groups", "MAINSTEM_RAFT_POOL_GROUPS", Some(("1", "256")),
        "Number of Raft groups shared by the shards of non-dedicated streams. Read only when the data directory is \
         created.";
    raft.heartbeat: Duration, "raft-heartbeat", "MAINSTEM_RAFT_HEARTBEAT", Some(("20ms", "10s")),
        "Heartbeat interval; must match on all nodes.\n\n\
         Like the election timeouts, it applies only to nodes with peers.";
    raft.election_min: Duration, "raft-election-min", "MAINSTEM_RAFT_ELECTION_MIN", Some(("40ms", "1m")),
        "Lower bound of the random election timeout; must match on all nodes.\n\n\
         A follower starts an election after election_max plus this timeout without contact from a leader.";
    raft.election_max: Duration, "raft-election-max", "MAINSTEM_RAFT_ELECTION_MAX", Some(("60ms", "2m")),
        "Upper bound of the random election timeout; must match on all nodes.";
    raft.snapshot_rate: ByteSize, "raft-snapshot-rate", "MAINSTEM_RAFT_SNAPSHOT_RATE", Some(("0", "1TiB")),
        "Maximum bytes per second for all snapshots that this node sends, and separately for those that it \
         receives; at least 1MiB, or 0 for no limit.\n\n\
         Snapshots go to replicas that are new or too far behind for the log. Data that the replica already has is \
         not sent, and reading it for comparison counts as a quarter of its size.";
    raft.log_keep: ByteSize, "raft-log-keep", "MAINSTEM_RAFT_LOG_KEEP", Some(("0", "1TiB")),
        "Log bytes that each Raft group keeps for an offline replica, so that the replica can catch up without a \
         snapshot.\n\n\
         The limit is eight times higher for entries of the last 15 seconds. All groups together use at most a \
         quarter of the node's free space. Nothing is kept while all replicas are current.";

    // The default is longer than most repairs, and shorter than the jump of a broken clock.
    clock.max_offline: Duration, "clock-max-offline", "MAINSTEM_CLOCK_MAX_OFFLINE", Some(("1m", "100years")),
        "Longest plausible downtime between two runs. If the wall clock at startup implies a longer one, or has \
         gone backwards, the node raises the `clock_jump` alarm.\n\n\
         Until the clock is corrected or accepted, nothing expires and time continues from the last run.";
    clock.accept: bool, "accept-clock", "MAINSTEM_ACCEPT_CLOCK", None,
        "Trust the wall clock at this start, whatever it shows. Check the clock first, and pass this as a flag for \
         one start only.\n\n\
         Messages that exceed their age limit by this clock are removed; messages stored while the clock was \
         untrusted keep their real age.";

    log.level: LogFilter, "log-level", "MAINSTEM_LOG_LEVEL", None,
        "Log filter: off, error, warn, info, debug, trace, or per-module directives such as \
         `info,mainstem::raft=debug`.";
    log.format: LogFormat, "log-format", "MAINSTEM_LOG_FORMAT", None,
        "Log format: human-readable text, or one JSON object per line.";
}

/// Generates `docs/reference/config.md`.
pub fn reference() -> String {
    let mut page = String::from(
        "# Configuration\n\n\
         `mainstem server` reads its settings from a TOML file (`--config FILE` or `MAINSTEM_CONFIG`), the environment \
         and flags. Flags override the environment, which overrides the file. Each flag has a variable of the same name: \
         `--data-dir` is `MAINSTEM_DATA_DIR`. Unknown keys are errors. \
         `mainstem server --print-config` prints the effective configuration as TOML, with the origin of each value. \
         `mainstem server --help` explains the settings in more detail.\n\n\
         Sizes are written as `65536`, `64KiB`, `128MiB`, `2GiB` or `10GB`, and durations as `250ms`, `5s`, `2m` or `1h`. \
         A listen address is an IP address with a port, such as `[::1]:7411`, and port 0 selects a free port. Other \
         addresses are `HOST:PORT`. Lists are comma-separated. \
         The value `none` unsets an optional setting that a lower-priority source has set.\n\n\
         In the file, a list may be a TOML array (`join = [\"a:7412\", \"b:7412\"]`), and `tags` may be a table \
         (`tags = { disk = \"ssd\" }`). A leading `~` in a path is the home directory.\n\n\
         <!-- Generated from src/server/node/config/table.rs by `UPDATE_DOCS=1 cargo test --workspace --test conventions docs_sync`. -->\n",
    );
    for (section, about) in SECTIONS {
        write!(
            page,
            "\n## [{section}]\n\n{about}\n\n| key | flag | default | description |\n|---|---|---|---|\n"
        )
        .expect("writing to a string cannot fail");
        for setting in SETTINGS.iter().filter(|setting| setting.section == *section) {
            let allowed = setting.allowed().map(|values| format!(" Allowed: {values}."));
            writeln!(
                page,
                "| `{}` | `--{}` | {} | {}{} |",
                setting.field,
                setting.flag,
                setting.default_text(),
                setting.summary(),
                allowed.unwrap_or_default()
            )
            .expect("writing to a string cannot fail");
        }
    }
    page + &cluster_settings_section()
}

/// Generates the reference page's section on cluster-wide settings. They are stored in the catalog rather than in the
/// node's configuration, but users look for them on that page.
fn cluster_settings_section() -> String {
    let default = Settings::default();
    format!(
        "\n## Cluster-wide settings\n\nThese settings are stored in the catalog and apply to all nodes. \
         `mainstem cluster settings` shows them, and `mainstem cluster set KEY=VALUE` changes them without a restart.\n\n\
         | key | default | allowed | description |\n|---|---|---|---|\n\
         | `default-replicas` | {} | 1 to 7 | Number of replicas of a new stream or bucket that specifies none. In a smaller cluster, \
         the stream has one replica per node, and gains replicas as nodes join. |\n\
         | `replace-after` | {} | 1s to 30days | How long a node may be offline before its replicas are rebuilt on other \
         nodes. Does not apply to a node in maintenance (`mainstem node drain NODE --leaders-only`). |\n\
         | `moves-per-node` | {} | 1 to 64 | Maximum number of concurrent replica moves to or from one node. A higher \
         value finishes sooner, but slows down publishers and readers. |\n\
         | `meta-voters` | {} | 1, 3 or 5 | Maximum number of catalog voters. 1, 3 and 5 voters tolerate 0, 1 and 2 \
         failures. |\n",
        default.default_replicas,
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
    fn settings_are_unique_and_consistently_named() {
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
                !setting.help.contains('|') && !setting.allowed().unwrap_or_default().contains('|'),
                "{}: a `|` would break the Markdown table",
                setting.key()
            );
        }
    }

    #[test]
    fn defaults_round_trip_and_are_in_range() {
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
