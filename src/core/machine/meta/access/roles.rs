//! Creates, updates and deletes roles.

use std::sync::Arc;

use prost::Message;

use super::validate::bad_grant;
use super::view::RoleView;
use super::{Outcome, changed_grants};
use crate::base::abbreviate_list;
use crate::machine::port::{MetaKind, ShardSink};
use crate::machine::{MetaMachine, MetaRejection};
use crate::model::limits::ROLES_MAX;
use crate::wire::access::{GrantSet, built_in_roles};
use crate::wire::internal::v1 as pb;
use crate::wire::v1;

/// Maximum number of users that an error message lists.
const LISTED_USERS_MAX: usize = 5;

impl MetaMachine {
    pub(in crate::machine::meta) fn create_role(&mut self, sink: &mut dyn ShardSink, requested: &v1::Role) -> Outcome {
        let grants = GrantSet::parse(&requested.grants).map_err(bad_grant)?;
        grants.check_limits().map_err(bad_grant)?;
        let role = v1::Role {
            name: requested.name.clone(),
            grants: grants.to_proto(),
            built_in: false,
        };
        if let Some(current) = self.access.role(&role.name) {
            if current.record != role {
                return Err(MetaRejection::RoleDiffers { name: role.name });
            }
            return Ok(self.access_outcome(pb::AccessChange {
                existed: true,
                role: Some(role),
                ..pb::AccessChange::default()
            }));
        }
        if self.access.role_count() >= ROLES_MAX + built_in_roles().len() {
            return Err(MetaRejection::TooMany {
                what: "roles",
                max: ROLES_MAX as u64,
            });
        }
        self.put_role(sink, role)
    }

    pub(in crate::machine::meta) fn update_role(
        &mut self,
        sink: &mut dyn ShardSink,
        update: &v1::UpdateRoleRequest,
    ) -> Outcome {
        let mut role = self.find_role(&update.name)?.record.clone();
        role.grants = changed_grants(
            &format!("role {:?}", role.name),
            &role.grants,
            (&update.remove_grants, &update.add_grants),
            std::iter::empty(),
        )?;
        self.put_role(sink, role)
    }

    pub(in crate::machine::meta) fn delete_role(&mut self, sink: &mut dyn ShardSink, name: &str) -> Outcome {
        self.find_role(name)?;
        let users: Vec<&str> = self.access.members(name).map(|user| user.name()).collect();
        if !users.is_empty() {
            return Err(MetaRejection::RoleInUse {
                name: name.to_owned(),
                users: abbreviate_list(users.iter(), LISTED_USERS_MAX),
            });
        }
        sink.drop_meta(MetaKind::Role, name.as_bytes());
        Arc::make_mut(&mut self.access).remove_role(name);
        self.commit_access(sink);
        Ok(self.access_outcome(pb::AccessChange::default()))
    }

    fn find_role(&self, name: &str) -> Result<&Arc<RoleView>, MetaRejection> {
        let role = self.access.role(name);
        role.ok_or_else(|| MetaRejection::RoleNotFound { name: name.to_owned() })
    }

    /// Stores a role, unless it is unchanged.
    fn put_role(&mut self, sink: &mut dyn ShardSink, role: v1::Role) -> Outcome {
        if self
            .access
            .role(&role.name)
            .is_none_or(|current| current.record != role)
        {
            let access = Arc::make_mut(&mut self.access);
            access.insert_role(role.clone()).map_err(bad_grant)?;
            sink.put_meta(MetaKind::Role, role.name.as_bytes(), &role.encode_to_vec());
            self.commit_access(sink);
        }
        Ok(self.access_outcome(pb::AccessChange {
            role: Some(role),
            ..pb::AccessChange::default()
        }))
    }
}
