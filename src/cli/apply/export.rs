//! Writes the file that `mainstem apply` reads.

use clap::Args;
use mainstem_protocol::model::limits::DUPLICATE_IDS_DEFAULT;
use toml::Value as Toml;
use toml_writer::ToTomlKey as _;

use super::access::action_name;
use super::issuers;
use super::plan::{is_durable, streams};
use super::settings::{Spec, bucket_of, is_set_aside};
use crate::client::proto::{ConsumerSpec, DiscardPolicy, Grant, StreamSpec, start_position::At};
use crate::client::{BucketSettings, DUPLICATE_WINDOW_DEFAULT_US};
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output;

/// Print the settings of streams, consumers, buckets, roles and grants for `mainstem apply`
///
/// The output omits consumers with `inactive`, grants that are carried from another region, and all settings of users
/// except their roles and grants.
#[derive(Debug, Args)]
pub struct ExportArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Formats a table with the settings that differ from `default`.
fn section<S: Spec>(header: &str, spec: &S, default: &S) -> String {
    let differing = spec
        .options()
        .filter(|(_, option)| spec.get(option) != default.get(option));
    let lines = String::from_iter(differing.map(|(key, option)| format!("{key} = {}\n", spec.get(option))));
    format!("[{header}]\n{lines}")
}

fn grants(grants: &[Grant], namespace: &str) -> String {
    let lines = String::from_iter(grants.iter().map(|grant| {
        let mut table = toml::Table::new();
        table.insert(
            "actions".into(),
            Vec::from_iter(grant.actions().map(action_name)).into(),
        );
        table.insert("stream".into(), grant.stream.as_str().into());
        if grant.namespace != namespace {
            table.insert("namespace".into(), grant.namespace.as_str().into());
        }
        if grant.subjects != [">"] {
            table.insert("subjects".into(), grant.subjects.clone().into());
        }
        format!("\n  {},", Toml::from(table))
    }));
    format!("grants = [{lines}{}]\n", if lines.is_empty() { "" } else { "\n" })
}

impl ExportArgs {
    pub(crate) async fn run(self, globals: &Globals) -> Result<(), Failure> {
        let (client, namespace) = (self.connect.client(globals)?, self.connect.namespace(globals)?);
        let mut sections = Vec::new();
        for (name, stream) in streams(&client).await? {
            if !stream.written_in.is_empty() {
                output::status(format!("omitted {name}, which cluster {} writes", stream.written_in));
                continue;
            }
            if stream.restoring {
                output::warning(format!("omitted {name}, which is being restored or imported"));
                continue;
            }
            let spec = stream.spec.unwrap_or_default();
            if is_set_aside(&spec) {
                output::status(format!("omitted {name}, which is set aside"));
                continue;
            }
            let (header, mut default) = match bucket_of(&spec) {
                Some(bucket) => (
                    format!("buckets.{}", bucket.to_toml_key()),
                    BucketSettings::new().stream_spec(bucket),
                ),
                None => (format!("streams.{}", name.to_toml_key()), StreamSpec::default()),
            };
            default.shards = 1;
            if spec.duplicate_ids_max.is_none_or(|max| max == DUPLICATE_IDS_DEFAULT) {
                // The server gives a new bucket this limit.
                default.duplicate_ids_max = spec.duplicate_ids_max;
            }
            if spec.target_replicas > 1 {
                // The cluster has chosen the number.
                default.replicas = spec.replicas;
            }
            if spec.is_queue() {
                // The other per-subject settings depend on whether the file names a policy.
                let is_new = spec.limits.unwrap_or_default().discard() == DiscardPolicy::New;
                let other = if is_new { DiscardPolicy::Old } else { DiscardPolicy::New };
                default.limits.get_or_insert_default().set_discard(other);
            }
            // A failover changes the standby.
            default.standby.clone_from(&spec.standby);
            default.duplicate_window_us.get_or_insert(DUPLICATE_WINDOW_DEFAULT_US);
            sections.push(section(&header, &spec, &default));
            let consumers = match client.list_consumers(&name).await {
                Err(error) if error.is_access_denied() => {
                    output::warning(format!("omitted the consumers of {name}, which you may not list"));
                    continue;
                }
                listed => listed?,
            };
            for spec in consumers.into_iter().filter(is_durable).filter_map(|one| one.spec) {
                let start = spec.start.as_ref().and_then(|start| start.at.as_ref());
                if !matches!(start, None | Some(At::Beginning(_) | At::New(_))) {
                    output::warning(format!("omitted the start position of {name}/{}", spec.name));
                }
                let header = format!("consumers.{}.{}", name.to_toml_key(), spec.name.to_toml_key());
                sections.push(section(&header, &spec, &ConsumerSpec::default()));
            }
        }
        match client.list_roles().await {
            Ok(roles) => {
                for role in roles.iter().filter(|role| !role.built_in) {
                    sections.push(format!(
                        "[roles.{}]\n{}",
                        role.name.to_toml_key(),
                        grants(&role.grants, &namespace)
                    ));
                }
                sections.extend(client.list_issuers().await?.iter().map(issuers::section));
                for user in client.list_users_with_local_grants().await? {
                    let tokens = Vec::from_iter(issuers::own_tokens(&user).map(|(_, token)| token.to_string()));
                    if !user.roles.is_empty() || !user.grants.is_empty() || !tokens.is_empty() {
                        let (name, roles) = (user.name.to_toml_key(), Toml::from(user.roles));
                        let tokens = if tokens.is_empty() {
                            String::new()
                        } else {
                            format!("tokens = {}\n", Toml::from(tokens))
                        };
                        sections.push(format!(
                            "[users.{name}]\nroles = {roles}\n{tokens}{}",
                            grants(&user.grants, &namespace)
                        ));
                    }
                }
            }
            Err(error) if error.is_access_denied() => {
                output::warning("omitted the roles and users, which need an administrator")
            }
            Err(error) => return Err(error.into()),
        }
        output::data(sections.join("\n").as_bytes())
    }
}
