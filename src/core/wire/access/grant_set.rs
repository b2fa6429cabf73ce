//! Merges and removes the grants of a user or role.
//!
//! There are no deny rules, so a part of a grant cannot be removed. For example, `eu.paris` cannot be revoked from a
//! user who has `eu.>`, nor the stream `orders` from a user who also has `ord*`.

use std::collections::BTreeMap;

use prost::Message;

use super::grant::{Grant, GrantError, add_filter};
use crate::model::Filter;
use crate::model::access::{NamePattern, StreamPattern};
use crate::model::limits::{GRANT_SUBJECTS_MAX, GRANTS_BYTES_MAX, GRANTS_MAX};
use crate::wire::v1::{self, Action};

/// The namespace pattern, stream pattern and action that a list of subject filters belongs to.
type Scope = (NamePattern, StreamPattern, Action);

fn grant_of((namespace, stream, action): &Scope, subjects: &[Filter]) -> Box<Grant> {
    Box::new(Grant {
        actions: [*action].into_iter().collect(),
        namespace: namespace.clone(),
        stream: stream.clone(),
        subjects: subjects.to_vec(),
    })
}

/// The reason why a grant cannot be removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevokeError {
    #[error("there is no grant of {requested}")]
    NotGranted { requested: Box<Grant> },
    /// There are no deny rules, so a part of a grant cannot be removed.
    #[error(
        "cannot revoke {requested}, because the broader grant of {broader} allows it; revoke that grant, and then \
         grant what should remain"
    )]
    InsideBroader { requested: Box<Grant>, broader: Box<Grant> },
    #[error(
        "cannot revoke {requested}, because it overlaps the grant of {other}; revoke that grant, and then grant what \
         should remain"
    )]
    Overlaps { requested: Box<Grant>, other: Box<Grant> },
}

/// Grants in a canonical form, which does not depend on how they were split or ordered when they were added.
///
/// Grants with different patterns are never merged. Adding and then removing a grant on `*` therefore leaves the grants
/// on single streams unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GrantSet(BTreeMap<Scope, Vec<Filter>>);

impl GrantSet {
    /// Validates and merges grants.
    pub fn parse(grants: &[v1::Grant]) -> Result<Self, GrantError> {
        let mut set = Self::default();
        set.add(grants)?;
        Ok(set)
    }

    /// Adds grants. After an error, the set may contain some of them.
    pub fn add(&mut self, grants: &[v1::Grant]) -> Result<(), GrantError> {
        for grant in grants {
            let grant = Grant::parse(grant)?;
            for action in grant.actions.iter() {
                let scope = (grant.namespace.clone(), grant.stream.clone(), action);
                let held = self.0.entry(scope).or_default();
                grant.subjects.iter().for_each(|filter| add_filter(held, filter));
                if held.len() > GRANT_SUBJECTS_MAX {
                    return Err(GrantError::TooManySubjects);
                }
            }
        }
        Ok(())
    }

    /// Removes each action and subject filter of `revoked` from the grants with the same patterns. A filter also
    /// removes the narrower filters that it covers.
    ///
    /// Fails if a filter removes nothing, or if a remaining grant still allows all of it. After an error, some grants
    /// may have been removed.
    pub fn remove(&mut self, revoked: &GrantSet) -> Result<(), RevokeError> {
        let before = self.clone();
        for (scope, filters) in &revoked.0 {
            if let Some(held) = self.0.get_mut(scope) {
                held.retain(|held| !filters.iter().any(|filter| filter.covers(held)));
            }
        }
        self.0.retain(|_, held| !held.is_empty());
        for (scope, filters) in &revoked.0 {
            let held = before.0.get(scope).map_or(&[][..], Vec::as_slice);
            for filter in filters {
                let requested = || grant_of(scope, std::slice::from_ref(filter));
                if let Some(broader) = self.find_broader(scope, filter) {
                    let requested = requested();
                    return Err(RevokeError::InsideBroader { requested, broader });
                }
                if held.iter().any(|held| filter.covers(held)) {
                    continue;
                }
                let requested = requested();
                return Err(match held.iter().find(|held| held.overlaps(filter)) {
                    Some(other) => RevokeError::Overlaps {
                        requested,
                        other: grant_of(scope, std::slice::from_ref(other)),
                    },
                    None => RevokeError::NotGranted { requested },
                });
            }
        }
        Ok(())
    }

    /// Returns a grant that allows everything that `filter` allows in `scope`.
    fn find_broader(&self, (namespace, stream, action): &Scope, filter: &Filter) -> Option<Box<Grant>> {
        self.0.iter().find_map(|(scope, held)| {
            if scope.2 != *action || !scope.0.covers(namespace) || !scope.1.covers(stream) {
                return None;
            }
            let broader = held.iter().find(|held| held.covers(filter))?;
            Some(grant_of(scope, std::slice::from_ref(broader)))
        })
    }

    /// Returns the grants, sorted by namespace and stream. Actions with the same patterns and subjects share a grant.
    pub fn grants(&self) -> Vec<Grant> {
        let mut grants: Vec<Grant> = Vec::new();
        for (scope, subjects) in &self.0 {
            let has_same_patterns = |grant: &&mut Grant| grant.namespace == scope.0 && grant.stream == scope.1;
            let mut candidates = grants.iter_mut().rev().take_while(has_same_patterns);
            match candidates.find(|grant| grant.subjects == *subjects) {
                Some(grant) => grant.actions.insert(scope.2),
                None => grants.push(*grant_of(scope, subjects)),
            }
        }
        grants
    }

    /// Returns the grants as the catalog stores them.
    pub fn to_proto(&self) -> Vec<v1::Grant> {
        self.grants().iter().map(Grant::to_proto).collect()
    }

    /// Checks the limits on the grants of one user or role.
    pub fn check_limits(&self) -> Result<(), GrantError> {
        let grants = self.to_proto();
        if grants.len() > GRANTS_MAX {
            return Err(GrantError::TooManyGrants);
        }
        if grants.iter().map(Message::encoded_len).sum::<usize>() > GRANTS_BYTES_MAX {
            return Err(GrantError::TooLarge);
        }
        Ok(())
    }
}
