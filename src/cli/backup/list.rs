//! `mainstem backup ls`.

use clap::Args;
use serde::Serialize;

use super::manifest::{Manifest, RunId, Selection, StreamBackup, backup_name};
use super::qualified;
use super::store::{Location, location};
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
    /// Show the streams of each run
    #[arg(long, requires = "from")]
    streams: bool,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
pub(super) struct StreamSummary {
    namespace: String,
    stream: String,
    stream_id: String,
    shards: usize,
    messages: u64,
    consumers: u32,
    bytes: u64,
    new_bytes: u64,
}

impl StreamSummary {
    fn new(stream: &StreamBackup) -> Self {
        let shards = || stream.shards.iter();
        StreamSummary {
            namespace: stream.namespace.clone(),
            stream: stream.name.clone(),
            stream_id: stream.stream_id.clone(),
            shards: stream.shards.len(),
            messages: shards().map(|s| s.messages.unwrap_or(s.messages_at_start)).sum(),
            consumers: shards().map(|s| s.consumers).max().unwrap_or(0),
            bytes: stream.objects().map(|object| object.bytes).sum(),
            new_bytes: shards().map(|s| s.new_bytes).sum(),
        }
    }
}

/// Describes a run. Sizes are those of the compressed objects.
#[derive(Debug, Serialize)]
pub(super) struct RunSummary {
    #[serde(flatten)]
    id: RunId,
    cluster: String,
    started_us: u64,
    finished_us: u64,
    pub(super) users: bool,
    pub(super) bytes: u64,
    pub(super) new_bytes: u64,
    pub(super) streams: Vec<StreamSummary>,
}

impl RunSummary {
    pub(super) fn new(id: &RunId, manifest: &Manifest) -> Self {
        let streams: Vec<_> = manifest.streams.iter().map(StreamSummary::new).collect();
        let access_bytes = manifest.access.as_ref().map_or(0, |object| object.bytes);
        RunSummary {
            id: id.clone(),
            cluster: manifest.cluster.clone(),
            started_us: manifest.started_us,
            finished_us: manifest.finished_us,
            users: manifest.access.is_some(),
            bytes: manifest.bytes(),
            new_bytes: streams.iter().map(|stream| stream.new_bytes).sum::<u64>() + access_bytes,
            streams,
        }
    }

    pub(super) fn stream_table(&self) -> String {
        let mut table = output::table(&["stream", ">shards", ">messages", ">consumers", ">size", ">new"]);
        for stream in &self.streams {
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
        let (name, run) = (self.name, self.run);
        let (store, ids) = Selection { from, name, run }.open().await?;
        let (mut runs, mut first_damage) = (Vec::new(), None);
        for id in &ids {
            match id.inspect(&store).await? {
                Ok(manifest) => runs.push(RunSummary::new(id, &manifest)),
                Err(damage) if first_damage.is_none() => first_damage = Some(damage),
                Err(damage) => output::warning(damage),
            }
        }
        if self.format.format == Format::Json {
            output::json(&runs)?;
        } else if self.streams {
            for run in &runs {
                output::line(format_args!("{}:\n{}\n", run.id, run.stream_table()))?;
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
        first_damage.map_or(Ok(()), |damage| Err(damage.into()))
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
