//! Creates, updates and deletes roles.

use std::sync::Arc;

use prost::Message;

use super::validate::bad_grant;
use super::view::RoleView;
use super::{AccessRules, changed_grants};
use crate::base::abbreviate_list;
use crate::machine::MetaRejection;
use crate::machine::meta::commit::{Applied, Commit};
use crate::machine::port::{MetaKind, ShardSink};
use crate::model::limits::ROLES_MAX;
use crate::wire::access::{GrantSet, built_in_roles};
use crate::wire::internal::v1 as pb;
use crate::wire::v1;

/// Maximum number of users that an error message lists.
const LISTED_USERS_MAX: usize = 5;

impl AccessRules {
    pub fn create_role(&mut self, sink: &mut dyn ShardSink, requested: &v1::Role) -> Applied {
        let grants = GrantSet::parse(&requested.grants).map_err(bad_grant)?;
        grants.check_limits().map_err(bad_grant)?;
        let role = v1::Role {
            name: requested.name.clone(),
            grants: grants.to_proto(),
            built_in: false,
        };
        if let Some(current) = self.view.role(&role.name) {
            if current.record != role {
                return Err(MetaRejection::RoleDiffers { name: role.name });
            }
            return Ok(Commit::Done(self.outcome(pb::AccessChange {
                existed: true,
                role: Some(role),
                ..pb::AccessChange::default()
            })));
        }
        if self.view.role_count() >= ROLES_MAX + built_in_roles().len() {
            return Err(MetaRejection::TooMany {
                what: "roles",
                max: ROLES_MAX as u64,
            });
        }
        self.put_role(sink, role)
    }

    pub fn update_role(&mut self, sink: &mut dyn ShardSink, update: &v1::UpdateRoleRequest) -> Applied {
        let mut role = self.find_role(&update.name)?.record.clone();
        role.grants = changed_grants(
            &format!("role {:?}", role.name),
            &role.grants,
            (&update.remove_grants, &update.add_grants),
            std::iter::empty(),
        )?;
        self.put_role(sink, role)
    }

    pub fn delete_role(&mut self, sink: &mut dyn ShardSink, name: &str) -> Applied {
        self.find_role(name)?;
        let mut users: Vec<String> = self.view.members(name).map(|user| user.name().to_owned()).collect();
        for issuer in self.view.issuers() {
            let groups = issuer.group_roles.iter().filter(|given| given.role == name);
            users.extend(groups.map(|given| format!("group {:?} of issuer {}", given.group, issuer.name)));
        }
        if !users.is_empty() {
            return Err(MetaRejection::RoleInUse {
                name: name.to_owned(),
                users: abbreviate_list(users.iter(), LISTED_USERS_MAX),
            });
        }
        sink.drop_meta(MetaKind::Role, name.as_bytes());
        Arc::make_mut(&mut self.view).remove_role(name);
        Ok(Commit::Access(pb::AccessChange::default()))
    }

    fn find_role(&self, name: &str) -> Result<&Arc<RoleView>, MetaRejection> {
        let role = self.view.role(name);
        role.ok_or_else(|| MetaRejection::RoleNotFound { name: name.to_owned() })
    }

    /// Stores a role, unless it is unchanged.
    fn put_role(&mut self, sink: &mut dyn ShardSink, role: v1::Role) -> Applied {
        let change = pb::AccessChange {
            role: Some(role.clone()),
            ..pb::AccessChange::default()
        };
        if self.view.role(&role.name).is_some_and(|current| current.record == role) {
            return Ok(Commit::Done(self.outcome(change)));
        }
        let (name, bytes) = (role.name.clone(), role.encode_to_vec());
        Arc::make_mut(&mut self.view).insert_role(role).map_err(bad_grant)?;
        sink.put_meta(MetaKind::Role, name.as_bytes(), &bytes);
        Ok(Commit::Access(change))
    }
}
