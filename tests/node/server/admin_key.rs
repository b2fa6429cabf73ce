//! A node that is created closed, the recovery of a lost admin key, and the listeners that an access mode makes unsafe.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstem::client::{ApiKey, Client, ClientConfig};
use mainstem::wire::v1::AccessMode;
use tonic::Code;

use crate::harness::http::Http;
use crate::harness::{Node, Options, cli, files, until};

fn write_key(dir: &Path, name: &str) -> (ApiKey, PathBuf) {
    let (key, path) = (ApiKey::generate(), dir.join(name));
    std::fs::write(&path, format!("{}\n", key.expose())).unwrap();
    (key, path)
}

fn with_file(options: Options, flag: &str, path: &Path) -> Options {
    options.flag(flag, path.to_str().unwrap())
}

async fn is_admin(node: &Node, key: &ApiKey) -> bool {
    let client = Client::new(ClientConfig::new([node.client_addr()])).unwrap();
    match client.with_key(key.clone()).unwrap().who_am_i().await {
        Ok(me) => me.user == "admin" && me.roles == ["admin"] && me.mode() == AccessMode::Closed,
        Err(error) => {
            assert!(error.is_access_denied(), "{error}");
            false
        }
    }
}

async fn assert_closed(node: &Node, key: &ApiKey) {
    let denied = node.api().await.info().await.unwrap_err();
    assert_eq!(denied.code, Code::Unauthenticated, "{denied:?}");
    assert!(is_admin(node, key).await);
}

fn run_as(node: &Node, key: &ApiKey, line: &str) -> String {
    let mut command = cli(&node.client_addr(), node.place(), line);
    let out = command.env("MAINSTEM_KEY", key.expose()).output().unwrap();
    assert!(out.status.success(), "{line}: {}", String::from_utf8_lossy(&out.stderr));
    String::from_utf8(out.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_admin_key_is_recovered_once() {
    let dir = tempfile::tempdir().unwrap();
    let first_file = dir.path().join("first.key");
    let options = with_file(Options::plain(), "--admin-key-file", &first_file);
    let mut node = Node::new("closed", options.clone());
    for content in [None, Some("mst_truncated")] {
        if let Some(content) = content {
            std::fs::write(&first_file, content).unwrap();
        }
        node.launch();
        assert_eq!(node.try_ready().await.unwrap_err().code(), Some(2));
        assert!(node.has_logged(&["first.key", "mainstem key generate"]) && !node.has_logged(&["truncated"]));
        assert!(!node.data().exists());
    }
    let (first, _) = write_key(dir.path(), "first.key");
    node.restart().await;
    assert_closed(&node, &first).await;

    // An existing node does not need the file.
    node.kill9().await;
    std::fs::remove_file(&first_file).unwrap();
    let (second, second_file) = write_key(dir.path(), "second.key");
    node.options = with_file(options, "--recover-admin", &second_file);
    node.restart().await;
    assert_closed(&node, &second).await;
    until("the recovery is in the audit log", async || {
        let mut command = cli(&node.client_addr(), node.place(), "access audit --from beginning");
        let out = command.env("MAINSTEM_KEY", second.expose()).output().unwrap();
        let events = String::from_utf8(out.stdout).unwrap();
        events
            .lines()
            .any(|event| event.contains("recover") && event.contains(second.id()))
    })
    .await;
    assert!(node.has_logged(&["recovered the admin key", second.id()]));

    run_as(&node, &first, &format!("key revoke {}", second.id()));
    node.kill9().await;
    node.restart().await;
    assert!(!is_admin(&node, &second).await);
    assert!(node.has_logged(&["ignoring --recover-admin"]));

    // Neither the logs nor the data contain a secret.
    node.kill9().await;
    for path in files(node.place()) {
        let content = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
        let has = |key: &ApiKey| content.contains(key.expose());
        assert!(!has(&first) && !has(&second), "{}", path.display());
    }
}

/// Kills the founder at different points between the creation of its store and its first response.
#[tokio::test(flavor = "multi_thread")]
async fn crash_during_bootstrap_leaves_no_open_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (key, file) = write_key(dir.path(), "admin.key");
    for (round, delay_ms) in [0, 10, 25, 50, 100, 200].into_iter().enumerate() {
        let mut node = Node::new("founder", with_file(Options::plain(), "--admin-key-file", &file));
        if round % 2 == 1 {
            node.options.flags.push("--bootstrap".into());
            node.set_peer_listen("127.0.0.1:0");
        }
        node.launch();
        until("the store exists", async || node.data().join("IDENTITY").exists()).await;
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        node.kill9().await;
        node.restart().await;
        assert_closed(&node, &key).await;
    }
}

fn generated_key(node: &Node) -> ApiKey {
    let file = node.data().join("admin.key");
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(node.has_logged(&["generated the key", file.to_str().unwrap()]));
    ApiKey::parse(&std::fs::read_to_string(file).unwrap()).unwrap()
}

fn exposed(flag: &str) -> Options {
    Options::plain().flag("--insecure", "true").flag(flag, "0.0.0.0:0")
}

async fn assert_unsafe(node: &mut Node, words: &[&str]) {
    node.launch();
    assert_eq!(node.try_ready().await.unwrap_err().code(), Some(2), "{}", node.log());
    assert!(node.has_logged(words), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn any_network_listener_closes_a_new_node() {
    for options in [
        exposed("--nats-listen"),
        exposed("--nats-websocket-listen").flag("--nats-listen", "127.0.0.1:0"),
        exposed("--kafka-listen").flag("--kafka-advertise", "localhost:9092"),
    ] {
        let mut node = Node::start(options).await;
        let key = generated_key(&node);
        assert!(!node.log().contains(key.expose()));
        node.kill9().await;
        node.restart().await;
        assert_closed(&node, &key).await;

        // As under `docker exec`.
        let mut command = cli(&node.client_addr(), node.place(), "access open --yes");
        let refused = command.env("MAINSTEM_DATA_DIR", node.data()).output().unwrap();
        let said = String::from_utf8(refused.stderr).unwrap();
        assert!(!refused.status.success() && said.contains("--allow-open"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exposed_open_node_exits_without_changing_its_data() {
    let mut node = Node::start(exposed("--nats-listen").flag("--allow-open", "true")).await;
    assert!(node.cli_output("access status").contains("open"));
    node.kill9().await;
    let contents = |node: &Node| {
        let data = files(node.data()).into_iter().filter(|path| !path.ends_with("LOCK"));
        BTreeMap::from_iter(data.map(|path| (path.clone(), std::fs::read(path).unwrap())))
    };
    let before = contents(&node);
    node.options = exposed("--nats-listen");
    assert_unsafe(
        &mut node,
        &["the cluster is open", "mainstem access close", "--allow-open"],
    )
    .await;
    assert!(contents(&node) == before);

    let (key, file) = write_key(node.place(), "new.key");
    node.options = with_file(
        exposed("--nats-listen").flag("--allow-open", "true"),
        "--recover-admin",
        &file,
    );
    node.restart().await;
    run_as(&node, &key, "access close --yes");
    // After a kill, the new mode is only in the log.
    node.kill9().await;
    node.options = exposed("--nats-listen");
    node.restart().await;
    assert_closed(&node, &key).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn local_node_closes_when_it_grows_onto_the_network() {
    let mut node = Node::start(Options::plain()).await;
    node.cli_output("stream create orders");
    node.kill9().await;
    let local = node.reserve_address();
    let wildcard = local.replace("127.0.0.1", "0.0.0.0");
    node.set_client_listen(&wildcard);
    node.options = Options::plain().flag("--insecure", "true");
    assert_unsafe(&mut node, &["listen.client", "--allow-open"]).await;

    node.set_peer_listen("127.0.0.1:0");
    node.options = node.options.clone().flag("--advertise-client", "n1.invalid:7411");
    node.restart().await;
    node.set_client_listen(&local);
    let key = generated_key(&node);
    assert_eq!(node.api().await.info().await.unwrap_err().code, Code::Unauthenticated);
    assert!(run_as(&node, &key, "stream ls --no-learn").contains("orders"));
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_node_needs_gateway_certificates() {
    let mut options = Options::plain().flag("--gateway-listen", "127.0.0.1:0");
    options
        .env
        .push(("MAINSTEM_GATEWAY_UNAUTHENTICATED".into(), "false".into()));
    let mut node = Node::new("gateway", options.clone());
    let (key, file) = write_key(node.place(), "first.key");
    node.options = with_file(options.clone(), "--admin-key-file", &file);
    assert_unsafe(&mut node, &["--gateway-cert"]).await;
    assert!(!node.data().exists());

    node.options = with_file(options, "--recover-admin", &file);
    node.restart().await;
    let mut close = cli(&node.client_addr(), node.place(), "access close --yes");
    let refused = close.env("MAINSTEM_KEY", key.expose()).output().unwrap();
    let said = String::from_utf8(refused.stderr).unwrap();
    assert!(!refused.status.success() && said.contains("--gateway-cert"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn monitor_ports_hide_names_and_check_the_host() {
    let dir = tempfile::tempdir().unwrap();
    let (key, file) = write_key(dir.path(), "admin.key");
    let mut node = Node::new("monitored", Options::plain());
    let nats_monitor = node.reserve_address();
    node.options = with_file(Options::plain(), "--admin-key-file", &file)
        .flag("--console-hosts", "own.example")
        .flag("--nats-listen", "127.0.0.1:0")
        .flag("--nats-monitor-listen", &nats_monitor);
    node.restart().await;
    run_as(&node, &key, "stream create payroll");
    let denied = Http::new(node.monitor_addr()).get("/metrics/streams").await;
    assert!(
        denied.status == 403 && denied.text().contains("observer"),
        "{}",
        denied.text()
    );
    for (address, page) in [(node.monitor_addr(), "/v1/status"), (nats_monitor, "/jsz")] {
        for (host, path, status) in [
            ("own.example:1", page, 200),
            ("n1", page, 200),
            ("foreign.example", page, 403),
            ("foreign.example", "/healthz", 200),
        ] {
            let reply = Http::new(&address).header("host", host).get(path).await;
            assert_eq!(reply.status, status, "{host}{path}");
        }
    }
}
