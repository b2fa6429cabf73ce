//! Users that are created and revoked in `eu`, and that the region policy carries to `us`. All are administrators at
//! home, so only the link and the policy limit their grants in `us`.

use mainstem::client::ApiKey;
use mainstem_core::wire::v1;
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::Code;
use v1::RemoteRight;

use super::api::{Api, CallError, Region, if_found};
use super::checks::eventually;
use super::lifecycle::{delete, persist};
use super::operator::{declare, probe, retry, set_link};
use crate::invariants::{Verdict, violation};

const SAME_KEYS: &str = "both regions accept the same keys";
const STAYS_REVOKED: &str = "a revoked key never works again";
const STAYS_VALID: &str = "a carried key works until it is revoked";
const WITHIN_LINK: &str = "carried grants stay within the link and the policy";

/// The history of a user's only key.
#[derive(Clone)]
pub struct Key {
    user: String,
    secret: ApiKey,
    /// Set before the first attempt to revoke the key.
    is_revoked: bool,
    in_us: Observed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Observed {
    NotYet,
    Accepted,
    Rejected,
}

/// Starts tasks that end once the history is quiet.
pub fn spawn(api: &Api, runtime: &Runtime) -> Vec<JoinHandle<()>> {
    let mut tasks = vec![runtime.spawn(change_users(api.clone()))];
    // The nodes of a larger cluster apply a change at different times, and a rescue can lose a change at home.
    if api.scenario.nodes[1] == 1 && !api.scenario.rescue {
        tasks.push(runtime.spawn(watch(api.clone())));
    }
    tasks
}

async fn create_administrator(api: &Api, region: Region, name: &str, key: &ApiKey) -> Result<(), CallError> {
    let request = v1::CreateUserRequest {
        restored: false,
        user: Some(v1::User {
            name: name.to_owned(),
            roles: vec!["admin".to_owned()],
            credentials: vec![key.into()],
            ..v1::User::default()
        }),
        request_id: format!("create-{name}"),
    };
    api.create_user(region, request).await.map(drop)
}

/// Creates a user in `eu`, and returns the index of its key.
async fn create(api: &Api) -> usize {
    let index = api.history().keys.len();
    let (user, secret) = (format!("user-{index}"), ApiKey::generate());
    persist(api, || create_administrator(api, Region::Eu, &user, &secret)).await;
    api.note(format!("{user} is created"));
    api.history().keys.push(Key {
        user,
        secret,
        is_revoked: false,
        in_us: Observed::NotYet,
    });
    index
}

/// Deletes the user, disables it, or removes its key.
async fn revoke(api: &Api, index: usize) {
    api.history().keys[index].is_revoked = true;
    let Key { user, secret, .. } = api.history().keys[index].clone();
    let (name, request_id) = (user.clone(), format!("revoke-{user}"));
    if api.random(3) == 0 {
        let request = v1::DeleteUserRequest { name, request_id };
        persist(api, || async {
            if_found(api.delete_user(Region::Eu, request.clone()).await)
        })
        .await;
    } else {
        let mut request = v1::UpdateUserRequest {
            name,
            request_id,
            ..v1::UpdateUserRequest::default()
        };
        if api.random(2) == 0 {
            request.disabled = Some(true);
        } else {
            request.remove_credentials.push(secret.id().to_owned());
        }
        persist(api, || async {
            if_found(api.update_user(Region::Eu, request.clone()).await)
        })
        .await;
    }
    api.note(format!("{user} is revoked"));
    api.count("revocations");
}

async fn change_users(api: Api) {
    // The first user is never revoked.
    create(&api).await;
    while !api.is_quiet() {
        let index = create(&api).await;
        api.pause(4_000).await;
        revoke(&api, index).await;
        api.pause(2_000).await;
    }
}

async fn accepts(api: &Api, region: Region, key: &ApiKey) -> Result<bool, CallError> {
    match api.with_key(key).who_am_i(region, v1::WhoAmIRequest {}).await {
        Ok(_) => Ok(true),
        Err(error) if error.code == Code::Unauthenticated => Ok(false),
        Err(error) => Err(error),
    }
}

/// Checks during the faults that each key starts to work in `us` at most once, and stops only if it is revoked.
async fn watch(api: Api) {
    while !api.is_quiet() {
        api.pause(1_000).await;
        let keys = api.history().keys.clone();
        for (index, key) in keys.into_iter().enumerate() {
            let Ok(is_accepted) = accepts(&api, Region::Us, &key.secret).await else {
                break;
            };
            let mut history = api.history();
            match (key.in_us, is_accepted) {
                (Observed::Rejected, true) => history.fail(STAYS_REVOKED, key.user),
                (_, true) => history.keys[index].in_us = Observed::Accepted,
                (Observed::NotYet, false) => {}
                (_, false) if history.keys[index].is_revoked => history.keys[index].in_us = Observed::Rejected,
                (_, false) => history.fail(STAYS_VALID, key.user),
            }
        }
    }
}

async fn compare_keys(api: &Api) -> Verdict {
    let keys = api.history().keys.clone();
    for Key {
        user,
        secret,
        is_revoked,
        ..
    } in keys
    {
        let (eu, us) = (
            accepts(api, Region::Eu, &secret).await?,
            accepts(api, Region::Us, &secret).await?,
        );
        if eu != us || (eu == is_revoked && !api.scenario.rescue) {
            return Err(violation(
                SAME_KEYS,
                format!("{user}: revoked {is_revoked}, works in eu {eu}, works in us {us}"),
            ));
        }
    }
    Ok(())
}

/// Creates one more user, and waits until both regions accept the same keys.
pub async fn converge(api: Api) -> Verdict {
    create(&api).await;
    eventually(|| compare_keys(&api)).await
}

/// Checks that `us` has kept the keys and revocations, and revokes the newest key. The caller has cut the link and
/// restarted all nodes.
pub async fn check_partitioned(api: Api) -> Verdict {
    eventually(|| compare_keys(&api)).await?;
    let newest = api.history().keys.len() - 1;
    revoke(&api, newest).await;
    Ok(())
}

fn expect_denied<T: std::fmt::Debug>(what: &str, result: Result<T, CallError>) -> Verdict {
    match result {
        // A stream that the user may not see is reported as missing.
        Err(error) if matches!(error.code, Code::PermissionDenied | Code::NotFound) => Ok(()),
        result => Err(violation(WITHIN_LINK, format!("{what} gave {result:?}"))),
    }
}

/// Closes `us`, and checks what the newest user may do there, before and after the link loses its `publish` right.
pub async fn check_grants(api: Api) -> Verdict {
    const PROTECTED: &str = "app-closed";
    let (us, admin_key, spare_key) = (Region::Us, ApiKey::generate(), ApiKey::generate());
    let key = api.history().keys.last().expect("a user was created").secret.clone();
    let (admin, carried) = (api.with_key(&admin_key), api.with_key(&key));
    let id = persist(&api, || declare(&api, us, PROTECTED)).await;
    persist(&api, || create_administrator(&api, us, "admin", &admin_key)).await;
    let mut close = v1::SetAccessModeRequest::default();
    close.set_mode(v1::AccessMode::Closed);
    persist(&api, || admin.set_access_mode(us, close.clone())).await;

    expect_denied("an unprotected publish", probe(&carried, us, "local-us").await)?;
    expect_denied("an unprotected declaration", declare(&carried, us, "other").await)?;
    expect_denied("a deletion", delete(&carried, us, PROTECTED, &id, 0).await)?;
    expect_denied(
        "creating a user",
        create_administrator(&carried, us, "second", &spare_key).await,
    )?;
    retry(&api, STAYS_VALID, || probe(&carried, us, PROTECTED)).await?;
    persist(&api, || set_link(&admin, us, &[RemoteRight::Read, RemoteRight::Mirror])).await;
    eventually(|| async { expect_denied("a publish without the right", probe(&carried, us, PROTECTED).await) }).await
}
