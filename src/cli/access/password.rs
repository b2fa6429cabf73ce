//! Reads a NATS client's password, and hashes it before it is sent to the server.

use std::io::{self, IsTerminal as _};
use std::path::Path;

use mainstem_protocol::text;

use crate::client::model::access::KEY_PREFIX;
use crate::client::model::access::password::{BCRYPT_COSTS, PASSWORD_BYTES_MAX, is_bcrypt_hash, password_id};
use crate::client::proto::Credential;
use crate::client::proto::credential::Kind;
use crate::failure::{Exit, Failure};

/// The default of `nats server passwd`.
const BCRYPT_COST: u32 = 11;

fn read(file: &Path) -> Result<String, Failure> {
    let is_stdin = file == Path::new("-");
    let failed = |error: io::Error| {
        // The path is omitted unless the file exists, in case a password was given in its place.
        let name = if file.exists() {
            format!(" {}", file.display())
        } else {
            String::new()
        };
        Failure::usage(format!("cannot read --password-file{name}: {error}"))
    };
    if is_stdin && io::stdin().is_terminal() {
        let terminal = console::Term::stderr();
        terminal.write_str("Password: ").map_err(failed)?;
        return terminal.read_secure_line().map_err(failed);
    }
    let text = if is_stdin {
        text::bounded(io::stdin(), text::FILE_BYTES_MAX).and_then(|bytes| text::decode(&bytes))
    } else {
        text::read(file)
    };
    let text = text.map_err(failed)?;
    let line = text.trim_end_matches(['\r', '\n']);
    if line.ends_with(' ') && !is_bcrypt_hash(unquoted(line).as_bytes()) {
        let why = format!("the password in --password-file {} ends with a space", file.display());
        return Err(Failure::usage(why).hint(
            "remove the space, which `echo` adds in cmd.exe; to keep it, pass a bcrypt hash, or type the password at \
             the prompt of `--password-file -`",
        ));
    }
    Ok(line.to_owned())
}

/// Removes the quotes that a hash has in a NATS configuration.
fn unquoted(text: &str) -> &str {
    text.trim_matches([' ', '"', '\''])
}

fn to_hash(text: &str) -> Result<String, Failure> {
    let unquoted = unquoted(text);
    if is_bcrypt_hash(unquoted.as_bytes()) {
        return Ok(unquoted.to_owned());
    }
    if matches!(unquoted.as_bytes(), [b'$', b'2', b'a'..=b'z', b'$', ..]) {
        let (low, high) = BCRYPT_COSTS.into_inner();
        return Err(Failure::usage(format!(
            "a bcrypt hash must have 60 characters and a cost of {low} to {high}"
        )));
    }
    if text.is_empty() || text.len() > PASSWORD_BYTES_MAX || text.contains(char::is_control) {
        return Err(Failure::usage(format!(
            "a password must be one line of 1 to {PASSWORD_BYTES_MAX} bytes"
        )));
    }
    if text.starts_with(KEY_PREFIX) {
        return Err(Failure::usage(format!(
            "a password cannot start with {KEY_PREFIX}, which marks an API key"
        )));
    }
    bcrypt::hash(text, BCRYPT_COST)
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot hash the password: {error}")))
}

/// Returns the credential for the value of `--password-file`, if the flag was given.
pub(super) fn credential(
    user: &str,
    file: Option<&Path>,
    template: &Credential,
) -> Result<Option<Credential>, Failure> {
    let Some(file) = file else { return Ok(None) };
    let hash = to_hash(&read(file)?)?;
    Ok(Some(Credential {
        id: password_id(user, &hash),
        kind: Some(Kind::KeySha256(hash.into_bytes().into())),
        ..template.clone()
    }))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read_from(contents: impl AsRef<[u8]>) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shop.password");
        std::fs::write(&path, contents).unwrap();
        read(&path).map_err(|failure| failure.message)
    }

    #[test]
    fn password_file_may_be_utf_16() {
        let wide = Vec::from_iter("\u{feff} sé cret\r\n".encode_utf16().flat_map(u16::to_le_bytes));
        assert_eq!(read_from(wide).unwrap(), " sé cret");
    }

    #[test]
    fn trailing_space_is_rejected_except_after_a_hash() {
        let error = read_from("secret \r\n").unwrap_err();
        assert!(error.contains("shop.password ends with a space"), "{error}");
        read_from("$2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW \r\n").unwrap();
    }
}
