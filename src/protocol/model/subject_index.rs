//! Finds the streams whose filters overlap a given filter. The filters are stored in a trie of tokens, so that a lookup
//! need not examine each of thousands of streams.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::{Filter, StreamId};

#[derive(Debug, Default)]
struct Node {
    /// Child nodes by literal token. They are boxed, because a map allocates eleven slots even for one child.
    children: BTreeMap<Box<str>, Box<Node>>,
    /// Child node for `*`.
    star: Option<Box<Node>>,
    /// The streams with a filter that ends at this trie node.
    end: Vec<StreamId>,
    /// The streams with a filter that ends with `>` after this trie node.
    rest: Vec<StreamId>,
}

impl Node {
    fn is_empty(&self) -> bool {
        self.children.is_empty() && self.star.is_none() && self.end.is_empty() && self.rest.is_empty()
    }

    fn insert(&mut self, tokens: &mut dyn Iterator<Item = &str>, owner: StreamId) {
        match tokens.next() {
            None => self.end.push(owner),
            Some(">") => self.rest.push(owner),
            Some("*") => self.star.get_or_insert_default().insert(tokens, owner),
            Some(token) => self.children.entry(token.into()).or_default().insert(tokens, owner),
        }
    }

    fn remove(&mut self, tokens: &mut dyn Iterator<Item = &str>, owner: StreamId) {
        let forget = |owners: &mut Vec<StreamId>| {
            if let Some(at) = owners.iter().position(|found| *found == owner) {
                owners.remove(at);
            }
        };
        match tokens.next() {
            None => forget(&mut self.end),
            Some(">") => forget(&mut self.rest),
            Some("*") => {
                if let Some(star) = &mut self.star {
                    star.remove(tokens, owner);
                    if star.is_empty() {
                        self.star = None;
                    }
                }
            }
            Some(token) => {
                if let Some(child) = self.children.get_mut(token) {
                    child.remove(tokens, owner);
                    if child.is_empty() {
                        self.children.remove(token);
                    }
                }
            }
        }
    }

    fn nodes_below(&self) -> impl Iterator<Item = &Node> {
        self.children.values().chain(&self.star).map(|node| &**node)
    }

    /// Returns the first stream that has a filter overlapping the remaining `tokens`, and that `accept` accepts.
    fn find(&self, tokens: &[&str], accept: &mut dyn FnMut(StreamId) -> bool) -> Option<StreamId> {
        let Some((token, after)) = tokens.split_first() else {
            return self.end.iter().copied().find(|owner| accept(*owner));
        };
        if let Some(owner) = self.rest.iter().copied().find(|owner| accept(*owner)) {
            return Some(owner);
        }
        match *token {
            ">" => self.nodes_below().find_map(|node| node.find_any(accept)),
            "*" => self.nodes_below().find_map(|node| node.find(after, accept)),
            token => self
                .children
                .get(token)
                .into_iter()
                .chain(&self.star)
                .find_map(|node| node.find(after, accept)),
        }
    }

    /// Returns the stream with a filter that matches the remaining tokens of a subject.
    fn owner_of(&self, subject: Option<&str>) -> Option<StreamId> {
        let Some(subject) = subject else {
            return self.end.first().copied();
        };
        if let Some(owner) = self.rest.first() {
            return Some(*owner);
        }
        let (token, after) = match subject.split_once('.') {
            Some((token, after)) => (token, Some(after)),
            None => (subject, None),
        };
        let literal = self.children.get(token).into_iter();
        literal.chain(&self.star).find_map(|node| node.owner_of(after))
    }

    fn find_any(&self, accept: &mut dyn FnMut(StreamId) -> bool) -> Option<StreamId> {
        let owners = self.end.iter().chain(&self.rest);
        owners
            .copied()
            .find(|owner| accept(*owner))
            .or_else(|| self.nodes_below().find_map(|node| node.find_any(accept)))
    }
}

/// The subject filters of a namespace's streams, excluding removed streams.
#[derive(Debug, Default)]
pub struct SubjectIndex {
    root: Node,
}

impl SubjectIndex {
    /// Adds a filter of a stream.
    pub fn insert(&mut self, filter: &Filter, owner: StreamId) {
        self.root.insert(&mut filter.tokens(), owner);
    }

    /// Removes a filter of a stream. No effect if the stream has no such filter.
    pub fn remove(&mut self, filter: &Filter, owner: StreamId) {
        self.root.remove(&mut filter.tokens(), owner);
    }

    /// Returns a stream other than `except` that has a filter overlapping `filter`. The choice among several is
    /// deterministic.
    pub fn find_overlap(&self, filter: &Filter, except: Option<StreamId>) -> Option<StreamId> {
        let tokens: Vec<&str> = filter.tokens().collect();
        self.root.find(&tokens, &mut |owner| Some(owner) != except)
    }

    /// Returns all streams that have a filter overlapping `filter`.
    pub fn overlapping(&self, filter: &Filter) -> BTreeSet<StreamId> {
        let mut all = BTreeSet::new();
        self.root.find(&Vec::from_iter(filter.tokens()), &mut |owner| {
            all.insert(owner);
            false
        });
        all
    }

    /// Returns the stream whose filters match `subject`.
    pub fn owner_of(&self, subject: &str) -> Option<StreamId> {
        self.root.owner_of(Some(subject))
    }

    pub fn is_empty(&self) -> bool {
        self.root.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_pairwise_filter_comparison() {
        let tokens = ["a", "b", "*", ">"];
        let mut filters = Vec::new();
        for x in tokens {
            filters.push(x.to_string());
            for y in tokens {
                filters.push(format!("{x}.{y}"));
                for z in tokens {
                    filters.push(format!("{x}.{y}.{z}"));
                }
            }
        }
        let filters: Vec<Filter> = filters.iter().filter_map(|text| Filter::parse(text).ok()).collect();
        for (i, a) in filters.iter().enumerate() {
            let mut index = SubjectIndex::default();
            let owner = StreamId::new(i as u128);
            index.insert(a, owner);
            for b in &filters {
                assert_eq!(index.find_overlap(b, None), a.overlaps(b).then_some(owner), "{a} {b}");
                assert_eq!(index.find_overlap(b, Some(owner)), None);
                assert_eq!(index.overlapping(b).contains(&owner), a.overlaps(b), "{a} {b}");
            }
            for subject in ["a", "b", "a.a", "a.b", "b.a", "a.b.a", "b.b.b", "a.b.b.a"] {
                assert_eq!(
                    index.owner_of(subject),
                    a.matches(subject).then_some(owner),
                    "{a} {subject}"
                );
            }
            index.remove(a, owner);
            assert!(index.is_empty());
        }
    }
}
