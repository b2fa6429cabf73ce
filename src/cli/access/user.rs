//! `mainstem user`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::{Value, json};

use super::grant::{GrantFlags, warn_about_unmatched};
use super::new_key::{NewKey, NewKeyFlags, credential};
use super::password;
use super::show::{self, GrantJson, QuotaJson, UserJson, mode_name};
use super::{Change, check_propagation, count_limit, mention_if_not_closed, size_limit, unconfirmed_nodes};
use crate::api_key;
use crate::client::model::access::password::is_password_id;
use crate::client::model::access::{ANONYMOUS, split_user_name};
use crate::client::proto::credential::Kind;
use crate::client::proto::{
    CreateUserResponse, Credential, TokenMatch, UpdateUserRequest, User, UserQuota, WhoAmIResponse,
};
use crate::client::{ApiKey, Client};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg, shell_word};
use crate::units::show_time_s;

/// Create, inspect, edit and remove users
#[derive(Debug, Args)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Create a user, and print its API key once
    ///
    /// The key is the only text on standard output. With --key-out or --no-key, the command can be repeated: it
    /// succeeds if the user exists with the same settings and key.
    ///
    /// Only a hash of a password is sent. A plain password gets a new salt each time, so only a command with a bcrypt hash
    /// can be repeated. The hash's cost must be at most 14. A carried user logs in with its name at home.
    #[command(visible_alias = "add")]
    Create(Box<CreateArgs>),
    /// List users
    #[command(visible_alias = "list")]
    Ls(FormatArg),
    /// Show a user's roles, grants, credentials and quota
    Info {
        /// User name
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Change a user's roles, certificates, tokens, quota or status; omitted settings stay unchanged
    #[command(alias = "update")]
    Edit(Box<EditArgs>),
    /// Remove a user and revoke its keys; exits with 10 if a node does not confirm the change
    #[command(visible_alias = "delete")]
    Rm {
        /// User name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Recreate the users of a rebuilt cluster from the copies in a linked cluster
    ///
    /// Users keep their keys, certificates and stream grants. Roles become grants, and no user becomes an administrator
    /// or an operator. Existing users are not changed, and keys that the linked cluster has revoked are omitted.
    ///
    /// A user that this cluster creates replaces its carried namesake. To discard an old user, first run `mainstem user rm
    /// CLUSTER/NAME` in the linked cluster. Grants that were added there are not restored; `mainstem region failback
    /// --dry-run` prints the commands that add them.
    Restore {
        /// The linked cluster that shares users with this one
        #[arg(long, value_name = "CLUSTER")]
        from: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Show the user that this command runs as, and its effective grants
    Whoami(FormatArg),
}

#[derive(Debug, Args)]
struct CreateArgs {
    /// User name; CLUSTER/NAME for a user of a linked cluster, or `anonymous` for requests without a credential
    name: String,
    /// Roles, separated by commas: admin, operator, observer, or one from `mainstem role create`
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    role: Vec<String>,
    #[command(flatten)]
    grants: GrantFlags,
    /// Accept client certificates with this common name or subject alternative name; implies --no-key unless --key-out
    /// is given
    #[arg(long, value_name = "NAME")]
    certificate: Vec<String>,
    /// Accept the tokens of an issuer whose claim sub, email or groups has this value; implies --no-key unless --key-out
    /// is given
    #[arg(long, value_name = "ISSUER:CLAIM=VALUE")]
    token: Vec<String>,
    /// Accept NATS clients with this public nkey; implies --no-key unless --key-out is given
    #[arg(long, value_name = "KEY")]
    nkey: Vec<String>,
    /// Accept NATS clients with the password or bcrypt hash in this file; `-` reads standard input or prompts; implies
    /// --no-key unless --key-out is given
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Namespace of the user's NATS connections, which corresponds to a NATS account
    #[arg(long, value_name = "NAME")]
    nats_namespace: Option<String>,
    /// Do not create a key
    #[arg(long, conflicts_with = "key_out")]
    no_key: bool,
    #[command(flatten)]
    key: NewKeyFlags,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Args)]
struct EditArgs {
    /// User name
    name: String,
    /// Roles to add, separated by commas
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    add_role: Vec<String>,
    /// Roles to remove, separated by commas
    #[arg(long, value_name = "ROLE", value_delimiter = ',')]
    remove_role: Vec<String>,
    /// Reject the user's credentials and end its sessions
    #[arg(long, conflicts_with = "enable")]
    disable: bool,
    /// Undo --disable
    #[arg(long)]
    enable: bool,
    /// Accept client certificates with this common name or subject alternative name
    #[arg(long, value_name = "NAME")]
    add_certificate: Vec<String>,
    /// Stop accepting client certificates with this name
    #[arg(long, value_name = "NAME")]
    remove_certificate: Vec<String>,
    /// Accept the tokens of an issuer whose claim sub, email or groups has this value
    #[arg(long, value_name = "ISSUER:CLAIM=VALUE")]
    token: Vec<String>,
    /// Stop accepting these tokens
    #[arg(long, value_name = "ISSUER:CLAIM=VALUE")]
    remove_token: Vec<String>,
    /// Accept NATS clients with this public nkey
    #[arg(long, value_name = "KEY")]
    add_nkey: Vec<String>,
    /// Stop accepting NATS clients with this public nkey
    #[arg(long, value_name = "KEY")]
    remove_nkey: Vec<String>,
    /// Replace the password for NATS clients with the password or bcrypt hash in this file; `-` reads standard input or
    /// prompts
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Keep accepting the earlier passwords, until `mainstem key revoke` removes them
    #[arg(long, requires = "password_file")]
    keep_password: bool,
    /// Stop accepting NATS clients with a password
    #[arg(long, conflicts_with = "password_file")]
    remove_password: bool,
    /// Namespace of the user's NATS connections, which corresponds to a NATS account
    #[arg(long, value_name = "NAME")]
    nats_namespace: Option<String>,
    /// Maximum number of open sessions on each node, or `none`
    #[arg(long, value_name = "N", value_parser = count_limit)]
    max_sessions: Option<u32>,
    /// Maximum bytes published per second on each node, or `none`
    #[arg(long, value_name = "SIZE", value_parser = rate_limit)]
    publish_rate: Option<u64>,
    /// Maximum bytes read per second on each node, or `none`
    #[arg(long, value_name = "SIZE", value_parser = rate_limit)]
    read_rate: Option<u64>,
    #[command(flatten)]
    format: FormatArg,
}

fn rate_limit(text: &str) -> Result<u64, String> {
    size_limit(text.strip_suffix("/s").unwrap_or(text))
}

impl UserArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            UserCommand::Create(args) => args.run(&client, &self.connect.namespace(globals)?).await,
            UserCommand::Ls(format) => list(&client.list_users().await?, format.format),
            UserCommand::Info { name, format } => {
                let user = find(&client, &name).await?;
                match format.format {
                    Format::Json => output::json(&UserJson::new(&user)),
                    Format::Table => describe(&user),
                }
            }
            UserCommand::Edit(args) => args.run(&client).await,
            UserCommand::Rm { name, yes, format } => {
                find(&client, &name).await?;
                confirm(
                    yes,
                    &format!("Remove user {name} and revoke its keys? This cannot be undone."),
                )?;
                let propagation = client.delete_user(&name).await?;
                if format.format == Format::Json {
                    output::json(&json!({ "name": name, "unconfirmed_nodes": propagation.unconfirmed_nodes }))?;
                }
                check_propagation(Some(&propagation), Change::Restricts)?;
                output::status(format!("user {name} is removed"));
                Ok(())
            }
            UserCommand::Restore { from, format } => restore(&client, &from, format.format).await,
            UserCommand::Whoami(format) => describe_caller(&client.who_am_i().await?, format.format),
        }
    }
}

/// Looks up a user. If only a linked cluster has a user of that name, the hint names that cluster.
async fn find(client: &Client, name: &str) -> Result<User, Failure> {
    let failure = match client.get_user(name).await {
        Ok(user) => return Ok(user),
        Err(error) => Failure::from(error),
    };
    if failure.has_reason("USER_NOT_FOUND") {
        for user in client.list_users().await.unwrap_or_default() {
            if let Some((home, local)) = user.name.split_once('/')
                && local == name
            {
                return Err(failure.hint(format!(
                    "{home}/{name} is a user of cluster {home}; run the command in that cluster"
                )));
            }
        }
    }
    Err(failure)
}

async fn restore(client: &Client, from: &str, format: Format) -> Result<(), Failure> {
    let response = client.restore_users(from).await?;
    if format == Format::Json {
        output::json(&json!({ "restored": response.restored, "failures": response.failures }))?;
    }
    for name in &response.restored {
        output::status(format!("user {name} is restored"));
    }
    if !response.restored.is_empty() {
        output::warning(
            "roles, `operate`, `backup` and grants in the system namespace are not restored, because a linked cluster may not \
             give them; add them with `mainstem user edit` and `mainstem grant`",
        );
    }
    for (name, why) in &response.failures {
        output::warning(format!("cannot restore user {name:?}: {why}"));
    }
    if !response.failures.is_empty() {
        return Err(Failure::new(
            Exit::Failed,
            format!("some users were not restored from {from}"),
        ));
    }
    if response.restored.is_empty() {
        output::status(format!("cluster {from} has no users that are missing here"));
    }
    Ok(())
}

fn certificate(name: &str, template: &Credential) -> Credential {
    Credential {
        kind: Some(Kind::CertificateName(name.to_owned())),
        ..template.clone()
    }
}

fn nkey(public_key: &str, template: &Credential) -> Credential {
    Credential {
        kind: Some(Kind::Nkey(public_key.to_owned())),
        ..template.clone()
    }
}

/// Parses the values of a flag. Clap's error would repeat the value, which may be a token.
fn token_matches(flag: &str, texts: &[String]) -> Result<Vec<TokenMatch>, Failure> {
    let parsed: Result<Vec<TokenMatch>, _> = texts.iter().map(|text| text.parse()).collect();
    parsed.map_err(|error| {
        Failure::usage(format!("invalid {flag}: {error}")).hint("to authenticate with a token, use --token-file FILE")
    })
}

fn token(token: &TokenMatch, template: &Credential) -> Credential {
    Credential {
        kind: Some(Kind::Token(token.clone())),
        ..template.clone()
    }
}

fn has_key(user: &User, key: &ApiKey) -> bool {
    user.credentials.iter().any(|credential| credential.id == key.id())
}

fn created_json(response: &CreateUserResponse) -> Value {
    json!({
        "existed": response.existed,
        "user": response.user.as_ref().map(UserJson::new),
        "key": null,
        "key_id": null,
        "key_file": null,
        "unconfirmed_nodes": unconfirmed_nodes(response.propagation.as_ref()),
    })
}

impl CreateArgs {
    fn wants_key(&self) -> Result<bool, Failure> {
        let can_have_key = self.name != ANONYMOUS && split_user_name(&self.name).0.is_none();
        if self.key.key_out.is_some() && !can_have_key {
            let message = format!("user {} cannot have a key in this cluster", self.name);
            return Err(Failure::usage(message).hint("omit --key-out"));
        }
        let has_no_other = self.certificate.is_empty()
            && self.token.is_empty()
            && self.nkey.is_empty()
            && self.password_file.is_none();
        let wants_key = can_have_key && !self.no_key && (has_no_other || self.key.key_out.is_some());
        if !wants_key && has_no_other && (self.key.expires.is_some() || self.key.description.is_some()) {
            return Err(Failure::usage(
                "--expires and --description need a key or a certificate",
            ));
        }
        Ok(wants_key)
    }

    /// Returns the key in the --key-out file if an earlier run registered it for this user, along with its expiry.
    ///
    /// Any other key in that file is never registered, because it may have been revoked.
    async fn earlier_key(&self, client: &Client) -> Result<Option<(ApiKey, Option<u64>)>, Failure> {
        let file = self.key.key_out.as_deref().filter(|file| file.is_file());
        let Some(key) = file.and_then(|file| api_key::read(file).ok()) else {
            return Ok(None);
        };
        let user = match client.get_user(&self.name).await {
            Err(error) if error.is_not_found() => return Ok(None),
            user => user?,
        };
        let registered = user.credentials.iter().find(|credential| credential.id == key.id());
        Ok(registered.map(|credential| (key, credential.expires_us)))
    }

    async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        let (name, format) = (self.name.as_str(), self.format.format);
        let wants_key = self.wants_key()?;
        let tokens = token_matches("--token", &self.token)?;
        let grants = self.grants.grants(namespace)?;
        let mut template = self.key.template(client).await?;
        let earlier = self.earlier_key(client).await?;
        if let Some((_, Some(expires_us))) = earlier
            && template.expires_us.is_some()
        {
            // --expires is relative, so a repeated command would never describe the same user.
            template.expires_us = Some(expires_us);
        }
        let password = password::credential(name, self.password_file.as_deref(), &template)?;
        let user = |key: Option<&ApiKey>| {
            let certificates = self.certificate.iter().map(|name| certificate(name, &template));
            let key = key.map(|key| credential(key, &template));
            User {
                name: name.to_owned(),
                roles: self.role.clone(),
                grants: grants.clone(),
                credentials: key
                    .into_iter()
                    .chain(certificates)
                    .chain(tokens.iter().map(|one| token(one, &template)))
                    .chain(password.clone())
                    .chain(self.nkey.iter().map(|key| nkey(key, &template)))
                    .collect(),
                nats_namespace: self.nats_namespace.clone().unwrap_or_default(),
                ..User::default()
            }
        };
        let response = if wants_key && earlier.is_none() {
            let new = NewKey::generate(name, self.key.key_out.as_deref(), format)?;
            let response = new.register(client.create_user(user(Some(&new.key)))).await?;
            if !response.user.as_ref().is_some_and(|user| has_key(user, &new.key)) {
                new.discard();
                let message = format!("user {name} already exists, so no key was created");
                let hint = format!("`mainstem key create {}` creates another key", shell_word(name));
                return Err(Failure::new(Exit::Failed, message).hint(hint));
            }
            output::status(format!("user {name} is created"));
            new.deliver(client, created_json(&response)).await?;
            response
        } else {
            let key = earlier.as_ref().map(|(key, _)| key);
            let response = client.create_user(user(key)).await?;
            output::status(if response.existed {
                format!("user {name} already exists with these settings")
            } else {
                format!("user {name} is created")
            });
            if format == Format::Json {
                let mut document = created_json(&response);
                document["key_id"] = json!(key.map(ApiKey::id));
                document["key_file"] = json!(self.key.key_out.as_deref().map(Path::to_string_lossy));
                output::json(&document)?;
            }
            response
        };
        if self.role.is_empty() && grants.is_empty() {
            output::status(format!(
                "the user has no rights yet; add them with `mainstem grant {} ACTION STREAM`",
                shell_word(name)
            ));
        }
        warn_about_unmatched(client, &grants).await;
        mention_if_not_closed(client).await;
        check_propagation(response.propagation.as_ref(), Change::Allows)
    }
}

impl EditArgs {
    async fn run(self, client: &Client) -> Result<(), Failure> {
        let tokens = token_matches("--token", &self.token)?;
        let removed_tokens = token_matches("--remove-token", &self.remove_token)?;
        let changes_quota = self.max_sessions.is_some() || self.publish_rate.is_some() || self.read_rate.is_some();
        let password = password::credential(&self.name, self.password_file.as_deref(), &Credential::default())?;
        let removes_passwords = self.remove_password || (password.is_some() && !self.keep_password);
        let restricts = self.disable
            || removes_passwords
            || !self.remove_role.is_empty()
            || !self.remove_certificate.is_empty()
            || !removed_tokens.is_empty()
            || !self.remove_nkey.is_empty();
        let allows = password.is_some()
            || self.enable
            || !self.add_role.is_empty()
            || !self.add_certificate.is_empty()
            || !tokens.is_empty()
            || !self.add_nkey.is_empty();
        if !(changes_quota || restricts || allows || self.nats_namespace.is_some()) {
            return Err(Failure::usage("no setting to change was given")
                .hint("`--help` lists the settings; `mainstem grant` and `mainstem revoke` change the grants"));
        }
        let user = find(client, &self.name).await?;
        let id_of = |name: &String| {
            let found = user
                .credentials
                .iter()
                .find(|c| show::certificate_name(c) == Some(name));
            found.map(|credential| credential.id.clone()).ok_or_else(|| {
                let message = format!("user {} has no certificate {name:?} [CREDENTIAL_NOT_FOUND]", user.name);
                Failure::new(Exit::NotFound, message).hint("`mainstem key ls USER` lists the certificates")
            })
        };
        let token_id = |token: &TokenMatch| {
            let found = user
                .credentials
                .iter()
                .find(|held| show::token_match(held) == Some(token));
            found.map(|credential| credential.id.clone()).ok_or_else(|| {
                let message = format!(
                    "user {} has no token {:?} [CREDENTIAL_NOT_FOUND]",
                    user.name,
                    token.to_string()
                );
                Failure::new(Exit::NotFound, message).hint("`mainstem key ls USER` lists the tokens")
            })
        };
        let ids = user.credentials.iter().map(|held| held.id.clone());
        let old_passwords: Vec<_> = ids.filter(|id| removes_passwords && is_password_id(id)).collect();
        if self.remove_password && old_passwords.is_empty() {
            let message = format!("user {} has no password [CREDENTIAL_NOT_FOUND]", user.name);
            return Err(Failure::new(Exit::NotFound, message));
        }
        let quota = user.quota.unwrap_or_default();
        let request = UpdateUserRequest {
            name: self.name.clone(),
            add_roles: self.add_role,
            remove_roles: self.remove_role,
            add_credentials: (self.add_certificate.iter())
                .map(|name| certificate(name, &Credential::default()))
                .chain(self.add_nkey.iter().map(|key| nkey(key, &Credential::default())))
                .chain(tokens.iter().map(|one| token(one, &Credential::default())))
                .chain(password)
                .collect(),
            remove_credentials: self
                .remove_certificate
                .iter()
                .map(id_of)
                .chain(removed_tokens.iter().map(token_id))
                .chain(self.remove_nkey.into_iter().chain(old_passwords).map(Ok))
                .collect::<Result<_, _>>()?,
            nats_namespace: self.nats_namespace,
            quota: changes_quota.then(|| UserQuota {
                sessions: self.max_sessions.unwrap_or(quota.sessions),
                publish_bytes_per_second: self.publish_rate.unwrap_or(quota.publish_bytes_per_second),
                read_bytes_per_second: self.read_rate.unwrap_or(quota.read_bytes_per_second),
            }),
            disabled: (self.disable || self.enable).then_some(self.disable),
            ..UpdateUserRequest::default()
        };
        let response = client.update_user(request).await?;
        let (user, propagation) = (response.user.unwrap_or_default(), response.propagation.as_ref());
        match self.format.format {
            Format::Json => output::json(&json!({
                "user": UserJson::new(&user),
                "unconfirmed_nodes": unconfirmed_nodes(propagation),
            }))?,
            Format::Table => describe(&user)?,
        }
        check_propagation(propagation, if restricts { Change::Restricts } else { Change::Allows })
    }
}

fn status(user: &User) -> String {
    let status = if user.disabled { "disabled" } else { "enabled" };
    match split_user_name(&user.name).0 {
        // A user of another cluster has credentials here only if a policy carries it.
        Some(home) if !user.credentials.is_empty() => format!("{status}, carried from {home}"),
        Some(_) | None => status.to_owned(),
    }
}

fn list(users: &[User], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&users.iter().map(UserJson::new).collect::<Vec<_>>());
    }
    if users.is_empty() {
        output::status("no users; create an administrator with `mainstem user create NAME --role admin`");
        return Ok(());
    }
    let mut table = output::table(&["user", "status", "roles", ">?credentials", "grants"]);
    for user in users {
        table.add_row([
            user.name.clone(),
            status(user),
            user.roles.join(", "),
            user.credentials.len().to_string(),
            user.grants.iter().map(show::grant).collect::<Vec<_>>().join("; "),
        ]);
    }
    output::line(table)
}

fn describe(user: &User) -> Result<(), Failure> {
    let mut pairs = vec![
        ("user", user.name.clone()),
        ("status", status(user)),
        ("roles", show::list(user.roles.clone(), ", ")),
        ("grants", show::list(user.grants.iter().map(show::grant), "\n")),
        (
            "credentials",
            show::list(user.credentials.iter().map(show::credential), "\n"),
        ),
        ("quota", show::quota(user.quota)),
        ("created", show_time_s(user.created_us)),
    ];
    if !user.nats_namespace.is_empty() {
        pairs.push(("NATS namespace", user.nats_namespace.clone()));
    }
    output::data(output::pairs(&pairs).as_bytes())
}

fn describe_caller(caller: &WhoAmIResponse, format: Format) -> Result<(), Failure> {
    let subject = Some(caller.token_subject.as_str()).filter(|subject| !subject.is_empty());
    let credential_id = Some(caller.credential_id.clone()).filter(|id| !id.is_empty());
    if format == Format::Json {
        return output::json(&json!({
            "user": caller.user,
            "credential_id": credential_id,
            "token_subject": subject,
            "expires_us": caller.expires_us,
            "roles": caller.roles,
            "grants": caller.grants.iter().map(GrantJson::new).collect::<Vec<_>>(),
            "quota": QuotaJson::new(caller.quota),
            "access_mode": mode_name(caller.mode()),
        }));
    }
    let expiry = caller.expires_us.map(|us| format!("expires {}", show_time_s(us)));
    let holder = subject.map(|subject| format!("token of {}", show::escaped(subject)));
    let pairs = [
        ("user", caller.user.clone()),
        (
            "credential",
            show::list(credential_id.into_iter().chain(holder).chain(expiry), ", "),
        ),
        ("roles", show::list(caller.roles.clone(), ", ")),
        ("grants", show::list(caller.grants.iter().map(show::grant), "\n")),
        ("quota", show::quota(caller.quota)),
        ("access", mode_name(caller.mode()).to_owned()),
    ];
    output::data(output::pairs(&pairs).as_bytes())
}
