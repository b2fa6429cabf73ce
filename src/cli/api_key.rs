//! Reads and writes API keys, and keeps them out of error messages.

use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use mainstem_protocol::text;

use super::failure::{Exit, Failure};
use crate::client::ApiKey;
use crate::client::model::access::{KEY_ID_LENGTH, KEY_PREFIX, is_key_id};

/// Parses a key. `source` says where the text came from, for the error message.
pub(super) fn parse(text: &str, source: impl std::fmt::Display) -> Result<ApiKey, Failure> {
    ApiKey::parse(text).map_err(|error| {
        let hint = if text.contains("-----BEGIN") {
            "this is a PEM file: pass a client certificate with --tls-cert and --tls-key"
        } else {
            "it must contain only the key that `mainstem user create` or `mainstem key create` printed"
        };
        Failure::usage(format!("{source}: {error}")).hint(hint)
    })
}

/// Reads a key from a file.
pub(super) fn read(path: &Path) -> Result<ApiKey, Failure> {
    let text =
        text::read(path).map_err(|e| Failure::usage(format!("cannot read the key file {}: {e}", path.display())))?;
    parse(&text, format_args!("invalid key file {}", path.display()))
}

/// Creates a file that only its owner can access, and fsyncs it. Fails if the file exists.
pub(super) fn create_private(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let written = file.write_all(contents.as_ref()).and_then(|()| file.sync_all());
    if written.is_err() {
        // The write error is the one to report.
        let _ = std::fs::remove_file(path);
    }
    written
}

/// Saves a key to a new file.
pub(super) fn save(key: &ApiKey, path: &Path) -> Result<(), Failure> {
    let shown = path.display();
    create_private(path, format!("{}\n", key.expose())).map_err(|error| {
        let mut failure = if error.kind() == io::ErrorKind::AlreadyExists {
            Failure::new(
                Exit::Failed,
                format!("{shown} already exists, and may hold a key that is in use"),
            )
            .hint("choose another file name, or remove the file first")
        } else {
            Failure::new(Exit::Failed, format!("cannot write {shown}: {error}"))
        };
        failure.outcome = "nothing was changed".into();
        failure
    })?;
    // Make the file's name durable too. Some file systems cannot fsync a directory, so this is best effort.
    if let Some(directory) = std::path::absolute(path).ok().as_deref().and_then(Path::parent) {
        let _ = File::open(directory).and_then(|directory| directory.sync_all());
    }
    Ok(())
}

/// Replaces the secret part of every API key in `text`, including truncated and mistyped keys.
pub(super) fn redact(text: &str) -> String {
    /// A shorter run of characters is more likely part of a name, such as `mst_orders_2026`.
    const SECRET_LENGTH_MIN: usize = 20;
    let is_secret = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let (mut redacted, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once(KEY_PREFIX) {
        redacted += before;
        redacted += KEY_PREFIX;
        rest = after;
        if let Some((id, tail)) = after.split_at_checked(KEY_ID_LENGTH)
            && let Some(secret) = tail.strip_prefix('_').filter(|_| is_key_id(id))
        {
            let remainder = secret.trim_start_matches(is_secret);
            if secret.len() - remainder.len() >= SECRET_LENGTH_MIN {
                redacted += &format!("{id}_<redacted>");
                rest = remainder;
            }
        }
    }
    redacted + rest
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn key_files_are_read_as_editors_save_them() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key) = (dir.path().join("key"), ApiKey::generate());
        for ending in ["", "\n", " \r\n\r\n"] {
            let text = format!("\u{feff}{}{ending}", key.expose());
            for bytes in [
                text.as_bytes()[3..].to_vec(),
                text.clone().into_bytes(),
                text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            ] {
                std::fs::write(&path, bytes).unwrap();
                assert_eq!(read(&path).unwrap(), key);
            }
        }
    }

    #[test]
    fn secrets_are_redacted_and_names_are_kept() {
        let key = ApiKey::generate();
        let (whole, id) = (key.expose(), key.id());
        assert_eq!(
            redact(&format!("'{whole}' or {} é", &whole[..40])),
            format!("'mst_{id}_<redacted>' or mst_{id}_<redacted> é")
        );
        for name in ["mst_", "mst_orders_2026", "mst_ééééé", "no key"] {
            assert_eq!(redact(name), name);
        }
    }
}
