//! `mainstem stream subjects`.

use clap::Args;
use serde::Serialize;

use crate::client::Client;
use crate::client::proto::SubjectMessages;
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{self, Subjects, show_count};

#[derive(Debug, Args)]
pub(super) struct SubjectsArgs {
    /// Stream name
    name: String,
    /// List only subjects that match, e.g. `orders.*.eu`; comma-separated or repeated
    #[arg(long, value_name = "FILTER", value_parser = units::subjects)]
    filter: Vec<Subjects>,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Serialize)]
struct SubjectJson {
    subject: String,
    messages: u64,
    shard: u32,
    first: u64,
    last: u64,
}

fn subject_json(subject: &SubjectMessages) -> SubjectJson {
    SubjectJson {
        subject: subject.subject.clone(),
        messages: subject.messages,
        shard: subject.shard,
        first: subject.first,
        last: subject.last,
    }
}

impl SubjectsArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let filters: Vec<String> = self.filter.concat();
        let (mut found, mut after) = (Vec::new(), String::new());
        loop {
            let mut page = client.list_subjects(&self.name, &filters, &after).await?;
            found.append(&mut page.subjects);
            after = page.next;
            if after.is_empty() {
                break;
            }
        }
        if self.format.format == Format::Json {
            return output::json(&found.iter().map(subject_json).collect::<Vec<_>>());
        }
        let mut table = output::table(&["subject", ">messages", ">shard", ">first", ">last"]);
        for subject in found {
            table.add_row([
                subject.subject,
                show_count(subject.messages),
                subject.shard.to_string(),
                subject.first.to_string(),
                subject.last.to_string(),
            ]);
        }
        output::line(table)
    }
}
