//! The `republish` setting in metadata that an earlier release has stored.

use mainstem::model::StreamId;
use mainstem_core::wire::internal::v1::{self as pb, meta_command::Op};
use mainstem_core::wire::jetstream::CONFIG_KEY;
use mainstem_core::wire::spec::normalise;
use mainstem_core::wire::v1::StreamSpec;

use crate::support::catalog::Catalog;

#[test]
fn upgrade_removes_unchecked_republish() {
    let mut catalog = Catalog::new(1);
    let streams = [
        (1, "unchecked", r#"{"republish":[{"dest":"payments"},0]}"#, false),
        (2, "plain", r#"{"subjects":[["republish"],0]}"#, true),
    ];
    for (id, name, config, _) in streams {
        let spec = StreamSpec {
            name: name.into(),
            replicas: 1,
            metadata: [(CONFIG_KEY.to_owned(), config.to_owned())].into(),
            ..StreamSpec::default()
        };
        catalog.apply_ok(Op::CreateStream(pb::CreateStream {
            stream_id: StreamId::new(id).to_string(),
            spec: Some(normalise(&spec).unwrap()),
            ..pb::CreateStream::default()
        }));
    }
    catalog.upgrade(4);
    for (_, name, _, is_kept) in streams {
        let stream = catalog.machine.stream_by_name("default", name).unwrap();
        assert_eq!(stream.spec.as_ref().unwrap().metadata.contains_key(CONFIG_KEY), is_kept);
    }
}
