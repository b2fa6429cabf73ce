//! Certificates and TLS handshakes.

use std::time::Duration;

use mainstem::client::{Client, ClientConfig, Message, RetryClass, StreamConfig};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SignatureAlgorithm};

use crate::harness::{Node, Options, until};

/// The kernel of a frozen node accepts connections, like this listener.
#[tokio::test(flavor = "multi_thread")]
async fn unsent_requests_leave_a_frozen_node() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let node = Node::start(Options::plain()).await;
    let direct = Client::connect(&node.client_addr()).await.unwrap();
    direct.create_stream(StreamConfig::new("s").build()).await.unwrap();
    let publish = async |config| {
        let client = Client::new(config).unwrap();
        let call = client.publish("s", vec![Message::new("s", "x")], None);
        tokio::time::timeout(Duration::from_secs(12), call)
            .await
            .expect("the call hangs")
    };
    let [plain, tls] = ["http", "https"].map(|scheme| format!("{scheme}://{}", listener.local_addr().unwrap()));
    let mut alone = ClientConfig::new([&tls]);
    (alone.call_timeout, alone.retry_for) = (Duration::from_secs(1), Duration::ZERO);
    let (plain, tls, alone) = tokio::join!(
        publish(ClientConfig::new([plain, node.client_addr()])),
        publish(ClientConfig::new([tls, node.client_addr()])),
        publish(alone),
    );
    plain.unwrap();
    tls.unwrap();
    assert_ne!(alone.unwrap_err().retry, RetryClass::CannotWork);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_names_its_expired_certificate_and_uses_the_renewed_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let (ca_key, mut ca) = (KeyPair::generate().unwrap(), CertificateParams::default());
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    std::fs::write(path("ca"), ca.self_signed(&ca_key).unwrap().pem()).unwrap();
    let issuer = rcgen::Issuer::new(ca, ca_key);
    let issue = |name: &str, year| {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 2, 3);
        std::fs::write(path(name), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
        std::fs::write(path(&format!("{name}-key")), key.serialize_pem()).unwrap();
    };
    issue("node", 2200);
    issue("client", 2021);
    let options = Options::plain()
        .flag("--tls-cert", &path("node"))
        .flag("--tls-key", &path("node-key"))
        .flag("--tls-client-ca", &path("ca"))
        .flag("--tls-client-auth", "required");
    let node = Node::start(options).await;
    let mut config = ClientConfig::new([node.client_addr()]);
    config.retry_for = Duration::ZERO;
    let client = Client::new(config).unwrap().with_ca_file(path("ca")).unwrap();
    let client = client.with_identity_files(path("client"), path("client-key")).unwrap();
    let error = client.server_info().await.unwrap_err();
    assert!(error.message.contains("certificate expired on 2021-02-03"), "{error}");
    issue("client", 2200);
    until("the client connects", async || client.server_info().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loading_an_ed25519_key_warns_about_python_clients() {
    let dir = tempfile::tempdir().unwrap();
    let (cert_path, key_path) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    let write_certificate = |algorithm: &'static SignatureAlgorithm| {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let params = CertificateParams::new(["localhost".to_owned(), "127.0.0.1".to_owned()]).unwrap();
        std::fs::write(&cert_path, params.self_signed(&key).unwrap().pem()).unwrap();
        std::fs::write(&key_path, key.serialize_pem()).unwrap();
    };
    write_certificate(&PKCS_ED25519);
    let options = Options::plain()
        .flag("--tls-cert", cert_path.to_str().unwrap())
        .flag("--tls-key", key_path.to_str().unwrap());
    let node = Node::start(options).await;
    let warnings = || node.log().matches("has an Ed25519 key").count();
    until("the node warns at startup", async || warnings() == 1).await;

    write_certificate(&PKCS_ECDSA_P256_SHA256);
    node.signal(libc::SIGHUP);
    until("the node reloads", async || {
        node.has_logged(&["reloaded the certificates"])
    })
    .await;
    write_certificate(&PKCS_ED25519);
    assert_eq!(warnings(), 1);
    node.signal(libc::SIGHUP);
    until("the node warns after a reload", async || warnings() == 2).await;
}
