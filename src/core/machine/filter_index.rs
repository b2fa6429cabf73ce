//! An index that maps subject filters to IDs, such as the IDs of the consumers that use the filters.

use std::collections::BTreeSet;

use foldhash::HashMap;

use crate::model::Filter;

/// A trie of filter tokens. The cost of a lookup depends on the matching filters, not on the size of the index.
///
/// Lookups visit their results in no particular order.
#[derive(Debug, Default)]
pub struct FilterIndex {
    /// Child nodes by token. The wildcards `*` and `>` are ordinary keys, because no subject contains them.
    children: HashMap<Box<str>, FilterIndex>,
    /// The IDs that were inserted with the filter that ends at this trie node.
    ids: BTreeSet<u64>,
}

impl FilterIndex {
    pub fn is_empty(&self) -> bool {
        self.children.is_empty() && self.ids.is_empty()
    }

    pub fn insert(&mut self, filter: &Filter, id: u64) {
        let node = filter
            .tokens()
            .fold(self, |node, token| node.children.entry(token.into()).or_default());
        node.ids.insert(id);
    }

    pub fn remove(&mut self, filter: &Filter, id: u64) {
        self.remove_below(Some(filter.as_str()), id);
    }

    fn remove_below(&mut self, tokens: Option<&str>, id: u64) {
        let Some((token, rest)) = tokens.map(split_token) else {
            self.ids.remove(&id);
            return;
        };
        if let Some(child) = self.children.get_mut(token) {
            child.remove_below(rest, id);
            if child.is_empty() {
                self.children.remove(token);
            }
        }
    }

    /// Calls `visit` once for each distinct filter that matches `subject`, and passes that filter's IDs.
    pub fn matching<'a>(&'a self, subject: &str, visit: &mut impl FnMut(&'a BTreeSet<u64>)) {
        self.visit_overlaps(Some(subject), visit);
    }

    /// Calls `visit` once for each distinct filter that has a subject in common with `filter`, and passes that filter's
    /// IDs.
    pub fn overlapping<'a>(&'a self, filter: &Filter, visit: &mut impl FnMut(&'a BTreeSet<u64>)) {
        self.visit_overlaps(Some(filter.as_str()), visit);
    }

    /// Returns whether `test` holds for the ID of any filter that matches `subject`.
    pub fn any_match(&self, subject: &str, mut test: impl FnMut(u64) -> bool) -> bool {
        let mut found = false;
        self.matching(subject, &mut |ids| found = found || ids.iter().any(|id| test(*id)));
        found
    }

    fn visit_overlaps<'a>(&'a self, tokens: Option<&str>, visit: &mut impl FnMut(&'a BTreeSet<u64>)) {
        let Some((token, rest)) = tokens.map(split_token) else {
            if !self.ids.is_empty() {
                visit(&self.ids);
            }
            return;
        };
        if let Some(child) = self.children.get(">") {
            visit(&child.ids);
        }
        if token != "*" && token != ">" {
            for child in [token, "*"].into_iter().filter_map(|key| self.children.get(key)) {
                child.visit_overlaps(rest, visit);
            }
            return;
        }
        for (_, child) in self.children.iter().filter(|(key, _)| &***key != ">") {
            child.visit_overlaps(rest, visit);
            if token == ">" {
                child.visit_overlaps(tokens, visit);
            }
        }
    }
}

fn split_token(tokens: &str) -> (&str, Option<&str>) {
    match tokens.split_once('.') {
        Some((token, rest)) => (token, Some(rest)),
        None => (tokens, None),
    }
}
