//! Encryption key files, and `mainstem backup rotate-key`.

use std::path::{Path, PathBuf};

use clap::Args;
use mainstem_backup::{EncryptionKey, Error, Location, Store, location, rotate_key};
use mainstem_protocol::text;

use super::{print_event, until_signal};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::Signals;

pub(super) fn read_key(path: &Path) -> Result<EncryptionKey, Failure> {
    let failure = |cause: String| {
        let message = format!("cannot use the encryption key file {}: {cause}", path.display());
        Failure::usage(message).hint(
            "the file must hold 32 random bytes in base64. For a new key, run `head -c 32 /dev/urandom | base64 > \
             NEW_FILE`",
        )
    };
    let content = text::read(path).map_err(|error| failure(error.to_string()))?;
    EncryptionKey::parse(&content).map_err(|error| failure(error.to_string()))
}

#[derive(Debug, Args)]
pub(super) struct RotateKeyArgs {
    /// Directory or s3://BUCKET/PREFIX that holds the backup
    #[arg(long, value_name = "LOCATION", value_parser = location)]
    from: Location,
    /// File with the current key
    #[arg(long, value_name = "FILE")]
    encryption_key_file: PathBuf,
    /// File with the new key: 32 random bytes in base64
    #[arg(long, value_name = "FILE")]
    new_encryption_key_file: PathBuf,
}

impl RotateKeyArgs {
    pub(super) async fn run(self) -> Result<(), Failure> {
        let old = read_key(&self.encryption_key_file)?;
        let new = read_key(&self.new_encryption_key_file)?;
        let (from, new_file) = (&self.from, self.new_encryption_key_file.display());
        let store = match Store::open(from, Some(&old), print_event).await {
            Err(Error::WrongKey(_)) => {
                Store::open(from, Some(&new), print_event).await?;
                output::status(format_args!("{from} already uses the key in {new_file}"));
                return Ok(());
            }
            store => store?,
        };
        let mut signals = Signals::watch()?;
        let rotated = until_signal(&mut signals, async |stop| rotate_key(&store, &new, stop).await).await;
        rotated.map_err(|mut failure| {
            if failure.exit != Exit::Usage {
                failure.outcome = "the rotation may be incomplete; keep both keys, and repeat the command".into();
            }
            failure
        })?;
        output::status(format_args!(
            "{from} now uses the key in {new_file}; pass that key to every backup command"
        ));
        Ok(())
    }
}
