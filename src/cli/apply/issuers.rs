//! The issuers of a file, and the token matches of its users.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use toml_writer::ToTomlKey as _;

use super::file::{Key, Rights};
use super::plan::Planner;
use super::step::Action;
use crate::access::{matched_users, sort_group_roles, token_match};
use crate::client::model::micros;
use crate::client::proto::{self, GroupRole, Issuer, TokenMatch, credential::Kind};
use crate::failure::Failure;
use crate::units::{self, show_duration_us};

/// The complete settings of an issuer. An omitted setting has its default.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Declared {
    #[serde(skip_serializing_if = "String::is_empty")]
    url: String,
    audiences: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    kubernetes: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    discovery_url: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    ca: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    jwks: String,
    max_lifetime: Option<String>,
    refresh_interval: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    groups_claim: String,
    /// The roles of each group.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    group_roles: BTreeMap<String, Vec<String>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    carried_from: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    client_id: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    scopes: Vec<String>,
}

impl Declared {
    fn of(issuer: &Issuer) -> Self {
        let issuer = issuer.settings();
        let duration = |us: u64| (us > 0).then(|| show_duration_us(us));
        let mut group_roles = BTreeMap::<String, Vec<String>>::new();
        for GroupRole { group, role } in issuer.group_roles {
            group_roles.entry(group).or_default().push(role);
        }
        Self {
            url: issuer.url,
            audiences: issuer.audiences,
            kubernetes: issuer.kubernetes,
            discovery_url: issuer.discovery_url,
            ca: issuer.ca_pem,
            jwks: issuer.jwks,
            max_lifetime: duration(issuer.lifetime_max_us),
            refresh_interval: duration(issuer.refresh_interval_us),
            groups_claim: issuer.groups_claim,
            group_roles,
            carried_from: issuer.carried_from,
            client_id: issuer.client_id,
            scopes: issuer.scopes,
        }
    }

    fn to_issuer(&self, name: &str) -> Result<Issuer, String> {
        let duration = |key: &str, text: &Option<String>| match text.as_deref().map(units::duration) {
            None => Ok(0),
            Some(Ok(duration)) if duration.as_secs() > 0 => Ok(micros(duration)),
            Some(Ok(_)) => Err(format!("{key} must be at least 1s")),
            Some(Err(error)) => Err(format!("{key}: {error}")),
        };
        if self.audiences.is_empty() || (self.url.is_empty() && !self.kubernetes) {
            return Err("an issuer needs `audiences`, and either `url` or `kubernetes`".to_owned());
        }
        let mut group_roles = Vec::new();
        for (group, roles) in &self.group_roles {
            group_roles.extend(roles.iter().map(|role| GroupRole {
                group: group.clone(),
                role: role.clone(),
            }));
        }
        sort_group_roles(&mut group_roles);
        Ok(Issuer {
            name: name.to_owned(),
            url: self.url.clone(),
            audiences: self.audiences.clone(),
            discovery_url: self.discovery_url.clone(),
            jwks: self.jwks.clone(),
            kubernetes: self.kubernetes,
            ca_pem: self.ca.clone(),
            lifetime_max_us: duration("max_lifetime", &self.max_lifetime)?,
            refresh_interval_us: duration("refresh_interval", &self.refresh_interval)?,
            groups_claim: self.groups_claim.clone(),
            group_roles,
            carried_from: self.carried_from.clone(),
            client_id: self.client_id.clone(),
            scopes: self.scopes.clone(),
            state: None,
        })
    }
}

fn settings(issuer: &Issuer) -> toml::Table {
    toml::Table::try_from(Declared::of(issuer)).expect("the settings are texts, flags, lists and tables")
}

/// Formats the section of an issuer.
pub(super) fn section(issuer: &Issuer) -> String {
    let lines = String::from_iter(settings(issuer).iter().map(|(key, value)| format!("{key} = {value}\n")));
    format!("[issuers.{}]\n{lines}", issuer.name.to_toml_key())
}

/// Returns the token matches that this cluster stores for a user. Those of a carried user belong to its home.
pub(super) fn own_tokens(user: &proto::User) -> impl Iterator<Item = (&String, &TokenMatch)> {
    let own = user.credentials.iter().filter(|_| !user.name.contains('/'));
    own.filter_map(|held| Some((&held.id, token_match(held)?)))
}

fn differences(old: Option<&Issuer>, new: &Issuer) -> Vec<String> {
    let (old, new) = (old.map(settings).unwrap_or_default(), settings(new));
    let keys = BTreeSet::from_iter(old.keys().chain(new.keys()));
    let differing = keys.into_iter().filter(|key| old.get(*key) != new.get(*key));
    let describe = |key: &String| match new.get(key) {
        Some(_) if key == "ca" || key == "jwks" => format!("{key}: replaced"),
        Some(value) => format!("{key} = {value}"),
        None => format!("{key}: unset"),
    };
    differing.map(describe).collect()
}

impl Planner<'_> {
    /// Returns the names of the issuers in the file or the cluster, and the roles that they will give to groups.
    pub async fn plan_issuers(
        &mut self,
        known_roles: &BTreeSet<String>,
    ) -> Result<(BTreeSet<String>, BTreeSet<String>), Failure> {
        let (file, existing) = (self.file, self.client.list_issuers().await?);
        let mut existing = BTreeMap::from_iter(existing.into_iter().map(|issuer| (issuer.name.clone(), issuer)));
        let (mut names, mut used) = (BTreeSet::from_iter(existing.keys().cloned()), BTreeSet::new());
        for (key, declared) in file.sections.issuers.iter().flatten() {
            let issuer = declared
                .to_issuer(key.get_ref())
                .map_err(|why| file.mistake(key, why))?;
            if let Some(given) = issuer
                .group_roles
                .iter()
                .find(|given| !known_roles.contains(&given.role))
            {
                let why = format!("there is no role {:?} in the file or in the cluster", given.role);
                return Err(file.mistake(key, why));
            }
            used.extend(issuer.group_roles.iter().map(|given| given.role.clone()));
            names.insert(issuer.name.clone());
            let current = existing.remove(&issuer.name);
            if current.is_none() {
                let mut users = matched_users(self.client, &issuer.name).await?;
                for (user, rights) in file.sections.users.iter().flatten() {
                    users.retain(|name| name != user.get_ref() || rights.tokens.is_none());
                }
                if !users.is_empty() {
                    let why = format!(
                        "users have token matches of an earlier issuer with this name ({}); declare their `tokens`, or \
                         confirm the matches with `mainstem issuer add`",
                        users.join(", ")
                    );
                    return Err(file.mistake(key, why));
                }
            }
            let details = differences(current.as_ref(), &issuer);
            let action = match current {
                None => Action::AddIssuer(Box::new(issuer)),
                Some(_) if details.is_empty() => continue,
                Some(_) => Action::ReplaceIssuer(Box::new(issuer)),
            };
            self.add(format!("issuer {key}"), details, action);
        }
        for (name, omitted) in existing {
            // The issuer stays unless the command prunes issuers.
            used.extend(omitted.group_roles.into_iter().map(|given| given.role));
            if file.sections.issuers.is_some() {
                self.add(format!("issuer {name}"), Vec::new(), Action::DeleteIssuer(name));
            }
        }
        Ok((names, used))
    }

    /// Adds the declared token matches to a user, and removes its others.
    pub fn plan_tokens(
        &mut self,
        name: &Key,
        declared: &Rights,
        users: &BTreeMap<String, proto::User>,
        issuers: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        let Some(texts) = &declared.tokens else {
            return Ok(());
        };
        let mut wanted = Vec::new();
        for text in texts {
            // The error is reported at the user, because the text may be a token.
            let token: TokenMatch = text.get_ref().parse().map_err(|why| self.file.mistake(name, why))?;
            if !issuers.contains(&token.issuer) {
                return Err(self
                    .file
                    .mistake(text, "there is no such issuer in the file or in the cluster"));
            }
            wanted.push(token);
        }
        let held = Vec::from_iter(users.get(name.get_ref()).into_iter().flat_map(own_tokens));
        let edit = proto::UpdateUserRequest {
            name: name.to_string(),
            ..Default::default()
        };
        let (mut add, mut remove) = (edit.clone(), edit);
        let (mut added, mut removed) = (Vec::new(), Vec::new());
        for token in wanted.iter().filter(|token| held.iter().all(|(_, held)| held != token)) {
            added.push(format!("+ token {token}"));
            // The ID lets `sort_by_phase` recognise a match that moves from another user.
            let existing = users.values().flat_map(own_tokens).find(|(_, held)| *held == token);
            add.add_credentials.push(proto::Credential {
                id: existing.map(|(id, _)| id.clone()).unwrap_or_default(),
                kind: Some(Kind::Token(token.clone())),
                ..Default::default()
            });
        }
        for (id, token) in held.iter().filter(|(_, token)| !wanted.contains(token)) {
            removed.push(format!("- token {token}"));
            remove.remove_credentials.push(id.to_string());
        }
        for (details, edit) in [(added, add), (removed, remove)] {
            if !details.is_empty() {
                self.add(format!("user {name}"), details, Action::UpdateUser(edit));
            }
        }
        Ok(())
    }
}
