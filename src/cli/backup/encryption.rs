//! Encryption key files, and `mainstem backup rotate-key`.

use std::path::{Path, PathBuf};

use clap::Args;
use mainstem_backup::{EncryptionKey, Error, Location, Store, location, rotate_key};
use mainstem_protocol::text;

use super::{print_event, until_signal};
use crate::failure::{Exit, Failure};
use crate::output;
use crate::signals::Signals;

const SAVED_KEY_HINT: &str = "use your saved copy of the location's key; a new key cannot decrypt existing backups";
const NEW_KEY_HINT: &str = "create a key with `head -c 32 /dev/urandom | base64 > NEW_FILE`";

/// The key of `backup run`, which needs it for each scheduled run.
pub(super) enum KeySource {
    /// A regular file, which is read for each run so that a rotation needs no restart.
    File(PathBuf),
    /// The key from a file that can be read only once, such as a pipe.
    Kept(EncryptionKey),
}

impl KeySource {
    pub(super) fn open(path: &Path) -> Result<Self, Failure> {
        if path.is_file() {
            return Ok(Self::File(path.to_owned()));
        }
        Self::read(path).map(Self::Kept)
    }

    pub(super) fn key(&self) -> Result<EncryptionKey, Failure> {
        match self {
            Self::File(path) => Self::read(path),
            Self::Kept(key) => Ok(key.clone()),
        }
    }

    fn read(path: &Path) -> Result<EncryptionKey, Failure> {
        read_key(path).map_err(|failure| failure.hint(format!("{SAVED_KEY_HINT}. For a new location, {NEW_KEY_HINT}")))
    }
}

/// Reads the key of an existing location.
pub(super) fn read_key(path: &Path) -> Result<EncryptionKey, Failure> {
    let failure = |cause: String| {
        let message = format!("cannot use the encryption key file {}: {cause}", path.display());
        Failure::usage(message).hint(SAVED_KEY_HINT)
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
        let new = read_key(&self.new_encryption_key_file).map_err(|failure| failure.hint(NEW_KEY_HINT))?;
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

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn piped_key_serves_every_run() {
        let (reader, mut writer) = std::io::pipe().expect("a pipe");
        writeln!(writer, "{}=", "A".repeat(43)).expect("the pipe is open");
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        let source = KeySource::open(&path).expect("a valid key");
        for _ in 0..2 {
            source.key().expect("the key is kept");
        }
    }

    #[test]
    fn unusable_key_of_an_existing_location_points_to_the_saved_copy() {
        for path in ["/dev/null", "/dev/null/missing"] {
            let hint = read_key(Path::new(path)).expect_err("no key").hint.expect("a hint");
            assert!(hint.contains("saved copy") && !hint.contains("urandom"), "{hint}");
        }
    }
}
