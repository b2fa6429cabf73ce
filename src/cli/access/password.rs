//! Reads a NATS client's password, and hashes it before it is sent to the server.

use std::io::{self, IsTerminal as _, Read as _};
use std::path::Path;

use crate::client::model::access::KEY_PREFIX;
use crate::client::model::access::password::{BCRYPT_COSTS, PASSWORD_BYTES_MAX, is_bcrypt_hash, password_id};
use crate::client::proto::Credential;
use crate::client::proto::credential::Kind;
use crate::failure::{Exit, Failure};

/// The default of `nats server passwd`.
const BCRYPT_COST: u32 = 11;
const FILE_BYTES_MAX: u64 = 1_024;

fn read(file: &Path) -> io::Result<String> {
    if file != Path::new("-") {
        return io::read_to_string(std::fs::File::open(file)?.take(FILE_BYTES_MAX));
    }
    if !io::stdin().is_terminal() {
        return io::read_to_string(io::stdin().take(FILE_BYTES_MAX));
    }
    let terminal = console::Term::stderr();
    terminal.write_str("Password: ")?;
    terminal.read_secure_line()
}

fn to_hash(text: &str) -> Result<String, Failure> {
    let unquoted = text.trim_matches([' ', '"', '\'']);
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
    // The error omits the path, in case a password was given in its place.
    let text = read(file).map_err(|error| Failure::usage(format!("cannot read --password-file: {error}")))?;
    let hash = to_hash(text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']))?;
    Ok(Some(Credential {
        id: password_id(user, &hash),
        kind: Some(Kind::KeySha256(hash.into_bytes().into())),
        ..template.clone()
    }))
}
