//! `mainstem role`.

use clap::{Args, Subcommand};
use serde_json::json;

use super::grant::{GrantFlags, warn_about_unmatched};
use super::show::{self, RoleJson};
use super::{Change, check_propagation, unconfirmed_nodes};
use crate::client::Client;
use crate::client::model::access::ROLE_ADMIN;
use crate::client::proto::Role;
use crate::connect::{Connect, Globals};
use crate::failure::{Exit, Failure};
use crate::output::{self, Format, FormatArg};

/// Create, inspect and remove roles, which are named sets of grants
#[derive(Debug, Args)]
pub struct RoleArgs {
    #[command(subcommand)]
    command: RoleCommand,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, Subcommand)]
enum RoleCommand {
    /// Create a role; succeeds if it exists with the same grants
    ///
    /// To change the role later, use `mainstem grant role:NAME` and `mainstem revoke role:NAME`.
    #[command(visible_alias = "add")]
    Create {
        /// Role name
        name: String,
        #[command(flatten)]
        grants: GrantFlags,
        #[command(flatten)]
        format: FormatArg,
    },
    /// List roles, including the built-in ones
    #[command(visible_alias = "list")]
    Ls(FormatArg),
    /// Show a role's grants and users
    Info {
        /// Role name
        name: String,
        #[command(flatten)]
        format: FormatArg,
    },
    /// Remove a role that no user has
    #[command(visible_alias = "delete")]
    Rm {
        /// Role name
        name: String,
        /// Accepted for consistency with `user rm`; removing an unused role needs no confirmation
        #[arg(long, short = 'y', hide = true)]
        yes: bool,
        #[command(flatten)]
        format: FormatArg,
    },
}

impl RoleArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let client = self.connect.client(globals)?;
        match self.command {
            RoleCommand::Create { name, grants, format } => {
                let grants = grants.grants(&self.connect.namespace(globals)?)?;
                let role = Role {
                    name: name.clone(),
                    grants: grants.clone(),
                    ..Role::default()
                };
                let response = client.create_role(role).await?;
                let propagation = response.propagation.as_ref();
                output::status(if response.existed {
                    format!("role {name} already exists with these grants")
                } else {
                    format!("role {name} is created")
                });
                warn_about_unmatched(&client, &grants).await;
                if format.format == Format::Json {
                    output::json(&json!({
                        "existed": response.existed,
                        "role": response.role.as_ref().map(RoleJson::new),
                        "unconfirmed_nodes": unconfirmed_nodes(propagation),
                    }))?;
                }
                check_propagation(propagation, Change::Allows)
            }
            RoleCommand::Ls(format) => {
                let roles = client.list_roles().await?;
                if format.format == Format::Json {
                    return output::json(&roles.iter().map(RoleJson::new).collect::<Vec<_>>());
                }
                let mut table = output::table(&["role", "kind", "grants"]);
                for role in &roles {
                    table.add_row([role.name.clone(), kind(role).to_owned(), grants(role, "; ")]);
                }
                output::line(table)
            }
            RoleCommand::Info { name, format } => describe(&client, &name, format.format).await,
            RoleCommand::Rm { name, yes: _, format } => {
                let propagation = client.delete_role(&name).await?;
                output::status(format!("role {name} is removed"));
                if format.format == Format::Json {
                    output::json(&json!({ "name": name, "unconfirmed_nodes": propagation.unconfirmed_nodes }))?;
                }
                // No user has the role, so its removal takes no rights away.
                check_propagation(Some(&propagation), Change::Allows)
            }
        }
    }
}

fn kind(role: &Role) -> &'static str {
    if role.built_in { "built-in" } else { "custom" }
}

fn grants(role: &Role, separator: &str) -> String {
    if role.name == ROLE_ADMIN {
        "everything, including users and roles".to_owned()
    } else {
        show::list(role.grants.iter().map(show::grant), separator)
    }
}

async fn describe(client: &Client, name: &str, format: Format) -> Result<(), Failure> {
    let Some(role) = client.list_roles().await?.into_iter().find(|role| role.name == name) else {
        let message = format!("role {name:?} was not found [ROLE_NOT_FOUND]");
        return Err(Failure::new(Exit::NotFound, message).hint("`mainstem role ls` lists the roles"));
    };
    let users = client.list_users().await?.into_iter();
    let users = users.filter(|user| user.roles.contains(&role.name));
    let users: Vec<String> = users.map(|user| user.name).collect();
    if format == Format::Json {
        let mut document = output::json_value(&RoleJson::new(&role));
        document["users"] = json!(users);
        return output::json(&document);
    }
    let pairs = [
        ("role", role.name.clone()),
        ("kind", kind(&role).to_owned()),
        ("grants", grants(&role, "\n")),
        ("users", show::list(users, ", ")),
    ];
    output::data(output::pairs(&pairs).as_bytes())
}
