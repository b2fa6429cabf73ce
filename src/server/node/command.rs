//! `mainstem server` and `mainstem dev`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::config::{Config, DevArgs, Effective, ServerArgs, table};
use super::ports::Ports;
use super::run::{Exit, run};
use super::signals::{self, StopSignals};
use super::temp_dir;
use super::temp_dir::TemporaryDir;
use super::terminal::{print_error, print_line};
use super::{build_info, dev_cluster, logging, start};
use crate::base::Tasks;
use crate::control::membership::{AdminKeyError, read_admin_key};
use crate::storage::IDENTITY_FILE;

/// The flags whose defaults differ in `mainstem dev`, with those defaults.
pub(crate) const DEV_DEFAULTS: [(&str, &str); 6] = [
    ("allow-open", "true"),
    ("gateway-unauthenticated", "true"),
    ("drain-timeout", "3s"),
    ("scale", "1"),
    ("upgrade-delay", "0s"),
    ("kafka-auto-create", "true"),
];

/// Runs `mainstem server` until it is asked to stop.
pub fn server(args: &ServerArgs) -> ExitCode {
    run_node(args, &[], None, |_, _| {}).into()
}

/// State specific to `mainstem dev`, which also exits when its terminal closes.
struct Dev {
    /// Temporary directory to remove, even on a forced exit.
    scratch: Option<PathBuf>,
}

/// Runs `mainstem dev`: starts a development node and prints example commands. `named` is true if a CLI context or an
/// environment variable overrides the default server address. The examples then include `--server`.
pub fn dev(args: &DevArgs, named: bool) -> ExitCode {
    if args.nodes > 1 || !args.regions.is_empty() {
        return run_dev_cluster(args).into();
    }
    let mut dir = None;
    if args.ephemeral {
        match TemporaryDir::create() {
            Ok(made) => dir = Some(made),
            Err(error) => {
                print_error(format_args!("cannot create a temporary directory: {error}"));
                return Exit::Failed.into();
            }
        }
    }
    let data_dir = dir
        .as_ref()
        .map_or_else(|| PathBuf::from("./mainstem-data"), |dir| dir.path().join("data"))
        .to_string_lossy()
        .into_owned();
    let preset = |section, field, text: &str| table::find(section, field).map(|s| (s, text.to_owned(), "dev"));
    let presets: Vec<_> = [
        preset("node", "data_dir", &data_dir),
        preset("log", "level", "warn"),
        args.kafka
            .then(|| preset("kafka", "listen", dev_cluster::KAFKA_ADDRESS))
            .flatten(),
        args.nats
            .then(|| preset("nats", "listen", dev_cluster::NATS_ADDRESS))
            .flatten(),
        args.nats
            .then(|| preset("nats", "monitor", dev_cluster::NATS_MONITOR_ADDRESS))
            .flatten(),
    ]
    .into_iter()
    .chain(DEV_DEFAULTS.map(|(flag, text)| {
        let setting = table::SETTINGS.iter().find(|setting| setting.flag == flag)?;
        preset(setting.section, setting.field, text)
    }))
    .flatten()
    .collect();
    let ephemeral = args.ephemeral;
    let mode = Dev {
        scratch: dir.as_ref().map(|dir| dir.path().to_owned()),
    };
    run_node(&args.server, &presets, Some(mode), move |config, ports| {
        print_line(welcome(config, ports, ephemeral, named));
    })
    .into()
}

/// Runs `mainstem dev --nodes N` or `--regions`.
fn run_dev_cluster(args: &DevArgs) -> Exit {
    if args.server.print_config {
        print_error("--print-config shows the configuration of a single node; omit --nodes");
        return Exit::Usage;
    }
    let given = args
        .server
        .settings
        .iter()
        .find(|(setting, _)| setting.flag == "data-dir");
    let mut temporary = None;
    let dir = match given {
        Some((_, dir)) => {
            if let Err(error) = std::fs::create_dir_all(dir) {
                print_error(format_args!("cannot create {dir}: {error}"));
                return Exit::Failed;
            }
            PathBuf::from(dir)
        }
        None => match TemporaryDir::create() {
            Ok(made) => temporary.insert(made).path().to_owned(),
            Err(error) => {
                print_error(format_args!("cannot create a temporary directory: {error}"));
                return Exit::Failed;
            }
        },
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(format_args!("cannot start: {error}"));
            return Exit::Failed;
        }
    };
    runtime.block_on(dev_cluster::run(args, &dir, temporary.is_none()))
}

/// Returns the banner that `mainstem dev` prints when it is ready.
fn welcome(config: &Config, ports: &Ports, ephemeral: bool, named: bool) -> String {
    let server = match ports.client.to_string().as_str() {
        "127.0.0.1:7411" if !named => String::new(),
        other => format!(" --server {other}"),
    };
    let kept = if ephemeral { " (removed on exit)" } else { "" };
    let console = ports.console_url(config);
    format!(
        "Mainstem {version} is ready.\n\n\
         {console}\
         \x20 clients   {client}\n\
         {nats}{kafka}\
         \x20 monitor   http://{monitor}/v1/status\n\
         \x20 metrics   http://{metrics}/metrics\n\
         \x20 data      {data}{kept}\n\n\
         Try these in another terminal:\n\n\
         \x20 mainstem stream create hello{server}\n\
         \x20 mainstem pub hello 'first message'{server}\n\
         \x20 mainstem sub hello --from beginning --follow{server}\n\n\
         Ctrl-C stops the node. Acknowledged messages are on disk.",
        version = build_info::version(),
        console = console.map_or_else(String::new, |url| format!("  console   {url}\n")),
        nats = ports
            .nats
            .map_or_else(String::new, |address| format!("  NATS      nats://{address}\n")),
        kafka = ports
            .kafka
            .map_or_else(String::new, |address| format!("  Kafka     {address}\n")),
        client = ports.client,
        monitor = ports.monitor,
        metrics = ports.prometheus.unwrap_or(ports.monitor),
        data = config.node.data_dir.display(),
    )
}

fn run_node(
    args: &ServerArgs,
    presets: &[(&'static table::Setting, String, &'static str)],
    dev: Option<Dev>,
    ready: impl FnOnce(&Config, &Ports),
) -> Exit {
    let outlives_terminal = signals::ignore_others() || dev.is_none();
    let env = |name: &str| std::env::var(name).ok();
    let mut effective = match Effective::load(args, &env, presets) {
        Ok(effective) => effective,
        Err(error) => return usage(&error),
    };
    effective.scale_defaults(super::config::Machine::detect());
    effective.warn_about_misspelt_variables(std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()));
    if args.print_config {
        print_line(effective.print().trim_end());
        for warning in &effective.warnings {
            print_error(format_args!("warning: {warning}"));
        }
        return match effective.check() {
            Ok(()) => Exit::Done,
            Err(error) => usage(&error),
        };
    }
    if let Err(error) = effective.check() {
        return usage(&error);
    }
    let mut config = effective.config;
    if let Err(error) = check_key_files(&config) {
        print_error(error);
        return Exit::Usage;
    }
    if let Some(why) = dev
        .as_ref()
        .and_then(|_| dev_cluster::single_node_conflict(&config.node.data_dir))
    {
        print_error(why);
        return Exit::Failed;
    }
    logging::install(&config.log);
    for warning in &effective.warnings {
        tracing::warn!("{warning}");
    }
    if dev.is_some()
        && config.cluster.admin_key_file.is_none()
        && let Some((_, address)) = super::access::network_listener(&config)
    {
        tracing::warn!("a development node is open: every client that can reach {address} has full access");
    }
    super::file_limit::apply(&mut config);
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .thread_name("mainstem")
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => {
            print_error(format_args!("cannot start threads: {error}"));
            return Exit::Failed;
        }
    };
    let exit = runtime.block_on(async {
        let stop = CancellationToken::new();
        let signals = Tasks::new("signals");
        if let Err(error) = watch_signals(&signals, &stop, !outlives_terminal, dev) {
            print_error(format_args!("cannot install signal handlers: {error}"));
            return Exit::Failed;
        }
        let ready_config = config.clone();
        run(config, start::start, stop, move |ports| ready(&ready_config, ports)).await
    });
    // Do not let aborted connections or threads that are blocked on a failed disk delay the exit.
    runtime.shutdown_timeout(Duration::from_secs(1));
    exit
}

/// Checks the admin key files before anything is written. The key of a new cluster may be missing on a node that has
/// data or that may join an existing cluster, because the operator can delete that key once the cluster exists.
fn check_key_files(config: &Config) -> Result<(), AdminKeyError> {
    let cluster = &config.cluster;
    if let Some(path) = &cluster.recover_admin {
        read_admin_key(path)?;
    }
    let is_new = !config.node.data_dir.join(IDENTITY_FILE).exists();
    let founds = super::access::founds_if_new(config);
    if let Some(path) = &cluster.admin_key_file
        && is_new
        && (founds || path.exists())
    {
        read_admin_key(path)?;
    }
    Ok(())
}

fn usage(error: &dyn std::fmt::Display) -> Exit {
    for line in error.to_string().lines() {
        print_error(line);
    }
    print_error("see `mainstem server --help`, or `mainstem server --print-config`");
    Exit::Usage
}

/// Starts a graceful shutdown on the first stop signal, and exits immediately on the second.
fn watch_signals(
    tasks: &Tasks,
    stop: &CancellationToken,
    with_terminal: bool,
    dev: Option<Dev>,
) -> std::io::Result<()> {
    let mut signals = StopSignals::watch(with_terminal)?;
    let stop = stop.clone();
    tasks.spawn("signals", async move {
        signals.next().await;
        stop.cancel();
        signals.next().await;
        print_error("received a second signal: exiting immediately");
        if let Some(scratch) = dev.and_then(|dev| dev.scratch) {
            temp_dir::remove(&scratch);
        }
        std::process::exit(Exit::Failed as i32);
    });
    Ok(())
}
