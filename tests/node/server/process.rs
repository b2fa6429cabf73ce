//! The server process: signals, certificate renewal, the ports file and the advertised address.

use std::path::Path;
use std::process::{Command, Stdio};

use mainstem::client::{Client, ClientConfig};
use mainstem::wire::v1;
use mainstem::wire::v1::server_service_client::ServerServiceClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint};

use super::lifecycle::Pki;
use crate::harness::{Node, Options, until};

fn write_certificate(pki: &Pki, dir: &Path) {
    let (certificate, key) = pki.sign(Some("server"), &["localhost"]);
    std::fs::write(dir.join("cert.pem"), certificate).unwrap();
    std::fs::write(dir.join("key.pem"), key).unwrap();
}

/// Returns `true` if the node presents a certificate from this authority.
async fn presents_certificate(node: &Node, pki: &Pki) -> bool {
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(pki.ca_pem()))
        .domain_name("localhost");
    let endpoint = Endpoint::from_shared(format!("https://{}", node.client_addr())).unwrap();
    endpoint.tls_config(tls).unwrap().connect().await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_certificates_without_stopping() {
    let (before, after, dir) = (Pki::new(), Pki::new(), tempfile::tempdir().unwrap());
    write_certificate(&before, dir.path());
    let path = |name: &str| dir.path().join(name).display().to_string();
    let options = Options::plain()
        .flag("--tls-cert", &path("cert.pem"))
        .flag("--tls-key", &path("key.pem"));
    let mut node = Node::start(options).await;
    assert!(presents_certificate(&node, &before).await);
    write_certificate(&after, dir.path());
    for signal in [libc::SIGUSR1, libc::SIGUSR2, libc::SIGALRM, libc::SIGHUP] {
        node.signal(signal);
    }
    until("the renewed certificate is presented", async || {
        presents_certificate(&node, &after).await
    })
    .await;
    assert!(!presents_certificate(&node, &before).await);

    // A plaintext client gets an error in its own protocol.
    let address = node.client_addr();
    let plain = Endpoint::from_shared(format!("http://{address}"))
        .unwrap()
        .connect_lazy();
    let request = v1::GetServerInfoRequest {};
    let refused = ServerServiceClient::new(plain)
        .get_server_info(request)
        .await
        .unwrap_err();
    assert!(format!("{refused:?}").contains("this port speaks TLS"), "{refused:?}");
    assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
    let mut browser = tokio::net::TcpStream::connect(&address).await.unwrap();
    browser.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
    let mut response = String::new();
    browser.read_to_string(&mut response).await.unwrap();
    assert!(
        response.starts_with("HTTP/1.1 400") && response.contains("this port speaks TLS"),
        "{response}"
    );
    until("it is logged", async || {
        node.has_logged(&["the client speaks no TLS", "127.0.0.1"])
    })
    .await;

    node.signal(libc::SIGQUIT);
    assert!(node.wait_exit().await.success());
    assert!(node.has_logged(&["received a stop signal: draining"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn second_start_leaves_ports_file_untouched() {
    let node = Node::start(Options::plain()).await;
    let file = node.place().join("ports.json");
    let written = std::fs::read(&file).unwrap();
    // First the address is in use, then only the data directory.
    for listen in [node.client_addr(), "127.0.0.1:0".to_owned()] {
        let mut second = Command::new(env!("CARGO_BIN_EXE_mainstem"));
        second.args([
            "server",
            "--monitor-listen",
            "127.0.0.1:0",
            "--listen",
            &listen,
            "--data-dir",
        ]);
        second.arg(node.data()).arg("--ports-file").arg(&file);
        let out = tokio::task::spawn_blocking(move || second.output().unwrap())
            .await
            .unwrap();
        assert_eq!(out.status.code(), Some(1), "{out:?}");
        assert_eq!(std::fs::read(&file).unwrap(), written, "{listen}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_node_advertises_client_address() {
    let node = Node::start(Options::plain().flag("--advertise-client", "example.test:17821")).await;
    let mut config = ClientConfig::new([node.client_addr()]);
    config.learn_nodes = false;
    let nodes = Client::new(config).unwrap().nodes(false).await.unwrap();
    let advertised: Vec<_> = nodes.iter().map(|node| node.client_address.as_str()).collect();
    assert_eq!(advertised, ["example.test:17821"]);
}

/// The server cleans up even if its standard output is closed and it receives an unrelated signal.
#[tokio::test(flavor = "multi_thread")]
async fn ephemeral_dev_node_removes_its_data() {
    let (place, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let ports = place.path().join("ports.json");
    let mut child = Command::new(env!("CARGO_BIN_EXE_mainstem"))
        .args([
            "dev",
            "--ephemeral",
            "--listen",
            "127.0.0.1:0",
            "--monitor-listen",
            "127.0.0.1:0",
            "--ports-file",
        ])
        .arg(&ports)
        .env("TMPDIR", temporary.path())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let is_empty = || std::fs::read_dir(temporary.path()).unwrap().next().is_none();
    until("it is ready", async || {
        assert!(child.try_wait().unwrap().is_none(), "it has ended");
        ports.exists()
    })
    .await;
    assert!(!is_empty());
    crate::harness::node::signal(child.id(), libc::SIGUSR1);
    crate::harness::node::signal(child.id(), libc::SIGTERM);
    until("it ends", async || child.try_wait().unwrap().is_some()).await;
    assert!(child.wait().unwrap().success());
    assert!(is_empty());
}

#[tokio::test]
async fn other_users_cannot_read_a_new_or_an_existing_data_directory() {
    use std::os::unix::fs::PermissionsExt as _;

    let mut node = Node::start(Options::plain()).await;
    let data = node.data().to_owned();
    let accessible = |depth: &str| {
        let find = Command::new("find")
            .arg(&data)
            .args(["-maxdepth", depth, "-perm", "/077"])
            .output()
            .unwrap();
        String::from_utf8(find.stdout).unwrap()
    };
    assert_eq!(accessible("9"), "");

    node.kill9().await;
    for dir in [data.clone(), data.join("log")] {
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    node.restart().await;
    assert_eq!(accessible("1"), "");
}
