//! The JSON reports of the monitoring endpoints.

use std::sync::Arc;

use serde::Serialize;

use crate::control::operations::Operations;
use crate::service::StreamMetricsHandler;

/// Provides the status of the lower layers. It is called for every metrics or status request, so it must not scan data.
pub trait StatusSource: Send + Sync + 'static {
    /// Returns the current status of the node's data.
    fn data(&self) -> DataStatus;

    /// Returns the node's links to other clusters.
    fn links(&self) -> Vec<LinkReport> {
        Vec::new()
    }

    /// Returns the lag of the mirrors and streams with sources that this node copies messages into.
    fn copies(&self) -> Vec<CopyReport> {
        Vec::new()
    }

    /// Returns the reason that the running node cannot serve clients, or `None` if it can.
    fn unready(&self) -> Option<String> {
        None
    }

    /// Returns the provider of the metrics of individual streams and consumers.
    fn stream_metrics(&self) -> Option<Arc<StreamMetricsHandler>> {
        None
    }

    /// Returns the node's access to the catalog and to the reports of other nodes.
    fn operations(&self) -> Option<Arc<Operations>> {
        None
    }

    /// Returns whether callers without a key must not see the names of streams and consumers.
    fn hides_names(&self) -> bool {
        false
    }

    /// Returns whether other machines can use the client port without credentials.
    fn is_exposed(&self) -> bool {
        false
    }
}

/// The lag of a mirror or of a stream with sources.
#[derive(Debug, Clone, PartialEq)]
pub struct CopyReport {
    pub stream: String,
    /// For a mirror, its lag or the time since it last reached its origin, in seconds. Infinite if it has never reached
    /// its origin.
    pub behind: Option<f64>,
    /// For a stream with sources, the number of source messages not yet examined.
    pub missing: Option<u64>,
}

/// A link from this node to another cluster, as reported at `/v1/gateways`.
#[derive(Debug, Clone, Serialize)]
pub struct LinkReport {
    pub cluster: String,
    /// One of `up`, `down`, `refused`, `paused` and `not_called`.
    pub state: &'static str,
    /// The reason that the link is not up.
    pub reason: String,
    /// Address of the connected node in the other cluster.
    pub address: String,
    pub round_trip_us: u64,
    /// Time at which the link entered this state.
    pub since_us: u64,
    /// Number of times that the link has connected since the node started.
    pub connects: u64,
    /// Number of requests forwarded over the link.
    pub forwarded: u64,
    pub in_flight: u32,
}

/// A summary of a node's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DataStatus {
    pub cluster_id: String,
    pub node_id: u64,
    pub incarnation: u64,
    /// Number of streams, excluding removed ones.
    pub streams: u64,
    /// Number of retained messages in all shards.
    pub messages: u64,
    /// Size of the retained messages before compression.
    pub bytes: u64,
    pub space: SpaceStatus,
}

/// Disk usage of the data directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct SpaceStatus {
    /// Bytes that the data directory occupies.
    pub used_bytes: u64,
    /// Free bytes of its file system.
    pub free_bytes: u64,
    /// Whether publishes are rejected because disk space is low.
    pub low: bool,
}

/// The report at `/v1/status`.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    pub version: &'static str,
    pub cluster: String,
    pub node: String,
    pub pid: u32,
    pub healthy: bool,
    pub ready: bool,
    pub draining: bool,
    /// Microseconds since the Unix epoch.
    pub started_us: u64,
    pub time_us: u64,
    pub uptime_seconds: u64,
    pub clock: ClockReport,
    pub alarms: Vec<AlarmReport>,
    /// Absent until the store is open.
    pub data: Option<DataStatus>,
}

#[derive(Debug, Clone, Serialize)]
pub struct ClockReport {
    /// Whether the system's wall clock, the clock that the node maintains, and the other nodes' clocks all agree. While
    /// they disagree, no message expires.
    pub agrees: bool,
    /// Offset of the wall clock from the node's own clock, in microseconds. Positive if the wall clock is ahead.
    pub wall_ahead_us: i64,
    /// Offset of the node's clock from the other nodes, in microseconds. Positive if it is ahead, and 0 while they
    /// agree.
    pub off_us: i64,
}

#[derive(Debug, Clone, Serialize)]
pub struct AlarmReport {
    pub name: &'static str,
    /// The affected resource, or empty for the whole node.
    pub subject: String,
    pub reason: String,
    pub since_us: u64,
}
