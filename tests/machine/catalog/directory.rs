//! The directory of the streams of linked clusters.

use std::sync::Arc;

use mainstem::machine::meta::{IndexedListing, Listing};
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op, update_directory::Change};
use prost::Message;

use crate::support::catalog::Catalog;

fn entry(number: u32, prefix: &str) -> Arc<pb::DirectoryEntry> {
    let entry = pb::DirectoryEntry {
        namespace: "default".into(),
        name: format!("s{number}"),
        stream_id: format!("{number:032x}"),
        subjects: vec![format!("{prefix}.{number}.>")],
        ..Default::default()
    };
    Arc::new(entry.with_digest())
}

fn listing(streams: u32) -> Listing {
    let mut listing = Listing::default();
    (0..streams).for_each(|number| listing.insert(entry(number, "old")));
    listing
}

fn store(command: pb::StoreNames) -> Op {
    let change = Some(Change::Store(command));
    Op::UpdateDirectory(pb::UpdateDirectory { change })
}

#[test]
fn update_contains_only_the_changed_partitions() {
    let (mut origin, mut copy, mut index) = (listing(10_000), Listing::default(), IndexedListing::default());
    let mut more = true;
    while more {
        let page = origin.update_for(&copy.digests(), 100_000);
        assert!(page.encoded_len() < 120_000);
        more = page.more;
        copy.apply(page);
    }
    index.set(copy.clone());

    origin.insert(entry(1, "new"));
    origin.remove(&entry(2, "old"));
    let update = origin.update_for(&copy.digests(), 100_000);
    assert!(update.entries.len() < 150);
    copy.apply(update);
    assert!(copy == origin);
    index.set(copy);
    let owners = ["new.1.x", "old.1.x", "old.2.x", "old.3.x"]
        .map(|subject| index.by_subject("default", subject).map(|entry| entry.name.as_str()));
    assert_eq!(owners, [Some("s1"), None, None, Some("s3")]);
}

#[test]
fn names_are_stored_and_deleted_in_bounded_conditional_commands() {
    let mut catalog = Catalog::new(1);
    catalog.upgrade(4);
    let stored = |catalog: &Catalog| {
        catalog
            .machine
            .directory()
            .clusters
            .get("eu")
            .cloned()
            .unwrap_or_default()
    };
    for wanted in [Some(listing(2_000)), Some(listing(500)), None] {
        while let Some(command) = stored(&catalog).next_command("eu", wanted.as_ref()) {
            assert!(command.encoded_len() < 80 << 10);
            catalog.apply_ok(store(command.clone()));
            catalog.apply_rejected(store(command));
        }
        assert!(stored(&catalog.copy()).listing == wanted.unwrap_or_default());
    }
    assert!(catalog.copy().machine.directory().clusters.is_empty());
}
