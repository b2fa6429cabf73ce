//! Checks the files that accompany the public protocol against it.

use std::collections::BTreeSet;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use serde_json::Value;

use super::docs_sync::root;

/// Returns the file, the service and the name of each public call.
fn calls() -> BTreeSet<[String; 3]> {
    let mut calls = BTreeSet::new();
    for file in public_files() {
        for service in &file.service {
            let path = file.name().trim_start_matches("mainstem/v1/");
            calls.extend(
                service
                    .method
                    .iter()
                    .map(|call| [path, service.name(), call.name()].map(str::to_owned)),
            );
        }
    }
    calls
}

fn public_files() -> impl Iterator<Item = prost_types::FileDescriptorProto> {
    let set = FileDescriptorSet::decode(mainstem::wire::DESCRIPTOR_SET).unwrap();
    set.file.into_iter().filter(|file| file.package() == "mainstem.v1")
}

fn read(name: &str) -> String {
    std::fs::read_to_string(root().join("proto").join(name)).unwrap()
}

#[test]
fn index_lists_each_call_once() {
    let (calls, mut listed) = (calls(), Vec::new());
    for row in read("README.md").replace(['`', ' '], "").lines() {
        if let ["", file, service, names, ""] = Vec::from_iter(row.split('|'))[..] {
            let is_listed = |name: &str| names == "All" || names.split(',').any(|listed| listed == name);
            listed.extend(
                calls
                    .iter()
                    .filter(|call| call[..2] == [file, service] && is_listed(&call[2])),
            );
        }
    }
    listed.sort();
    assert_eq!(listed, Vec::from_iter(&calls));
}

#[test]
fn files_set_the_options_of_each_language_and_import_only_what_is_shipped() {
    for file in public_files() {
        let options = file.options.clone().unwrap_or_default();
        assert_eq!(
            (options.go_package(), options.java_package(), options.csharp_namespace()),
            ("mainstem/v1;mainstemv1", "dev.mainstem.v1", "Mainstem.V1")
        );
        assert!(options.java_multiple_files(), "{}", file.name());
        let is_shipped = |path: &String| path.starts_with("mainstem/v1/") || path.starts_with("google/protobuf/");
        assert!(file.dependency.iter().all(is_shipped), "{}", file.name());
    }
}

#[test]
fn service_configuration_names_existing_calls() {
    let config: Value = read("service-config.json").parse().unwrap();
    let calls = BTreeSet::from_iter(
        calls()
            .into_iter()
            .map(|[_, service, call]| (format!("mainstem.v1.{service}"), call)),
    );
    for name in config["methodConfig"][0]["name"].as_array().unwrap() {
        let text = |key: &str| name[key].as_str().unwrap().to_owned();
        assert!(calls.contains(&(text("service"), text("method"))), "{name}");
    }
}
