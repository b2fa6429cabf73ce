//! `mainstem cluster settings` and `mainstem cluster set`.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::client::Client;
use crate::client::model::micros;
use crate::client::proto::SettingValues;
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::units::{self, show_duration_us};

const REPLACE_AFTER: &str = "replace-after";
const MOVES_PER_NODE: &str = "moves-per-node";
const META_VOTERS: &str = "meta-voters";
const DEFAULT_REPLICAS: &str = "default-replicas";

/// Show the cluster-wide settings and their defaults
#[derive(Debug, Args)]
pub(super) struct SettingsArgs {
    #[command(flatten)]
    format: FormatArg,
}

/// Change cluster-wide settings
#[derive(Debug, Args)]
pub(super) struct SetArgs {
    /// Settings to change atomically, e.g. `replace-after=10m`; `mainstem cluster settings` lists them
    #[arg(value_name = "KEY=VALUE", required = true, value_parser = change)]
    changes: Vec<Change>,
    #[command(flatten)]
    format: FormatArg,
}

/// A setting with its new value. The server checks the range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    ReplaceAfter(Duration),
    MovesPerNode(u32),
    MetaVoters(u32),
    DefaultReplicas(u32),
}

fn change(text: &str) -> Result<Change, String> {
    let Some((key, value)) = text.split_once('=') else {
        return Err(format!("expected KEY=VALUE such as {REPLACE_AFTER}=10m, got `{text}`"));
    };
    let number = || {
        let number = value.parse::<u32>();
        number.map_err(|_| format!("expected a whole number as in {key}=3, got `{value}`"))
    };
    match key {
        REPLACE_AFTER if value == "never" => Err(
            "replacement cannot be disabled, and the maximum is 30days; to keep a node's replicas during \
             maintenance, run `mainstem node drain NODE --leaders-only`"
                .to_owned(),
        ),
        REPLACE_AFTER => units::duration(value).map(Change::ReplaceAfter),
        MOVES_PER_NODE => number().map(Change::MovesPerNode),
        META_VOTERS => number().map(Change::MetaVoters),
        DEFAULT_REPLICAS => number().map(Change::DefaultReplicas),
        _ => Err(format!(
            "unknown setting `{key}`; the settings are {DEFAULT_REPLICAS}, {REPLACE_AFTER}, {MOVES_PER_NODE} and \
             {META_VOTERS}"
        )),
    }
}

fn request(changes: &[Change]) -> Result<SettingValues, Failure> {
    let mut request = SettingValues::default();
    for change in changes {
        let (key, is_twice) = match *change {
            Change::ReplaceAfter(time) => {
                let us = micros(time);
                (REPLACE_AFTER, request.replace_after_us.replace(us).is_some())
            }
            Change::MovesPerNode(n) => (MOVES_PER_NODE, request.moves_per_node_max.replace(n).is_some()),
            Change::MetaVoters(n) => (META_VOTERS, request.meta_voters_max.replace(n).is_some()),
            Change::DefaultReplicas(n) => (DEFAULT_REPLICAS, request.default_replicas.replace(n).is_some()),
        };
        if is_twice {
            return Err(Failure::usage(format!("{key} is given twice")));
        }
    }
    Ok(request)
}

fn settings_json(values: &SettingValues) -> serde_json::Value {
    json!({
        "meta_voters_max": values.meta_voters_max,
        "replace_after_us": values.replace_after_us,
        "moves_per_node_max": values.moves_per_node_max,
        "default_replicas": values.default_replicas,
    })
}

/// Returns the key, value and description of each setting.
fn rows(s: &SettingValues) -> [(&'static str, String, &'static str); 4] {
    [
        (
            DEFAULT_REPLICAS,
            s.default_replicas().to_string(),
            "replicas of a new stream or bucket that specifies none, at most one per node; 1 to 7",
        ),
        (
            REPLACE_AFTER,
            show_duration_us(s.replace_after_us()),
            "time a node may be offline before its replicas are rebuilt elsewhere; 1s to 30days",
        ),
        (
            MOVES_PER_NODE,
            s.moves_per_node_max().to_string(),
            "maximum concurrent replica moves to or from one node; 1 to 64",
        ),
        (
            META_VOTERS,
            s.meta_voters_max().to_string(),
            "maximum voters of the catalog; 1, 3 or 5, which tolerate 0, 1 or 2 failures",
        ),
    ]
}

impl SettingsArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let response = client.settings().await?;
        let [now, defaults] = [response.settings, response.defaults].map(Option::unwrap_or_default);
        if self.format.format == Format::Json {
            return output::json(&json!({ "settings": settings_json(&now), "defaults": settings_json(&defaults) }));
        }
        let mut table = output::table(&["setting", "value", "default", "description"]);
        for ((key, value, what), (_, default, _)) in rows(&now).into_iter().zip(rows(&defaults)) {
            table.add_row([key.to_owned(), value, default, what.to_owned()]);
        }
        output::line(table)
    }
}

impl SetArgs {
    pub(super) async fn run(self, client: &Client) -> Result<(), Failure> {
        let now = client.set_settings(request(&self.changes)?).await?;
        match self.format.format {
            Format::Json => output::json(&settings_json(&now)),
            Format::Table => {
                for (key, value, _) in rows(&now) {
                    output::status(format!("{key} is {value}"));
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_parsed_or_rejected_with_a_hint() {
        assert_eq!(
            change("replace-after=1h"),
            Ok(Change::ReplaceAfter(Duration::from_hours(1)))
        );
        assert_eq!(change("moves-per-node=4"), Ok(Change::MovesPerNode(4)));
        assert_eq!(change("meta-voters=3"), Ok(Change::MetaVoters(3)));
        for (bad, word) in [
            ("replace-after", "KEY=VALUE"),
            ("replace-after=soon", "10m"),
            ("replace-after=never", "--leaders-only"),
            ("moves-per-node=-1", "moves-per-node=3"),
            ("meta-voters=three", "meta-voters=3"),
            (
                "voters=3",
                "are default-replicas, replace-after, moves-per-node and meta-voters",
            ),
        ] {
            let error = change(bad).err().unwrap_or_default();
            assert!(error.contains(word), "{bad}: {error}");
        }
    }

    #[test]
    fn repeated_setting_is_rejected() {
        let both = [Change::MetaVoters(3), Change::MovesPerNode(4)];
        let sent = request(&both).map(|r| (r.meta_voters_max, r.moves_per_node_max, r.replace_after_us));
        assert!(matches!(sent, Ok((Some(3), Some(4), None))));
        let twice = request(&[Change::MetaVoters(3), Change::MetaVoters(3)]);
        assert!(twice.is_err_and(|e| e.message.contains("meta-voters is given twice")));
    }
}
