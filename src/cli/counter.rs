//! `mainstem counter`.

use clap::{Args, Subcommand};

use super::connect::{Connect, Globals};
use super::failure::Failure;
use super::output;

/// Increment and read counters in a stream created with --counters
#[derive(Debug, Args)]
pub struct CounterArgs {
    #[command(subcommand)]
    command: CounterCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Args)]
struct CounterRef {
    /// Stream name
    stream: String,
    /// Subject of the counter, e.g. `hits.home`
    subject: String,
}

#[derive(Debug, Subcommand)]
enum CounterCommand {
    /// Add to a counter and print the new total
    #[command(visible_alias = "incr")]
    Add {
        #[command(flatten)]
        which: CounterRef,
        /// Amount to add; may be negative
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
    },
    /// Print a counter's total
    Get {
        #[command(flatten)]
        which: CounterRef,
    },
}

impl CounterArgs {
    pub(super) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        let total = match self.command {
            CounterCommand::Add { which, by } => client.increment(&which.stream, &which.subject, by).await?,
            CounterCommand::Get { which } => client.counter(&which.stream, &which.subject).await?,
        };
        output::line(total)
    }
}
