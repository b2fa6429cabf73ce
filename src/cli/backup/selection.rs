//! Selects runs in a backup location.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use mainstem_backup::{Error, Location, RunId, Store, backup_name, location};

use super::encryption::read_key;
use crate::failure::{Exit, Failure};
use crate::output::shell_word;

// The flags that select runs in a location.
#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    pub(super) from: Location,
    /// Select only the backup with this name
    #[arg(long, value_name = "NAME", value_parser = backup_name)]
    pub(super) name: Option<String>,
    /// Select only this run; `mainstem backup ls` lists the IDs
    #[arg(long, value_name = "ID")]
    pub(super) run: Option<String>,
    /// File with the key of an encrypted location
    #[arg(long, value_name = "FILE")]
    pub(super) encryption_key_file: Option<PathBuf>,
}

impl Selection {
    pub(super) fn matches(&self, id: &RunId) -> bool {
        self.name.as_ref().is_none_or(|name| *name == id.name) && self.run.as_ref().is_none_or(|run| *run == id.run)
    }

    /// Opens the location and lists the selected runs. Fails if there are none.
    pub(super) async fn open(&self) -> Result<(Store, Vec<RunId>), Failure> {
        let key = self.encryption_key_file.as_deref().map(read_key).transpose()?;
        let store = Store::open(&self.from, key.as_ref(), super::print_event).await?;
        let mut runs = RunId::list(&store).await?;
        if runs.is_empty() {
            return Err(Error::NoRuns(self.from.clone()).into());
        }
        runs.retain(|id| self.matches(id));
        if runs.is_empty() {
            let message = format!("no run in {} matches --name and --run", self.from);
            return Err(Failure::new(Exit::NotFound, message).hint(self.listing_hint()));
        }
        Ok((store, runs))
    }

    /// Like [`open`](Self::open), but the runs must belong to one backup.
    pub(super) async fn open_one_backup(&self) -> Result<(Store, Vec<RunId>), Failure> {
        let (store, runs) = self.open().await?;
        let names: BTreeSet<&str> = runs.iter().map(|id| id.name.as_str()).collect();
        if names.len() > 1 {
            let names = Vec::from_iter(names).join(", ");
            let message = format!("{} holds several backups: {names}", self.from);
            return Err(Failure::usage(message).hint("select one with --name"));
        }
        Ok((store, runs))
    }

    pub(super) fn listing_hint(&self) -> String {
        let from = shell_word(&self.from.to_string());
        let key = match &self.encryption_key_file {
            Some(path) => format!(" --encryption-key-file {}", shell_word(&path.to_string_lossy())),
            None => String::new(),
        };
        format!("`mainstem backup ls --from {from}{key}` lists the runs, and with --streams also their streams")
    }
}
