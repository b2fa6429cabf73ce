//! Builds the audit event for a catalog command.

use std::fmt::Display;

use crate::machine::meta::access::{ADMIN_USER, AccessRules};
use crate::machine::meta::node_table::NodeTable;
use crate::machine::meta::spec_of;
use crate::machine::meta::stream_table::StreamTable;
use crate::model::NodeId;
use crate::wire::access::{Grant, credential_id, credential_name, mode_name};
use crate::wire::internal::v1::{self as pb, meta_command::Op};
use crate::wire::spec;
use crate::wire::v1::{self, AccessMode};

/// Builds an event. Empty details are omitted.
pub(super) fn event<const N: usize>(
    action: &str,
    namespace: &str,
    target: &str,
    details: [(&str, String); N],
) -> pb::AuditEvent {
    let details = details.into_iter().filter(|(_, value)| !value.is_empty());
    pb::AuditEvent {
        action: action.to_owned(),
        namespace: namespace.to_owned(),
        target: target.to_owned(),
        details: details.map(|(name, value)| (name.to_owned(), value)).collect(),
        ..pb::AuditEvent::default()
    }
}

fn list<T: Display>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join("; ")
}

fn flag(is_set: bool) -> String {
    list(is_set.then_some(true))
}

fn grants(grants: &[v1::Grant]) -> String {
    list(grants.iter().filter_map(|grant| Grant::parse(grant).ok()))
}

/// Lists credentials by ID, without the hashes of keys.
fn credentials(credentials: &[v1::Credential]) -> String {
    list(credentials.iter().map(|credential| match credential_name(credential) {
        Some(name) => format!("{} ({name})", credential_id(credential)),
        None => credential_id(credential),
    }))
}

/// Formats a quota, in which 0 means that there is no limit.
fn limit(value: u64) -> String {
    if value == 0 {
        "unlimited".to_owned()
    } else {
        value.to_string()
    }
}

fn user_quota(quota: Option<v1::UserQuota>) -> String {
    list(quota.map(|quota| {
        format!(
            "sessions={} publish_bytes_per_second={} read_bytes_per_second={}",
            limit(quota.sessions.into()),
            limit(quota.publish_bytes_per_second),
            limit(quota.read_bytes_per_second)
        )
    }))
}

fn issuer_set(access: &AccessRules, issuer: &v1::Issuer) -> pb::AuditEvent {
    let current = access.view().issuer(&issuer.name);
    let state = issuer.state.as_ref().or_else(|| current?.state.as_ref());
    let keys = state.into_iter().flat_map(|state| &state.keys);
    let group_roles = issuer.group_roles.iter();
    let details = [
        ("url", list(state.map(|state| &state.url))),
        ("discovery_url", issuer.discovery_url.clone()),
        ("keys", list(keys.map(|key| &key.id))),
        ("audiences", list(&issuer.audiences)),
        ("lifetime_max_s", issuer.lifetime_max().as_secs().to_string()),
        ("groups_claim", issuer.groups_claim.clone()),
        (
            "group_roles",
            list(group_roles.map(|one| format!("{}={}", one.group, one.role))),
        ),
        ("carried_from", list(&issuer.carried_from)),
        ("client_id", issuer.client_id.clone()),
    ];
    let action = if current.is_some() {
        "issuer.update"
    } else {
        "issuer.create"
    };
    event(action, "", &issuer.name, details)
}

fn user_created(user: &v1::User) -> pb::AuditEvent {
    let details = [
        ("roles", list(&user.roles)),
        ("grants", grants(&user.grants)),
        ("credentials", credentials(&user.credentials)),
        ("quota", user_quota(user.quota)),
        ("disabled", flag(user.disabled)),
        ("nats_namespace", user.nats_namespace.clone()),
    ];
    event("user.create", "", &user.name, details)
}

fn users_carried(carry: &pb::CarryUsers) -> pb::AuditEvent {
    let each =
        |show: fn(&v1::User) -> String| list(carry.stored.iter().map(|user| format!("{}: {}", user.name, show(user))));
    let disabled = carry.stored.iter().filter(|user| user.disabled);
    let details = [
        ("credentials", each(|user| credentials(&user.credentials))),
        ("grants", each(|user| grants(&user.grants))),
        ("disabled", list(disabled.map(|user| &user.name))),
        ("deleted", list(&carry.deleted)),
    ];
    event("user.carry", "", &carry.cluster, details)
}

fn user_updated(update: &v1::UpdateUserRequest) -> pb::AuditEvent {
    let details = [
        ("added_roles", list(&update.add_roles)),
        ("removed_roles", list(&update.remove_roles)),
        ("added_grants", grants(&update.add_grants)),
        ("removed_grants", grants(&update.remove_grants)),
        ("added_credentials", credentials(&update.add_credentials)),
        ("removed_credentials", list(&update.remove_credentials)),
        ("quota", user_quota(update.quota)),
        ("disabled", list(update.disabled)),
        ("nats_namespace", list(&update.nats_namespace)),
    ];
    event("user.update", "", &update.name, details)
}

fn stream_created(create: &pb::CreateStream) -> Option<pb::AuditEvent> {
    let spec = create.spec.as_ref()?;
    let details = [
        ("stream_id", create.stream_id.clone()),
        ("subjects", list(&spec.subjects)),
        ("shards", spec.shards.to_string()),
        ("replicas", spec.replicas.to_string()),
        ("sources", list(&spec.sources)),
        ("mirror_of", list(create.copy.as_ref().map(|copy| &copy.cluster))),
    ];
    Some(event("stream.create", &spec.namespace, &spec.name, details))
}

fn link_set(set: &pb::SetRemote) -> Option<pb::AuditEvent> {
    let remote = set.remote.as_ref()?;
    let rights = remote
        .rights()
        .map(|right| lower_case(right.as_str_name(), "REMOTE_RIGHT_"));
    let details = [
        ("addresses", list(&remote.addresses)),
        ("rights", list(rights)),
        ("renew", flag(set.renew)),
    ];
    Some(event("link.set", "", &remote.name, details))
}

fn region_policy_updated(change: &pb::update_region_policy::Change) -> pb::AuditEvent {
    match change {
        pb::update_region_policy::Change::Protect(request) => {
            let details = [
                ("patterns", list(&request.patterns)),
                ("exclusions", list(&request.exclusions)),
                ("replicas", list(request.replicas)),
                ("mirrored", list(request.mirrored)),
            ];
            event("region.protect", "", &request.cluster, details)
        }
        pb::update_region_policy::Change::Unprotect(request) => {
            let details = [("patterns", list(&request.patterns)), ("all", flag(request.all))];
            event("region.unprotect", "", &request.cluster, details)
        }
    }
}

/// Converts the name of a protobuf enum value, such as `COPY_ROLE_MIRROR`, to `mirror`.
fn lower_case(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_ascii_lowercase()
}

fn node_name(nodes: &NodeTable, id: u64) -> String {
    let node = nodes.get(NodeId::new(id));
    node.map_or_else(|| format!("#{id}"), |node| node.name.clone())
}

fn stream_event<const N: usize>(
    streams: &StreamTable,
    action: &str,
    stream_id: &str,
    details: [(&str, String); N],
) -> Option<pb::AuditEvent> {
    let stream = streams.by_id(stream_id).ok()?;
    let spec = spec_of(&stream);
    Some(event(action, &spec.namespace, &spec.name, details))
}

/// Returns the event for a command that is about to be applied, or `None` if such commands are not audited.
pub(super) fn describe(
    nodes: &NodeTable,
    streams: &StreamTable,
    access: &AccessRules,
    op: &Op,
) -> Option<pb::AuditEvent> {
    Some(match op {
        Op::CreateUser(user) => user_created(user),
        Op::UpdateUser(update) => user_updated(update),
        Op::CarryUsers(carry) => users_carried(carry),
        Op::DeleteUser(name) => event("user.delete", "", name, []),
        Op::CreateRole(role) => event("role.create", "", &role.name, [("grants", grants(&role.grants))]),
        Op::UpdateRole(update) => {
            let details = [
                ("added_grants", grants(&update.add_grants)),
                ("removed_grants", grants(&update.remove_grants)),
            ];
            event("role.update", "", &update.name, details)
        }
        Op::DeleteRole(name) => event("role.delete", "", name, []),
        Op::SetIssuer(request) => issuer_set(access, request.issuer.as_ref()?),
        Op::DeleteIssuer(name) => event("issuer.delete", "", name, []),
        Op::SetAccessMode(mode) => {
            let details = [
                ("mode", mode_name(AccessMode::try_from(*mode).ok()?).to_owned()),
                ("previous_mode", mode_name(access.view().mode()).to_owned()),
            ];
            event("access.mode", "", "", details)
        }
        Op::SetNamespaceQuota(quota) => {
            let details = [("streams", limit(quota.streams.into())), ("bytes", limit(quota.bytes))];
            event("quota.set", &spec::namespace(&quota.namespace).ok()?, "", details)
        }
        Op::InitCluster(init) => {
            let details = [
                ("user", ADMIN_USER.to_owned()),
                ("credentials", credentials(init.admin.as_slice())),
            ];
            event("cluster.create", "", &init.cluster_name, details)
        }
        Op::RecoverAdmin(key) => event("access.recover", "", ADMIN_USER, [("credentials", key.id.clone())]),
        Op::CreateStream(create) => stream_created(create)?,
        // The second step of a restoration is recorded.
        Op::UpdateStream(update)
            if update.restore_durability
                && update
                    .standby_change
                    .as_ref()
                    .is_some_and(|change| change.is_unverified) =>
        {
            return None;
        }
        Op::UpdateStream(update) if update.lower_until_us.is_some() || update.restore_durability => {
            let action = if update.restore_durability {
                "durability.restore"
            } else {
                "durability.lower"
            };
            let details = [("standby", update.spec.as_ref()?.standby.clone())];
            event(action, &update.namespace, &update.name, details)
        }
        Op::UpdateStream(update) => {
            let current = spec_of(streams.named(&update.namespace, &update.name)?);
            let mut new = update.spec.clone()?;
            if let Some(change) = update.standby_change.as_ref().filter(|change| !change.next.is_empty()) {
                new.standby.clone_from(&change.next);
            }
            let changes = list(spec::changes(current, &new));
            event("stream.update", &update.namespace, &update.name, [("changes", changes)])
        }
        Op::RemoveStream(remove) => {
            let details = [
                (
                    "stream_id",
                    streams.named(&remove.namespace, &remove.name)?.stream_id.clone(),
                ),
                ("grace_us", remove.grace_us.to_string()),
            ];
            event("stream.delete", &remove.namespace, &remove.name, details)
        }
        Op::UndeleteStream(undelete) => event("stream.undelete", &undelete.namespace, &undelete.name, []),
        // Only the end of a restore clears a stream's copy state.
        Op::SetCopy(set) if set.copy.is_none() => stream_event(streams, "backup.restore", &set.stream_id, [])?,
        Op::SetCopy(set) => {
            let copy = set.copy.as_ref()?;
            let details = [
                ("role", lower_case(copy.role().as_str_name(), "COPY_ROLE_")),
                ("cluster", copy.cluster.clone()),
                ("failover", flag(copy.hand_over != 0)),
                ("detached", flag(copy.detached)),
            ];
            stream_event(streams, "mirror.update", &set.stream_id, details)?
        }
        Op::SetAside(set) => stream_event(
            streams,
            "mirror.quarantine",
            &set.stream_id,
            [("name", set.aside_name.clone())],
        )?,
        // A member repeats the command when it restarts.
        Op::JoinNode(join) if nodes.get(NodeId::new(join.node_id)).is_none() => {
            let former = (join.former_node_id != 0).then_some(join.former_node_id);
            let details = [
                ("node_id", join.node_id.to_string()),
                ("peer_address", join.peer_address.clone()),
                ("former_node_id", list(former)),
            ];
            event("node.join", "", &join.name, details)
        }
        Op::DrainNode(drain) => {
            let details = [("leaders_only", flag(drain.leaders_only))];
            event("node.drain", "", &node_name(nodes, drain.node_id), details)
        }
        Op::UndrainNode(undrain) => event("node.undrain", "", &node_name(nodes, undrain.node_id), []),
        Op::RemoveNode(remove) => {
            let details = [("force", flag(remove.force)), ("accept_loss", flag(remove.accept_loss))];
            event("node.remove", "", &node_name(nodes, remove.node_id), details)
        }
        Op::PlanReplicaChange(plan) => {
            let details = [("group_id", plan.group_id.to_string()), ("change", plan.why.clone())];
            event("replica.move", "", "", details)
        }
        Op::UpdateSettings(update) => {
            let details = [
                ("meta_voters_max", list(update.meta_voters_max)),
                ("replace_after_us", list(update.replace_after_us)),
                ("moves_per_node_max", list(update.moves_per_node_max)),
                ("default_replicas", list(update.default_replicas)),
            ];
            event("cluster.settings", "", "", details)
        }
        // A node proposes it, and it has no caller.
        Op::Migrate(_) => return None,
        Op::SetClusterVersion(set) => event("cluster.upgrade", "", "", [("version", set.version.to_string())]),
        Op::RecordBackup(backup) => {
            let details = [
                ("target", backup.target.clone()),
                ("run", backup.run.clone()),
                ("interval_us", backup.interval_us.to_string()),
            ];
            event("backup.record", "", &backup.name, details)
        }
        Op::UpdateTier(update) if update.unset_at_revisions.is_some() => event("tier.unset", "", "", []),
        Op::UpdateTier(pb::UpdateTier {
            next_location: Some(next),
            location: None,
            ..
        }) => event("tier.move", "", next, []),
        Op::UpdateTier(update) => {
            let delay = update.delete_after_us.map(|us| us.to_string()).unwrap_or_default();
            event("tier.set", "", update.location.as_ref()?, [("delete_after_us", delay)])
        }
        Op::ForgetBackup(name) => event("backup.forget", "", name, []),
        Op::SetRemote(set) => link_set(set)?,
        Op::UpdateLink(update) if update.end_failover => event("region.adopt", "", &update.cluster, []),
        Op::UpdateLink(update) => event(
            "link.share",
            "",
            &update.cluster,
            [("share", list(update.sharing?.words()))],
        ),
        Op::UpdateRegionPolicy(update) => region_policy_updated(update.change.as_ref()?),
        Op::RemoveRemote(remove) => event("link.delete", "", &remove.name, []),
        Op::Rescued(rescued) => event("cluster.rescue", "", &node_name(nodes, rescued.node_id), []),
        Op::RemoveLostNodes(lost) => {
            let names = lost.node_ids.iter().map(|id| node_name(nodes, *id));
            event("cluster.recover", "", "", [("lost_nodes", list(names))])
        }
        Op::RecoverGroups(recover) => {
            let groups = recover.groups.iter().map(|group| group.group_id);
            event("cluster.recover", "", "", [("group_ids", list(groups))])
        }
        Op::DropQuarantined(dropped) => {
            let details = [("group_id", dropped.group_id.to_string())];
            event("quarantine.drop", "", &dropped.shard_id.to_string(), details)
        }
        Op::RegisterNode(_)
        | Op::JoinNode(_)
        | Op::ActivateStream(_)
        | Op::ForgetStream(_)
        | Op::SetMetaVoters(_)
        | Op::ReplaceMetaReplica(_)
        | Op::GroupFormed(_)
        | Op::ReplicaCaughtUp(_)
        | Op::ChangeCommitted(_)
        | Op::AbortChange(_)
        | Op::ReplicaGone(_)
        | Op::DropLostGroup(_)
        | Op::PlanShardMove(_)
        | Op::SplitGroup(_)
        | Op::ShardSealed(_)
        | Op::ShardAdopted(_)
        | Op::ShardMoveDone(_)
        | Op::AbortShardMove(_)
        | Op::GiveUpShardMove(_)
        | Op::UpdateDirectory(_)
        | Op::ShardsUpdated(_)
        | Op::PinRemote(_)
        | Op::RefreshIssuer(_)
        | Op::RecordAudit(_)
        | Op::TrimAudit(_)
        | Op::EnsureAuditStream(_) => return None,
    })
}
