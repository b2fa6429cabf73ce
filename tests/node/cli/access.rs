//! Tests of API keys on the command line, and of the commands that manage access.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use serde_json::{Value, json};

use crate::harness::{self, Cluster, Node, Options};

/// Runs lines as a user would type them in a shell, in the node's directory.
#[derive(Clone, Copy)]
struct Shell<'a> {
    node: &'a Node,
    /// Commands authenticate with the key in the file `USER.key`.
    user: Option<&'a str>,
}

impl<'a> Shell<'a> {
    fn anonymous(node: &'a Node) -> Self {
        Shell { node, user: None }
    }

    /// Creates the administrator `anna` and closes the cluster.
    fn closed(node: &'a Node) -> Self {
        let shell = Shell::anonymous(node);
        shell.ok("mainstem user create anna --role admin --key-out anna.key");
        let anna = shell.user("anna");
        anna.ok("mainstem access close --yes");
        anna
    }

    fn user(self, user: &'a str) -> Self {
        Shell {
            user: Some(user),
            ..self
        }
    }

    fn run(self, line: &str) -> Output {
        let binary = harness::binary();
        let path = format!(
            "{}:{}",
            binary.parent().unwrap().display(),
            std::env::var("PATH").unwrap()
        );
        let mut command = Command::new("sh");
        for name in ["CONTEXT", "NAMESPACE", "KEY", "KEY_FILE", "INSECURE_KEY"] {
            command.env_remove(format!("MAINSTEM_{name}"));
        }
        command
            .args(["-ec", line])
            .env("PATH", path)
            .env("MAINSTEM_SERVER", self.node.client_addr())
            .env("XDG_CONFIG_HOME", self.node.place())
            .envs(self.user.map(|user| ("MAINSTEM_KEY_FILE", format!("{user}.key"))))
            .current_dir(self.node.place())
            .stdin(Stdio::null());
        command.output().unwrap()
    }

    /// Asserts the exit code, and returns the standard output and the standard error.
    #[track_caller]
    fn exits(self, code: i32, line: &str) -> (String, String) {
        let out = self.run(line);
        let text = |bytes| String::from_utf8(bytes).unwrap();
        let (stdout, stderr) = (text(out.stdout), text(out.stderr));
        assert_eq!(out.status.code(), Some(code), "{line}: {stdout}{stderr}");
        (stdout, stderr)
    }

    #[track_caller]
    fn ok(self, line: &str) -> String {
        self.exits(0, line).0
    }

    #[track_caller]
    fn json(self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} --format json"))).unwrap()
    }

    /// Asserts the exit code, and that the standard error contains `text`.
    #[track_caller]
    fn reports(self, code: i32, line: &str, text: &str) -> String {
        let (_, stderr) = self.exits(code, line);
        assert!(stderr.contains(text), "{line}: {stderr}");
        stderr
    }

    fn read(self, file: &str) -> String {
        std::fs::read_to_string(self.node.place().join(file)).unwrap()
    }

    fn key_ids(self, user: &str) -> Vec<String> {
        let keys = self.json(&format!("mainstem key ls {user}"));
        let ids = keys.as_array().unwrap().iter().map(|key| key["id"].as_str().unwrap());
        ids.map(str::to_owned).collect()
    }
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[tokio::test]
async fn commands_from_the_report_allow_the_watched_requests() {
    let node = Node::start(Options::plain()).await;
    let nobody = Shell::anonymous(&node);
    let (anna, billing) = (nobody.user("anna"), nobody.user("billing"));
    nobody.ok("mainstem stream create orders; mainstem stream create logs --namespace other; mainstem kv create flags");
    nobody.reports(7, "mainstem access close --yes", "user create NAME --role admin");
    nobody.reports(3, "mainstem access audit", "no audit log yet");
    nobody.ok("mainstem user create anna --role admin --key-out anna.key");
    nobody.ok("mainstem user create billing --key-out billing.key");
    anna.ok("mainstem access watch");

    let requests = r#"
        mainstem pub orders hello --subject "orders.it's,odd"
        mainstem sub orders --filter 'orders.eu.*'
        mainstem pub logs hello --namespace other
        mainstem kv put flags dark-mode on
        mainstem consumer create orders worker
        mainstem cluster health
        mainstem cluster set replace-after=1h
    "#;
    billing.ok(requests);
    nobody.ok("mainstem pub orders hello");
    let table = anna.ok("mainstem access report");
    assert!(table.contains("other/logs") && table.contains("anonymous"), "{table}");
    anna.reports(2, "mainstem access close", "would have denied");

    // The commands must not depend on the namespace that the administrator's shell selects.
    anna.ok("export MAINSTEM_NAMESPACE=unrelated; mainstem access report --commands > allow.sh; sh -e allow.sh");
    // Rights on the whole cluster are given only if the administrator uncomments their commands.
    let rights = anna.ok("mainstem user info billing");
    assert!(rights.contains("other/logs") && !rights.contains("*/*"), "{rights}");
    anna.ok("sed -n 's/^# mainstem/mainstem/p' allow.sh | sh -e");
    let report = anna.json("mainstem access report");
    let left = report["denials"].as_array().unwrap();
    assert!(left.iter().all(|denial| denial["user"] == "anonymous"), "{report}");
    anna.ok("mainstem access close --yes");
    billing.ok(requests);
    billing.reports(
        7,
        "mainstem stream rm orders --yes",
        "mainstem grant billing manage orders",
    );
    nobody.reports(7, "mainstem pub orders hello", "--key-file");

    let status = anna.json("mainstem access status");
    assert_eq!(
        (&status["mode"], &status["administrators"]),
        (&json!("closed"), &json!(["anna"]))
    );
    assert_eq!(billing.json("mainstem access status")["administrators"], Value::Null);
    let info = billing.json("mainstem info");
    assert_eq!(
        (&info["user"], &info["access_mode"]),
        (&json!("billing"), &json!("closed"))
    );
    harness::until("the grants are in the audit log", async || {
        let out = anna.run("mainstem access audit --user anna");
        String::from_utf8_lossy(&out.stdout).contains("billing")
    })
    .await;
    let events = anna.ok("mainstem access audit --format json");
    let time = |line| {
        serde_json::from_str::<Value>(line).unwrap()["time_us"]
            .as_u64()
            .unwrap()
    };
    assert!(events.lines().map(time).is_sorted(), "{events}");
    // Watching a closed cluster would also stop enforcing the grants.
    for command in ["open", "watch"] {
        anna.reports(2, &format!("mainstem access {command}"), "not confirmed");
        billing.exits(7, &format!("mainstem access {command} --yes"));
    }
    anna.ok("mainstem access open --yes");
    nobody.ok("mainstem pub orders hello");
}

#[tokio::test]
async fn existing_commands_need_only_their_own_grant() {
    let node = Node::start(Options::plain()).await;
    let anna = Shell::closed(&node);
    anna.ok("
        mainstem stream create orders --allow-schedules
        mainstem kv create flags
        mainstem kv create locks
        for action in publish read consume observe; do
            mainstem user create $action --$action orders --key-out $action.key
        done
        mainstem user create manage --manage 'team*' --key-out manage.key
        mainstem user create app --key-out app.key
        mainstem grant app read,publish --bucket flags --keys 'shop.>'
        mainstem grant app read,publish --bucket locks --keys nightly
        mainstem user create writer --key-out writer.key
        mainstem grant writer publish --bucket flags
    ");
    for (user, lines) in [
        (
            "publish",
            "mainstem pub orders one; mainstem pub orders.eu two; seq 3 | mainstem pub orders
             seq 2 | mainstem pub orders --atomic; mainstem stream info orders; mainstem stream ls",
        ),
        (
            "read",
            "mainstem sub orders --from 1h; mainstem stream view orders; mainstem stream get orders 1
             mainstem stream subjects orders; mainstem sub orders --follow --count 1",
        ),
        (
            "consume",
            "mainstem consumer create orders w; mainstem consume orders w --follow --ack --count 1
             mainstem consume orders w --ack; mainstem consume orders w --ack
             mainstem consumer info orders w; mainstem consumer ls orders",
        ),
        (
            "observe",
            "mainstem stream info orders; mainstem stream report orders; mainstem shard ls orders
             mainstem consumer ls orders; mainstem consumer info orders w; mainstem info",
        ),
        (
            "manage",
            "mainstem stream create team1; mainstem stream edit team1 --max-age 1h; mainstem consumer create team1 c
             mainstem consumer rm team1 c --yes; mainstem stream purge team1 --yes; mainstem stream rm team1 --yes
             mainstem stream undelete team1",
        ),
        (
            "app",
            "mainstem kv put flags shop.a 1; mainstem kv get flags shop.a; mainstem kv history flags shop.a
             mainstem kv ls; mainstem kv info flags; mainstem kv keys flags 'shop.>'; mainstem kv rm flags shop.a
             mainstem lock nightly -- true",
        ),
        ("writer", "mainstem kv put flags a 1; mainstem kv rm flags a"),
    ] {
        anna.user(user).ok(lines);
    }
    anna.ok("mainstem user edit publish --publish-rate 1MiB; mainstem user edit read --read-rate 2MiB");
    anna.user("publish")
        .reports(0, "seq 3 | mainstem pub orders", "may publish 1.0 MiB/s");
    anna.user("read")
        .reports(0, "mainstem sub orders", "may read 2.0 MiB/s");
    let app = anna.user("app");
    app.reports(7, "mainstem kv put flags other 1", "PERMISSION_DENIED");
    app.reports(7, "mainstem kv watch flags", "key filter");
    app.ok("mainstem kv purge flags shop.a --yes");
    app.reports(7, "mainstem lock weekly -- true", "PERMISSION_DENIED");
    app.reports(3, "mainstem pub orders.eu hello", "sees only the streams");
    app.reports(3, "mainstem pub orders.eu hello", "needs a grant in that region");
    anna.user("read")
        .reports(7, "seq 3 | mainstem pub orders", "mainstem grant read publish orders");

    // A user who cannot count the expiring messages must still confirm the edit.
    anna.ok("mainstem pub team1 old");
    let edit = "sleep 1; mainstem stream edit team1 --max-age 1s";
    anna.user("manage").reports(2, edit, "up to 1 of 1 messages");

    // The command under the lock revokes its own grant, and is stopped.
    let revoke = "mainstem revoke app publish --bucket locks --key-file anna.key; sleep 60";
    app.reports(
        7,
        &format!("mainstem lock nightly --lease 5s -- sh -c '{revoke}'"),
        "lost lock",
    );
}

#[tokio::test]
async fn users_roles_grants_and_quotas_are_managed() {
    let node = Node::start(Options::plain()).await;
    let anna = Shell::closed(&node);
    anna.ok("mainstem role create readers --read 'orders*'; mainstem role create readers --read 'orders*'");
    anna.ok("mainstem user create bob --role readers --read orders --certificate bob.example");
    let bob = anna.json("mainstem user info bob");
    assert_eq!(
        bob["credentials"].as_array().unwrap().len(),
        1,
        "a certificate implies no key"
    );
    assert_eq!(anna.json("mainstem role info readers")["users"], json!(["bob"]));
    anna.reports(0, "mainstem revoke bob read orders", "through role readers");
    anna.reports(3, "mainstem revoke bob read orders", "NOT_GRANTED");
    anna.reports(1, "mainstem role rm readers", "bob");
    let role = anna.json("mainstem grant role:readers consume,observe logs --subject logs.a,logs.b --namespace 't*'");
    let grant = json!({
        "actions": ["consume", "observe"], "namespace": "t*", "stream": "logs", "subjects": ["logs.a", "logs.b"]
    });
    assert!(role["role"]["grants"].as_array().unwrap().contains(&grant), "{role}");
    assert_eq!(
        anna.json("mainstem grant bob operate")["user"]["grants"][0]["namespace"],
        "*"
    );

    anna.ok("mainstem stream create orders; mainstem kv create flags");
    for (line, warning) in [
        ("grant role:readers read ordres", "did you mean orders?"),
        ("grant role:readers read flags", "--bucket flags"),
        ("grant role:readers read --bucket flag", "bucket flag does not exist"),
        ("role create typo --read orders --subject eu.x", "eu.x"),
        (
            "user create typo --publish nothing --no-key",
            "stream nothing does not exist",
        ),
    ] {
        let stderr = anna.reports(0, &format!("mainstem {line}"), warning);
        assert!(stderr.contains("warning: "), "{stderr}");
    }
    let (_, stderr) = anna.exits(0, "mainstem grant role:readers read orders --subject 'orders.eu.>'");
    assert!(!stderr.contains("warning"), "{stderr}");

    // No omitted or empty argument means "everything".
    for line in [
        "grant bob read",
        "grant bob read ''",
        "grant bob read,operate",
        "grant bob operate orders",
        "grant bob operate --namespace a",
        "grant bob read orders --namespace ''",
        "grant bob read orders --subject ''",
        "grant bob read orders --keys a",
        "grant bob read orders.eu",
        "user create x --read orders,",
        "user create x --role readers --subject a",
        "user create x --expires 0",
        "user create anonymous --key-out x.key",
        "user edit bob",
        "user edit bob --max-sessions 0",
        "user rm bob",
        "quota set a",
        "quota set a --streams 0",
    ] {
        anna.exits(2, &format!("mainstem {line}"));
    }

    anna.ok("mainstem user edit bob --max-sessions 5 --publish-rate 1MiB/s");
    let edit = "mainstem user edit bob --publish-rate none --remove-role readers --remove-certificate bob.example";
    let bob = &anna.json(edit)["user"];
    let quota = json!({ "sessions": 5, "publish_bytes_per_second": null, "read_bytes_per_second": null });
    assert_eq!(
        (&bob["quota"], &bob["roles"], &bob["credentials"]),
        (&quota, &json!([]), &json!([]))
    );
    assert!(anna.ok("mainstem user ls").contains("operate on */*"));
    anna.ok("mainstem role rm readers; mainstem user rm bob --yes");
    anna.reports(3, "mainstem user info bob", "mainstem user ls");
    anna.reports(1, "mainstem user rm anna --yes", "LAST_ADMINISTRATOR");

    anna.ok("mainstem quota set a --streams 2; mainstem quota set a --bytes 1GiB");
    let quota = &anna.json("mainstem quota ls")[0];
    assert_eq!(
        (&quota["max_streams"], &quota["max_bytes"]),
        (&json!(2), &json!(1 << 30))
    );
    anna.ok("mainstem quota rm a");
    anna.exits(3, "mainstem quota rm a");
}

#[tokio::test]
async fn new_key_is_delivered_or_not_registered() {
    let node = Node::start(Options::plain()).await;
    let anna = Shell::closed(&node);
    assert_eq!(mode(&node.place().join("anna.key")), 0o600);

    anna.ok("mainstem user create bob > bob.key");
    assert_eq!(anna.user("bob").json("mainstem user whoami")["user"], "bob");
    // A repeated command must not hand out a key that does not work.
    let (stdout, stderr) = anna.exits(1, "mainstem user create bob");
    assert!(
        stdout.is_empty() && stderr.contains("mainstem key create"),
        "{stdout}{stderr}"
    );
    anna.exits(1, "mainstem user create bob --key-out second.key");
    assert!(!node.place().join("second.key").exists());

    let create = "mainstem user create carl --read orders --expires 1day --key-out carl.key";
    let (first, second) = (anna.json(create), anna.json(create));
    assert_eq!((&first["key"], &second["existed"]), (&Value::Null, &json!(true)));
    assert_eq!(first["key_id"], second["key_id"]);

    // An existing file is neither overwritten nor registered again, because its key may have leaked.
    let (leaked, id) = (anna.read("carl.key"), &anna.key_ids("carl")[0]);
    anna.ok(&format!("mainstem key revoke {id}"));
    for line in [
        create,
        "mainstem key create carl --key-out carl.key",
        "mainstem key generate carl.key",
    ] {
        anna.reports(1, line, "already exists");
    }
    assert_eq!(anna.read("carl.key"), leaked);
    anna.user("carl").reports(7, "mainstem info", "BAD_CREDENTIAL");

    anna.reports(1, "mainstem key create carl --key-out missing/carl.key", "cannot write");
    anna.reports(1, "mainstem key create carl > /dev/full", "was revoked");
    assert_eq!(anna.key_ids("carl"), [""; 0]);
    let key = anna.json("mainstem key create carl")["key"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        anna.json(&format!("MAINSTEM_KEY={key} mainstem user whoami"))["user"],
        "carl"
    );

    let own = &anna.key_ids("anna")[0];
    anna.reports(2, &format!("mainstem key revoke {own}"), "is using that key");

    // Without a response, the key may be registered, so the user gets it.
    node.pause();
    let (key, stderr) = anna.exits(1, "mainstem key create carl --timeout 200ms");
    node.resume();
    assert!(
        key.starts_with("mst_") && stderr.contains("may be registered"),
        "{stderr}"
    );
}

#[tokio::test]
async fn keys_come_from_flags_variables_and_contexts_and_are_never_shown() {
    let node = Node::start(Options::plain()).await;
    let (anna, nobody) = (Shell::closed(&node), Shell::anonymous(&node));
    anna.ok("mainstem user create bob --key-out bob.key");
    let key = anna.read("anna.key").trim().to_owned();
    let user_of = |shell: Shell, line: &str| shell.json(line)["user"].as_str().unwrap().to_owned();

    let windows: Vec<u8> = format!("\u{feff}{key}\r\n")
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    std::fs::write(node.place().join("windows.key"), windows).unwrap();
    assert_eq!(
        user_of(nobody.user("bob"), "mainstem --key-file windows.key info"),
        "anna"
    );
    assert_eq!(
        user_of(nobody, "cat bob.key | mainstem info --key-file /dev/stdin"),
        "bob"
    );
    anna.reports(2, "MAINSTEM_KEY= mainstem info", "MAINSTEM_KEY is set but empty");

    nobody.ok("mainstem context add prod --server $MAINSTEM_SERVER --key-file windows.key");
    assert_eq!(mode(&node.place().join("mainstem/contexts/prod.toml")), 0o600);
    assert_eq!(user_of(nobody, "mainstem info"), "anna");
    assert_eq!(user_of(nobody.user("bob"), "mainstem info"), "bob");
    assert_eq!(user_of(nobody.user("bob"), "mainstem info --context prod"), "anna");
    // The key is not sent to an address that the context does not list.
    let other = "--server localhost:${MAINSTEM_SERVER#*:}";
    nobody.reports(7, &format!("mainstem info {other}"), "AUTHENTICATION_REQUIRED");
    // The command fails before it resolves the name.
    anna.reports(2, "mainstem info --server mainstem.invalid:7411", "--insecure-key");
    for line in ["rm prod", "add prod --server $MAINSTEM_SERVER"] {
        nobody.reports(2, &format!("mainstem context {line}"), "drop its copy of key");
    }

    let damage = "sed 's/\"$//' mainstem/contexts/prod.toml > mainstem/contexts/bad.toml";
    for (code, line) in [
        (0, "mainstem context ls; mainstem context ls --format json".to_owned()),
        (
            0,
            "mainstem key ls --format json; mainstem user ls --format json".to_owned(),
        ),
        (2, format!("mainstem info --key-file {key}")),
        (2, format!("MAINSTEM_KEY_FILE={key} mainstem info")),
        (2, format!("MAINSTEM_KEY={key}x mainstem info")),
        (2, format!("mainstem info {key}")),
        (2, format!("mainstem key revoke {key}")),
        (2, format!("mainstem pub orders hello --key {key}")),
        (2, format!("{damage}; mainstem info --context bad")),
    ] {
        let (stdout, stderr) = nobody.exits(code, &line);
        assert!(!format!("{stdout}{stderr}").contains(&key[11..]), "{stdout}{stderr}");
    }
}

#[tokio::test]
async fn health_warns_about_a_reachable_open_cluster() {
    // With --no-learn, the advertised address is never contacted.
    let node = Node::start(Options::plain().flag("--advertise-client", "mainstem.invalid:7411")).await;
    let health = "mainstem cluster health --no-learn";
    Shell::anonymous(&node).reports(0, health, "warning: the cluster is open");
    Shell::anonymous(&node).ok("mainstem user create anna --role admin --key-out anna.key --no-learn");
    let anna = Shell::anonymous(&node).user("anna");
    anna.ok("mainstem access close --yes --no-learn");
    assert_eq!(anna.exits(0, health).1, "");
}

#[tokio::test]
async fn revoke_names_the_nodes_that_did_not_confirm() {
    let mut cluster = Cluster::start(3, Options::plain()).await;
    let anna = Shell::closed(&cluster.nodes[0]);
    anna.ok("mainstem user create bob --key-out bob.key");
    anna.ok("mainstem role create first --read orders");
    anna.ok("mainstem role create second --read orders");
    let id = anna.key_ids("bob").remove(0);
    let name = anna.json(&format!("mainstem info --server {}", cluster.nodes[2].client_addr()))["node_name"].clone();
    cluster.kill(2).await;
    let anna = Shell::anonymous(&cluster.nodes[0]).user("anna");
    let (stdout, stderr) = anna.exits(10, &format!("mainstem key revoke {id} --format json --connect-for 30s"));
    assert!(
        stderr.contains(name.as_str().unwrap()) && stderr.contains("is committed"),
        "{stderr}"
    );
    let result: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(result["unconfirmed_nodes"], json!([name]));
    anna.user("bob").exits(7, "mainstem info");

    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "[roles.first]\ngrants = []\n[roles.second]\ngrants = []\n").unwrap();
    let apply = format!("mainstem apply {}", file.path().display());
    anna.reports(10, &format!("{apply} --yes"), "made 2 changes");
    anna.ok(&format!("{apply} --dry-run --exit-code"));
}
