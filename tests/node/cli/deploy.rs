//! Tests of the files that `mainstem deploy` writes. The manual's tests run nodes with them.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use crate::harness;

const EU: &str = "[regions.eu]\nnodes = ['eu1', 'eu2', { host = 'fd00::3', name = 'eu3', zone = 'c' }]\n";
const US: &str = "[regions.us]\nnodes = ['us1']\n";

struct Workstation(tempfile::TempDir);

impl Workstation {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.path(file)).unwrap()
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.path(file), content).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// Runs a command, and checks its exit code and parts of its output.
    #[track_caller]
    fn run(&self, line: &str, code: i32, expected: &[&str]) {
        let out = harness::cli("", self.0.path(), line)
            .current_dir(self.0.path())
            .output()
            .unwrap();
        let text = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
        assert_eq!(out.status.code(), Some(code), "{text}");
        for part in expected {
            assert!(text.contains(part), "{part:?} is missing from:\n{text}");
        }
    }

    #[track_caller]
    fn deploy(&self, file: impl AsRef<[u8]>, code: i32, expected: &[&str]) {
        self.write("shop.toml", file);
        self.run("deploy shop.toml", code, expected);
    }
}

#[test]
fn later_runs_keep_secrets_and_list_the_changes() {
    let home = Workstation::new();
    home.deploy(EU, 0, &["eu3: copy all files; start"]);
    let secrets = [
        "shop/ca-key.pem",
        "shop/admin.key",
        "shop/tokens/eu",
        "shop/nodes/eu1/node-key.pem",
    ];
    let original = secrets.map(|file| home.read(file));
    for entry in std::fs::read_dir(home.path("shop/nodes/eu1")).unwrap() {
        let path = entry.unwrap().path();
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o77, 0);
        assert!(!std::fs::read_to_string(path).unwrap().contains(&original[0]));
    }
    let windows = format!("\u{feff}{EU}").replace('\n', "\r\n");
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    home.deploy(utf16, 0, &["eu1: unchanged", "eu3: unchanged"]);

    home.deploy(
        format!("{EU}{US}"),
        0,
        &[
            "eu1: copy mainstem.toml; no restart",
            "--context eu gateway add us --url",
            "us1: copy all",
        ],
    );
    assert_ne!(home.read("shop/nodes/us1/token"), home.read("shop/nodes/eu1/token"));
    let larger = format!("{EU}{US}").replace("'eu1'", "'eu0', 'eu1'");
    home.deploy(
        larger,
        0,
        &["eu0: copy all", "eu1: copy mainstem.toml; no restart", "us1: unchanged"],
    );
    assert!(!home.read("shop/nodes/eu0/mainstem.toml").contains("bootstrap"));
    assert!(!home.path("shop/nodes/eu0/admin.key").exists());
    assert!(home.read("mainstem/contexts/eu.toml").contains("eu0:7411"));

    let certificate = home.read("shop/nodes/us1/node.pem");
    home.run("deploy shop.toml --renew", 0, &["us1: copy node.pem; reload"]);
    let runs = std::fs::read_dir(home.path("shop/replaced")).unwrap();
    let latest = runs.map(|run| run.unwrap().path()).max().unwrap();
    assert_eq!(
        std::fs::read_to_string(latest.join("nodes/us1/node.pem")).unwrap(),
        certificate
    );

    home.deploy(
        format!("{EU}standby = []\n{US}"),
        0,
        &[
            "its link to eu keeps",
            "node eu0 is no longer",
            "If it is still in its cluster",
        ],
    );
    assert!(!home.read("shop/nodes/us1/mainstem.toml").contains("protect="));
    assert!(home.read("shop/nodes/eu1/mainstem.toml").contains("protect=*/*"));
    home.deploy(
        format!("{EU}aliases = ['lb']"),
        0,
        &["eu1: copy node.pem mainstem.toml", "gateway rm us"],
    );
    assert!(home.path("shop/nodes/us1/token").exists());
    assert_eq!(secrets.map(|file| home.read(file)), original);
}

#[test]
fn next_steps_include_an_added_node() {
    let home = Workstation::new();
    home.deploy("[regions.eu]\nnodes = ['localhost:7411']", 0, &[]);
    home.deploy(
        "[regions.eu]\nnodes = ['localhost:7411', 'localhost:7421']",
        0,
        &[
            "new nodes:\n  mainstem server --config shop/nodes/localhost-7421/mainstem.toml",
            "--exit-when-healthy --nodes 2",
        ],
    );
}

#[test]
fn changes_that_would_split_a_cluster_are_reported() {
    let home = Workstation::new();
    home.deploy(US, 0, &[]);
    for file in ["shop/ca.pem", "shop/ca-key.pem", "shop/admin.key", "shop/tokens/us"] {
        home.rename(file, "lost");
        home.deploy(US, 1, &[file, "restore"]);
        home.rename("lost", file);
    }
    home.deploy(
        US.replace(".us", ".ap"),
        2,
        &["shop.toml:2: node us1 belongs to region us"],
    );
    home.deploy(US.replace("us1", "us9"), 0, &["will create an empty cluster"]);
}

#[test]
fn another_deployment_gets_its_own_context_and_its_ca_can_replace_the_first() {
    let home = Workstation::new();
    home.deploy(US, 0, &[]);
    let context = home.read("mainstem/contexts/us.toml");
    home.run("deploy shop.toml --out next", 0, &["--context us-2 "]);
    assert_eq!(home.read("mainstem/contexts/us.toml"), context);
    assert!(!home.path("mainstem/current-context").exists());

    home.rename("shop/ca-key.pem", "shop/ca.key");
    home.run("certs --clusters ap --out shop", 0, &[]);
    home.write(
        "shop/ca.pem",
        [home.read("shop/ca.pem"), home.read("next/ca.pem")].concat(),
    );
    home.deploy(US, 0, &["us1: copy ca.pem; reload"]);
    home.rename("next/ca-key.pem", "shop/ca-key.pem");
    home.deploy(US, 0, &["us1: copy node.pem; reload"]);
}

#[test]
fn mistakes_are_reported_with_their_line() {
    let home = Workstation::new();
    for (text, error) in [
        ("nodes = []", "1: region eu has no nodes"),
        ("node = ['a']", "2: unknown field `node`"),
        ("nodes = ['a, b']", "2: \"a, b\" is not a host"),
        ("nodes = ['10.0.0.256']", "2: \"10.0.0.256\" is not a host"),
        ("nodes = ['0.0.0.0']", "2: \"0.0.0.0\" is a wildcard"),
        ("nodes = ['a:65535']", "2: \"a:65535\" is not HOST"),
        ("nodes = [['a', 'b', 'c']]", "2: a node cannot be a list"),
        ("nodes = [{ host = 'a', name = '../a' }]", "2: invalid node name"),
        ("nodes = ['a',\n'A']", "3: node a conflicts with a on line 2"),
        ("nodes = ['a',\n'localhost']", "3: node localhost-7411 conflicts"),
        (
            "nodes = ['localhost',\n'127.0.0.1:7415']",
            "3: node 127.0.0.1-7415 conflicts",
        ),
        (
            "nodes = ['a']\n[regions.EU]\nnodes = ['b']",
            "3: region EU conflicts with eu on line 1",
        ),
        (
            "nodes = ['a',\n{ host = 'b', name = 'A' }]",
            "3: node A conflicts with a on line 2",
        ),
        ("nodes = ['a']\nstandby = ['us']", "3: the standby"),
        ("nodes = ['a']\nprotect = ['*x']", "3: invalid pattern"),
        ("nodes = ['a']\n[settings]\nnode.name = 'b'", "4: node.name is derived"),
        (
            "nodes = ['a']\n[settings]\nlimits.read_memroy = '1GiB'",
            "4: unknown key",
        ),
        (
            "nodes = ['a']\nsettings.listen.monitor = '0.0.0.0:7413'",
            "3: listen.monitor is",
        ),
    ] {
        home.deploy(format!("[regions.eu]\n{text}"), 2, &[&format!("shop.toml:{error}")]);
    }
    home.deploy(US.replace(' ', "\u{a0}"), 2, &["shop.toml:2:", "U+00A0"]);
    assert!(!home.path("shop/nodes").exists() && !home.path("shop/ca.pem").exists());
}

#[test]
fn insecure_key_may_precede_the_subcommand() {
    let home = Workstation::new();
    home.run("--insecure-key context add lab --server lab:7411", 0, &[]);
    assert!(home.read("mainstem/contexts/lab.toml").contains("insecure_key = true"));
    home.run(
        "--insecure-key server",
        2,
        &["--insecure-key applies only to client commands"],
    );
}

#[test]
fn quoted_key_cannot_add_settings() {
    let file = format!("{US}[settings.log]\n\"format = 'json'\\nlevel\" = 'debug'\n");
    Workstation::new().deploy(file, 2, &["shop.toml"]);
}

#[test]
fn later_runs_do_not_spread_the_first_admin_key() {
    let home = Workstation::new();
    home.deploy(EU, 0, &[]);
    home.rename("shop/nodes/eu1/admin.key", "revoked");
    home.deploy(format!("{EU}{US}"), 0, &["shop/admin-keys/us"]);
    let key = home.read("shop/nodes/us1/admin.key");
    assert_ne!(key, home.read("revoked"));
    assert!(home.read("mainstem/contexts/us.toml").contains(key.trim()));
    assert!(!home.path("shop/nodes/eu1/admin.key").exists());
    home.deploy(format!("{EU}{US}"), 0, &["us1: unchanged"]);
}

#[test]
fn replaced_context_is_still_used() {
    let home = Workstation::new();
    home.deploy(US, 0, &[]);
    let path = "mainstem/contexts/us.toml";
    let context = std::fs::read_to_string(home.path(path)).unwrap();
    home.write(path, context.replace("of deployment", "after a rotation"));
    home.deploy(US, 0, &[]);
    assert!(!home.path("mainstem/contexts/us-2.toml").exists());
}

#[test]
fn tier_is_validated_and_its_command_is_printed() {
    let home = Workstation::new();
    home.deploy(format!("{EU}tier = 'objects'"), 2, &["shop.toml:3", "absolute path"]);
    home.deploy(format!("{EU}tier = 's3://'"), 2, &["bucket name is missing"]);
    home.deploy(
        format!("{EU}tier = 's3://acme/prod'"),
        0,
        &[
            "/etc/mainstem/environment",
            "--context eu cluster tier set",
            "s3://acme/prod",
        ],
    );
}
