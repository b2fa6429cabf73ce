//! The benchmark environment: binaries, scratch directory and measured fsync latency.

use std::collections::BTreeMap;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use crate::cloud::{ROUND_TRIP, Relay};
use crate::nats::NatsBinary;
use crate::report::median;
use crate::variant::Variant;

/// System name of the server binary under test.
pub const MAINSTEM: &str = "mainstem";
/// System name of the server binary given with `--baseline`.
pub const BASELINE: &str = "baseline";

/// The environment and settings that every benchmark receives.
#[derive(Clone)]
pub struct Lab {
    pub rounds: usize,
    pub warmup: Duration,
    pub measure: Duration,
    /// Time allowed for creating the maximum number of streams.
    pub deadline: Duration,
    pub variant: Variant,
    cloud_fsync: Duration,
    /// Whether this is a smoke test with little data and meaningless results.
    pub quick: bool,
    /// Whether Mainstem servers are stopped with SIGTERM after a run, instead of being killed.
    pub clean_exit: bool,
    /// The systems to run. Empty means all.
    only: Vec<String>,
    pub nats: Option<NatsBinary>,
    /// The directory of a Kafka installation.
    pub kafka: Option<PathBuf>,
    /// Path to the server binary.
    pub mainstem: PathBuf,
    /// Further environment variables of Mainstem's nodes.
    pub node_env: Vec<(&'static str, String)>,
    /// The input of the compression benchmark.
    pub log_lines: Option<PathBuf>,
    /// The same environment with the baseline as its server binary.
    baseline: Option<Box<Lab>>,
    /// Path to the preload library that slows down fsync.
    pub faults: PathBuf,
    /// Median latency of an fdatasync after a 4 KiB append in the scratch directory.
    pub sync: Duration,
    /// Start time in seconds since the Unix epoch.
    pub run: u64,
    scratch: PathBuf,
}

pub struct Settings {
    pub rounds: Option<usize>,
    pub seconds: Option<f64>,
    pub deadline: Duration,
    pub cloud_fsync: Duration,
    pub quick: bool,
    pub clean_exit: bool,
    pub only: Vec<String>,
    pub nats: Option<PathBuf>,
    pub kafka: Option<PathBuf>,
    pub mainstem: Option<PathBuf>,
    pub baseline: Option<PathBuf>,
    pub faults: Option<PathBuf>,
    pub scratch: Option<PathBuf>,
    pub log_lines: Option<PathBuf>,
}

impl Lab {
    pub fn new(settings: Settings) -> Result<Self> {
        let binaries = binaries_dir()?;
        let scratch = settings.scratch.unwrap_or_else(|| binaries.join("bench-data"));
        std::fs::create_dir_all(&scratch).with_context(|| scratch.display().to_string())?;
        let seconds = settings.seconds.unwrap_or(if settings.quick { 1.0 } else { 6.0 });
        let mut lab = Self {
            rounds: settings.rounds.unwrap_or(if settings.quick { 1 } else { 5 }).max(1),
            warmup: Duration::from_secs_f64(seconds / 4.0),
            measure: Duration::from_secs_f64(seconds),
            deadline: settings.deadline,
            variant: Variant::PLAIN,
            cloud_fsync: settings.cloud_fsync,
            quick: settings.quick,
            clean_exit: settings.clean_exit,
            only: settings.only,
            nats: NatsBinary::find(settings.nats)?,
            kafka: settings.kafka,
            mainstem: settings.mainstem.unwrap_or_else(|| binaries.join("mainstem")),
            node_env: Vec::new(),
            log_lines: settings.log_lines,
            baseline: None,
            faults: settings
                .faults
                .unwrap_or_else(|| binaries.join("libmainstem_faults.so")),
            sync: sync_latency(&scratch)?,
            run: SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs(),
            scratch,
        };
        if let Some(path) = settings.baseline {
            ensure!(path.is_file(), "no baseline server at {}", path.display());
            // A bare file name would be looked up in PATH.
            let mainstem = std::path::absolute(path)?;
            lab.baseline = Some(Box::new(Self {
                mainstem,
                ..lab.clone()
            }));
        } else if lab.only.iter().any(|name| name == BASELINE) {
            bail!("--only baseline requires --baseline PATH");
        }
        Ok(lab)
    }

    pub fn with_variant(&self, variant: Variant) -> Self {
        Self {
            variant,
            baseline: self.baseline.as_ref().map(|lab| Box::new(lab.with_variant(variant))),
            ..self.clone()
        }
    }

    /// Returns the duration of each fsync of a server, if the variant replaces it.
    pub fn fsync(&self) -> Option<Duration> {
        self.variant.cloud.then_some(self.cloud_fsync)
    }

    /// Starts a relay to each of the peer ports of a cluster, if the variant delays them.
    pub fn relays(&self, ports: impl Iterator<Item = u16>) -> std::io::Result<Vec<Relay>> {
        ports.filter(|_| self.variant.cloud).map(Relay::start).collect()
    }

    /// Limits the number of rounds, for benchmarks with long runs.
    pub fn with_rounds_max(&self, rounds: usize) -> Self {
        Self {
            rounds: self.rounds.min(rounds),
            ..self.clone()
        }
    }

    /// Returns the selected Mainstem builds, each with its system name and the environment that starts its binary.
    pub fn builds(&self) -> Vec<(&'static str, &Self)> {
        let mut builds = vec![(MAINSTEM, self)];
        builds.extend(self.baseline.as_deref().map(|lab| (BASELINE, lab)));
        builds.retain(|(name, _)| self.includes(name));
        builds
    }

    /// Creates an empty directory that is deleted on drop.
    pub fn dir(&self) -> Result<TempDir> {
        tempfile::tempdir_in(&self.scratch).context("cannot create a scratch directory")
    }

    pub fn scratch(&self) -> &Path {
        &self.scratch
    }

    pub fn includes(&self, system: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|name| name == system)
    }

    /// Returns the conditions that apply to every benchmark.
    pub fn conditions(&self) -> BTreeMap<String, String> {
        let mut conditions = BTreeMap::new();
        let mut put = |name: &str, value: String| conditions.insert(name.to_owned(), value);
        put("replicas", "1".to_owned());
        put(
            "sync_latency",
            format!("{:.3} ms (median of a bare fdatasync)", millis(self.sync)),
        );
        put(
            "processors",
            std::thread::available_parallelism().map_or(0, usize::from).to_string(),
        );
        put("rounds", self.rounds.to_string());
        if self.quick {
            put("quick", "yes: smoke test, not for publication".to_owned());
        }
        if self.variant.single {
            put("mainstem.published", "one message per batch".to_owned());
        }
        if self.variant.remote {
            put("mainstem.read", "through a node without a replica".to_owned());
        }
        if let Some(fsync) = self.fsync() {
            put("sync_latency", format!("{fsync:?} (simulated)"));
            put("round_trip", format!("{ROUND_TRIP:?} between nodes (simulated)"));
        }
        if let Some(nats) = &self.nats {
            put("nats-server", nats.version.to_string());
        }
        conditions
    }

    /// Measures the fsync latency with the preload library active.
    pub fn sync_latency_preloaded(&self, sync_ms: u64) -> Result<Duration> {
        let dir = self.dir()?;
        let output = Command::new(std::env::current_exe()?)
            .arg("--sync-latency-of")
            .arg(dir.path())
            .env("LD_PRELOAD", &self.faults)
            .env("MAINSTEM_FAULTS_SYNC_MS", sync_ms.to_string())
            .output()?;
        if !output.status.success() {
            bail!(
                "cannot measure the fsync latency with the preload library: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        let micros: f64 = String::from_utf8_lossy(&output.stdout)
            .trim()
            .parse()
            .context("cannot parse the fsync latency")?;
        Ok(Duration::from_secs_f64(micros / 1e6))
    }
}

pub fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Returns the directory that contains this build's binaries.
pub fn binaries_dir() -> Result<PathBuf> {
    let exe = std::env::current_exe()?;
    Ok(exe
        .parent()
        .context("the executable has no parent directory")?
        .to_path_buf())
}

/// Measures the median latency of an fdatasync after a 4 KiB append.
pub fn sync_latency(dir: &Path) -> Result<Duration> {
    let mut file = tempfile::tempfile_in(dir)?;
    file.write_all(&vec![0x5a; 4 << 20])?;
    file.sync_all()?;
    let mut times = Vec::new();
    for n in 0..200u64 {
        file.write_all_at(&[0xa5; 4096], (4 << 20) + n * 4096)?;
        let begin = Instant::now();
        file.sync_data()?;
        times.push(begin.elapsed().as_secs_f64());
    }
    Ok(Duration::from_secs_f64(
        median(&times).context("no fsync was measured")?,
    ))
}
