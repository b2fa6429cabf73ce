//! `mainstem access report`.

use std::collections::HashSet;

use clap::Args;
use serde_json::json;

use super::show::{self, GrantJson, mode_name};
use crate::client::Client;
use crate::client::proto::{AccessMode, Denial, GetAccessReportResponse};
use crate::connect::DEFAULT_NAMESPACE;
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{show_count, show_quantity, show_time_s};

#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Print only the commands, one per line; those that give rights on the whole cluster are commented out
    #[arg(long, conflicts_with = "format")]
    commands: bool,
    #[command(flatten)]
    format: FormatArg,
}

impl ReportArgs {
    pub(super) async fn run(self, client: &Client, connect: &Connect, globals: &Globals) -> Result<(), Failure> {
        let mut report = client.access_report().await?;
        // A pasted command must reach the same cluster, and must not inherit a namespace from the context.
        let flags = connect.flags_without_namespace(globals);
        let inherits_namespace = connect.inherited_namespace(globals)? != DEFAULT_NAMESPACE;
        for denial in report.denials.iter_mut().filter(|denial| !denial.command.is_empty()) {
            let is_default = denial.grant.as_ref().is_some_and(|g| g.namespace == DEFAULT_NAMESPACE);
            let namespace = if inherits_namespace && is_default {
                " --namespace default"
            } else {
                ""
            };
            denial.command = with_flags(&denial.command, &format!("{namespace}{flags}"));
        }
        warn_if_incomplete(&report);
        if self.format.format == Format::Json {
            return print_json(&report);
        }
        if report.denials.is_empty() {
            output::status(match report.mode() {
                AccessMode::Open => "the cluster is open, so nothing is counted; run `mainstem access watch` first",
                AccessMode::Watched => "no requests were counted that the current grants would deny",
                AccessMode::Closed | AccessMode::Unspecified => "no denials that the current grants would repeat",
            });
            return Ok(());
        }
        let (privileged, ordinary): (Vec<_>, Vec<_>) = report.denials.iter().partition(|denial| is_privileged(denial));
        if !self.commands {
            print_table(&report.denials)?;
            if !ordinary.is_empty() {
                output::line("\nThese commands allow the requests. Run only those for requests that you expect:")?;
            }
        }
        print_commands(&ordinary, "")?;
        if !privileged.is_empty() {
            output::line("\n# These requests need rights on the whole cluster. Allow them only for operators:")?;
        }
        // Printed as comments, so that pasting the whole output cannot create an administrator.
        print_commands(&privileged, "# ")
    }
}

/// Returns whether a request needs the role `admin` or a grant on all streams that no subject prefix limits.
fn is_privileged(denial: &Denial) -> bool {
    denial
        .grant
        .as_ref()
        .is_none_or(|grant| grant.stream == "*" && grant.subjects.iter().any(|subject| subject.starts_with(['*', '>'])))
}

fn print_commands(denials: &[&Denial], prefix: &str) -> Result<(), Failure> {
    let mut printed = HashSet::new();
    let commands = denials.iter().map(|denial| denial.command.as_str());
    let mut commands = commands.filter(|command| !command.is_empty() && printed.insert(*command));
    commands.try_for_each(|command| output::line(format_args!("{prefix}{}", show::escaped(command))))
}

/// Adds flags to each command of a line. Names and subjects contain no spaces, so the separators are unambiguous.
fn with_flags(line: &str, flags: &str) -> String {
    let commands = line.split(" && ").map(|command| match command.split_once(" -- ") {
        Some((options, positional)) => format!("{options}{flags} -- {positional}"),
        None => format!("{command}{flags}"),
    });
    commands.collect::<Vec<_>>().join(" && ")
}

fn warn_if_incomplete(report: &GetAccessReportResponse) {
    if !report.silent_nodes.is_empty() {
        let nodes = report.silent_nodes.join(", ");
        output::warning(format!("the report is incomplete, because {nodes} did not respond"));
    }
    if report.unlisted > 0 {
        output::warning(format!(
            "the report omits {}, because a node's table is full",
            show_quantity(report.unlisted, "denial")
        ));
    }
}

fn print_table(denials: &[Denial]) -> Result<(), Failure> {
    let mut table = output::table(&["user", "action", "stream", "subjects", ">times", "?last"]);
    for denial in denials {
        let grant = denial.grant.as_ref();
        table.add_row([
            show::escaped(&denial.user),
            grant.map_or_else(|| "admin".to_owned(), |grant| show::action_names(grant).join(",")),
            grant.map_or_else(String::new, |g| show::escaped(&format!("{}/{}", g.namespace, g.stream))),
            match grant.map(show::subjects) {
                Some(subjects) if subjects.is_empty() => "all".to_owned(),
                subjects => subjects.unwrap_or_default(),
            },
            show_count(denial.count),
            show_time_s(denial.last_us),
        ]);
    }
    output::line(table)
}

fn print_json(report: &GetAccessReportResponse) -> Result<(), Failure> {
    let denial = |denial: &Denial| {
        json!({
            "user": denial.user,
            "grant": denial.grant.as_ref().map(GrantJson::new),
            "count": denial.count,
            "last_us": denial.last_us,
            "command": denial.command,
            "privileged": is_privileged(denial),
        })
    };
    output::json(&json!({
        "mode": mode_name(report.mode()),
        "mode_since_us": Some(report.mode_since_us).filter(|us| *us > 0),
        "denials": report.denials.iter().map(denial).collect::<Vec<_>>(),
        "unlisted": report.unlisted,
        "silent_nodes": report.silent_nodes,
        "administrators": report.administrators,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_of_a_line_gets_the_flags() {
        assert_eq!(
            with_flags("mainstem user create a && mainstem grant a read -- -s", " --context c"),
            "mainstem user create a --context c && mainstem grant a read --context c -- -s"
        );
    }
}
