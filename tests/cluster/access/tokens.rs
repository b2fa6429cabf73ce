//! Tokens over gRPC and HTTP, and the administration of their issuers.

use std::path::Path;

use mainstem::client::ApiKey;
use mainstem::wire::v1::{self, AccessMode};
use serde_json::{Value, json};

use super::{DENIED, closed, failure, message, reason, start, who_am_i};
use crate::harness::access::user;
use crate::harness::http::Http;
use crate::harness::tokens::{Provider, token_credential};
use crate::harness::{Api, Cluster, Options, cli, until};

const BAD: &str = "BAD_CREDENTIAL";

pub(super) fn bearer(api: &Api, token: &str) -> Api {
    api.with_authorization(Some(&format!("Bearer {token}")))
}

/// Registers the issuer `sso`, and the user `shop` for the subject `pod`.
pub(super) async fn register(admin: &Api, issuer: v1::Issuer) -> ApiKey {
    admin.add_issuer(issuer).await;
    let mut shop = user("shop", &["publish,read,consume *"]);
    shop.credentials.push(token_credential("sso:sub=pod"));
    admin.create_user(shop).await
}

#[tokio::test]
async fn wrong_token_has_a_reason_and_never_becomes_anonymous() {
    let ((cluster, admin), provider) = (start(AccessMode::Watched).await, Provider::start().await);
    register(&admin, provider.issuer("sso")).await;
    let http = Http::new(cluster[0].client_addr());
    let valid = provider.sign("pod", json!({}));
    assert_eq!(who_am_i(&bearer(&admin, &valid)).await.unwrap(), "shop");
    // A program may use any host name, but a page with a made-up token must not.
    let call = async |token: &str| {
        let http = http.header("host", "mainstem.invalid").key(token);
        http.call("AccessService/WhoAmI", &json!({})).await
    };
    assert_eq!(call(&valid).await.json()["user"], "shop");

    for (token, expected, text) in [
        (provider.sign("pod", json!({"aud": "other"})), BAD, "audience"),
        (
            provider.sign("pod", json!({"iat": 1, "exp": 2})),
            "TOKEN_EXPIRED",
            "1970",
        ),
        (provider.sign("stranger", json!({})), BAD, "sso:sub=stranger"),
        (valid[..valid.len() - 2].to_owned(), BAD, "token"),
    ] {
        let error = failure(who_am_i(&bearer(&admin, &token)).await);
        assert!(error.reason == expected && error.message.contains(text), "{error:?}");
        assert_eq!(error.code == tonic::Code::Unavailable, expected != BAD);
        let reply = call(&token).await;
        assert_eq!((reply.status, reply.reason().as_str()), (401, expected));
    }

    let for_proxy = provider.sign("pod", json!({"iss": "https://proxy.invalid"}));
    assert_eq!(reason(who_am_i(&bearer(&admin, &for_proxy)).await), BAD);
    assert_eq!(call(&for_proxy).await.status, 403);
    admin.set_mode(AccessMode::Closed).await;
    let error = failure(who_am_i(&bearer(&admin, &for_proxy)).await);
    assert!(
        error.reason == BAD && error.message.contains("proxy.invalid"),
        "{error:?}"
    );

    admin.update_user("shop", |edit| edit.disabled = Some(true)).await;
    assert_eq!(reason(who_am_i(&bearer(&admin, &valid)).await), BAD);

    admin.set_mode(AccessMode::Watched).await;
    let request = v1::DeleteIssuerRequest {
        name: "sso".into(),
        ..Default::default()
    };
    admin.access().delete_issuer(request).await.unwrap();
    assert_eq!(reason(who_am_i(&bearer(&admin, &valid)).await), BAD);
}

#[tokio::test]
async fn keys_follow_the_provider_and_survive_its_outage() {
    let ((mut cluster, admin), provider) = (closed().await, Provider::start().await);
    register(&admin, provider.issuer("sso")).await;
    let old = provider.sign("pod", json!({}));
    assert_eq!(reason(who_am_i(&bearer(&admin, &old)).await), "OK");

    // The first token with the new key makes the node fetch it.
    provider.rotate();
    let new = provider.sign("pod", json!({}));
    until("the new key works", async || {
        who_am_i(&bearer(&admin, &new)).await.is_ok()
    })
    .await;
    let (requests, started) = (provider.key_requests(), std::time::Instant::now());
    for _ in 0..20 {
        let error = failure(who_am_i(&bearer(&admin, &old)).await);
        assert!(error.message.contains("not signed with a current key"), "{error:?}");
        // The reason depends on whether the node may fetch the keys again yet.
        assert_eq!(error.retry, "did_not_happen", "{error:?}");
    }
    assert!((provider.key_requests() - requests) as u64 <= 1 + started.elapsed().as_secs() / 5);

    provider.set_down(true);
    let frequent = v1::Issuer {
        refresh_interval_us: 1_000_000,
        ..provider.issuer("sso")
    };
    admin.add_issuer(frequent).await;
    cluster.kill(0).await;
    cluster[0].restart().await;
    let api = cluster[0].api().await;
    until("the stored key works", async || {
        who_am_i(&bearer(&api, &new)).await.is_ok()
    })
    .await;
    let alarm = r#"mainstem_node_alarm_state{alarm="issuer_keys_stale"}"#;
    until("the keys are stale", async || cluster[0].metric(alarm).await > 0.0).await;

    // The periodic refresh withdraws a key although no client has a new one.
    provider.rotate();
    provider.set_down(false);
    until("the alarm is cleared", async || cluster[0].metric(alarm).await < 1.0).await;
    assert!(who_am_i(&bearer(&api, &new)).await.is_err());
}

/// Runs a command in a directory that has `admin.key`, and returns its exit code and output.
fn run(cluster: &Cluster, directory: &Path, line: &str) -> (i32, String) {
    let mut command = cli(&cluster[0].client_addr(), directory, line);
    let command = command.current_dir(directory).env("MAINSTEM_KEY_FILE", "admin.key");
    let output = command.output().unwrap();
    let text = if output.status.success() {
        output.stdout
    } else {
        output.stderr
    };
    (output.status.code().unwrap(), String::from_utf8(text).unwrap())
}

#[tokio::test]
async fn command_line_manages_exports_and_restores_issuers() {
    let (mut first, mut second) =
        tokio::join!(Cluster::start(1, Options::plain()), Cluster::start(1, Options::plain()));
    let (provider, directory) = (Provider::start().await, tempfile::tempdir().unwrap());
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    write("admin.key", first.secure(AccessMode::Closed).await.expose());
    let admin = first[0].api().await;
    admin.add_issuer(provider.issuer("discovered")).await;
    admin.create_simple("orders", 1).await;
    let ok = |cluster: &Cluster, line: &str| {
        let (code, output) = run(cluster, directory.path(), line);
        assert_eq!(code, 0, "{line}: {output}");
        output
    };
    let claims =
        |groups: &[&str]| json!({"iss": "static", "groups": groups, "email": "e@a.invalid", "email_verified": true});
    let (service, person) = (provider.sign("pod", claims(&[])), provider.sign("p1", claims(&["sre"])));
    write("keys.json", &format!("\u{feff}{}\r\n", provider.jwks()));
    write("service.jwt", &format!("{service}\n"));
    write("person.jwt", &person);

    let add = "issuer add sso --url static --audience mainstem --jwks-file keys.json";
    let create = "user create shop --publish orders --token sso:sub=pod";
    assert!(run(&first, directory.path(), create).1.contains("ISSUER_NOT_FOUND"));
    for line in [add, add, create, "issuer edit sso --add-group-role sre=admin"] {
        ok(&first, line);
    }
    ok(&first, "pub orders hello --token-file service.jwt");
    assert!(ok(&first, "user info shop").contains("token sso:sub=pod"));

    // A group's role needs no user, and the audit log and the client list name the person.
    ok(&first, "--token-file person.jwt role create oncall");
    assert!(ok(&first, "client ls sso:p1 --token-file person.jwt").contains("(sso:p1)"));
    until("the change is audited", async || {
        let log = ok(&first, "access audit --json");
        let mut events = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        events.any(|event| event["token_subject"] == "sso:p1" && event["email"] == "e@a.invalid")
    })
    .await;

    let exported = ok(&first, "export");
    write("cluster.toml", &exported);
    ok(&first, "apply cluster.toml --dry-run --exit-code");
    let mut access = client_of(&first, directory.path()).export_access().await.unwrap();
    ok(&first, "issuer rm sso --yes");
    assert_eq!(
        run(&first, directory.path(), "user whoami --token-file service.jwt").0,
        7
    );
    write(
        "issuer.toml",
        "[issuers.sso]\nurl = 'static'\naudiences = ['mainstem']\n",
    );
    for line in [add, "apply issuer.toml"] {
        let (code, output) = run(&first, directory.path(), line);
        assert!(code == 2 && output.contains("(shop)"), "{line}: {output}");
    }
    ok(&first, "apply cluster.toml");
    assert_eq!(
        reason(
            bearer(&admin, &service)
                .publish("orders", vec![message("orders")])
                .await
        ),
        "OK"
    );
    assert_eq!(
        reason(
            bearer(&admin, &service)
                .access()
                .list_issuers(v1::ListIssuersRequest {})
                .await
        ),
        DENIED
    );
    for (from, to) in [("shop", "heir"), ("heir", "shop")] {
        let moved = format!("[users.{from}]\ntokens = []\n[users.{to}]\ntokens = ['sso:sub=pod']\n");
        write("moved.toml", &moved);
        ok(&first, "apply moved.toml --yes");
        assert_eq!(who_am_i(&bearer(&admin, &service)).await.unwrap(), to);
    }
    write(
        "cluster.toml",
        &exported.replace(r#"tokens = ["sso:sub=pod"]"#, "tokens = []"),
    );
    ok(&first, "apply cluster.toml --yes");
    assert_eq!(reason(who_am_i(&bearer(&admin, &service)).await), BAD);

    // The backup has the keys, so it can be restored while the provider is down.
    write("admin.key", second.secure(AccessMode::Closed).await.expose());
    let api = second[0].api().await;
    api.add_issuer(provider.issuer("unrelated")).await;
    provider.set_down(true);
    let mut expired = user("expired", &[]);
    expired.credentials = vec![(&ApiKey::generate()).into(), token_credential("sso:sub=p1")];
    for credential in &mut expired.credentials {
        (credential.created_us, credential.expires_us) = (1, Some(2));
    }
    access.users.insert(0, expired);
    let restored = client_of(&second, directory.path());
    assert_eq!(restored.restore_access(&access).await.unwrap(), ["user admin"]);
    // The expired match still keeps the person from the role of its group.
    assert_ne!(reason(who_am_i(&bearer(&api, &person)).await), "OK");
    assert_eq!(who_am_i(&bearer(&api, &service)).await.unwrap(), "shop");
    let discovered = restored.list_issuers().await.unwrap().remove(0).state.unwrap();
    assert_eq!(discovered.token_endpoint, format!("{}/token", provider.url));

    // An issuer with other settings costs a user only its token match.
    let mut mixed = user("mixed", &[]);
    mixed.credentials = vec![(&ApiKey::generate()).into(), token_credential("sso:sub=mixed")];
    access.users = vec![mixed];
    access.issuers.retain(|issuer| issuer.name == "sso");
    access.issuers[0].audiences.push("another".into());
    let skipped = restored.restore_access(&access).await.unwrap();
    assert_eq!(skipped, ["issuer sso", "token match sso:sub=mixed of user mixed"]);
    let users = restored.list_users().await.unwrap();
    assert!(
        users
            .iter()
            .any(|one| one.name == "mixed" && one.credentials.len() == 1)
    );
}

fn client_of(cluster: &Cluster, directory: &Path) -> mainstem::client::Client {
    let client = mainstem::client::Client::new(mainstem::client::ClientConfig::new(cluster.addresses())).unwrap();
    client.with_key_file(directory.join("admin.key")).unwrap()
}
