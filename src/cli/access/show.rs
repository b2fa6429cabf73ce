//! Text and JSON output for users, roles, grants and credentials.

use serde::Serialize;

use crate::client::model::access::password::is_password_id;
use crate::client::proto::credential::Kind;
use crate::client::proto::{AccessMode, Action, Credential, Grant, Role, TokenMatch, User, UserQuota};
use crate::output::printable;
use crate::units::{show_count, show_size, show_time_s};

pub(crate) fn mode_name(mode: AccessMode) -> &'static str {
    match mode {
        AccessMode::Open => "open",
        AccessMode::Watched => "watched",
        AccessMode::Closed => "closed",
        AccessMode::Unspecified => "unknown",
    }
}

fn action_name(action: Action) -> &'static str {
    match action {
        Action::Publish => "publish",
        Action::Read => "read",
        Action::Consume => "consume",
        Action::Observe => "observe",
        Action::Manage => "manage",
        Action::Operate => "operate",
        Action::Backup => "backup",
        Action::Unspecified => "unknown",
    }
}

pub(super) fn action_names(grant: &Grant) -> Vec<&'static str> {
    grant.actions().map(action_name).collect()
}

/// Escapes control characters in a text that a client chose.
pub(super) fn escaped(text: &str) -> String {
    printable(text.as_bytes(), usize::MAX)
}

/// Formats a grant's subjects, or returns an empty string if the grant covers all subjects.
pub(super) fn subjects(grant: &Grant) -> String {
    if grant.subjects == [">"] {
        String::new()
    } else {
        escaped(&grant.subjects.join(", "))
    }
}

/// Formats a grant as `publish,read on default/orders (orders.eu.>)`.
pub(super) fn grant(grant: &Grant) -> String {
    let (actions, subjects) = (action_names(grant).join(","), subjects(grant));
    let text = format!("{actions} on {}/{}", grant.namespace, grant.stream);
    if subjects.is_empty() {
        text
    } else {
        format!("{text} ({subjects})")
    }
}

/// Joins items with `separator`, or returns `none` if there are no items.
pub(super) fn list(items: impl IntoIterator<Item = String>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().collect();
    if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(separator)
    }
}

pub(super) fn certificate_name(credential: &Credential) -> Option<&str> {
    match &credential.kind {
        Some(Kind::CertificateName(name)) => Some(name),
        Some(Kind::KeySha256(_) | Kind::Nkey(_) | Kind::Token(_)) | None => None,
    }
}

pub(crate) fn token_match(credential: &Credential) -> Option<&TokenMatch> {
    match &credential.kind {
        Some(Kind::Token(token)) => Some(token),
        Some(Kind::KeySha256(_) | Kind::CertificateName(_) | Kind::Nkey(_)) | None => None,
    }
}

/// Returns the name of a certificate or the text of a token match, escaped for a terminal.
pub(super) fn name(credential: &Credential) -> Option<String> {
    let token = || token_match(credential).map(|token| escaped(&token.to_string()));
    certificate_name(credential).map(escaped).or_else(token)
}

pub(super) fn kind(credential: &Credential) -> &'static str {
    match credential.kind {
        Some(Kind::CertificateName(_)) => "certificate",
        Some(Kind::Nkey(_)) => "nkey",
        Some(Kind::Token(_)) => "token",
        Some(Kind::KeySha256(_)) if is_password_id(&credential.id) => "password",
        Some(Kind::KeySha256(_)) | None => "key",
    }
}

/// Formats a credential as `key k7f3q9, expires 2027-01-31T12:00:00Z (CI)`.
pub(super) fn credential(credential: &Credential) -> String {
    let mut text = match name(credential) {
        Some(name) => format!("{} {name} (ID {})", kind(credential), credential.id),
        None => format!("{} {}", kind(credential), credential.id),
    };
    if let Some(expires_us) = credential.expires_us {
        text += &format!(", expires {}", show_time_s(expires_us));
    }
    if !credential.description.is_empty() {
        text += &format!(" ({})", escaped(&credential.description));
    }
    text
}

pub(super) fn quota(quota: Option<UserQuota>) -> String {
    let quota = QuotaJson::new(quota);
    let limits = [
        quota.sessions.map(|n| format!("sessions {}", show_count(n.into()))),
        (quota.publish_bytes_per_second).map(|n| format!("publish {}/s", show_size(n))),
        (quota.read_bytes_per_second).map(|n| format!("read {}/s", show_size(n))),
    ];
    list(limits.into_iter().flatten(), ", ")
}

#[derive(Debug, Serialize)]
pub(super) struct GrantJson {
    actions: Vec<&'static str>,
    namespace: String,
    stream: String,
    subjects: Vec<String>,
}

impl GrantJson {
    pub(super) fn new(grant: &Grant) -> Self {
        GrantJson {
            actions: action_names(grant),
            namespace: grant.namespace.clone(),
            stream: grant.stream.clone(),
            subjects: grant.subjects.clone(),
        }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct CredentialJson {
    id: String,
    user: String,
    kind: &'static str,
    certificate_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    description: String,
    created_us: u64,
    expires_us: Option<u64>,
}

impl CredentialJson {
    pub(super) fn new(user: &User, credential: &Credential) -> Self {
        let certificate_name = certificate_name(credential).map(str::to_owned);
        CredentialJson {
            id: credential.id.clone(),
            user: user.name.clone(),
            kind: kind(credential),
            certificate_name,
            token: token_match(credential).map(ToString::to_string),
            description: credential.description.clone(),
            created_us: credential.created_us,
            expires_us: credential.expires_us,
        }
    }
}

/// A user's quota. `None` means unlimited.
#[derive(Debug, Serialize)]
pub(super) struct QuotaJson {
    sessions: Option<u32>,
    publish_bytes_per_second: Option<u64>,
    read_bytes_per_second: Option<u64>,
}

impl QuotaJson {
    pub(super) fn new(quota: Option<UserQuota>) -> Self {
        let quota = quota.unwrap_or_default();
        QuotaJson {
            sessions: Some(quota.sessions).filter(|n| *n > 0),
            publish_bytes_per_second: Some(quota.publish_bytes_per_second).filter(|n| *n > 0),
            read_bytes_per_second: Some(quota.read_bytes_per_second).filter(|n| *n > 0),
        }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct UserJson {
    name: String,
    disabled: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    nats_namespace: String,
    roles: Vec<String>,
    grants: Vec<GrantJson>,
    credentials: Vec<CredentialJson>,
    quota: QuotaJson,
    created_us: u64,
}

impl UserJson {
    pub(super) fn new(user: &User) -> Self {
        UserJson {
            name: user.name.clone(),
            disabled: user.disabled,
            nats_namespace: user.nats_namespace.clone(),
            roles: user.roles.clone(),
            grants: user.grants.iter().map(GrantJson::new).collect(),
            credentials: user.credentials.iter().map(|c| CredentialJson::new(user, c)).collect(),
            quota: QuotaJson::new(user.quota),
            created_us: user.created_us,
        }
    }
}

#[derive(Debug, Serialize)]
pub(super) struct RoleJson {
    name: String,
    built_in: bool,
    grants: Vec<GrantJson>,
}

impl RoleJson {
    pub(super) fn new(role: &Role) -> Self {
        RoleJson {
            name: role.name.clone(),
            built_in: role.built_in,
            grants: role.grants.iter().map(GrantJson::new).collect(),
        }
    }
}
