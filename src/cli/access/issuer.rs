//! `mainstem issuer`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use mainstem_protocol::text::{self, Pem};
use serde_json::{Value, json};

use super::show::{self, escaped};
use super::{Change, check_propagation, unconfirmed_nodes};
use crate::client::Client;
use crate::client::model::micros;
use crate::client::proto::{GroupRole, Issuer, SetIssuerResponse};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg, shell_word};
use crate::units::{self, show_duration_us, show_time_s};

/// Register the providers whose tokens select users
#[derive(Debug, Args)]
pub struct IssuerArgs {
    #[command(subcommand)]
    command: IssuerCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum IssuerCommand {
    /// Register an issuer; succeeds if it exists with the same settings
    ///
    /// A token must be a JSON Web Token with the claims iss, aud, sub and exp, signed with RSA, ECDSA P-256 or P-384, or
    /// Ed25519. `mainstem user edit USER --token` says which user it selects.
    ///
    /// The catalog stores the public keys, so tokens work while the provider is down. They are fetched again periodically,
    /// and after a token with an unknown key, at most every 5 s per node. After six intervals without success, the alarm
    /// `issuer_keys_stale` is raised.
    ///
    /// Two issuers can have the same URL, as Kubernetes clusters often do. A token belongs to the first by name whose keys
    /// and audience it matches.
    #[command(visible_alias = "create")]
    Add(Box<AddArgs>),
    /// List issuers
    #[command(visible_alias = "list")]
    Ls(FormatArg),
    /// Show an issuer's settings and keys
    Info {
        /// Issuer name
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Change an issuer; omitted settings stay unchanged, and an empty --carried-from, --client-id or --scope clears it
    #[command(alias = "update")]
    Edit(Box<EditArgs>),
    /// Remove an issuer and end the sessions of its tokens; exits with 10 if a node does not confirm the change
    ///
    /// Users keep their token matches, so adding another issuer with this name needs confirmation.
    #[command(visible_alias = "delete")]
    Rm {
        /// Issuer name
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
}

#[derive(Debug, Args)]
struct SetArgs {
    /// Issuer name
    name: String,
    /// The exact value of the tokens' claim `iss`. By default, the nodes discover the keys at this URL
    #[arg(long, value_name = "URL")]
    url: Option<String>,
    /// The claim `aud` must contain one of these, separated by commas
    #[arg(long, value_name = "AUDIENCE", value_delimiter = ',')]
    audience: Option<Vec<String>>,
    /// Fetch the keys, and by default the URL, from the Kubernetes cluster in which the nodes run. They send their
    /// service-account token only to its API server
    #[arg(long, conflicts_with_all = ["discovery_url", "jwks_file", "ca_file"])]
    kubernetes: bool,
    /// Discover the keys at this URL instead of --url
    #[arg(long, value_name = "URL", conflicts_with = "jwks_file")]
    discovery_url: Option<String>,
    /// For discovery, trust only the CA certificates in this PEM file
    #[arg(long, value_name = "FILE", conflicts_with = "jwks_file")]
    ca_file: Option<PathBuf>,
    /// Copy the public keys from this JSON Web Key Set, instead of discovering them
    #[arg(long, value_name = "FILE")]
    jwks_file: Option<PathBuf>,
    /// Reject tokens with a longer lifetime. A revocation at the provider takes effect only when a token expires
    /// [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    max_lifetime: Option<Duration>,
    /// Fetch the keys at this interval [default: 10m]
    #[arg(long, value_name = "DURATION", value_parser = positive_duration)]
    refresh_interval: Option<Duration>,
    /// The claim that lists a token's groups [default: groups]
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// Give a role to the tokens of a group that select no user. They run as ISSUER:SUBJECT, cannot be forwarded to another
    /// cluster, and cannot own a source, `republish` or a repeating schedule
    #[arg(long, value_name = "GROUP=ROLE", value_parser = group_role)]
    add_group_role: Vec<GroupRole>,
    /// Let the tokens select the users that are carried from these linked clusters, separated by commas. This issuer's name
    /// must mean the same provider there
    #[arg(long, value_name = "CLUSTER", value_delimiter = ',')]
    carried_from: Option<Vec<String>>,
    /// The ID of a public OAuth client at the provider, with which people sign in. It is also accepted as an audience. The
    /// client must allow the device flow, and the redirect URI CONSOLE_URL/login/NAME/callback
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// The scopes that this client requests in addition to `openid`, separated by commas
    #[arg(long, value_name = "SCOPE", value_delimiter = ',')]
    scope: Option<Vec<String>>,
    #[command(flatten)]
    format: FormatArg,
}

#[derive(Debug, Args)]
struct AddArgs {
    #[command(flatten)]
    settings: SetArgs,
    /// Do not ask for confirmation if users have token matches of an earlier issuer with this name
    #[arg(long, short = 'y')]
    yes: bool,
}

#[derive(Debug, Args)]
struct EditArgs {
    #[command(flatten)]
    settings: SetArgs,
    /// Stop giving a role to a group
    #[arg(long, value_name = "GROUP=ROLE", value_parser = group_role)]
    remove_group_role: Vec<GroupRole>,
}

fn positive_duration(text: &str) -> Result<Duration, String> {
    match units::duration(text)? {
        duration if duration < Duration::from_secs(1) => Err("it must be at least 1s".to_owned()),
        duration => Ok(duration),
    }
}

/// A group can contain `=`, as an LDAP name does, but a role cannot.
fn group_role(text: &str) -> Result<GroupRole, String> {
    let (group, role) = text.rsplit_once('=').ok_or("expected GROUP=ROLE")?;
    Ok(GroupRole {
        group: group.to_owned(),
        role: role.to_owned(),
    })
}

fn unreadable(path: &std::path::Path, error: &std::io::Error) -> Failure {
    Failure::usage(format!("cannot read {}: {error}", path.display()))
}

impl SetArgs {
    /// Changes the settings that have a flag.
    fn apply(self, issuer: &mut Issuer) -> Result<(), Failure> {
        // A new source of keys replaces the previous one.
        if self.kubernetes || self.discovery_url.is_some() || self.jwks_file.is_some() {
            issuer.kubernetes = self.kubernetes;
            issuer.jwks.clear();
            issuer.discovery_url = self.discovery_url.unwrap_or_default();
        }
        if self.kubernetes || self.jwks_file.is_some() {
            issuer.ca_pem.clear();
        }
        if let Some(path) = self.jwks_file {
            issuer.jwks = text::read(&path).map_err(|error| unreadable(&path, &error))?;
            // Without keys, the issuer would use discovery.
            if issuer.jwks.is_empty() {
                return Err(Failure::usage(format!("{} is empty", path.display())));
            }
        }
        if let Some(path) = self.ca_file {
            issuer.ca_pem = Pem::Certificates
                .read(&path)
                .map_err(|error| unreadable(&path, &error))?;
        }
        for (setting, given) in [
            (&mut issuer.url, self.url),
            (&mut issuer.groups_claim, self.groups_claim),
            (&mut issuer.client_id, self.client_id),
        ] {
            if let Some(given) = given {
                *setting = given;
            }
        }
        for (setting, given) in [
            (&mut issuer.audiences, self.audience),
            (&mut issuer.carried_from, self.carried_from),
            (&mut issuer.scopes, self.scope),
        ] {
            if let Some(given) = given {
                *setting = given.into_iter().filter(|item| !item.is_empty()).collect();
            }
        }
        issuer.lifetime_max_us = self.max_lifetime.map_or(issuer.lifetime_max_us, micros);
        issuer.refresh_interval_us = self.refresh_interval.map_or(issuer.refresh_interval_us, micros);
        issuer.group_roles.extend(self.add_group_role);
        sort_group_roles(&mut issuer.group_roles);
        Ok(())
    }
}

pub(crate) fn sort_group_roles(all: &mut Vec<GroupRole>) {
    all.sort_by(|one, other| (&one.group, &one.role).cmp(&(&other.group, &other.role)));
    all.dedup();
}

async fn find(client: &Client, name: &str) -> Result<Issuer, Failure> {
    let issuers = client.list_issuers().await?;
    issuers.into_iter().find(|issuer| issuer.name == name).ok_or_else(|| {
        let message = format!("issuer {name:?} was not found [ISSUER_NOT_FOUND]");
        Failure::new(Exit::NotFound, message).hint("`mainstem issuer ls` lists the issuers")
    })
}

impl IssuerArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            IssuerCommand::Add(args) => add(&client, *args).await,
            IssuerCommand::Ls(format) => list(&client.list_issuers().await?, format.format),
            IssuerCommand::Info { name, format } => {
                let issuer = find(&client, &name).await?;
                match format.format {
                    Format::Json => output::json(&issuer_json(&issuer)),
                    Format::Table => describe(&issuer),
                }
            }
            IssuerCommand::Edit(args) => edit(&client, *args).await,
            IssuerCommand::Rm { name, yes, format } => {
                find(&client, &name).await?;
                confirm(yes, &format!("Remove issuer {name} and reject its tokens?"))?;
                let propagation = client.delete_issuer(&name).await?;
                if format.format == Format::Json {
                    output::json(&json!({ "name": name, "unconfirmed_nodes": propagation.unconfirmed_nodes }))?;
                }
                check_propagation(Some(&propagation), Change::Restricts)?;
                output::status(format!("issuer {name} is removed"));
                Ok(())
            }
        }
    }
}

/// Returns the users of this cluster who have a token match for `issuer`. The matches of carried users apply only after
/// an administrator has set `carried_from`.
pub(crate) async fn matched_users(client: &Client, issuer: &str) -> Result<Vec<String>, Failure> {
    let mut users = client.list_users().await?;
    users.retain(|user| {
        let mut tokens = user.credentials.iter().filter_map(show::token_match);
        !user.name.contains('/') && tokens.any(|token| token.issuer == issuer)
    });
    Ok(users.into_iter().map(|user| user.name).collect())
}

async fn add(client: &Client, args: AddArgs) -> Result<(), Failure> {
    let AddArgs { settings: args, yes } = args;
    let (name, format) = (args.name.clone(), args.format.format);
    let mut issuer = Issuer {
        name: name.clone(),
        ..Issuer::default()
    };
    args.apply(&mut issuer)?;
    if client.list_issuers().await?.iter().all(|known| known.name != name) {
        let users = matched_users(client, &name).await?.join(", ");
        if !users.is_empty() {
            let question = format!(
                "Let this provider select the users who have token matches of an earlier issuer {name} ({users})?"
            );
            confirm(yes, &question)?;
        }
    }
    let response = client.add_issuer(issuer).await?;
    output::status(if response.existed {
        format!("issuer {name} already exists with these settings")
    } else {
        let token = shell_word(&format!("{name}:sub=SUBJECT"));
        format!(
            "issuer {name} is registered; let its tokens select a user with `mainstem user edit USER --token {token}`"
        )
    });
    if format == Format::Json {
        output::json(&response_json(&response))?;
    }
    check_propagation(response.propagation.as_ref(), Change::Allows)
}

async fn edit(client: &Client, args: EditArgs) -> Result<(), Failure> {
    let mut issuer = find(client, &args.settings.name).await?.settings();
    for removed in &args.remove_group_role {
        if !issuer.group_roles.contains(removed) {
            let message = format!(
                "group {:?} does not have the role {:?} [NOT_GRANTED]",
                removed.group, removed.role
            );
            return Err(Failure::new(Exit::NotFound, message).hint("`mainstem issuer info` lists the roles of groups"));
        }
    }
    issuer
        .group_roles
        .retain(|given| !args.remove_group_role.contains(given));
    let format = args.settings.format.format;
    args.settings.apply(&mut issuer)?;
    let response = client.replace_issuer(issuer).await?;
    match format {
        Format::Json => output::json(&response_json(&response))?,
        Format::Table => describe(&response.issuer.clone().unwrap_or_default())?,
    }
    // Almost any setting can reject tokens that were accepted before.
    check_propagation(response.propagation.as_ref(), Change::Restricts)
}

fn source(issuer: &Issuer) -> &'static str {
    if issuer.kubernetes {
        "kubernetes"
    } else if issuer.jwks.is_empty() {
        "discovery"
    } else {
        "file"
    }
}

fn response_json(response: &SetIssuerResponse) -> Value {
    json!({
        "existed": response.existed,
        "issuer": response.issuer.as_ref().map(issuer_json),
        "unconfirmed_nodes": unconfirmed_nodes(response.propagation.as_ref()),
    })
}

fn issuer_json(issuer: &Issuer) -> Value {
    let state = issuer.state.clone().unwrap_or_default();
    let group_roles = issuer.group_roles.iter();
    json!({
        "name": issuer.name,
        "url": state.url,
        "audiences": issuer.audiences,
        "key_source": source(issuer),
        "discovery_url": issuer.discovery_url,
        "has_ca": !issuer.ca_pem.is_empty(),
        "key_ids": Vec::from_iter(state.keys.iter().map(|key| &key.id)),
        "fetched_us": state.fetched_us,
        "refresh_interval_us": issuer.refresh_interval().map(micros),
        "max_lifetime_us": micros(issuer.lifetime_max()),
        "groups_claim": issuer.groups_claim_or_default(),
        "group_roles": Vec::from_iter(group_roles.map(|given| json!({ "group": given.group, "role": given.role }))),
        "carried_from": issuer.carried_from,
        "client_id": issuer.client_id,
        "scopes": issuer.scopes,
    })
}

fn texts(items: &[String]) -> String {
    show::list(items.iter().map(|item| escaped(item)), ", ")
}

fn list(issuers: &[Issuer], format: Format) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(&Vec::from_iter(issuers.iter().map(issuer_json)));
    }
    if issuers.is_empty() {
        output::status("no issuers; register one with `mainstem issuer add NAME --url URL --audience AUDIENCE`");
        return Ok(());
    }
    let mut table = output::table(&["issuer", "url", "audiences", "keys", "?fetched"]);
    for issuer in issuers {
        let state = issuer.state.clone().unwrap_or_default();
        table.add_row([
            issuer.name.clone(),
            escaped(&state.url),
            texts(&issuer.audiences),
            format!("{} from {}", state.keys.len(), source(issuer)),
            show_time_s(state.fetched_us),
        ]);
    }
    output::line(table)
}

fn describe(issuer: &Issuer) -> Result<(), Failure> {
    let state = issuer.state.clone().unwrap_or_default();
    let key_ids = Vec::from_iter(state.keys.iter().map(|key| format!("{:?}", key.id)));
    let group_roles = issuer.group_roles.iter();
    let group_roles = group_roles.map(|given| format!("{}={}", escaped(&given.group), given.role));
    let interval = issuer
        .refresh_interval()
        .map(|interval| show_duration_us(micros(interval)));
    let mut pairs = vec![
        ("issuer", issuer.name.clone()),
        ("URL", escaped(&state.url)),
        ("audiences", texts(&issuer.audiences)),
        ("max lifetime", show_duration_us(micros(issuer.lifetime_max()))),
        ("keys", format!("{} from {}", texts(&key_ids), source(issuer))),
        ("discovery URL", escaped(&issuer.discovery_url)),
        ("fetched", show_time_s(state.fetched_us)),
        ("refresh interval", interval.unwrap_or_default()),
        ("groups claim", escaped(issuer.groups_claim_or_default())),
        ("group roles", show::list(group_roles, "\n")),
        ("carried from", texts(&issuer.carried_from)),
        ("client ID", escaped(&issuer.client_id)),
        ("scopes", escaped(&issuer.scopes.join(", "))),
    ];
    pairs.retain(|(_, value)| !value.is_empty());
    output::data(output::pairs(&pairs).as_bytes())
}
