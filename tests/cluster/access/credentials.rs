//! API keys and client certificates, and the durability of a closed cluster's rules.

use futures_util::future::join_all;
use mainstem::wire::v1;
use mainstem_client::ApiKey;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::{DENIED, failure, fetch, message, reason, start, who_am_i};
use crate::harness::access::user;
use crate::harness::{Api, Cluster, Node, Options, files, until};

const BAD: &str = "BAD_CREDENTIAL";

#[tokio::test(flavor = "multi_thread")]
async fn wrong_key_is_rejected_in_every_mode() {
    let (cluster, admin) = start(v1::AccessMode::Open).await;
    let key = admin.create_user(user("billing", &[])).await;
    let (unknown, other) = (ApiKey::generate(), ApiKey::generate());
    let wrong_secret = format!("{}{}", &key.expose()[..11], &other.expose()[11..]);
    let wrong = [
        format!("Bearer {}", unknown.expose()),
        format!("Bearer {wrong_secret}"),
        format!("Bearer {}", &key.expose()[..40]),
        key.expose().to_owned(),
    ];
    for mode in [v1::AccessMode::Open, v1::AccessMode::Watched, v1::AccessMode::Closed] {
        admin.set_mode(mode).await;
        assert_eq!(who_am_i(&admin.with_key(&key)).await.unwrap(), "billing");
        for value in &wrong {
            let rejected = failure(admin.with_authorization(Some(value)).info().await);
            assert_eq!((rejected.code, &*rejected.reason), (tonic::Code::Unauthenticated, BAD));
            assert!(!rejected.message.contains(&value[20..35]), "{rejected:?}");
        }
        let for_proxy = reason(admin.with_authorization(Some("Basic YTpi")).info().await);
        assert_eq!(for_proxy, if mode == v1::AccessMode::Closed { BAD } else { "OK" });
    }

    // Many wrong keys neither flood the log nor keep valid users out.
    let mistyped: Vec<_> = (0..400).map(|_| admin.with_key(&ApiKey::generate())).collect();
    let (results, valid) = tokio::join!(join_all(mistyped.iter().map(Api::info)), admin.info());
    assert!(results.into_iter().all(|result| reason(result) == BAD) && valid.is_ok());
    assert!((1..=5).contains(&cluster[0].log().matches("failed to authenticate").count()));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_identifies_a_registered_user() {
    let mut authority = CertificateParams::new(Vec::new()).unwrap();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    authority
        .distinguished_name
        .push(rcgen::DnType::CommonName, "test authority");
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate().unwrap()).unwrap();
    let issue = |names: &[&str]| {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(super::strings(names)).unwrap();
        (params.signed_by(&key, &authority).unwrap().pem(), key.serialize_pem())
    };
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = issue(&["127.0.0.1"]);
    let mut options = Options::plain();
    for (flag, pem) in [
        ("--tls-cert", certificate),
        ("--tls-key", key),
        ("--tls-client-ca", authority.pem()),
    ] {
        let path = dir.path().join(&flag[2..]);
        std::fs::write(&path, pem).unwrap();
        options = options.flag(flag, path.to_str().unwrap());
    }
    let node = Node::start(options).await;
    let connect = async |names: &[&str]| {
        let (certificate, key) = issue(names);
        let tls = ClientTlsConfig::new()
            .ca_certificate(Certificate::from_pem(authority.pem()))
            .identity(Identity::from_pem(certificate, key));
        let endpoint = Endpoint::from_shared(format!("https://{}", node.client_addr())).unwrap();
        Api::from(endpoint.tls_config(tls).unwrap().connect().await.unwrap())
    };
    let certified = |name: &str, roles: &[&str]| v1::User {
        roles: super::strings(roles),
        credentials: vec![v1::Credential {
            kind: Some(v1::credential::Kind::CertificateName(format!("{name}.example"))),
            ..Default::default()
        }],
        ..user(name, &[])
    };

    let admin = connect(&["anna.example"]).await;
    assert_eq!(who_am_i(&admin).await.unwrap(), "anonymous");
    until("the cluster supports users", async || {
        admin.info().await.unwrap().cluster_version >= 3
    })
    .await;
    admin.register(certified("anna", &["admin"])).await;
    admin.register(certified("billing", &[])).await;
    admin.set_mode(v1::AccessMode::Closed).await;

    let billing = connect(&["host.example", "billing.example"]).await;
    assert_eq!(who_am_i(&billing).await.unwrap(), "billing");
    assert_eq!(reason(fetch(&billing, "orders", &[]).await), DENIED);
    assert_eq!(
        reason(connect(&["other.example"]).await.info().await),
        "AUTHENTICATION_REQUIRED"
    );
    assert_eq!(
        reason(connect(&["anna.example", "billing.example"]).await.info().await),
        BAD
    );
    assert_eq!(who_am_i(&admin.as_new_user("keyed", &[]).await).await.unwrap(), "keyed");
    assert_eq!(reason(admin.with_key(&ApiKey::generate()).info().await), BAD);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_cluster_stays_closed_after_restarts_and_on_new_nodes() {
    // The logs are purged immediately, so that a new node receives the catalog as a snapshot.
    let options = Options::plain()
        .flag("--storage-flush-interval", "100ms")
        .flag("--raft-log-keep", "0")
        .flag("--log-level", "info,mainstem=debug");
    let mut cluster = Cluster::start(3, options).await;
    let admin_key = cluster.secure(v1::AccessMode::Closed).await;
    let admin = cluster[0].api().await;
    admin.create_simple("orders", 1).await;
    let key = admin.create_user(user("billing", &["publish orders"])).await;
    let revoked = admin.create_user(user("former", &["publish orders"])).await;
    admin
        .update_user("former", |change| change.remove_credentials = vec![revoked.id().into()])
        .await;

    // These checks do not wait, because a node must never be open, not even before the catalog has a leader.
    let assert_closed = async |node: &Node| {
        let api = node.api().await;
        for stranger in [api.with_authorization(None), api.with_key(&revoked), api.with_key(&key)] {
            let result = reason(fetch(&stranger, "orders", &[]).await);
            assert!(
                ["AUTHENTICATION_REQUIRED", BAD, DENIED, "NOT_READY"].contains(&&*result),
                "{result}"
            );
        }
    };
    join_all(cluster.nodes.iter().map(Node::wait_for_log_purge)).await;
    for i in 0..3 {
        cluster.kill(i).await;
    }
    cluster.start_all().await;
    for node in &cluster.nodes {
        assert_closed(node).await;
    }
    cluster.join().await;
    assert_closed(&cluster[3]).await;
    for node in &cluster.nodes {
        let api = node.api().await;
        until("the user can publish", async || {
            api.with_key(&key)
                .publish("orders", vec![message("orders")])
                .await
                .is_ok()
        })
        .await;
        assert_eq!(
            reason(api.with_authorization(None).info().await),
            "AUTHENTICATION_REQUIRED"
        );
    }

    assert!(cluster[3].has_logged(&["received a snapshot", "group=g1 "]));

    // Known keys need no catalog quorum.
    for i in 0..3 {
        cluster.kill(i).await;
    }
    let survivor = cluster[3].api().await;
    assert_eq!(who_am_i(&survivor.with_key(&key)).await.unwrap(), "billing");
    assert_eq!(reason(who_am_i(&survivor.with_key(&revoked)).await), "NOT_READY");
    cluster.kill(3).await;

    for path in cluster.nodes.iter().flat_map(|node| files(node.place())) {
        let bytes = std::fs::read(&path).unwrap();
        let text = String::from_utf8_lossy(&bytes);
        for key in [&admin_key, &key, &revoked] {
            assert!(!text.contains(&key.expose()[11..]), "{} contains a key", path.display());
        }
    }
}
