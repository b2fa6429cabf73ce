//! Tests of TLS between nodes, and of the errors that each side reports.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::path::Path;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose as Purpose, IsCa, KeyPair,
};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    fn sign(&self, dir: &Path, change: fn(&mut CertificateParams)) {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.extended_key_usages = vec![Purpose::ServerAuth, Purpose::ClientAuth];
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        std::fs::write(dir.join("cert"), params.signed_by(&key, &self.0).unwrap().pem()).unwrap();
        std::fs::write(dir.join("key"), key.serialize_pem()).unwrap();
    }
}

fn trust(dir: &Path, authorities: &[&Authority]) {
    let all: String = authorities.iter().map(|authority| authority.0.pem()).collect();
    std::fs::write(dir.join("ca"), all).unwrap();
}

fn section(dir: &Path) -> TlsSection {
    TlsSection {
        cert: Some(dir.join("cert")),
        key: Some(dir.join("key")),
        peer_ca: Some(dir.join("ca")),
        ..super::super::config::Config::default().tls
    }
}

/// Creates a node whose certificate is modified by `change` and signed by `signer`.
fn node(
    signer: &Authority,
    trusted: &[&Authority],
    change: fn(&mut CertificateParams),
) -> (TempDir, Arc<Certificates>) {
    let dir = tempfile::tempdir().unwrap();
    signer.sign(dir.path(), change);
    trust(dir.path(), trusted);
    let certificates = Certificates::load(&section(dir.path())).unwrap().unwrap();
    (dir, certificates)
}

/// Connects one node to the other. Returns the results of both sides.
async fn call(calling: &Arc<Certificates>, called: &Arc<Certificates>) -> (Result<(), String>, Result<(), String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = format!("localhost:{}", listener.local_addr().unwrap().port());
    let acceptor = called.acceptor(Callers::Peers).unwrap();
    let answer = async {
        let mut stream = acceptor
            .accept(listener.accept().await.unwrap().0)
            .await
            .map_err(|e| e.to_string())?;
        stream.write_all(b"settings").await.unwrap();
        stream.flush().await.unwrap();
        // The other side's alert may arrive after the handshake.
        let _ = stream.read(&mut [0; 1]).await;
        Ok(())
    };
    let ask = async {
        let mut stream = calling
            .dial()
            .unwrap()
            .dial(&address)
            .await
            .map_err(|e| e.to_string())?;
        let mut received = [0; 8];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(
            &received, b"settings",
            "the bytes read during the handshake are replayed"
        );
        Ok(())
    };
    tokio::join!(ask, answer)
}

#[tokio::test]
async fn files_may_have_a_byte_order_mark() {
    let authority = Authority::new("ca");
    let (dir, plain) = node(&authority, &[&authority], fine);
    for name in ["cert", "key", "ca"] {
        let path = dir.path().join(name);
        std::fs::write(&path, format!("\u{feff}{}", std::fs::read_to_string(&path).unwrap())).unwrap();
    }
    let marked = Certificates::load(&section(dir.path())).unwrap().unwrap();
    assert_eq!(call(&marked, &plain).await, (Ok(()), Ok(())));
}

fn fine(_: &mut CertificateParams) {}

fn expired(params: &mut CertificateParams) {
    (params.not_before, params.not_after) = (rcgen::date_time_ymd(2020, 1, 1), rcgen::date_time_ymd(2021, 2, 3));
}

fn for_clients(params: &mut CertificateParams) {
    params.extended_key_usages = vec![Purpose::ClientAuth];
}

fn for_servers(params: &mut CertificateParams) {
    params.extended_key_usages = vec![Purpose::ServerAuth];
}

fn wrong_name(params: &mut CertificateParams) {
    params.subject_alt_names = vec![rcgen::SanType::DnsName("n7".try_into().unwrap())];
}

#[tokio::test]
async fn both_sides_report_the_certificate_error() {
    let (ours, other) = (Authority::new("ours"), Authority::new("other"));
    let (_good, good) = node(&ours, &[&ours], fine);
    assert_eq!(call(&good, &good).await, (Ok(()), Ok(())));
    // The dialing node has the bad certificate.
    for (signer, change, caller_error, called_error) in [
        (
            &ours,
            expired as fn(&mut CertificateParams),
            "this node's certificate: it has expired",
            "the remote certificate expired on 2021-02-03",
        ),
        (
            &ours,
            for_servers,
            "extended key usage must include serverAuth and clientAuth",
            "does not include client authentication",
        ),
        (
            &other,
            fine,
            "its CA is not trusted there",
            "signed by a CA that is not in tls.peer_ca",
        ),
    ] {
        let (_dir, bad) = node(signer, &[&ours], change);
        let (calling, called) = call(&bad, &good).await;
        assert!(
            calling.as_ref().is_err_and(|text| text.contains(caller_error)),
            "{calling:?}"
        );
        assert!(
            called.as_ref().is_err_and(|text| text.contains(called_error)),
            "{called:?}"
        );
    }
    // The accepting node has the bad certificate.
    for (signer, change, caller_error, called_error) in [
        (
            &ours,
            expired as fn(&mut CertificateParams),
            "the remote certificate expired on 2021-02-03",
            "it has expired",
        ),
        (
            &ours,
            for_clients,
            "does not include server authentication",
            "extended key usage must include",
        ),
        (
            &ours,
            wrong_name,
            "is not valid for localhost: it is valid only for",
            "is not valid for the dialed address",
        ),
        (&other, fine, "not in tls.peer_ca", "its CA is not trusted there"),
    ] {
        let (_dir, bad) = node(signer, &[&ours], change);
        let (calling, called) = call(&good, &bad).await;
        assert!(
            calling.as_ref().is_err_and(|text| text.contains(caller_error)),
            "{calling:?}"
        );
        assert!(
            called.as_ref().is_err_and(|text| text.contains(called_error)),
            "{called:?}"
        );
    }
}

#[tokio::test]
async fn plaintext_peer_is_reported() {
    let ours = Authority::new("ours");
    let (_dir, node) = node(&ours, &[&ours], fine);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let plain = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    };
    let dial = node.dial().unwrap();
    let (failed, ()) = tokio::join!(dial.dial_at("localhost:1", address), plain);
    let error = failed.err().unwrap().to_string();
    assert!(error.contains("speaks no TLS"), "{error}");
}

#[test]
fn certificate_unusable_for_peers_is_detected() {
    let ours = Authority::new("ours");
    for (change, address, unfit) in [
        (fine as fn(&mut CertificateParams), "localhost:7412", None),
        (fine, "n1:7412", Some("is not valid for n1")),
        (fine, "[::1]:7412", Some("is not valid for ::1")),
        (for_servers, "localhost:7412", Some("is missing clientAuth")),
        (for_clients, "localhost:7412", Some("is missing serverAuth")),
    ] {
        let (_dir, node) = node(&ours, &[&ours], change);
        let found = node.peer_incompatibility(address);
        match unfit {
            None => assert_eq!(found, None),
            Some(text) => assert!(found.as_ref().is_some_and(|found| found.contains(text)), "{found:?}"),
        }
    }
}

fn called() -> AdvertisedAddresses {
    AdvertisedAddresses {
        peers: Some("localhost:7412".into()),
        clients: Some("localhost:7411".into()),
    }
}

/// A certificate that peers would reject must not replace one that they accept.
#[test]
fn reload_keeps_certificate_if_peers_would_reject_it() {
    let (ours, other) = (Authority::new("ours"), Authority::new("other"));
    let (dir, node) = node(&ours, &[&ours], fine);
    let renew = |signer: &Authority, change: fn(&mut CertificateParams)| {
        signer.sign(dir.path(), change);
        let renewed = node.reload(Files::read(&section(dir.path())).unwrap(), &called());
        assert_eq!(node.current().rejection(&called()), None);
        renewed
    };
    for (signer, change, reason) in [
        (&other, fine as fn(&mut CertificateParams), "not in tls.peer_ca"),
        (&ours, expired, "expired on 2021-02-03"),
        (&ours, wrong_name, "is not valid for localhost"),
        (&ours, for_servers, "is missing clientAuth"),
    ] {
        let refused = renew(signer, change).unwrap_err().to_string();
        assert!(refused.contains(reason), "{refused}");
    }
    renew(&ours, fine).unwrap();
}

#[test]
fn reload_checks_the_validity_of_the_whole_chain() {
    let (root, dir) = (Authority::new("root"), tempfile::tempdir().unwrap());
    let section = TlsSection {
        peer_ca: None,
        ..section(dir.path())
    };
    root.sign(dir.path(), fine);
    let node = Certificates::load(&section).unwrap().unwrap();
    let renew = |intermediate: fn(&mut CertificateParams), leaf: fn(&mut CertificateParams)| {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        intermediate(&mut params);
        let issuer = Authority(CertifiedIssuer::signed_by(params, KeyPair::generate().unwrap(), &root.0).unwrap());
        issuer.sign(dir.path(), leaf);
        let path = dir.path().join("cert");
        std::fs::write(&path, std::fs::read_to_string(&path).unwrap() + &issuer.0.pem()).unwrap();
        node.reload(Files::read(&section).unwrap(), &called())
            .map_err(|error| error.to_string())
    };
    assert_eq!(
        renew(expired, fine).unwrap_err(),
        "tls.cert has an intermediate certificate that expired on 2021-02-03T00:00:00Z"
    );
    assert_eq!(
        renew(fine, |leaf| leaf.not_before = rcgen::date_time_ymd(2200, 1, 1)).unwrap_err(),
        "tls.cert is not valid before 2200-01-01T00:00:00Z"
    );
    renew(|issuer| issuer.not_after = rcgen::date_time_ymd(2200, 1, 1), fine).unwrap();
    assert_eq!(
        node.validity().1,
        humantime::parse_rfc3339("2200-01-01T00:00:00Z").unwrap()
    );
}

#[test]
fn expiry_of_the_root_counts_until_it_is_renewed() {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "root");
    expired(&mut params);
    let old = Authority(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap());
    let expiry = |trusted: &[&Authority]| node(&old, trusted, fine).1.current().root_expiry().unwrap();
    let end = humantime::parse_rfc3339("2021-02-03T00:00:00Z").unwrap();
    assert_eq!(expiry(&[&old, &Authority::new("unrelated")]), end);
    assert!(expiry(&[&old, &Authority::new("root")]) > std::time::SystemTime::now());
}

/// Follows the CA rotation in `docs/operate/security.md`. The nodes must be able to connect after every step.
#[tokio::test]
async fn ca_can_be_rotated_without_downtime() {
    let (old, new) = (Authority::new("old"), Authority::new("new"));
    let nodes = [node(&old, &[&old], fine), node(&old, &[&old], fine)];
    let steps: [&dyn Fn(&Path); 3] = [&|dir| trust(dir, &[&old, &new]), &|dir| new.sign(dir, fine), &|dir| {
        trust(dir, &[&new])
    }];
    for step in steps {
        for (dir, certificates) in &nodes {
            step(dir.path());
            let files = Files::read(&section(dir.path())).unwrap();
            certificates.reload(files, &called()).unwrap();
            for (one, two) in [(0, 1), (1, 0)] {
                assert_eq!(call(&nodes[one].1, &nodes[two].1).await, (Ok(()), Ok(())));
            }
        }
    }
    let (_dir, former) = node(&old, &[&old, &new], fine);
    assert!(
        call(&former, &nodes[0].1).await.1.is_err(),
        "the old CA is no longer trusted"
    );
    // A certificate without its matching key is rejected, and the old pair stays in use.
    let dir = nodes[0].0.path();
    let key = std::fs::read(dir.join("key")).unwrap();
    new.sign(dir, fine);
    std::fs::write(dir.join("key"), key).unwrap();
    assert!(
        nodes[0]
            .1
            .reload(Files::read(&section(dir)).unwrap(), &called())
            .is_err()
    );
    assert_eq!(call(&nodes[0].1, &nodes[1].1).await, (Ok(()), Ok(())));
}
