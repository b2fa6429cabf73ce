//! Checks the filter index against a linear search, and how filtered consumers skip unmatched ranges.

use std::collections::BTreeSet;

use mainstem::machine::FilterIndex;
use mainstem::model::Filter;
use mainstem_core::wire::internal::v1::{self as pb, SettledKind, group_command::Op};
use mainstem_core::wire::v1::{ConsumerSpec, RetentionPolicy};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::consumers::{settled, spec};
use crate::support::SHARD;
use crate::support::replica::Replica;

fn random_text(rng: &mut StdRng, tokens: &[&str]) -> String {
    let length = rng.random_range(1..=4);
    let chosen: Vec<_> = (0..length).map(|_| tokens[rng.random_range(0..tokens.len())]).collect();
    chosen.join(".")
}

fn random_filter(rng: &mut StdRng) -> Filter {
    loop {
        if let Ok(filter) = Filter::parse(&random_text(rng, &["a", "b", "c", "*", ">"])) {
            return filter;
        }
    }
}

#[test]
fn the_index_finds_the_same_filters_as_a_linear_search() {
    let mut rng = StdRng::seed_from_u64(1);
    let (mut index, mut filters) = (FilterIndex::default(), Vec::new());
    for id in 0..2_000 {
        let filter = random_filter(&mut rng);
        index.insert(&filter, id);
        filters.push((id, filter));
        if filters.len() > 30 {
            let (id, filter) = filters.swap_remove(rng.random_range(0..filters.len()));
            index.remove(&filter, id);
        }
        let expected = |test: &dyn Fn(&Filter) -> bool| -> BTreeSet<u64> {
            filters
                .iter()
                .filter(|(_, filter)| test(filter))
                .map(|(id, _)| *id)
                .collect()
        };
        let (subject, mut found) = (random_text(&mut rng, &["a", "b", "c"]), BTreeSet::new());
        index.matching(&subject, &mut |ids| found.extend(ids));
        assert_eq!(found, expected(&|filter| filter.matches(&subject)), "{subject}");
        let (other, mut found) = (random_filter(&mut rng), BTreeSet::new());
        index.overlapping(&other, &mut |ids| found.extend(ids));
        assert_eq!(found, expected(&|filter| filter.overlaps(&other)), "{other}");
    }
    filters.iter().for_each(|(id, filter)| index.remove(filter, *id));
    assert!(index.is_empty());
}

#[test]
fn unmatched_range_advances_only_a_consumer_inside_it() {
    let mut replica = Replica::keeping(RetentionPolicy::Interest);
    for (id, filter) in [(1, "s.2"), (2, "s.*")] {
        let filters = vec![filter.into()];
        replica.set(
            id,
            1,
            1,
            ConsumerSpec {
                filters,
                ..spec(&format!("c{id}"))
            },
        );
    }
    replica.publish(6, 1);
    let mut apply = |from, upto, settled| {
        let consume = pb::Consume {
            shard_id: SHARD.get(),
            consumer: 1,
            unmatched: Some(pb::Unmatched { from, upto }),
            settled,
            ..pb::Consume::default()
        };
        replica.apply_at(3, Op::Consume(consume));
        replica.restart();
        replica.shard().consumer(1).unwrap().status().next
    };
    // Sequence 3 matches, so a range that was found before a reset must not move the consumer past it.
    assert_eq!(apply(4, 6, Vec::new()), 1);
    assert_eq!(apply(1, 3, Vec::new()), 3);
    assert_eq!(apply(1, 2, vec![settled(SettledKind::Passed, (1, 2))]), 3);
    assert_eq!(replica.shard().messages(), 6, "the other consumer needs all of them");
}
