//! The errors for denied requests. Each one says what the user may not do, and how an administrator can allow it.

use std::collections::BTreeSet;

use mainstem_protocol::kv::BucketName;

use super::context::Identity;
use super::failures::CredentialError;
use super::rights::{Rights, intersection};
use super::{Gate, Permission, RequestContext, Subjects};
use crate::ServiceError;
use crate::base::abbreviate_list;
use crate::base::reason::{self, Reason};
use crate::control::view::StreamView;
use crate::machine::meta::{AccessView, Account, LinkScope, Resource};
use crate::model::access::{NamePattern, ROLE_ADMIN, ROLE_OBSERVER, ROLE_OPERATOR, contains_key, split_user_name};
use crate::model::subject::Filter;
use crate::wire::access::{Consumers, action_name, grant_command, role_command};
use crate::wire::spec::DEFAULT_NAMESPACE;
use crate::wire::v1::{self, Action};

/// Maximum number of subjects that an error lists.
const SUBJECTS_LISTED_MAX: usize = 8;

/// Returns `true` if the names and filters in a permission are valid. They come from a request, so they must be checked
/// before they appear in a command: a stream named `*` would otherwise suggest a grant on every stream.
pub(super) fn is_well_formed(permission: Permission<'_>) -> bool {
    let is_exact = |pattern: Result<NamePattern, _>| pattern.is_ok_and(|pattern| pattern.is_exact());
    let has_valid_name = permission.stream_name().is_none_or(|(namespace, stream)| {
        is_exact(NamePattern::parse_namespace(namespace))
            && (matches!(permission, Permission::Core { .. }) || is_exact(NamePattern::parse(stream)))
    });
    let has_valid_consumer = match permission.consumers() {
        Consumers::One(name) => is_exact(NamePattern::parse_consumer(name)),
        Consumers::All | Consumers::Any => true,
    };
    let mut filters = permission.subjects().filters();
    has_valid_name && has_valid_consumer && filters.all(|filter| Filter::parse(filter).is_ok() && !contains_key(filter))
}

/// Returns the permission for which a denial suggests a grant.
///
/// It names a consumer only if the user already has a grant that does, so that following the suggestion never widens such
/// a grant. Other users need the whole stream, because their consumers may have random names.
pub(super) fn suggested<'a>(access: &AccessView, user: Option<&Account>, permission: Permission<'a>) -> Permission<'a> {
    if user.is_some_and(|user| user.names_consumers(access)) {
        permission
    } else {
        permission.with_consumers(Consumers::All)
    }
}

/// Returns the narrowest grant that satisfies a permission, or `None` if it needs the role `admin`.
pub(super) fn narrowest_grant(permission: Permission<'_>) -> Option<v1::Grant> {
    let (namespace, stream) = permission.stream_name().unwrap_or(("*", "*"));
    let mut subjects: Vec<_> = permission.subjects().filters().map(str::to_owned).collect();
    if subjects.is_empty() || subjects.iter().any(|subject| subject == ">") {
        subjects = vec![">".to_owned()];
    }
    Some(v1::Grant {
        actions: vec![permission.action()?.into()],
        namespace: namespace.to_owned(),
        stream: match permission.consumers() {
            Consumers::One(name) => format!("{stream}/{name}"),
            Consumers::All | Consumers::Any => stream.to_owned(),
        },
        subjects,
    })
}

/// Returns the command that gives a user a grant, or the role `admin` if `grant` is `None`.
pub(super) fn command(user: &str, user_exists: bool, grant: Option<&v1::Grant>) -> String {
    // The caller's token has selected roles, so there is no user to change.
    if let Some((issuer, _)) = user.split_once(':') {
        let role = if grant.is_some() { "ROLE" } else { ROLE_ADMIN };
        return format!("mainstem issuer edit {issuer} --add-group-role GROUP={role}");
    }
    match grant {
        Some(grant) => grant_command(user, user_exists, grant),
        None => role_command(user, user_exists, ROLE_ADMIN),
    }
}

pub(super) fn cluster_name(gate: &Gate) -> String {
    gate.control.view().cluster().unwrap_or_default().cluster_name
}

fn reason_for(context: &RequestContext) -> Reason {
    if context.is_anonymous() {
        reason::AUTHENTICATION_REQUIRED
    } else {
        reason::PERMISSION_DENIED
    }
}

/// Returns the error for an anonymous caller that may not use the cluster at all.
pub(super) fn missing_credential(context: &RequestContext, gate: &Gate) -> CredentialError {
    if context.is_remote() {
        let (user, cluster) = (context.user().to_owned(), cluster_name(gate));
        CredentialError::MissingRemote { user, cluster }
    } else {
        CredentialError::Missing
    }
}

/// Returns the error for a publish whose subject belongs to no stream that the caller may see.
pub(super) fn no_route(context: &RequestContext, namespace: &str, subject: &str) -> ServiceError {
    let record = context.gate().and_then(|gate| gate.control.view().cluster());
    let linked = record.filter(|record| !record.remotes.is_empty());
    let cluster = linked
        .map(|record| format!(" of cluster {:?}", record.cluster_name))
        .unwrap_or_default();
    let message = format!(
        "user {user:?} may not publish to any stream in namespace {namespace:?}{cluster} that accepts the subject \
         {subject:?}; `mainstem stream ls` shows the user's streams and their subjects, and `mainstem grant {user} \
         publish STREAM` adds one",
        user = context.user()
    );
    ServiceError::new(reason_for(context), message)
}

pub(super) fn denial(
    context: &RequestContext,
    gate: &Gate,
    rights: &Rights,
    permission: Permission<'_>,
) -> ServiceError {
    let user = context.user();
    let error = |message: String| ServiceError::new(reason_for(context), message);
    if matches!(context.identity(), Identity::Link) {
        return error("a link does not allow managing access or using the system namespace".to_owned());
    }
    let permission = suggested(&rights.access, rights.user.as_ref(), permission);
    if !is_well_formed(permission) {
        return error(format!(
            "user {user:?} has no grant for this request, whose namespace, stream, consumer or subject is not valid in a grant"
        ));
    }
    let mut message = format!("user {user:?} may not {}", describe(permission));
    let mut administrator = "an administrator".to_owned();
    if gate
        .control
        .view()
        .cluster()
        .is_some_and(|cluster| !cluster.remotes.is_empty())
    {
        message += &format!(" in cluster {:?}", cluster_name(gate));
        administrator += " of that cluster";
    }
    message += &partial_grants(gate, rights, permission).unwrap_or_default();
    if context.is_anonymous() {
        message += "; send an API key";
        if permission == Permission::Admin {
            return error(message + " of an administrator");
        }
    }
    let account = context.account(&rights.access);
    if let (Identity::Remote { via: Some(via), .. }, None) = (context.identity(), &account) {
        // A new local user would not help a third cluster's user, and would replace the keys of this cluster's own.
        return error(match split_user_name(user).0 {
            Some(home) => format!("{message}, which needs shared users and a region policy for {home:?}"),
            None => format!("{message}; if that cluster was rebuilt, run `mainstem user restore --from {via}` there"),
        });
    }
    let remedy = remedy(user, account.as_ref(), permission, &administrator);
    let otherwise = if context.is_anonymous() { ", or" } else { ";" };
    error(format!("{message}{otherwise} {remedy}"))
}

/// Explains why a link does not allow a permission, or returns `None` if it does.
pub(super) fn missing_right(link: &LinkScope, permission: Permission<'_>) -> Option<String> {
    let (action, cluster) = (permission.action().unwrap_or_default(), &link.cluster);
    if link.allows(action, permission.resource()) {
        return None;
    }
    Some(match LinkScope::right_for(action, permission.resource()) {
        Some(right) => format!(
            "the link to {cluster:?} needs the right `{}`: add it to `mainstem gateway add {cluster} --allow`",
            right.word()
        ),
        None => {
            let role = if permission == Permission::OBSERVE_CLUSTER {
                ROLE_OBSERVER
            } else if permission == Permission::OPERATE {
                ROLE_OPERATOR
            } else {
                ROLE_ADMIN
            };
            format!(
                "a user of cluster {cluster:?} cannot have that right here, whatever its grants: create a user in this \
                 cluster with `mainstem user create NAME --role {role}`, and use its key"
            )
        }
    })
}

/// Says how `administrator` can give a user a missing permission.
pub(super) fn remedy(user: &str, account: Option<&Account>, permission: Permission<'_>, administrator: &str) -> String {
    let mut limits = account.into_iter().flat_map(|account| account.limits());
    if let Some(missing) = limits.find_map(|link| missing_right(link, permission)) {
        return missing;
    }
    let grant = narrowest_grant(permission);
    let mut text = format!(
        "{administrator} can allow it with `{}`",
        command(user, account.is_some(), grant.as_ref())
    );
    if let Some(home) = account.and_then(Account::home)
        && home.protects(permission.resource())
        && missing_right(home, permission).is_none()
    {
        let command = command(split_user_name(user).1, true, grant.as_ref());
        text += &format!(
            ", or `{command}` in cluster {:?} allows it in both clusters",
            home.cluster
        );
    }
    text
}

pub(super) fn describe(permission: Permission<'_>) -> String {
    let Some(action) = permission.action() else {
        return "manage users, roles and access, or list clients".to_owned();
    };
    let verb = match action {
        Action::Publish => "publish to",
        Action::Consume => "consume from",
        Action::Backup => "back up",
        Action::Unspecified | Action::Read | Action::Observe | Action::Manage | Action::Operate => action_name(action),
    };
    let Some((namespace, stream)) = permission.stream_name() else {
        return format!("{verb} the cluster");
    };
    let filters: Vec<_> = permission.subjects().filters().collect();
    if matches!(permission, Permission::Core { .. }) {
        let subject = filters.join(",");
        if action == Action::Manage {
            return format!("add {subject:?} to a stream, because core NATS clients use that subject");
        }
        return format!("{verb} the core NATS subject {subject:?}");
    }
    let subjects = if filters.is_empty() || filters.contains(&">") {
        String::new()
    } else {
        format!(
            "{} of ",
            abbreviate_list(filters.iter().map(|f| format!("{f:?}")), SUBJECTS_LISTED_MAX)
        )
    };
    let consumer = match permission.consumers() {
        Consumers::One(name) => format!("consumer {name:?} of "),
        Consumers::All | Consumers::Any => String::new(),
    };
    if namespace == DEFAULT_NAMESPACE {
        format!("{verb} {subjects}{consumer}stream {stream:?}")
    } else {
        format!("{verb} {subjects}{consumer}stream {stream:?} in namespace {namespace:?}")
    }
}

/// If the user has the action on other subjects of the stream, names those subjects.
fn partial_grants(gate: &Gate, rights: &Rights, permission: Permission<'_>) -> Option<String> {
    let (action, user, (namespace, name)) = (permission.action()?, rights.user.as_ref()?, permission.stream_name()?);
    let grants = user.grants_for(
        &rights.access,
        action,
        Resource::Stream(namespace, name),
        permission.consumers(),
    );
    let granted: Vec<_> = grants.flat_map(|grant| &grant.subjects).collect();
    if granted.is_empty() {
        return None;
    }
    let list = abbreviate_list(granted.iter().map(|f| format!("{:?}", f.as_str())), SUBJECTS_LISTED_MAX);
    let takes_filters =
        matches!(action, Action::Read | Action::Consume) && matches!(permission.subjects(), Subjects::Filters(_));
    let stream = gate.control.view().stream(namespace, name);
    let advice = match stream {
        Some(stream) if takes_filters => suggest_filters(&stream, action, &granted),
        Some(_) | None => None,
    };
    Some(format!(", only {list}{}", advice.unwrap_or_default()))
}

/// Suggests the filters that select the granted subjects of a stream. For a bucket, they are filters on keys.
fn suggest_filters(stream: &StreamView, action: Action, granted: &[&Filter]) -> Option<String> {
    let accepted = stream.subjects.filters();
    let usable = granted
        .iter()
        .flat_map(|granted| accepted.iter().filter_map(|own| intersection(granted, own)));
    let usable: BTreeSet<Filter> = usable.collect();
    let subjects: Vec<_> = usable.iter().take(SUBJECTS_LISTED_MAX).map(Filter::as_str).collect();
    if subjects.is_empty() {
        return None;
    }
    let keys = BucketName::of_stream(&stream.spec.name).and_then(|bucket| {
        let keys = subjects.iter().map(|subject| bucket.key_of(subject));
        keys.collect::<Option<Vec<_>>>()
    });
    let (what, filters) = match keys {
        _ if action == Action::Consume => ("a consumer with the subject filter", subjects),
        Some(keys) => ("the key filter", keys),
        None => ("the subject filter", subjects),
    };
    Some(format!(": use {what} '{}'", filters.join("' or '")))
}
