//! Copies of the users of a linked cluster.

use mainstem::machine::meta::{Resource, Route};
use mainstem::protocol::feature::Feature;
use mainstem_core::wire::internal::v1::update_region_policy::Change;
use mainstem_core::wire::v1::RemoteRight;

use super::*;

pub(super) fn link(rights: &[RemoteRight]) -> Op {
    Op::SetRemote(pb::SetRemote {
        remote: Some(v1::Remote {
            name: "eu".into(),
            rights: rights.iter().map(|right| i32::from(*right)).collect(),
            ..v1::Remote::default()
        }),
        sharing: Some(pb::LinkSharing {
            names: false,
            users: true,
        }),
        protect: strings(&["orders*", "settings"]),
        ..pb::SetRemote::default()
    })
}

fn linked_catalog() -> Catalog {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(4);
    catalog.apply_ok(link(&[RemoteRight::Publish]));
    catalog
}

/// Stores `eu/shop`, who may publish to every stream at home.
pub(super) fn carry(catalog: &Catalog, credentials: Vec<v1::Credential>) -> Op {
    Op::CarryUsers(pb::CarryUsers {
        cluster: "eu".into(),
        base_revision: catalog.machine.access().carried_revision("eu"),
        stored: vec![v1::User {
            credentials,
            grants: vec![grant(&[Action::Publish], "*", &[">"])],
            ..user("eu/shop")
        }],
        ..pb::CarryUsers::default()
    })
}

fn holder<'a>(catalog: &'a Catalog, id: &str) -> Option<&'a str> {
    Some(catalog.machine.access().any_credential(id)?.0.name())
}

#[test]
fn changes_to_the_link_and_the_policy_apply_to_stored_users() {
    let mut catalog = linked_catalog();
    catalog.apply_ok(carry(&catalog, vec![key("shop01")]));
    let allowed = |catalog: &Catalog| {
        let access = catalog.machine.access();
        let shop = access.account("eu/shop", Route::Direct).unwrap();
        let stream = |name| Resource::Stream("default", name);
        [
            stream("orders-1"),
            stream("KV_settings"),
            stream("other"),
            Resource::Core("default"),
        ]
        .map(|resource| shop.grants(access, Action::Publish, resource).count())
    };
    assert_eq!(allowed(&catalog), [1, 1, 0, 0]);
    let change = Some(Change::Unprotect(v1::UnprotectRegionRequest {
        cluster: "eu".into(),
        patterns: strings(&["orders-1"]),
        ..v1::UnprotectRegionRequest::default()
    }));
    catalog.apply_ok(Op::UpdateRegionPolicy(pb::UpdateRegionPolicy { change }));
    assert_eq!(allowed(&catalog), [0, 1, 0, 0]);
    catalog.apply_ok(link(&[RemoteRight::Messages]));
    assert_eq!(allowed(&catalog), [0, 0, 0, 1]);
    assert!(catalog.machine.access().account("eu/shop", Route::Via("ap")).is_none());
    catalog.apply_ok(Op::UpdateLink(pb::UpdateLink {
        cluster: "eu".into(),
        sharing: Some(pb::LinkSharing::default()),
        ..pb::UpdateLink::default()
    }));
    assert_eq!(holder(&catalog, "shop01"), None);
}

#[test]
fn revoked_credentials_do_not_return() {
    let mut catalog = linked_catalog();
    let delayed = carry(&catalog, vec![key("old001")]);
    catalog.apply_ok(Op::CreateUser(admin("anna", "both01")));
    catalog.apply_ok(update("anna", |anna| anna.add_credentials.push(certificate("host"))));
    let mut credentials = catalog
        .machine
        .access()
        .user("anna")
        .unwrap()
        .record
        .credentials
        .clone();
    credentials.push(key("shop01"));
    catalog.apply_ok(carry(&catalog, credentials.clone()));
    catalog.apply_rejected(delayed);
    assert_eq!(holder(&catalog, "both01"), Some("anna"));
    assert_eq!(holder(&catalog, "shop01"), Some("eu/shop"));

    catalog.apply_ok(Op::DeleteUser("anna".into()));
    catalog.apply_ok(update("eu/shop", |shop| shop.remove_credentials = strings(&["shop01"])));
    catalog.apply_ok(carry(&catalog, credentials.clone()));
    assert!(credentials.iter().all(|held| holder(&catalog, &held.id).is_none()));

    // The home cluster can register a certificate name again, but not a key.
    credentials.iter_mut().for_each(|held| held.created_us += 1);
    catalog.apply_ok(carry(&catalog, credentials));
    assert!(catalog.machine.access().any_certificate("host").is_some());
    assert_eq!(holder(&catalog, "shop01"), None);
}

#[test]
fn a_local_key_lasts_as_long_as_its_carried_user() {
    let mut catalog = linked_catalog();
    let add = |id: &str| update("eu/shop", |shop| shop.add_credentials.push(key(id)));
    catalog.apply_ok(carry(&catalog, vec![key("shop01")]));
    catalog.apply_rejected(add("here01"));
    catalog.upgrade(6);
    catalog.apply_ok(add("here01"));
    catalog.apply_ok(add("here02"));
    catalog.apply_rejected(update("eu/shop", |shop| shop.add_credentials.push(certificate("host"))));
    catalog.apply_ok(update("eu/shop", |shop| shop.remove_credentials = strings(&["here02"])));
    let holders = ["shop01", "here01", "here02"].map(|id| holder(&catalog, id));
    assert_eq!(holders, [Some("eu/shop"), Some("eu/shop"), None]);

    let share = |users| {
        Op::UpdateLink(pb::UpdateLink {
            cluster: "eu".into(),
            sharing: Some(pb::LinkSharing { names: false, users }),
            ..pb::UpdateLink::default()
        })
    };
    catalog.apply_ok(share(false));
    assert_eq!(holder(&catalog, "here01"), None);
    catalog.apply_rejected(add("here03"));
    catalog.apply_ok(share(true));
    catalog.apply_ok(Op::CarryUsers(pb::CarryUsers {
        cluster: "eu".into(),
        base_revision: catalog.machine.access().carried_revision("eu"),
        deleted: strings(&["eu/shop"]),
        ..pb::CarryUsers::default()
    }));
    catalog.apply_ok(carry(&catalog, Vec::new()));
    assert_eq!(holder(&catalog, "here01"), None);

    catalog.apply_ok(add("here04"));
    let Op::CarryUsers(mut namesake) = carry(&catalog, Vec::new()) else {
        unreachable!()
    };
    namesake.stored[0].created_us += 1;
    catalog.apply_ok(Op::CarryUsers(namesake));
    assert_eq!(holder(&catalog, "here04"), None);
}

#[test]
fn only_a_renamed_user_succeeds_a_carried_one() {
    let mut catalog = linked_catalog();
    let adopted = || {
        Op::CreateUser(v1::User {
            former_names: strings(&["eu/shop"]),
            ..user("eu-shop")
        })
    };
    assert_rejected(&mut catalog, adopted(), "UPGRADE_BLOCKED", "cluster version");
    catalog.upgrade(Feature::Owners.version());
    catalog.apply_ok(Op::CreateUser(user("shop")));
    assert_eq!(catalog.machine.access().successor("eu/shop"), None);
    catalog.apply_ok(adopted());
    assert_eq!(catalog.machine.access().successor("eu/shop"), Some("eu-shop"));
    catalog.apply_ok(carry(&catalog, Vec::new()));
    assert_eq!(catalog.machine.access().successor("eu/shop"), None);
}
