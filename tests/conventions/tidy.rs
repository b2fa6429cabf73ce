//! Lint rules that the compiler cannot check. They read the source files, and also run in `make check`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mainstem::machine::migrate::MIGRATED_VERSION;
use mainstem::protocol::feature::Feature;

/// The layers from the bottom up. A module may import only from earlier lines, not from its own line.
const LAYERS: &[&[&str]] = &[
    &["base"],
    &["model"],
    &["wire"],
    &["machine"],
    &["storage"],
    &["raft"],
    &["control"],
    &["broker", "bus"],
    &["service"],
    &["kafka", "nats"],
    &["frontend", "gateway"],
    &["node"],
];

/// Modules outside the layers, each with the modules that it may import.
const SIDE: &[(&str, &[&str])] = &[
    ("protocol", &["model", "wire"]),
    ("client", &["protocol", "model", "wire"]),
    ("cli", &["client"]),
];

/// The maximum number of lines in a file, not counting comments and blank lines.
const CODE_LINES_MAX: usize = 600;

/// Files that may be longer, each with the reason.
const LONG_FILES: &[(&str, &str)] = &[];

/// Files that spawn tasks or threads without `base::tasks`, each with a description of how they are stopped.
const SPAWNS: &[(&str, &str)] = &[
    (
        "src/client/publisher/mod.rs",
        "one task per publisher; its handle is joined by `close` and aborted on drop",
    ),
    (
        "src/client/connection/liveness.rs",
        "one probe of an unresponsive server; it times out after 3 s",
    ),
    (
        "src/client/connection/renewal.rs",
        "one task per session with a credential file; it is aborted when the session is dropped",
    ),
    (
        "src/client/consumer/mod.rs",
        "one task per consumer; it ends with the consumer and its messages, and is joined by `close`",
    ),
    (
        "src/client/coalescer.rs",
        "at most 16 senders for each kind of call; they exit when no call is waiting",
    ),
    (
        "src/client/lock.rs",
        "one task per lock, which renews it; it ends when the lock is released, dropped or lost",
    ),
    ("src/client/testing.rs", "the fake server of the client's unit tests"),
    (
        "src/cli/login/renewal.rs",
        "one thread that renews the token of a login; it ends with the process, or after a logout",
    ),
    (
        "src/cli/bench/publish.rs",
        "one collector of latencies per publisher; it ends with its bounded channel and is joined",
    ),
];

/// Constants that look like a feature level, but number something else.
const OTHER_VERSIONS: &[&str] = &["API_LEVEL", "FORMAT_VERSION", "LENGTH_FROM", "CHECKSUM_FROM"];

struct Source {
    path: String,
    /// The layer that the file belongs to.
    module: String,
    /// The depth of the module in its crate; 1 for the root of a layer.
    depth: usize,
    /// Lines with their numbers, without comments.
    code: Vec<(usize, String)>,
    /// The line at which the unit tests start.
    tests_from: usize,
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn rust_files(below: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut todo = vec![root().join(below)];
    while let Some(dir) = todo.pop() {
        for entry in std::fs::read_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display())) {
            let path = entry.unwrap().path();
            if path.is_dir() {
                todo.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn read(path: &Path) -> Source {
    let text = std::fs::read_to_string(path).unwrap();
    let path = path.strip_prefix(root()).unwrap().to_str().unwrap().to_string();
    let parts = path.trim_end_matches(".rs").split('/').skip(1);
    let mut parts: Vec<&str> = parts.filter(|p| !["mod", "lib"].contains(p)).collect();
    let package = if path.starts_with("src/") { parts.remove(0) } else { "" };
    let module = match (package, parts.first()) {
        // A build script belongs to no layer, although the code that it generates names them.
        (_, Some(&"build")) => "lib",
        // The protocol crate contains two of the layers.
        ("protocol", Some(first @ &("model" | "wire"))) | ("core" | "server", Some(first)) => first,
        ("protocol" | "client" | "cli", _) => package,
        _ => "lib",
    };
    let all: Vec<&str> = text.lines().collect();
    let is_test_file = path.ends_with("/tests.rs") || path.ends_with("/testing.rs") || path.contains("/tests/");
    let tests_from = match all.iter().position(|l| l.trim() == "#[cfg(test)]") {
        _ if is_test_file => 0,
        // Only a module at the end of the file counts; a test-only function in the middle does not.
        Some(i)
            if all
                .get(i + 1)
                .is_some_and(|l| l.starts_with("mod ") && l.ends_with('{')) =>
        {
            i + 1
        }
        _ => usize::MAX,
    };
    let code = all
        .iter()
        .enumerate()
        .map(|(i, line)| (i + 1, line.split("//").next().unwrap_or("").to_string()))
        .filter(|(_, line)| !line.trim().is_empty())
        .collect();
    Source {
        module: module.to_string(),
        depth: parts.len(),
        path,
        code,
        tests_from,
    }
}

fn sources() -> Vec<Source> {
    rust_files("src").iter().map(|p| read(p)).collect()
}

fn modules() -> BTreeSet<&'static str> {
    LAYERS
        .iter()
        .flat_map(|l| l.iter().copied())
        .chain(SIDE.iter().map(|s| s.0))
        .collect()
}

/// Whether `from` may use `to`.
fn may_use(from: &str, to: &str) -> bool {
    if from == to || from == "main" || from == "lib" {
        return true;
    }
    if let Some((_, allowed)) = SIDE.iter().find(|s| s.0 == from) {
        return allowed.contains(&to);
    }
    let rank = |m: &str| LAYERS.iter().position(|l| l.contains(&m));
    matches!((rank(from), rank(to)), (Some(from), Some(to)) if to < from)
}

/// Returns the name after each `marker` in a line, or all names if a list in braces follows.
fn names_after<'a>(line: &'a str, marker: &str) -> Vec<&'a str> {
    let ident = |s: &'a str| s.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or("");
    line.match_indices(marker)
        .filter(|(at, _)| !line[..*at].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == '$'))
        .flat_map(|(at, _)| {
            let rest = &line[at + marker.len()..];
            match rest.strip_prefix('{') {
                Some(list) => list.split(',').map(|item| ident(item.trim())).collect(),
                None => vec![ident(rest)],
            }
        })
        .collect()
}

/// Returns a (layer, dependency) pair for each dependency of the server's crates.
fn layer_dependencies() -> Vec<(&'static str, String)> {
    let mut found = Vec::new();
    for layer in LAYERS.concat().into_iter().skip_while(|layer| *layer != "storage") {
        let manifest = std::fs::read_to_string(root().join(format!("src/server/{layer}/Cargo.toml"))).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let names = manifest["dependencies"].as_table().unwrap().keys();
        found.extend(names.map(|name| (layer, name.clone())));
    }
    found
}

/// Whether a formatted line compares a feature level or cluster version with a number, or sets it to one.
///
/// 0 stands for a missing level. 1 has no features, so it may be assigned, and a plain `version` may be compared with it.
fn has_literal_level(line: &str) -> bool {
    let line = line.replace("()", "").replace(": u32 ", " ").replace(": ", " = ");
    let line = line
        // The version of a Kafka request.
        .replace("header.version", "header")
        .replace(".max(", " = ")
        .replace(".min(", " = ")
        .replace(".since(", ".since = ");
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';
    let is_literal_level = |name: &str, number: &str, is_comparison: bool| {
        let endings = ["level", "version", "version_max", "since", "LEVEL", "VERSION", "_FROM"];
        let lowest = if is_comparison && name != "version" { 1 } else { 2 };
        endings.iter().any(|ending| name.ends_with(ending))
            && !OTHER_VERSIONS.contains(&name)
            && number.parse().is_ok_and(|number: u32| number >= lowest)
    };
    let words: Vec<&str> = line.split_whitespace().collect();
    words.windows(3).any(|words| {
        let last = |word| {
            str::rsplit(word, is_separator)
                .find(|part| !part.is_empty())
                .unwrap_or("")
        };
        let first = words[2].split(is_separator).next().unwrap_or("");
        let is_comparison = ["<", "<=", "==", "!=", ">=", ">"].contains(&words[1]);
        (is_comparison || words[1] == "=") && is_literal_level(last(words[0]), first, is_comparison)
            || is_comparison && is_literal_level(last(words[2]), words[0].trim_start_matches('('), true)
    })
}

fn report(what: &str, found: Vec<String>) {
    assert!(found.is_empty(), "{what}:\n  {}", found.join("\n  "));
}

#[test]
fn layers_import_only_from_lower_layers() {
    let modules = modules();
    let mut found = Vec::new();
    for (layer, dependency) in layer_dependencies() {
        let to = dependency.strip_prefix("mainstem-").unwrap_or_default();
        if modules.contains(to) && to != "protocol" && !may_use(layer, to) {
            found.push(format!("{layer} must not depend on {dependency}"));
        }
    }
    // Only these crates contain several layers.
    let shares_a_crate = |s: &&Source| s.path.starts_with("src/core/") || s.path.starts_with("src/protocol/");
    for s in sources().iter().filter(shares_a_crate) {
        for (number, line) in &s.code {
            let mut names: Vec<(&str, &str)> = names_after(line, "crate::").into_iter().map(|n| ("crate", n)).collect();
            // One `super` per level reaches the crate root. Unit tests are one level deeper.
            let ups = "super::".repeat(s.depth + usize::from(*number > s.tests_from));
            if !ups.is_empty() {
                names.extend(names_after(line, &ups).into_iter().map(|n| ("super", n)));
            }
            for (_, to) in names.into_iter().filter(|(_, n)| modules.contains(n)) {
                if !may_use(&s.module, to) {
                    found.push(format!("{}:{number}: {} must not use {to}", s.path, s.module));
                }
            }
        }
    }
    report("imports from the same or a higher layer", found);
}

#[test]
fn every_module_has_its_layer_and_is_listed_in_lib_rs() {
    let read_root = |name: &str| std::fs::read_to_string(root().join("src").join(name).join("lib.rs")).unwrap();
    let (lib, core) = (read_root("mainstem"), read_root("core"));
    let declared: BTreeSet<&str> = lib
        .lines()
        .chain(core.lines())
        .filter(|l| l.starts_with("pub mod ") || l.starts_with("pub use ") && l.contains(" as "))
        .filter_map(|l| l.strip_suffix(';')?.rsplit(' ').next())
        .chain(["model"])
        .collect();
    assert_eq!(declared, modules());
    let unlisted: Vec<_> = declared.iter().filter(|m| !lib.contains(&format!("`{m}`"))).collect();
    assert!(
        unlisted.is_empty(),
        "not in the table of src/mainstem/lib.rs: {unlisted:?}"
    );
}

#[test]
fn rocksdb_and_openraft_are_each_used_by_one_module() {
    let mut found = Vec::new();
    for (layer, dependency) in layer_dependencies() {
        for (engine, home) in [("rocksdb", "storage"), ("openraft", "raft")] {
            if dependency.contains(engine) && layer != home {
                found.push(format!("{layer}: {engine} may be used only in `{home}`"));
            }
        }
    }
    report("dependencies used outside their module", found);
}

#[test]
fn grpc_types_stay_in_the_transport_layers() {
    let mut found = Vec::new();
    let is_protocol_free = |s: &&Source| ["base", "machine", "storage", "broker", "service"].contains(&&*s.module);
    for s in sources()
        .iter()
        .filter(is_protocol_free)
        .filter(|s| !s.path.contains("/grpc_errors/"))
    {
        for (number, line) in s.code.iter().filter(|(_, line)| line.contains("tonic::")) {
            found.push(format!("{}:{number}: {}", s.path, line.trim()));
        }
    }
    report("gRPC types below the gRPC layer", found);
}

/// The macro makes the compiler repeat its `Send` proofs. That adds no machine code, so `make check-size` misses it.
#[test]
fn server_does_not_use_async_trait() {
    // The health service implements a trait of tonic-health.
    let is_checked = |s: &&Source| s.path.starts_with("src/server/") && s.path != "src/server/node/health.rs";
    let mut found = Vec::new();
    for s in sources().iter().filter(is_checked) {
        for (number, _) in s.code.iter().filter(|(_, line)| line.contains("async_trait")) {
            found.push(format!("{}:{number}", s.path));
        }
    }
    report("uses of `async_trait` (implement a trait of `wire::server`)", found);
}

#[test]
fn required_rust_is_the_same_everywhere() {
    for (path, prefix) in [
        ("README.md", "Rust "),
        ("docs/start/install.md", "Rust "),
        ("deploy/Dockerfile", "rust:"),
        ("deploy/build/deps.sh", "need_rust="),
        (".github/workflows/ci.yml", "rust:"),
        (".github/workflows/nightly.yml", "rust:"),
        (".github/workflows/release.yml", "rust:"),
    ] {
        let expected = format!("{prefix}{}", env!("CARGO_PKG_RUST_VERSION"));
        let text = std::fs::read_to_string(root().join(path)).unwrap();
        assert!(text.contains(&expected), "{path} does not contain {expected:?}");
    }
}

#[test]
fn files_stay_short() {
    let mut found = Vec::new();
    let paths = ["src", "tests", "bench"].iter().flat_map(|d| rust_files(d));
    for s in paths.map(|p| read(&p)) {
        let allowed = LONG_FILES.iter().any(|(path, _)| *path == s.path);
        if s.code.len() > CODE_LINES_MAX && !allowed {
            found.push(format!("{}: {} lines", s.path, s.code.len()));
        }
        if s.code.len() <= CODE_LINES_MAX && allowed {
            found.push(format!("{}: no longer needs an exception", s.path));
        }
    }
    report(
        &format!("files of more than {CODE_LINES_MAX} lines of code (split them by responsibility)"),
        found,
    );
}

#[test]
fn every_queue_is_bounded() {
    let mut found = Vec::new();
    for s in sources() {
        for (number, line) in s.code.iter().filter(|(n, _)| *n < s.tests_from) {
            let unbounded = [
                "unbounded_channel",
                "UnboundedSender",
                "UnboundedReceiver",
                "unbounded(",
                "unbounded::",
            ];
            let std_channel =
                line.contains("mpsc::channel()") || line.contains("mpsc::channel::<") && line.contains(">()");
            if unbounded.iter().any(|u| line.contains(u)) || std_channel {
                found.push(format!("{}:{number}: {}", s.path, line.trim()));
            }
        }
    }
    report("queues without a bound", found);
}

#[test]
fn every_task_has_an_owner() {
    let mut found = Vec::new();
    let mut used = BTreeSet::new();
    for s in sources()
        .iter()
        .filter(|s| s.path != "src/core/base/tasks.rs" && !s.path.starts_with("src/core/base/tasks/"))
    {
        for (number, line) in s.code.iter().filter(|(n, _)| *n < s.tests_from) {
            let spawns = [
                "tokio::spawn(",
                "task::spawn(",
                "thread::spawn(",
                "Handle::current().spawn(",
            ];
            if spawns.iter().any(|w| line.contains(w)) {
                match SPAWNS.iter().find(|(path, _)| *path == s.path) {
                    Some((path, _)) => drop(used.insert(*path)),
                    None => found.push(format!("{}:{number}: {}", s.path, line.trim())),
                }
            }
        }
    }
    report("tasks started outside of base/tasks", found);
}

#[test]
fn feature_levels_are_named() {
    let mut found = Vec::new();
    for s in sources() {
        for (number, line) in s.code.iter().filter(|(n, _)| *n < s.tests_from) {
            if has_literal_level(line) {
                found.push(format!("{}:{number}: {}", s.path, line.trim()));
            }
        }
    }
    report("literal feature levels (use a `Feature`)", found);
}

/// A node serves only from `MIGRATED_VERSION` on, so only the state machines have rules for lower versions.
#[test]
fn old_cluster_versions_stay_in_the_machines() {
    let old = Feature::ALL
        .iter()
        .filter(|feature| feature.version() <= MIGRATED_VERSION);
    let mut found = Vec::from_iter(old.map(|feature| format!("Feature::{feature:?}")));
    for s in sources() {
        for (number, line) in &s.code {
            if line.contains("FrozenRule") && !s.path.starts_with("src/core/machine/") {
                found.push(format!("{}:{number}: {}", s.path, line.trim()));
            }
        }
    }
    report("rules of old cluster versions outside of `machine`", found);
}

#[test]
fn nothing_is_left_unfinished() {
    let mut found = Vec::new();
    for path in ["src", "tests", "bench"].iter().flat_map(|d| rust_files(d)) {
        let s = read(&path);
        for (number, line) in s.code.iter().filter(|_| s.path != "tests/conventions/tidy.rs") {
            if ["todo!(", "unimplemented!(", "dbg!("].iter().any(|w| line.contains(w)) {
                found.push(format!("{}:{number}: {}", s.path, line.trim()));
            }
            if line.contains("#[ignore]") {
                found.push(format!("{}:{number}: an ignored test must give a reason", s.path));
            }
        }
    }
    report("unfinished", found);
}

#[test]
fn the_rules_detect_violations() {
    assert!(may_use("broker", "control") && may_use("raft", "storage") && may_use("main", "cli"));
    assert!(!may_use("storage", "raft") && !may_use("frontend", "gateway") && !may_use("client", "machine"));
    assert!(!may_use("cli", "wire") && !may_use("raft", "client"));
    assert_eq!(names_after("use crate::{api, wire::v1};", "crate::"), ["api", "wire"]);
    assert_eq!(
        names_after("let x = crate::raft::y(crate::base::z);", "crate::"),
        ["raft", "base"]
    );
    assert_eq!(names_after("$crate::raft mycrate::raft", "crate::"), [""; 0]);
}

#[test]
fn literal_levels_are_detected() {
    for line in [
        "if entry.level >= 4 {",
        "let is_old = self.view.feature_level() < 2;",
        "if 3 <= cluster.cluster_version {",
        "(level > 1).then_some(x)",
        "if set.version == 4 {",
        "pub const BUNDLE_LEVEL: u32 = 4;",
        "const LIMITED_FROM: u32 = 3;",
        "self.level = self.level.max(3);",
        "GroupCommand { feature_level: 4, op }",
        "option!(sealed).since(2),",
    ] {
        assert!(has_literal_level(line), "{line}");
    }
    for line in [
        "if Feature::Owners.is_active(level) && shards > 2 {",
        "if command.feature_level == 0 {",
        "let active = cluster.cluster_version.max(1);",
        "if self.header.version >= 4 {",
        "const ZSTD_LEVEL: i32 = 3;",
        "pub const FORMAT_VERSION: u32 = 2;",
    ] {
        assert!(!has_literal_level(line), "{line}");
    }
}
