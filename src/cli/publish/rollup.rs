//! The `--rollup` flag, for messages that replace earlier ones.

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser as _};

use crate::client::Rollup;

#[derive(Debug, Args)]
pub(super) struct RollupArg {
    /// Make each message replace earlier messages; requires a stream with --allow-rollup
    #[arg(long, value_name = "SCOPE", value_parser = which())]
    pub(super) rollup: Option<Rollup>,
}

fn which() -> impl clap::builder::TypedValueParser<Value = Rollup> {
    let values = [
        PossibleValue::new(Rollup::Subject.text()).help("Replace all earlier messages with the same subject"),
        PossibleValue::new(Rollup::All.text())
            .help("Replace all earlier messages of the stream, which must have one shard"),
    ];
    PossibleValuesParser::new(values).try_map(|text| Rollup::parse(&text).ok_or("unknown rollup scope"))
}
