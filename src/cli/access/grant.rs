//! `mainstem grant` and `mainstem revoke`, and the grant flags of `user create` and `role create`.

use clap::{Args, ValueEnum};
use serde_json::json;

use super::show::{self, RoleJson, UserJson};
use super::{Change, check_propagation, mention_if_not_closed, unconfirmed_nodes};
use crate::client::BucketName;
use crate::client::Client;
use crate::client::model::access::{NamePattern, ROLE_ADMIN, StreamPattern};
use crate::client::model::subject::texts_overlap;
use crate::client::proto::{Action, Grant, UpdateRoleRequest, UpdateUserRequest, User};
use crate::connect::{Connect, Globals};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg};
use crate::suggest;
use crate::units::{self, Subjects};

/// The prefix that selects a role instead of a user.
const ROLE_PREFIX: &str = "role:";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ActionArg {
    /// Publish messages
    Publish,
    /// Get, fetch and follow messages without a consumer
    Read,
    /// Create consumers, and receive and acknowledge their messages
    Consume,
    /// View streams, consumers, reports and metrics, but no messages
    Observe,
    /// Create, edit, purge and remove streams and consumers
    Manage,
    /// Manage nodes, replicas, links, settings and upgrades; takes no stream
    Operate,
    /// Export all streams and users for `backup run`, and record its runs; takes no stream
    Backup,
}

impl ActionArg {
    fn to_proto(self) -> Action {
        match self {
            ActionArg::Publish => Action::Publish,
            ActionArg::Read => Action::Read,
            ActionArg::Consume => Action::Consume,
            ActionArg::Observe => Action::Observe,
            ActionArg::Manage => Action::Manage,
            ActionArg::Operate => Action::Operate,
            ActionArg::Backup => Action::Backup,
        }
    }

    fn is_cluster_wide(self) -> bool {
        matches!(self, ActionArg::Operate | ActionArg::Backup)
    }
}

/// Returns the listed subject filters, or the filter for all subjects if none is listed.
fn subjects_or_all(subjects: &[Subjects]) -> Vec<String> {
    if subjects.is_empty() {
        vec![">".to_owned()]
    } else {
        subjects.concat()
    }
}

/// The initial grants of a user or role.
#[derive(Debug, Args)]
pub(super) struct GrantFlags {
    /// Allow publishing to these streams, separated by commas. A stream is a name, `PREFIX*` or `*`
    #[arg(long, value_name = "STREAM", value_delimiter = ',')]
    publish: Vec<String>,
    /// Allow reading these streams without a consumer
    #[arg(long, value_name = "STREAM", value_delimiter = ',')]
    read: Vec<String>,
    /// Allow creating and using consumers of these streams. `STREAM/CONSUMER` allows only that consumer or Kafka group
    #[arg(long, value_name = "STREAM", value_delimiter = ',')]
    consume: Vec<String>,
    /// Allow viewing the state of these streams, but not their messages
    #[arg(long, value_name = "STREAM", value_delimiter = ',')]
    observe: Vec<String>,
    /// Allow creating, editing, purging and removing these streams and their consumers
    #[arg(long, value_name = "STREAM", value_delimiter = ',')]
    manage: Vec<String>,
    /// Limit all these grants to matching subjects, separated by commas [default: all subjects]
    #[arg(long, alias = "subjects", value_name = "FILTER", value_parser = units::subjects)]
    subject: Vec<Subjects>,
}

impl GrantFlags {
    /// Returns one grant for each stream.
    pub(super) fn grants(&self, namespace: &str) -> Result<Vec<Grant>, Failure> {
        let mut grants: Vec<Grant> = Vec::new();
        for (action, streams) in [
            (Action::Publish, &self.publish),
            (Action::Read, &self.read),
            (Action::Consume, &self.consume),
            (Action::Observe, &self.observe),
            (Action::Manage, &self.manage),
        ] {
            for stream in streams {
                check_stream(stream, action)?;
                match grants.iter_mut().find(|grant| grant.stream == *stream) {
                    Some(grant) => grant.push_actions(action),
                    None => grants.push(Grant {
                        actions: vec![action.into()],
                        namespace: namespace.to_owned(),
                        stream: stream.clone(),
                        subjects: subjects_or_all(&self.subject),
                    }),
                }
            }
        }
        if grants.is_empty() && !self.subject.is_empty() {
            return Err(Failure::usage(
                "--subject needs a grant to limit, such as --publish STREAM; it does not limit roles",
            ));
        }
        Ok(grants)
    }
}

/// Validates a stream pattern. The server does too, but it cannot suggest the right flag.
fn check_stream(stream: &str, action: Action) -> Result<(), Failure> {
    let error = if matches!(action, Action::Consume | Action::Observe | Action::Manage) {
        StreamPattern::parse(stream).err()
    } else {
        NamePattern::parse(stream).err()
    };
    let Some(error) = error else {
        return Ok(());
    };
    let hint = if stream.contains('/') {
        "give the namespace with --namespace; only consume, observe and manage accept STREAM/CONSUMER"
    } else if stream.contains(['.', '>']) {
        "name the stream here, and give its subjects with --subject"
    } else {
        "use a stream name, 'PREFIX*' or '*'"
    };
    Err(Failure::usage(format!("invalid stream {stream:?}: {error}")).hint(hint))
}

/// The arguments of `grant` and `revoke`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// User name, or role:NAME
    user: String,
    /// Actions, separated by commas
    #[arg(value_enum, value_name = "ACTION", value_delimiter = ',', required = true, num_args = 1, action = clap::ArgAction::Set)]
    actions: Vec<ActionArg>,
    /// Stream name, `PREFIX*` or `*`. --namespace accepts the same patterns. `STREAM/CONSUMER` limits consume, observe and
    /// manage to the consumers and Kafka groups that match a second pattern
    stream: Option<String>,
    /// Only these subjects, separated by commas [default: all subjects]
    #[arg(long, alias = "subjects", value_name = "FILTER", value_parser = units::subjects, conflicts_with = "bucket")]
    subject: Vec<Subjects>,
    /// A key-value bucket instead of a stream
    #[arg(long, value_name = "NAME", conflicts_with = "stream")]
    bucket: Option<String>,
    /// Only these keys of the bucket, such as `shop.>`, separated by commas [default: all keys]
    #[arg(long, value_name = "FILTER", value_parser = units::subjects, requires = "bucket", conflicts_with = "stream")]
    keys: Vec<Subjects>,
    #[command(flatten)]
    format: FormatArg,
    #[command(flatten)]
    connect: Connect,
}

impl GrantArgs {
    pub(crate) async fn grant(self, globals: &Globals) -> Result<(), Failure> {
        self.run(globals, Change::Allows).await
    }

    pub(crate) async fn revoke(self, globals: &Globals) -> Result<(), Failure> {
        self.run(globals, Change::Restricts).await
    }

    fn to_grant(&self, globals: &Globals) -> Result<Grant, Failure> {
        let mut grant = Grant {
            actions: self.actions.iter().map(|action| action.to_proto().into()).collect(),
            namespace: self.connect.namespace(globals)?,
            stream: self.stream.clone().unwrap_or_default(),
            subjects: subjects_or_all(&self.subject),
        };
        if let Some(bucket) = &self.bucket {
            NamePattern::parse(bucket).map_err(|_| Failure::usage(format!("invalid bucket name {bucket:?}")))?;
            grant.stream = BucketName::new(bucket).stream();
            let token = if bucket.ends_with('*') { "*" } else { bucket };
            if !self.keys.is_empty() {
                let keys = self.keys.iter().flatten();
                grant.subjects = keys.map(|keys| BucketName::new(token).subject(keys)).collect();
            }
        }
        if self.actions.iter().all(|action| action.is_cluster_wide()) && grant.stream.is_empty() {
            grant.stream = "*".to_owned();
            if !self.connect.has_namespace_flag() {
                grant.namespace = "*".to_owned();
            }
        }
        let is_limited = grant.namespace != "*" || grant.stream != "*";
        if is_limited && self.actions.iter().any(|action| action.is_cluster_wide()) {
            return Err(Failure::usage("`operate` and `backup` apply to the whole cluster")
                .hint("grant them separately from other actions, without a stream or --namespace"));
        }
        if grant.stream.is_empty() {
            return Err(Failure::usage("no stream was given")
                .hint("name a stream, '*' for all streams of the namespace, or --bucket NAME"));
        }
        grant
            .actions()
            .try_for_each(|action| check_stream(&grant.stream, action))?;
        Ok(grant)
    }

    async fn run(self, globals: &Globals, change: Change) -> Result<(), Failure> {
        let grant = self.to_grant(globals)?;
        let client = self.connect.client(globals)?;
        let (add_grants, remove_grants) = match change {
            Change::Allows => (vec![grant.clone()], Vec::new()),
            Change::Restricts => (Vec::new(), vec![grant.clone()]),
        };
        // The grants and roles that the user or role has after the change.
        let (holder, mut document, propagation, after) = match self.user.strip_prefix(ROLE_PREFIX) {
            Some(name) => {
                let request = UpdateRoleRequest {
                    name: name.to_owned(),
                    add_grants,
                    remove_grants,
                    ..UpdateRoleRequest::default()
                };
                let response = client.update_role(request).await?;
                let role = response.role.unwrap_or_default();
                let document = json!({ "role": RoleJson::new(&role) });
                let after = User {
                    grants: role.grants,
                    ..User::default()
                };
                (format!("role {name}"), document, response.propagation, after)
            }
            None => {
                let request = UpdateUserRequest {
                    name: self.user.clone(),
                    add_grants,
                    remove_grants,
                    ..UpdateUserRequest::default()
                };
                let response = client.update_user(request).await?;
                let user = response.user.unwrap_or_default();
                let document = json!({ "user": UserJson::new(&user) });
                (format!("user {}", self.user), document, response.propagation, user)
            }
        };
        if self.format.format == Format::Json {
            document["unconfirmed_nodes"] = json!(unconfirmed_nodes(propagation.as_ref()));
            output::json(&document)?;
        }
        if change == Change::Restricts {
            for source in remaining_access(&client, &after, &grant).await {
                output::warning(format!("{holder} still has {source}"));
            }
        }
        check_propagation(propagation.as_ref(), change)?;
        output::status(match change {
            Change::Allows => format!("granted {} to {holder}", show::grant(&grant)),
            Change::Restricts => format!("revoked {} from {holder}", show::grant(&grant)),
        });
        if change == Change::Allows {
            warn_about_unmatched(&client, &[grant]).await;
        }
        mention_if_not_closed(&client).await;
        Ok(())
    }
}

/// Warns about grants that match nothing, which usually means a typo. They are valid, because the stream may be created
/// later. `client` must use the namespace of the grants.
pub(super) async fn warn_about_unmatched(client: &Client, grants: &[Grant]) {
    for grant in grants {
        let name = grant.stream.split('/').next().unwrap_or_default();
        if grant.namespace.ends_with('*') || name.ends_with('*') {
            continue;
        }
        let may_create = name == grant.stream && grant.actions().any(|action| action == Action::Manage);
        match client.get_stream(name).await {
            Ok(stream) => {
                let subjects = stream.spec.unwrap_or_default().subjects;
                let is_unmatched = |filter: &&String| !subjects.iter().any(|subject| texts_overlap(subject, filter));
                // A stream without subjects of its own, such as a mirror, can hold messages with any subject.
                for filter in grant
                    .subjects
                    .iter()
                    .filter(is_unmatched)
                    .filter(|_| !subjects.is_empty())
                {
                    output::warning(format!(
                        "{filter} matches none of the subjects of stream {name}: {}",
                        subjects.join(", ")
                    ));
                }
            }
            Err(error) if error.is_not_found() && !may_create => {
                output::warning(explain_missing_stream(client, &grant.namespace, name).await);
            }
            // The change is already committed, so a failure here only omits the warning.
            Err(_) => {}
        }
    }
}

async fn explain_missing_stream(client: &Client, namespace: &str, name: &str) -> String {
    let streams = client.list_streams("").await.unwrap_or_default();
    let missing = match BucketName::of_stream(name) {
        Some(bucket) => format!("bucket {bucket}"),
        None => format!("stream {name}"),
    };
    let mut specs = streams.iter().filter_map(|stream| stream.spec.as_ref());
    let advice = if specs.any(|spec| spec.name == BucketName::new(name).stream()) {
        format!("; for the bucket, use `mainstem grant USER ACTION --bucket {name}`")
    } else if let Some(similar) = suggest::similar_stream(&streams, name) {
        format!(
            "; did you mean {}?",
            BucketName::of_stream(similar).map_or(similar, BucketName::as_str)
        )
    } else {
        String::new()
    };
    format!("{missing} does not exist in namespace {namespace}{advice}")
}

/// Returns whether some request is allowed by both grants.
fn overlap(a: &Grant, b: &Grant) -> bool {
    let names_overlap = |a: &str, b: &str| match (NamePattern::parse_namespace(a), NamePattern::parse_namespace(b)) {
        (Ok(a), Ok(b)) => a.overlaps(&b),
        _ => a == b,
    };
    let streams_overlap = match (StreamPattern::parse(&a.stream), StreamPattern::parse(&b.stream)) {
        (Ok(a), Ok(b)) => a.overlaps(&b),
        _ => false,
    };
    a.actions.iter().any(|action| b.actions.contains(action))
        && names_overlap(&a.namespace, &b.namespace)
        && streams_overlap
        && (a.subjects.iter()).any(|a| b.subjects.iter().any(|b| texts_overlap(a, b)))
}

/// Describes the user's grants and roles that still allow part of the revoked grant.
async fn remaining_access(client: &Client, user: &User, revoked: &Grant) -> Vec<String> {
    let own = user.grants.iter().filter(|grant| overlap(grant, revoked));
    let mut found: Vec<String> = own.map(show::grant).collect();
    if user.roles.is_empty() {
        return found;
    }
    // The change is already committed, so a failure here only omits the warning.
    let roles = client.list_roles().await.unwrap_or_default();
    for role in roles.iter().filter(|role| user.roles.contains(&role.name)) {
        if role.name == ROLE_ADMIN {
            found.push(format!("every right through role {ROLE_ADMIN}"));
            continue;
        }
        let grants = role.grants.iter().filter(|grant| overlap(grant, revoked));
        found.extend(grants.map(|grant| format!("{} through role {}", show::grant(grant), role.name)));
    }
    found
}
