//! One change that `mainstem apply` makes.

use std::collections::BTreeSet;
use std::fmt;

use super::settings::bucket_of;
use crate::access::{Change, check_propagation};
use crate::client::{Client, proto};
use crate::failure::Failure;
use crate::output;
use crate::stream::messages::explain_unmatched_filters;
use crate::stream::warnings::about_sources;

pub(super) enum Action {
    CreateStream(Box<proto::StreamSpec>),
    /// The stream as it was read, but with the new spec, and the paths that differ.
    UpdateStream(Box<proto::Stream>, Vec<String>),
    DeleteStream(Box<proto::Stream>),
    CreateConsumer(proto::ConsumerSpec),
    UpdateConsumer(proto::ConsumerSpec, Vec<String>),
    DeleteConsumer(proto::Consumer),
    CreateRole(proto::Role),
    UpdateRole(proto::UpdateRoleRequest),
    DeleteRole(String),
    AddIssuer(Box<proto::Issuer>),
    ReplaceIssuer(Box<proto::Issuer>),
    DeleteIssuer(String),
    CreateUser(proto::User),
    UpdateUser(proto::UpdateUserRequest),
}

/// The kinds of objects that `--prune-only` selects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Kind {
    Streams,
    Buckets,
    Consumers,
    Roles,
    Issuers,
    // Omitted grants are always revoked, so this value selects nothing more.
    #[value(hide = true)]
    Grants,
}

pub(super) struct Step {
    /// The kind and the name, such as `stream orders`.
    pub target: String,
    pub details: Vec<String>,
    /// The messages that the step deletes.
    pub loss: Option<String>,
    pub action: Action,
}

impl Step {
    /// Returns whether the step removes something that the file omits.
    pub fn is_removal(&self) -> bool {
        self.action.sign() == '-'
    }

    pub fn kind(&self) -> Kind {
        let of_stream =
            |spec: Option<&proto::StreamSpec>| spec.and_then(bucket_of).map_or(Kind::Streams, |_| Kind::Buckets);
        match &self.action {
            Action::CreateStream(spec) => of_stream(Some(spec)),
            Action::UpdateStream(stream, _) | Action::DeleteStream(stream) => of_stream(stream.spec.as_ref()),
            Action::CreateConsumer(_) | Action::UpdateConsumer(..) | Action::DeleteConsumer(_) => Kind::Consumers,
            Action::CreateRole(_) | Action::DeleteRole(_) => Kind::Roles,
            Action::AddIssuer(_) | Action::ReplaceIssuer(_) | Action::DeleteIssuer(_) => Kind::Issuers,
            Action::UpdateRole(_) | Action::CreateUser(_) | Action::UpdateUser(_) => Kind::Grants,
        }
    }

    pub fn to_json(&self) -> serde_json::Value {
        let action = match self.shown_sign() {
            '+' => "create",
            '-' => "delete",
            _ => "update",
        };
        serde_json::json!({ "action": action, "target": self.target, "details": self.details, "deletes": self.loss })
    }

    fn shown_sign(&self) -> char {
        // An edit that removes grants leaves its role or user in place.
        let is_edit = matches!(self.action, Action::UpdateRole(_) | Action::UpdateUser(_));
        if is_edit { '~' } else { self.action.sign() }
    }
}

/// The order in which steps run.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    /// An edit can free subjects for a new stream.
    EditStream,
    Change,
    /// A token match belongs to one user, so a match that moves is removed before it is added.
    ReleaseMatch,
    TakeMatch,
    /// Removals come last, so that a failure has deleted as little as possible.
    Remove,
}

pub(super) fn sort_by_phase(steps: &mut [Step]) {
    let (mut added, mut removed) = (BTreeSet::new(), BTreeSet::new());
    for step in &*steps {
        if let Action::UpdateUser(edit) = &step.action {
            added.extend(edit.add_credentials.iter().map(|held| held.id.clone()));
            removed.extend(edit.remove_credentials.iter().cloned());
        }
    }
    steps.sort_by_key(|step| {
        if let Action::UpdateUser(edit) = &step.action {
            if edit.remove_credentials.iter().any(|id| added.contains(id)) {
                return Phase::ReleaseMatch;
            }
            if edit.add_credentials.iter().any(|held| removed.contains(&held.id)) {
                return Phase::TakeMatch;
            }
        }
        if step.is_removal() {
            Phase::Remove
        } else if matches!(step.action, Action::UpdateStream(..)) {
            Phase::EditStream
        } else {
            Phase::Change
        }
    });
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.shown_sign(), self.target)?;
        let loss = self.loss.as_ref().map(|loss| format!("deletes {loss}"));
        self.details
            .iter()
            .chain(&loss)
            .try_for_each(|line| write!(f, "\n    {line}"))
    }
}

impl Action {
    fn sign(&self) -> char {
        match self {
            Self::CreateStream(_)
            | Self::CreateConsumer(_)
            | Self::CreateRole(_)
            | Self::CreateUser(_)
            | Self::AddIssuer(_) => '+',
            Self::DeleteStream(_) | Self::DeleteConsumer(_) | Self::DeleteRole(_) | Self::DeleteIssuer(_) => '-',
            Self::UpdateRole(edit) if !edit.remove_grants.is_empty() => '-',
            Self::UpdateUser(edit)
                if !edit.remove_grants.is_empty()
                    || !edit.remove_roles.is_empty()
                    || !edit.remove_credentials.is_empty() =>
            {
                '-'
            }
            Self::UpdateStream(..)
            | Self::UpdateConsumer(..)
            | Self::UpdateRole(_)
            | Self::UpdateUser(_)
            | Self::ReplaceIssuer(_) => '~',
        }
    }

    /// Makes the change. IDs keep a deletion from affecting a successor that was created during the confirmation.
    ///
    /// Returns `Ok(Some(_))` if a restriction is committed, but some nodes have not confirmed it.
    pub async fn run(self, client: &Client) -> Result<Option<Failure>, Failure> {
        let change = if self.sign() == '-' || matches!(self, Self::ReplaceIssuer(_)) {
            Change::Restricts
        } else {
            Change::Allows
        };
        if let Self::CreateConsumer(spec) | Self::UpdateConsumer(spec, _) = &self
            && let Some(why) = explain_unmatched_filters(client, &spec.stream, &spec.filters).await
        {
            output::warning(format!("consumer {} will receive no messages: {why}", spec.name));
        }
        let mut propagation = None;
        match self {
            Self::CreateStream(spec) => {
                about_sources(client, &spec.sources).await;
                client.create_stream(*spec).await?;
            }
            Self::UpdateStream(stream, paths) => {
                let client = client.meaning(&stream);
                client
                    .update_stream(stream.spec.unwrap_or_default(), paths, Some(stream.revision))
                    .await?;
            }
            Self::DeleteStream(stream) => {
                let client = client.meaning(&stream);
                client
                    .delete_stream(&stream.spec.unwrap_or_default().name, None)
                    .await?;
            }
            Self::CreateConsumer(spec) => drop(client.create_consumer(&spec.stream.clone(), spec).await?),
            Self::UpdateConsumer(spec, paths) => drop(client.update_consumer(&spec.stream.clone(), spec, paths).await?),
            Self::DeleteConsumer(consumer) => {
                let spec = consumer.spec.unwrap_or_default();
                if client.get_consumer(&spec.stream, &spec.name).await?.id != consumer.id {
                    return Err(Failure::usage("the consumer was recreated; run the command again"));
                }
                client.delete_consumer(&spec.stream, &spec.name).await?;
            }
            Self::CreateRole(role) => propagation = client.create_role(role).await?.propagation,
            Self::UpdateRole(edit) => propagation = client.update_role(edit).await?.propagation,
            Self::DeleteRole(name) => propagation = Some(client.delete_role(&name).await?),
            Self::AddIssuer(issuer) => propagation = client.add_issuer(*issuer).await?.propagation,
            Self::ReplaceIssuer(issuer) => propagation = client.replace_issuer(*issuer).await?.propagation,
            Self::DeleteIssuer(name) => propagation = Some(client.delete_issuer(&name).await?),
            Self::CreateUser(user) => propagation = client.create_user(user).await?.propagation,
            Self::UpdateUser(edit) => propagation = client.update_user(edit).await?.propagation,
        }
        Ok(check_propagation(propagation.as_ref(), change).err())
    }
}
