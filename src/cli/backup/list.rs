//! `mainstem backup ls`.

use std::path::PathBuf;

use clap::Args;
use mainstem_backup::{Error, Location, RunSummary, backup_name, location, qualified};
use serde::Serialize;

use super::selection::Selection;
use crate::client::Client;
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{show_count, show_duration_us, show_size, show_time_s};

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Directory or s3://BUCKET/PREFIX whose runs to list; needs no server
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    from: Option<Location>,
    /// List only the runs of the backup with this name
    #[arg(long, value_name = "NAME", value_parser = backup_name, requires = "from")]
    name: Option<String>,
    /// List only this run
    #[arg(long, value_name = "ID", requires = "from")]
    run: Option<String>,
    /// File with the key of an encrypted location
    #[arg(long, value_name = "FILE", requires = "from")]
    encryption_key_file: Option<PathBuf>,
    /// Show the streams of each run
    #[arg(long, requires = "from")]
    streams: bool,
    #[command(flatten)]
    format: FormatArg,
}

pub(super) fn stream_table(run: &RunSummary) -> String {
    let mut table = output::table(&["stream", ">shards", ">messages", ">consumers", ">size", ">new"]);
    for stream in &run.streams {
        table.add_row([
            qualified(&stream.namespace, &stream.stream),
            stream.shards.to_string(),
            show_count(stream.messages),
            stream.consumers.to_string(),
            show_size(stream.bytes),
            show_size(stream.new_bytes),
        ]);
    }
    table.to_string()
}

#[derive(Debug, Serialize)]
struct RecordJson {
    name: String,
    location: String,
    run: String,
    finished_us: u64,
    interval_us: u64,
    streams: u32,
    bytes: u64,
    overdue: bool,
}

impl ListArgs {
    pub(super) async fn run(self, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        let Some(from) = self.from else {
            return list_records(&connect.client(globals)?, self.format.format).await;
        };
        let selection = Selection {
            from,
            name: self.name,
            run: self.run,
            encryption_key_file: self.encryption_key_file,
        };
        let (store, ids) = selection.open().await?;
        let (mut runs, mut first_damage) = (Vec::new(), None);
        for id in &ids {
            match RunSummary::read(&store, id).await {
                Ok(run) => runs.push(run),
                Err(Error::Damaged(damage)) if first_damage.is_none() => first_damage = Some(damage),
                Err(Error::Damaged(damage)) => output::warning(damage),
                Err(error) => return Err(error.into()),
            }
        }
        if self.format.format == Format::Json {
            output::json(&runs)?;
        } else if self.streams {
            for run in &runs {
                output::line(format_args!("{}:\n{}\n", run.id, stream_table(run)))?;
            }
        } else {
            let mut table = output::table(&["name", "run", "?cluster", ">streams", "?users", ">size", ">new"]);
            for run in runs {
                table.add_row([
                    run.id.name,
                    run.id.run,
                    run.cluster,
                    run.streams.len().to_string(),
                    if run.users { "yes" } else { "no" }.to_owned(),
                    show_size(run.bytes),
                    show_size(run.new_bytes),
                ]);
            }
            output::line(table)?;
        }
        first_damage.map_or(Ok(()), |damage| Err(Error::Damaged(damage).into()))
    }
}

async fn list_records(client: &Client, format: Format) -> Result<(), Failure> {
    let response = client.backups().await?;
    let records = response.backups.into_iter().map(|record| RecordJson {
        overdue: response.overdue.contains(&record.name),
        name: record.name,
        location: record.target,
        run: record.run,
        finished_us: record.finished_us,
        interval_us: record.interval_us,
        streams: record.streams,
        bytes: record.bytes,
    });
    let records: Vec<_> = records.collect();
    if format == Format::Json {
        return output::json(&records);
    }
    if records.is_empty() {
        output::status("no backups are recorded; `mainstem backup run NAME --to LOCATION` makes one");
        return Ok(());
    }
    let mut table = output::table(&["name", "last run", "every", "state", ">streams", ">size", "?location"]);
    for record in records {
        let (every, state) = match record.interval_us {
            0 => ("-".to_owned(), "not monitored"),
            us => (show_duration_us(us), if record.overdue { "overdue" } else { "ok" }),
        };
        table.add_row([
            record.name,
            show_time_s(record.finished_us),
            every,
            state.to_owned(),
            record.streams.to_string(),
            show_size(record.bytes),
            output::printable(record.location.as_bytes(), usize::MAX),
        ]);
    }
    output::line(table)
}
