//! Benchmarks that compare Mainstem with other systems doing the same work on the same machine.
//!
//! Run them with `make bench` or `make bench FIGURE=name`. See `bench/README.md`.

mod bare_loop;
mod benchmarks;
mod chart;
mod cloud;
mod compare;
mod etcd;
mod http;
mod kafka;
mod lab;
mod load;
mod mainstem;
mod nats;
mod node;
mod paced;
mod payload;
mod process;
mod regions;
mod report;
mod storage_limit;
mod variant;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::Parser;

use crate::lab::{Lab, Settings};

/// The storage limit and the clients use the same allocator as the server.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Benchmarks Mainstem, nats-server with JetStream and bare storage in alternating runs, and compares the results.
#[derive(Parser)]
#[command(name = "mainstem-bench")]
struct Args {
    /// Benchmark to run. Repeat the flag or separate names with commas. Default: all benchmarks.
    #[arg(long, value_delimiter = ',')]
    figure: Vec<String>,
    /// Number of rounds. Each system runs once per round, and the median is reported.
    #[arg(long)]
    rounds: Option<usize>,
    /// Measured seconds per run. A warm-up of a quarter of that time comes first.
    #[arg(long)]
    seconds: Option<f64>,
    /// Seconds after which `streams-100k` stops creating streams and reports its progress.
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..=1_500))]
    deadline: u64,
    /// Duration of an fsync in the variant `@cloud`, in milliseconds.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=100))]
    cloud_fsync_ms: u64,
    /// Run one short round with little data as a smoke test. The results are not meaningful.
    #[arg(long)]
    quick: bool,
    /// Stop Mainstem servers with SIGTERM after each run, so that an instrumented binary writes its profile.
    #[arg(long)]
    clean_exit: bool,
    /// Run only these systems: mainstem, baseline, nats-default, nats-always, etcd, bare-loop, storage-limit.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// List the benchmarks and their targets.
    #[arg(long)]
    list: bool,
    /// Path to nats-server. Default: the one in PATH. Some benchmarks need version 2.10 or newer.
    #[arg(long, env = "MAINSTEM_BENCH_NATS")]
    nats_server: Option<PathBuf>,
    /// Directory of a Kafka installation, for `kafka-peer`.
    #[arg(long, env = "MAINSTEM_BENCH_KAFKA")]
    kafka: Option<PathBuf>,
    /// Path to the mainstem binary. Default: the one next to this binary.
    #[arg(long, env = "MAINSTEM_BENCH_SERVER")]
    mainstem: Option<PathBuf>,
    /// Path to a second mainstem binary, which runs as the system `baseline` in the same rounds.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Path to the preload library that slows down fsync. Default: the one next to this binary.
    #[arg(long, env = "MAINSTEM_BENCH_FAULTS")]
    faults: Option<PathBuf>,
    /// Directory for temporary data, on the disk to be measured. Default: the build directory.
    #[arg(long, env = "MAINSTEM_BENCH_DATA")]
    data: Option<PathBuf>,
    /// A log file, whose lines `compression` publishes. Without it, that benchmark is skipped.
    #[arg(long, env = "MAINSTEM_BENCH_LOG_LINES")]
    log_lines: Option<PathBuf>,
    /// Path of the JSON report. Default: bench-report.json in Cargo's target directory.
    #[arg(long)]
    report: Option<PathBuf>,
    /// Write an SVG chart of the existing report to this path, without running benchmarks.
    #[arg(long, conflicts_with_all = ["figure", "list"])]
    chart: Option<PathBuf>,
    /// Print the median fdatasync latency in this directory, in microseconds.
    #[arg(long, hide = true)]
    sync_latency_of: Option<PathBuf>,
}

/// Runs the benchmark's command line.
pub fn main() -> ExitCode {
    match run(Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        // A benchmark could not be run. A missed target is not a failure; it only appears in the results.
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(1)
        }
    }
}

/// Returns `false` if a benchmark could not be run.
fn run(args: Args) -> Result<bool> {
    if args.list {
        for benchmark in benchmarks::ALL {
            println!("{:<20} {}", benchmark.name, benchmark.about);
        }
        println!(
            "\nAdd @single, @remote or @single-remote to: {}",
            benchmarks::WITH_VARIANTS.join(", ")
        );
        println!("Add @cloud to: {}", benchmarks::WITH_CLOUD.join(", "));
        return Ok(true);
    }
    if let Some(dir) = args.sync_latency_of {
        println!("{}", lab::sync_latency(&dir)?.as_secs_f64() * 1e6);
        return Ok(true);
    }
    let chosen = benchmarks::choose(&args.figure)?;
    let report = match args.report {
        Some(path) => path,
        None => lab::binaries_dir()?
            .parent()
            .context("cannot find Cargo's target directory")?
            .join("bench-report.json"),
    };
    if let Some(path) = args.chart {
        chart::write(&report, &path)?;
        println!("chart: {}", path.display());
        return Ok(true);
    }
    let lab = Lab::new(Settings {
        rounds: args.rounds,
        seconds: args.seconds,
        deadline: std::time::Duration::from_secs(args.deadline),
        cloud_fsync: std::time::Duration::from_millis(args.cloud_fsync_ms),
        quick: args.quick,
        clean_exit: args.clean_exit,
        only: args.only,
        nats: args.nats_server,
        kafka: args.kafka,
        mainstem: args.mainstem,
        baseline: args.baseline,
        faults: args.faults,
        scratch: args.data,
        log_lines: args.log_lines,
    })?;
    for (name, value) in lab.conditions() {
        eprintln!("{name}: {value}");
    }
    // Child processes are killed when the thread that started them exits (see `Process`). Benchmarks start them from
    // the future that is blocked on below, so they belong to the main thread.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        // More threads than CPUs, so that busy publishers do not starve the tasks that send their batches.
        .worker_threads(4)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        tokio::select! {
            done = measure(&lab, &chosen, &report) => done,
            // Dropping a benchmark kills its servers and deletes its data.
            _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        }
    })
}

async fn measure(lab: &Lab, chosen: &[benchmarks::Choice], report: &std::path::Path) -> Result<bool> {
    let mut rows = Vec::new();
    let mut failed = Vec::new();
    for benchmarks::Choice {
        name,
        benchmark,
        variant,
        has_targets,
    } in chosen
    {
        eprintln!("\n{name}: {}", benchmark.about);
        let (lab, begin) = (lab.with_variant(*variant), std::time::Instant::now());
        match tokio::time::timeout(benchmark.timeout, (benchmark.measure)(&lab, name)).await {
            Ok(Ok(mut fresh)) => {
                if !has_targets {
                    for row in &mut fresh {
                        (row.bar, row.stretch, row.met) = (None, None, None);
                    }
                }
                rows.extend(fresh);
                report::write(report, &rows)?;
            }
            Ok(Err(error)) => failed.push(format!("{name}: {error:#}")),
            Err(_) => failed.push(format!("{name}: timed out after {:?}", benchmark.timeout)),
        }
        eprintln!("  took {:.0?}", begin.elapsed());
        if let Some(error) = failed.last().filter(|e| e.starts_with(&format!("{name}:"))) {
            eprintln!("error: {error}");
        }
    }
    println!("\n{}", report::table(&rows));
    for error in &failed {
        println!("failed: {error}");
    }
    println!("report: {}", report.display());
    Ok(failed.is_empty())
}
