//! The flags of `mainstem server` and `mainstem dev`, generated from the table of settings.

use std::path::PathBuf;

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, Error, FromArgMatches};

use super::table::{SETTINGS, Setting};
use super::value::Kind;

/// The flags of `mainstem server`. [`super::Effective::load`] merges them with the environment and the file.
#[derive(Debug, Clone, Default)]
pub struct ServerArgs {
    /// The configuration file given with `--config`.
    pub config: Option<PathBuf>,
    /// Whether `--print-config` was passed.
    pub print_config: bool,
    /// The settings that were given as flags, with their unparsed values.
    pub settings: Vec<(&'static Setting, String)>,
}

impl Args for ServerArgs {
    fn augment_args(cmd: Command) -> Command {
        let cmd = cmd
            .arg(
                Arg::new("config")
                    .long("config")
                    .short('c')
                    .value_name("FILE")
                    .value_parser(clap::value_parser!(PathBuf))
                    .help("TOML configuration file [env: MAINSTEM_CONFIG]"),
            )
            .arg(
                Arg::new("print-config")
                    .long("print-config")
                    .action(ArgAction::SetTrue)
                    .help("Print the effective configuration and the origin of each value, then exit"),
            );
        SETTINGS.iter().fold(cmd, |cmd, setting| cmd.arg(flag(setting)))
    }

    fn augment_args_for_update(cmd: Command) -> Command {
        Self::augment_args(cmd)
    }
}

fn flag(setting: &'static Setting) -> Arg {
    let describe = |text: &str| {
        let (env, default) = (setting.env, setting.default_text());
        format!("{} [env: {env}] [default: {default}]", text.trim_end_matches('.'))
    };
    let mut arg = Arg::new(setting.flag)
        .long(setting.flag)
        .alias(setting.alias())
        .value_name(setting.kind.placeholder())
        .value_parser(ValueParser::string())
        .help_heading(setting.section)
        .help(describe(setting.summary()));
    if setting.help != setting.summary() {
        arg = arg.long_help(describe(setting.help));
    }
    if setting.kind == Kind::Switch {
        // Accept `--insecure`, `--insecure true` and `--insecure=true`.
        return arg.num_args(0..=1).default_missing_value("true");
    }
    arg
}

impl FromArgMatches for ServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let given = |setting: &'static Setting| {
            matches
                .get_one::<String>(setting.flag)
                .map(|text| (setting, text.clone()))
        };
        Ok(Self {
            config: matches.get_one::<PathBuf>("config").cloned(),
            print_config: matches.get_flag("print-config"),
            settings: SETTINGS.iter().filter_map(given).collect(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The flags of `mainstem dev`: all flags of `mainstem server`, with different defaults.
#[derive(Debug, Clone, Default, Args)]
pub struct DevArgs {
    /// Start a cluster of N nodes, one process each. With --data-dir DIR, their data is kept in DIR/n1, DIR/n2 and so
    /// on; otherwise it is removed on exit
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    pub nodes: u8,

    /// Start one cluster of --nodes nodes for each name, and link the clusters, e.g. `--regions eu,us`
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub regions: Vec<String>,

    /// Also serve NATS clients on port 4222 and NATS monitoring on port 8222; each further node uses the next ports
    #[arg(long)]
    pub nats: bool,
    /// Also serve Kafka clients on port 9092, and create topics on first use; each further node uses the next port
    #[arg(long)]
    pub kafka: bool,

    /// Keep the data in a temporary directory that is removed on exit
    #[arg(long, conflicts_with = "data-dir")]
    pub ephemeral: bool,

    #[command(flatten)]
    pub server: ServerArgs,
}
