//! Key types of server certificates.

use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_ED25519, SignatureAlgorithm};

use crate::harness::{Node, Options, until};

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
