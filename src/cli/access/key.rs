//! `mainstem key`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;

use super::new_key::{NewKey, NewKeyFlags, credential};
use super::show::{self, CredentialJson};
use super::{Change, check_propagation, unconfirmed_nodes};
use crate::api_key;
use crate::client::model::access::KEY_PREFIX;
use crate::client::proto::{UpdateUserRequest, User};
use crate::client::{ApiKey, Client};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};
use crate::units::show_time_s;

/// Create, list and revoke API keys
#[derive(Debug, Args)]
pub struct KeyArgs {
    #[command(subcommand)]
    command: KeyCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum KeyCommand {
    /// Create another key for a user, and print it once
    #[command(visible_alias = "add")]
    Create {
        /// User name
        user: String,
        #[command(flatten)]
        flags: NewKeyFlags,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List the IDs of keys and registered certificates
    #[command(visible_alias = "list")]
    Ls {
        /// User name [default: all users]
        user: Option<String>,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Revoke a key and end its sessions; exits with 10 if a node does not confirm the change
    #[command(visible_alias = "rm")]
    Revoke {
        /// Key ID: the 6 characters after `mst_`
        id: String,
        /// Do not ask for confirmation before revoking the key that this command uses
        #[arg(long, short = 'y')]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Generate a key without contacting a server, for `mainstem server --admin-key-file` or `--recover-admin`
    Generate {
        /// Save the key to this new file, with mode 0600 [default: print the key]
        file: Option<PathBuf>,
    },
}

impl KeyArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = || self.connect.client(globals);
        match self.command {
            KeyCommand::Create { user, flags, format } => create(&client()?, &user, &flags, format.format).await,
            KeyCommand::Ls { user, format } => {
                let users = match user {
                    Some(name) => vec![client()?.get_user(&name).await?],
                    None => client()?.list_users().await?,
                };
                list(&users, format.format)
            }
            KeyCommand::Revoke { id, yes, format } => revoke(&client()?, &id, yes, format.format).await,
            KeyCommand::Generate { file } => generate(file.as_deref()),
        }
    }
}

fn generate(file: Option<&Path>) -> Result<(), Failure> {
    let key = ApiKey::generate();
    let Some(file) = file else {
        return output::line(key.expose());
    };
    api_key::save(&key, file)?;
    output::status(format!("key {} is saved to {}", key.id(), file.display()));
    Ok(())
}

async fn create(client: &Client, user: &str, flags: &NewKeyFlags, format: Format) -> Result<(), Failure> {
    let template = flags.template(client).await?;
    let new = NewKey::generate(user, flags.key_out.as_deref(), format)?;
    let request = UpdateUserRequest {
        name: user.to_owned(),
        add_credentials: vec![credential(&new.key, &template)],
        ..UpdateUserRequest::default()
    };
    let response = new.register(client.update_user(request)).await?;
    let propagation = response.propagation.as_ref();
    let document = json!({
        "user": user,
        "expires_us": template.expires_us,
        "unconfirmed_nodes": unconfirmed_nodes(propagation),
    });
    new.deliver(client, document).await?;
    if response.user.as_ref().is_some_and(|user| user.disabled) {
        output::warning(format!("user {user} is disabled, so the key does not work yet"));
    }
    check_propagation(propagation, Change::Allows)
}

fn list(users: &[User], format: Format) -> Result<(), Failure> {
    let credentials = users
        .iter()
        .flat_map(|user| user.credentials.iter().map(move |c| (user, c)));
    let credentials: Vec<_> = credentials.collect();
    if format == Format::Json {
        let all: Vec<_> = credentials
            .iter()
            .map(|(user, c)| CredentialJson::new(user, c))
            .collect();
        return output::json(&all);
    }
    if credentials.is_empty() {
        output::status("no keys; create one with `mainstem key create USER`");
        return Ok(());
    }
    let mut table = output::table(&["id", "user", "kind", "?created", "expires", "?description"]);
    for (user, credential) in credentials {
        table.add_row([
            credential.id.clone(),
            user.name.clone(),
            match show::name(credential) {
                Some(name) => format!("{} {name}", show::kind(credential)),
                None => show::kind(credential).to_owned(),
            },
            show_time_s(credential.created_us),
            credential.expires_us.map_or_else(|| "never".to_owned(), show_time_s),
            show::escaped(&credential.description),
        ]);
    }
    output::line(table)
}

async fn revoke(client: &Client, id: &str, yes: bool, format: Format) -> Result<(), Failure> {
    let id = id.strip_prefix(KEY_PREFIX).unwrap_or(id).trim_end_matches('_');
    let users = client.list_users().await?;
    let Some(user) = users.iter().find(|user| user.credentials.iter().any(|c| c.id == id)) else {
        let message = format!("no user has a key with the ID {id:?} [CREDENTIAL_NOT_FOUND]");
        return Err(Failure::new(Exit::NotFound, message).hint("`mainstem key ls` lists the IDs"));
    };
    if !yes && client.who_am_i().await?.credential_id == id {
        confirm(false, &format!("Revoke key {id}? This command is using that key."))?;
    }
    let request = UpdateUserRequest {
        name: user.name.clone(),
        remove_credentials: vec![id.to_owned()],
        ..UpdateUserRequest::default()
    };
    let response = client.update_user(request).await?;
    let propagation = response.propagation.as_ref();
    if format == Format::Json {
        output::json(&json!({ "key_id": id, "user": user.name, "unconfirmed_nodes": unconfirmed_nodes(propagation) }))?;
    }
    check_propagation(propagation, Change::Restricts)?;
    output::status(format!("key {id} of user {} is revoked", user.name));
    if let Some((home, _)) = user.name.split_once('/') {
        output::warning(format!(
            "the key can still work through cluster {home} and its other standbys; check there that the revocation has arrived"
        ));
    }
    Ok(())
}
