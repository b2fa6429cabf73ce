//! The command line. Depends only on the client; the `mainstem` crate adds the commands that run a server.

mod access;
mod annotations;
mod api_key;
mod apply;
mod arguments;
mod authority;
mod backup;
mod bench;
mod certs;
mod clients;
mod cluster;
mod completions;
mod confirm;
mod connect;
mod consume;
mod consumer;
mod context;
mod copy_progress;
mod counter;
mod deploy;
mod entry;
mod failure;
mod flag_names;
mod gateway;
mod help;
mod hints;
mod import;
mod info;
mod input;
mod kv;
mod lock;
mod login;
mod man;
mod markdown;
mod mirror;
mod node;
mod output;
mod payloads;
mod publish;
mod quarantine;
mod region;
mod scheduled;
mod shard;
mod signals;
mod stream;
mod subscribe;
mod suggest;
mod table;
mod units;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use mainstem_client as client;

pub use arguments::{report_parse_error, with_shorthands};
pub use connect::Globals;
pub use entry::main;
pub use failure::{Exit, Failure};
pub use quarantine::message_line;

/// All commands except those that run a server.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create, inspect, edit and remove streams
    #[command(visible_alias = "str")]
    Stream(stream::StreamArgs),
    /// Publish messages from an argument, a file or standard input
    #[command(visible_alias = "publish")]
    Pub(Box<publish::PubArgs>),
    /// Read or follow a stream without storing a position
    #[command(visible_alias = "subscribe")]
    Sub(subscribe::SubArgs),
    /// Create, inspect, edit and remove consumers
    #[command(visible_alias = "con")]
    Consumer(consumer::ConsumerArgs),
    Kv(kv::KvArgs),
    Counter(counter::CounterArgs),
    Lock(lock::LockArgs),
    Consume(consume::ConsumeArgs),
    /// Inspect the cluster and change its settings
    Cluster(cluster::ClusterArgs),
    /// List shards, transfer leadership and move replicas
    Shard(shard::ShardArgs),
    /// List, drain and remove nodes
    Node(node::NodeArgs),
    /// List and disconnect clients
    Client(clients::ClientArgs),
    /// List, export and delete shards that a node stores but the catalog does not list
    Quarantine(quarantine::QuarantineArgs),
    /// Manage links to other clusters
    Gateway(gateway::GatewayArgs),
    /// Mirror streams from other clusters, and fail over between regions
    Mirror(mirror::MirrorArgs),
    Region(region::RegionArgs),
    /// Back up streams to a directory or to S3, and restore them
    Backup(backup::BackupArgs),
    /// Copy streams from NATS JetStream, or topics from Kafka
    Import(import::ImportArgs),
    /// Create, inspect, edit and remove users
    User(access::UserArgs),
    /// Create, inspect and remove roles, which are named sets of grants
    Role(access::RoleArgs),
    /// Register the providers whose tokens select users
    Issuer(access::IssuerArgs),
    Login(login::LoginArgs),
    Logout(login::LogoutArgs),
    /// Allow a user or role to perform actions on streams
    Grant(access::GrantArgs),
    /// Remove a grant and end the sessions that need it; exits with 10 if a node does not confirm the change
    Revoke(access::GrantArgs),
    /// Create, list and revoke API keys
    Key(access::KeyArgs),
    /// Turn access control on or off, and show denied requests and the audit log
    ///
    /// A cluster is open, watched or closed. Only a closed cluster enforces grants. To close a cluster, run `mainstem
    /// user create NAME --role admin --key-out admin.key`, then `export MAINSTEM_KEY_FILE=$PWD/admin.key`, and then
    /// `mainstem access close`. If applications already use the cluster, run `mainstem access watch` first, and check
    /// `mainstem access report` for the grants that they need.
    Access(access::AccessArgs),
    /// Limit the streams and bytes of a namespace
    Quota(access::QuotaArgs),
    Deploy(deploy::DeployArgs),
    Apply(apply::ApplyArgs),
    Export(apply::ExportArgs),
    /// Generate TLS certificates for testing links
    Certs(certs::CertsArgs),
    /// Measure publish and read performance
    Bench(bench::BenchArgs),
    /// Save connection settings under a name
    #[command(visible_alias = "ctx")]
    Context(context::ContextArgs),
    /// Show a server's version, features, limits and alarms
    Info(info::InfoArgs),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Print the names of streams, consumers or buckets for a completion script
    #[command(hide = true)]
    CompleteName {
        /// The words before the cursor
        words: Vec<String>,
    },
    /// Print the manual's command index as Markdown
    #[command(hide = true)]
    HelpMarkdown,
    /// Write the man pages to a directory
    #[command(hide = true)]
    HelpMan {
        /// Output directory; created if it does not exist
        directory: PathBuf,
    },
}

/// Returns whether a context or the environment selects a server other than the default one of `mainstem dev`.
pub fn default_server_is_overridden() -> bool {
    connect::default_server_is_overridden()
}

/// Runs a command to completion. `globals` are the flags before the command, `tree` is the definition of the whole
/// command line, and `matches` is the result of parsing with it.
pub fn run(command: Command, globals: &Globals, tree: clap::Command, matches: &clap::ArgMatches) -> ExitCode {
    let checked = entry::require_available(&tree, matches.subcommand_name().unwrap_or_default())
        .and_then(|()| arguments::reject_empty(&tree, matches))
        .and_then(|()| arguments::reject_keys(&tree, matches));
    let result = checked.and_then(|()| execute(command, globals, tree));
    let is_reported = |failure: &Failure| failure.has_reason("NO_QUORUM");
    if let Some(problem) = connect::Connect::catalog_problem().filter(|_| !result.as_ref().is_err_and(is_reported)) {
        output::warning(format_args!(
            "{problem}. The result may be outdated; {}",
            failure::NO_QUORUM_ADVICE
        ));
    }
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn execute(command: Command, globals: &Globals, mut tree: clap::Command) -> Result<(), Failure> {
    match command {
        Command::Completions { shell } => completions::print_script(shell, tree),
        Command::CompleteName { words } => block_on(completions::print_names(tree, words)),
        Command::HelpMarkdown => output::data(markdown::reference(&mut tree).as_bytes()),
        Command::HelpMan { directory } => man::write_pages(tree, &directory),
        Command::Context(args) => args.run(globals),
        Command::Logout(args) => args.run(globals),
        Command::Deploy(args) => args.run(),
        Command::Certs(args) => args.run(),
        Command::Stream(args) => block_on(args.run(globals)),
        Command::Apply(args) => block_on(args.run(globals)),
        Command::Export(args) => block_on(args.run(globals)),
        Command::Import(args) => block_on(args.run(globals)),
        Command::Pub(args) => block_on(args.run(globals)),
        Command::Sub(args) => block_on(args.run(globals)),
        Command::Consumer(args) => block_on(args.run(globals)),
        Command::Kv(args) => block_on(args.run(globals)),
        Command::Counter(args) => block_on(args.run(globals)),
        Command::Lock(args) => block_on(args.run(globals)),
        Command::Consume(args) => block_on(args.run(globals)),
        Command::Bench(args) => block_on(args.run(globals)),
        Command::Cluster(args) => block_on(args.run(globals)),
        Command::Shard(args) => block_on(args.run(globals)),
        Command::Client(args) => block_on(args.run(globals)),
        Command::Node(args) => block_on(args.run(globals)),
        Command::Quarantine(args) => block_on(args.run(globals)),
        Command::Gateway(args) => block_on(args.run(globals)),
        Command::Mirror(args) => block_on(args.run(globals)),
        Command::Region(args) => block_on(args.run(globals)),
        Command::Backup(args) => block_on(args.run(globals)),
        Command::User(args) => block_on(args.run(globals)),
        Command::Role(args) => block_on(args.run(globals)),
        Command::Issuer(args) => block_on(args.run(globals)),
        Command::Login(args) => block_on(args.run(globals)),
        Command::Grant(args) => block_on(args.grant(globals)),
        Command::Revoke(args) => block_on(args.revoke(globals)),
        Command::Key(args) => block_on(args.run(globals)),
        Command::Access(args) => block_on(args.run(globals)),
        Command::Quota(args) => block_on(args.run(globals)),
        Command::Info(args) => block_on(args.run(globals)),
    }
}

fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::new(Exit::Failed, format!("cannot start: {e}")))?;
    let result = runtime.block_on(Box::pin(command));
    // Do not wait for the runtime's threads, because one may be blocked on input that never arrives.
    runtime.shutdown_background();
    result
}
