//! Checks that the generated reference pages and the metric table match the code.
//! `UPDATE_DOCS=1 cargo test --workspace --test conventions docs_sync` regenerates the pages.

use std::path::{Path, PathBuf};

use mainstem::base::metric_names;
use mainstem::model::limits::{LIMITS, Limit};
use mainstem::node::config::table;

pub(super) fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

#[track_caller]
pub(super) fn in_sync(page: &str, expected: &str) {
    let path = root().join(page);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, expected).unwrap();
        return;
    }
    let found = std::fs::read_to_string(&path).unwrap_or_default();
    if found == expected {
        return;
    }
    let line = found
        .lines()
        .zip(expected.lines())
        .position(|(found, expected)| found != expected);
    let line = line.unwrap_or_else(|| found.lines().count().min(expected.lines().count()));
    panic!(
        "{page} differs from the code at line {}:\n  page: {:?}\n  code: {:?}\nregenerate it with UPDATE_DOCS=1 \
         cargo test --workspace --test conventions docs_sync",
        line + 1,
        found.lines().nth(line),
        expected.lines().nth(line),
    );
}

#[test]
fn config_reference_is_up_to_date() {
    in_sync("docs/reference/config.md", &table::reference());
}

#[test]
fn metrics_reference_is_up_to_date() {
    in_sync("docs/reference/metrics.md", &metric_names::reference());
}

#[test]
fn limits_reference_is_up_to_date() {
    let mut page = String::from(
        "# Limits\n\nThe server's fixed limits, as reported by `GetServerInfo` and `mainstem info --limits`. \
         This page is generated from `src/protocol/model/limits.rs`, which also gives the reason for each value.\n\n\
         | name | value | description |\n|---|---|---|\n",
    );
    for Limit { name, value, why } in LIMITS {
        let summary = why
            .split_once(". ")
            .map_or(why.trim_end_matches('.'), |(first, _)| first);
        page += &format!("| `{name}` | {value} | {summary} |\n");
    }
    page += "\ngRPC clients accept responses of 4 MiB by default. Raise that limit to read messages within 1 KiB of \
             `message_bytes_max`.\n";
    in_sync("docs/reference/limits.md", &page);
}

pub(super) fn sources(dir: &Path, into: &mut Vec<(PathBuf, String)>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            sources(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            into.push((path, text));
        }
    }
}

#[test]
fn every_metric_is_declared_and_recorded() {
    let mut files = Vec::new();
    sources(&root().join("src"), &mut files);
    let mut wrong = Vec::new();
    for (path, text) in &files {
        for kind in ["counter!(", "gauge!(", "histogram!("] {
            for (at, _) in text.match_indices(kind) {
                let argument = text[at + kind.len()..].trim_start();
                if argument.starts_with('"') {
                    let line = text[..at].matches('\n').count() + 1;
                    wrong.push(format!(
                        "{}:{line}: use the metric's constant instead of a string literal",
                        path.display()
                    ));
                }
            }
        }
    }
    for metric in metric_names::ALL.iter().chain(metric_names::PER_STREAM) {
        let is_used = files
            .iter()
            .any(|(path, text)| !path.ends_with("base/metric_names.rs") && text.contains(metric.constant));
        if !is_used {
            wrong.push(format!("{} is declared but never recorded", metric.name));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The compiler does not check the files in `deploy/`, so this test does.
#[test]
fn deployments_use_settings_that_exist() {
    // Variables of the client, the build and Compose, and one that Kubernetes would set.
    let others = [
        "MAINSTEM_SERVER",
        "MAINSTEM_IMAGE",
        "MAINSTEM_PORT",
        "MAINSTEM_KEY_FILE",
        "MAINSTEM_INSECURE_KEY",
        "MAINSTEM_COMMIT",
    ];
    let mut wrong = Vec::new();
    for file in [
        "Dockerfile",
        "compose/cluster.yml",
        "compose/supercluster.yml",
        "kubernetes/cluster.yml",
        "systemd/mainstem.service",
    ] {
        let text = std::fs::read_to_string(root().join("deploy").join(file)).unwrap();
        for (at, _) in text.match_indices("MAINSTEM_") {
            let name = text[at..]
                .split(|c: char| !c.is_ascii_uppercase() && c != '_')
                .next()
                .unwrap_or_default();
            if !others.contains(&name) && !table::SETTINGS.iter().any(|setting| setting.env == name) {
                wrong.push(format!("{file}: {name}"));
            }
        }
    }
    assert!(wrong.is_empty(), "unknown settings: {wrong:?}");
}

#[test]
fn concepts_explain_the_terms_in_the_output_of_the_quick_start() {
    let page = std::fs::read_to_string(root().join("docs/start/concepts.md")).unwrap();
    for term in [
        "ack floor",
        "backlog",
        "catalog",
        "current",
        "pending",
        "revision",
        "tail",
        "term",
        "zone",
    ] {
        assert!(page.contains(&format!("**{term}**")), "{term}");
    }
    assert!(page.contains("`g6`"));
}
