//! A node that is created closed, the recovery of a lost admin key, and the warnings of an open node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mainstem::client::{ApiKey, Client, ClientConfig};
use mainstem::wire::v1::AccessMode;
use tonic::Code;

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

#[tokio::test(flavor = "multi_thread")]
async fn open_node_warns_at_each_start() {
    let mut node = Node::start(Options::plain()).await;
    assert!(!node.has_logged(&["is not closed"]));
    node.kill9().await;
    let (_, file) = write_key(node.place(), "admin.key");
    node.options = with_file(Options::plain(), "--admin-key-file", &file).flag("--insecure", "true");
    node.set_client_listen("0.0.0.0:0");
    node.restart().await;
    assert!(node.has_logged(&["WARN", "is not closed", "can read and delete all streams"]));
    assert!(node.has_logged(&["WARN", "is not closed, although cluster.admin_key_file is set"]));
}
