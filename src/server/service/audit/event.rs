//! The subjects and JSON format of audit events. `docs/operate/audit.md` describes them for users.

use std::time::{Duration, UNIX_EPOCH};

use serde::Serialize;

use crate::wire::internal as pb;

/// The subjects of the events that come from the catalog's queue.
pub(super) const CHANGE_SUBJECTS: &str = "audit.change.>";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Change,
    Access,
    Denied,
    Unauthenticated,
}

/// One message of the audit stream. Empty fields are omitted.
#[derive(Debug, Serialize)]
pub(super) struct Event {
    time: String,
    pub time_us: u64,
    #[serde(rename = "type")]
    kind: Kind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub node: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token_subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub email: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub address: String,
    action: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub target: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub detail: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub count: Option<u64>,
    outcome: String,
}

impl Event {
    pub fn new(kind: Kind, time_us: u64, action: &str, outcome: &str) -> Self {
        Self {
            time: humantime::format_rfc3339_micros(UNIX_EPOCH + Duration::from_micros(time_us)).to_string(),
            time_us,
            kind,
            id: None,
            node: String::new(),
            user: String::new(),
            credential: String::new(),
            token_subject: String::new(),
            email: String::new(),
            address: String::new(),
            action: action.to_owned(),
            target: String::new(),
            subjects: Vec::new(),
            detail: String::new(),
            count: None,
            outcome: outcome.to_owned(),
        }
    }

    pub fn set_actor(&mut self, actor: pb::Actor) {
        self.node = actor.node;
        self.user = actor.user;
        self.credential = actor.credential_id;
        self.token_subject = actor.token_subject;
        self.email = actor.email;
        self.address = actor.address;
    }

    /// Returns the event's subject. Subjects contain no text from users, so their number is small and fixed.
    pub fn subject(&self) -> String {
        match self.kind {
            Kind::Change => format!("audit.change.{}", self.action),
            Kind::Access => "audit.access".to_owned(),
            Kind::Denied => "audit.denied".to_owned(),
            Kind::Unauthenticated => "audit.unauthenticated".to_owned(),
        }
    }
}
