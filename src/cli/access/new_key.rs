//! Delivers a new API key to the user.
//!
//! The cluster stores only the key's hash, so a registered key must always reach the user. A key file is therefore
//! written before the request. A key for the standard output is printed after the request, unless the request is known
//! to have failed, and it is revoked again if printing fails.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::client::model::micros;
use crate::client::proto::{Credential, UpdateUserRequest};
use crate::client::{ApiKey, Client, ClientError, RetryClass};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format};
use crate::signals::{Signals, StopSignal};
use crate::{api_key, units};

/// Flags of the commands that create a key.
#[derive(Debug, Args)]
pub(super) struct NewKeyFlags {
    /// Save the key to this new file, with mode 0600, instead of printing it
    #[arg(long, value_name = "FILE")]
    pub(super) key_out: Option<PathBuf>,
    /// Time until the credential expires [default: never]
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    pub(super) expires: Option<Duration>,
    /// Note that `mainstem key ls` shows with the credential
    #[arg(long, value_name = "TEXT")]
    pub(super) description: Option<String>,
}

fn lifetime(text: &str) -> Result<Duration, String> {
    match units::duration(text)? {
        Duration::ZERO => Err("the lifetime must be positive; omit --expires for no expiry".to_owned()),
        lifetime => Ok(lifetime),
    }
}

impl NewKeyFlags {
    /// Returns a credential that has only the expiry and the description. The expiry uses the server's clock.
    pub(super) async fn template(&self, client: &Client) -> Result<Credential, Failure> {
        let expires_us = match self.expires {
            Some(lifetime) => Some(client.server_info().await?.time_us.saturating_add(micros(lifetime))),
            None => None,
        };
        Ok(Credential {
            expires_us,
            description: self.description.clone().unwrap_or_default(),
            ..Credential::default()
        })
    }
}

/// Combines a key with the expiry and description of `template`.
pub(super) fn credential(key: &ApiKey, template: &Credential) -> Credential {
    Credential {
        expires_us: template.expires_us,
        description: template.description.clone(),
        ..Credential::from(key)
    }
}

/// A key that is being registered for a user.
#[derive(Debug)]
pub(super) struct NewKey<'a> {
    pub(super) key: ApiKey,
    user: &'a str,
    file: Option<&'a Path>,
    format: Format,
}

impl<'a> NewKey<'a> {
    /// Generates a key, and saves it if `file` is given.
    pub(super) fn generate(user: &'a str, file: Option<&'a Path>, format: Format) -> Result<Self, Failure> {
        let key = ApiKey::generate();
        if let Some(file) = file {
            api_key::save(&key, file)?;
        }
        Ok(NewKey {
            key,
            user,
            file,
            format,
        })
    }

    /// Runs the request that registers the key. If the request fails, the key is kept only if it may be registered.
    pub(super) async fn register<T>(
        &self,
        request: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, Failure> {
        let mut signals = Signals::watch()?;
        let mut failure = tokio::select! {
            biased;
            response = request => match response {
                Ok(response) => return Ok(response),
                Err(error) if error.retry == RetryClass::MayHaveHappened => Failure::from(error),
                Err(error) => {
                    self.discard();
                    return Err(error.into());
                }
            },
            signal = signals.next() => match signal {
                StopSignal::Interrupt => Failure::new(Exit::Interrupted, "stopped by SIGINT"),
                StopSignal::Terminate => Failure::new(Exit::Terminated, "stopped by SIGTERM"),
            },
        };
        let place = match self.file {
            Some(file) => format!("is kept in {}", file.display()),
            None if self.print(json!({})).is_ok() => "was printed".to_owned(),
            None => "could not be printed".to_owned(),
        };
        failure.outcome = format!("unknown; key {} may be registered, and {place}", self.key.id()).into();
        Err(failure.hint(format!(
            "the key works if `mainstem key ls {}` lists its ID",
            output::shell_word(self.user)
        )))
    }

    /// Removes the file of a key that is not registered.
    pub(super) fn discard(&self) {
        if let Some(file) = self.file
            && let Err(error) = std::fs::remove_file(file)
        {
            output::warning(format!("cannot remove the unused key {}: {error}", file.display()));
        }
    }

    /// Prints the key unless it is in a file. With JSON output, the key is added to `document`.
    fn print(&self, mut document: Value) -> Result<(), Failure> {
        let secret = self.file.is_none().then(|| self.key.expose());
        match self.format {
            Format::Json => {
                document["key"] = json!(secret);
                document["key_id"] = json!(self.key.id());
                document["key_file"] = json!(self.file.map(|file| file.display().to_string()));
                output::feed_line(format_args!("{document:#}"))
            }
            Format::Table => secret.map_or(Ok(()), output::feed_line),
        }
    }

    /// Hands the registered key to the user. `document` is the rest of the command's JSON output.
    pub(super) async fn deliver(self, client: &Client, document: Value) -> Result<(), Failure> {
        let (id, printed) = (self.key.id(), self.print(document));
        if let Some(file) = self.file {
            output::status(format!("key {id} of user {} is saved to {}", self.user, file.display()));
            return printed;
        }
        let Err(cause) = printed else {
            output::status(format!(
                "key {id} of user {} cannot be shown again; save it now",
                self.user
            ));
            return Ok(());
        };
        let revoked = client.update_user(UpdateUserRequest {
            name: self.user.to_owned(),
            remove_credentials: vec![id.to_owned()],
            ..UpdateUserRequest::default()
        });
        let mut failure = Failure::new(Exit::Failed, format!("cannot print the new key: {}", cause.message));
        failure.outcome = match revoked.await {
            Ok(_) => format!("user {} exists, and the new key was revoked", self.user).into(),
            Err(_) => format!("the new key is lost but still registered; run `mainstem key revoke {id}`").into(),
        };
        Err(failure.hint(format!(
            "`mainstem key create {} --key-out FILE` creates another key",
            output::shell_word(self.user)
        )))
    }
}
