//! The order in which a run copies streams that copy each other.
//!
//! A queue deletes the messages that other streams have copied, so it precedes those streams. Otherwise a message could be in
//! neither backup. A NATS mirror cannot resume if it is ahead of its restored source, so it precedes any other source.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_client::proto::{Stream, StreamSpec};
use mainstem_protocol::wire::jetstream_keys;

/// Divides streams into groups that are copied one after another. The streams of a cycle share a group.
pub(crate) fn copy_order(streams: &[Stream]) -> Vec<Vec<Stream>> {
    let predecessors = predecessors(streams);
    // A stream has more ancestors than each of its predecessors, unless they are in one cycle.
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (index, stream) in streams.iter().enumerate() {
        let group = groups.entry(ancestors(&predecessors, index).len()).or_default();
        group.push(stream.clone());
    }
    groups.into_values().collect()
}

/// Returns for each stream the indexes of the streams that must directly precede it.
fn predecessors(streams: &[Stream]) -> Vec<Vec<usize>> {
    let specs = || {
        let all = streams.iter().enumerate();
        all.filter_map(|(index, stream)| Some((index, stream.spec.as_ref()?)))
    };
    let indexes = BTreeMap::from_iter(specs().map(|(index, spec)| ((&spec.namespace, &spec.name), index)));
    let mut predecessors = vec![Vec::new(); streams.len()];
    for (index, spec) in specs() {
        let find = |name| indexes.get(&(&spec.namespace, name)).copied();
        let copies = streams[index].copied_by.iter().filter_map(find);
        let source = mirrored_stream(spec).and_then(find);
        let source = source.filter(|&source| !streams[source].copied_by.contains(&spec.name));
        for successor in copies.chain(source) {
            predecessors[successor].push(index);
        }
    }
    predecessors
}

/// Returns the name of the source of a NATS mirror.
fn mirrored_stream(spec: &StreamSpec) -> Option<&String> {
    let is_mirror = jetstream_keys::decode(&spec.metadata)?.mirror;
    is_mirror.then_some(&spec.sources.first()?.stream)
}

/// Returns `index` and all streams that must precede it.
fn ancestors(predecessors: &[Vec<usize>], index: usize) -> BTreeSet<usize> {
    let mut found = BTreeSet::from([index]);
    let mut unvisited = vec![index];
    while let Some(next) = unvisited.pop() {
        unvisited.extend(predecessors[next].iter().filter(|&&earlier| found.insert(earlier)));
    }
    found
}

#[cfg(test)]
mod tests {
    use mainstem_client::proto::{JetStreamSettings, StreamSource};

    use super::*;

    fn stream(name: usize, copied_by: impl IntoIterator<Item = usize>) -> Stream {
        Stream {
            spec: Some(StreamSpec {
                name: name.to_string(),
                ..StreamSpec::default()
            }),
            copied_by: copied_by.into_iter().map(|copy| copy.to_string()).collect(),
            ..Stream::default()
        }
    }

    fn mirror(name: usize, source: usize) -> Stream {
        let mut mirror = stream(name, []);
        let spec = mirror.spec.get_or_insert_default();
        spec.sources.push(StreamSource {
            stream: source.to_string(),
            ..StreamSource::default()
        });
        let settings = JetStreamSettings {
            mirror: true,
            ..JetStreamSettings::default()
        };
        jetstream_keys::encode(Some(settings), &mut spec.metadata);
        mirror
    }

    /// Returns the position of each stream's group.
    fn positions(streams: &[Stream]) -> Vec<usize> {
        let groups = copy_order(streams);
        assert_eq!(groups.concat().len(), streams.len());
        let position = |stream| groups.iter().position(|group| group.contains(stream)).expect("a group");
        streams.iter().map(position).collect()
    }

    #[test]
    fn queue_precedes_each_copy_outside_its_cycle_in_every_graph_of_four_queues() {
        let all = 0..4;
        let pairs = Vec::from_iter(all.clone().flat_map(|from| all.clone().map(move |to| (from, to))));
        let pairs = Vec::from_iter(pairs.into_iter().filter(|(from, to)| from != to));
        for graph in 0..1_u32 << pairs.len() {
            let edges = pairs.iter().enumerate().filter(|(bit, _)| graph >> bit & 1 == 1);
            let edges = BTreeSet::from_iter(edges.map(|(_, &edge)| edge));
            let copies = |queue| edges.iter().filter(move |edge| edge.0 == queue).map(|edge| edge.1);
            let position = positions(&Vec::from_iter(all.clone().map(|queue| stream(queue, copies(queue)))));
            let mut paths = edges.clone();
            for via in all.clone() {
                for &(from, to) in &pairs {
                    if paths.contains(&(from, via)) && paths.contains(&(via, to)) {
                        paths.insert((from, to));
                    }
                }
            }
            for &(queue, copy) in &edges {
                let is_cycle = paths.contains(&(copy, queue));
                assert!(is_cycle || position[queue] < position[copy], "{edges:?}: {position:?}");
            }
        }
    }

    #[test]
    fn nats_mirror_precedes_its_source_unless_that_is_a_queue() {
        assert_eq!(positions(&[stream(0, []), mirror(1, 0), mirror(2, 1)]), [2, 1, 0]);
        assert_eq!(positions(&[stream(0, [1]), mirror(1, 0)]), [0, 1]);
        assert_eq!(positions(&[stream(0, [1]), stream(1, [2]), mirror(2, 1)]), [0, 1, 2]);
    }
}
