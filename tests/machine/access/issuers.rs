//! Issuers of tokens, and the token matches of users.

use mainstem::protocol::feature::Feature;
use mainstem_core::wire::access::credential_id;

use super::carried::{carry, link};
use super::*;

fn state(key: &str, fetched_us: u64) -> Option<v1::IssuerState> {
    Some(v1::IssuerState {
        url: "https://a.invalid".into(),
        keys: vec![v1::SigningKey {
            id: key.into(),
            jwk: "{}".into(),
        }],
        fetched_us,
        ..v1::IssuerState::default()
    })
}

/// Returns a command that registers the issuer `sso`, after `change` has edited the request and the issuer.
fn set(change: impl FnOnce(&mut v1::SetIssuerRequest, &mut v1::Issuer)) -> Op {
    let mut request = v1::SetIssuerRequest::default();
    let mut issuer = v1::Issuer {
        name: "sso".into(),
        url: "https://a.invalid".into(),
        audiences: strings(&["mainstem"]),
        state: state("first", 1),
        ..v1::Issuer::default()
    };
    change(&mut request, &mut issuer);
    request.issuer = Some(issuer);
    Op::SetIssuer(request)
}

fn token() -> v1::Credential {
    let mut credential = v1::Credential {
        kind: Some(Kind::Token("sso:sub=shop".parse().unwrap())),
        ..v1::Credential::default()
    };
    credential.id = credential_id(&credential);
    credential
}

fn with_token(name: &str) -> Op {
    Op::CreateUser(v1::User {
        credentials: vec![token()],
        ..user(name)
    })
}

fn catalog_with_issuer() -> Catalog {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(Feature::Tokens.version());
    catalog.apply_ok(set(|_, _| {}));
    catalog
}

fn stored_key(catalog: &Catalog) -> String {
    let issuer = catalog.machine.access().issuer("sso").unwrap();
    issuer.state.as_ref().unwrap().keys[0].id.clone()
}

#[test]
fn tokens_need_their_cluster_version() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(Feature::Tokens.version() - 1);
    for op in [set(|_, _| {}), with_token("shop"), carry(&catalog, vec![token()])] {
        assert_rejected(&mut catalog, op, "UPGRADE_BLOCKED", "cluster version");
    }
}

#[test]
fn issuer_is_validated_and_replaced_only_on_request() {
    let mut catalog = catalog_with_issuer();
    assert!(changed(catalog.apply_ok(set(|_, issuer| issuer.state = state("later", 2)))).existed);
    for (op, reason, text) in [
        (set(|_, issuer| issuer.audiences.clear()), "BAD_ISSUER", "audience"),
        (set(|_, issuer| issuer.url.clear()), "BAD_ISSUER", "iss"),
        (set(|_, issuer| issuer.name = "a:b".into()), "BAD_ISSUER", "name"),
        (
            set(|_, issuer| issuer.jwks = "x".repeat(1 << 16)),
            "BAD_ISSUER",
            "bytes",
        ),
        // The node's token must not go to an address that an administrator chooses.
        (
            set(|_, issuer| (issuer.kubernetes, issuer.discovery_url) = (true, "https://b.invalid".into())),
            "BAD_ISSUER",
            "only one",
        ),
        (
            set(|_, issuer| issuer.client_id = "c".into()),
            "ISSUER_DIFFERS",
            "different",
        ),
        (
            set(|request, issuer| (request.replace, issuer.url, issuer.state) = (true, "other".into(), None)),
            "ISSUER_DIFFERS",
            "concurrently",
        ),
    ] {
        assert_rejected(&mut catalog, op, reason, text);
    }
    let give_role = || {
        set(|request, issuer| {
            (request.replace, issuer.state) = (true, None);
            let (group, role) = ("sre".into(), "oncall".into());
            issuer.group_roles.push(v1::GroupRole { group, role });
        })
    };
    assert_rejected(&mut catalog, give_role(), "ROLE_NOT_FOUND", "oncall");
    catalog.apply_ok(Op::CreateRole(v1::Role {
        name: "oncall".into(),
        ..v1::Role::default()
    }));
    catalog.apply_ok(give_role());
    assert_eq!(stored_key(&catalog), "first");
    assert_rejected(
        &mut catalog,
        Op::DeleteRole("oncall".into()),
        "ROLE_IN_USE",
        "issuer sso",
    );
}

#[test]
fn delayed_refresh_and_restore_bring_nothing_back() {
    let mut catalog = catalog_with_issuer();
    for key in ["second", "delayed"] {
        catalog.apply_ok(Op::RefreshIssuer(pb::RefreshIssuer {
            name: "sso".into(),
            previous_fetched_us: 1,
            state: state(key, 2),
        }));
        assert_eq!(stored_key(&catalog), "second");
    }
    catalog.apply_ok(Op::DeleteIssuer("sso".into()));
    assert_rejected(
        &mut catalog,
        set(|request, _| request.restored = true),
        "ISSUER_DIFFERS",
        "removed",
    );
    catalog.apply_ok(set(|_, _| {}));
}

#[test]
fn token_selects_one_user_and_does_not_replace_the_last_key() {
    let mut catalog = catalog_with_issuer();
    catalog.apply_ok(Op::CreateUser(admin("anna", "anna01")));
    catalog.apply_ok(set_mode(AccessMode::Closed));
    catalog.apply_ok(update("anna", |edit| edit.add_credentials = vec![token()]));
    assert_rejected(&mut catalog, with_token("shop"), "CREDENTIAL_TAKEN", "sso:sub=shop");
    let revoke = update("anna", |edit| edit.remove_credentials = strings(&["anna01"]));
    assert_rejected(&mut catalog, revoke, "LAST_ADMINISTRATOR", "tokens do not count");
}

#[test]
fn carried_token_needs_an_issuer_that_lists_its_home() {
    let mut catalog = catalog_with_issuer();
    catalog.apply_ok(link(&[v1::RemoteRight::Publish]));
    catalog.apply_ok(carry(&catalog, vec![token()]));
    let holder = |catalog: &Catalog| {
        let access = catalog.machine.access();
        let found = access.token_holder(&"sso:sub=shop".parse().unwrap());
        // Backups and `region adopt` copy the effective credentials.
        assert_eq!(
            access.effective_user("eu/shop").unwrap().credentials.len(),
            usize::from(found.is_some())
        );
        found.map(|(user, _)| user.name().to_owned())
    };
    assert_eq!(holder(&catalog), None);
    catalog.apply_ok(set(|request, issuer| {
        (request.replace, issuer.carried_from) = (true, strings(&["eu"]))
    }));
    assert_eq!(holder(&catalog).unwrap(), "eu/shop");
    catalog.apply_ok(update("eu/shop", |edit| edit.remove_credentials = vec![token().id]));
    assert_eq!(holder(&catalog), None);
}

#[test]
fn token_match_is_carried_without_a_grant() {
    let mut catalog = catalog_with_issuer();
    catalog.apply_ok(link(&[v1::RemoteRight::Publish]));
    let Op::CarryUsers(mut person) = carry(&catalog, vec![token()]) else {
        unreachable!()
    };
    person.stored[0].grants.clear();
    person.stored[0].disabled = true;
    catalog.apply_ok(Op::CarryUsers(person));
    assert!(catalog.machine.access().effective_user("eu/shop").is_none());

    catalog.apply_ok(set(|request, issuer| {
        (request.replace, issuer.carried_from) = (true, strings(&["eu"]))
    }));
    let access = catalog.machine.access();
    assert!(access.token_holder(&"sso:sub=shop".parse().unwrap()).is_some());
    // Backups and `region adopt` must keep the match too.
    let person = access.effective_user("eu/shop").unwrap();
    assert!(person.disabled && person.credentials.len() == 1);
}
