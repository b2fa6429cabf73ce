//! The subscriptions of this node and of the other ends of its links, as one trie of subject tokens per namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Bus, Interest, Link, LinkKind, NODE_NAMESPACE, Reach, Subscriber};

/// The subscriptions that have the same filter and queue group.
#[derive(Default)]
pub(super) struct Group {
    pub queue: String,
    pub local: Vec<Arc<dyn Subscriber>>,
    /// The number of members behind each link.
    pub links: Vec<(Arc<Link>, u64)>,
}

impl Group {
    pub fn links_within(&self, reach: Reach) -> impl Iterator<Item = &(Arc<Link>, u64)> {
        self.links.iter().filter(move |(link, _)| match reach {
            Reach::Node => false,
            Reach::Cluster => link.kind == LinkKind::Route,
            Reach::Supercluster => true,
        })
    }

    pub fn members(&self, reach: Reach) -> u64 {
        self.local.len() as u64 + self.links_within(reach).map(|(_, members)| members).sum::<u64>()
    }

    /// Returns the number of members to announce over a link. For a plain subscription, only its existence matters.
    fn announced(&self, namespace: &str, link: &Link) -> u32 {
        let members = match link.kind {
            LinkKind::Route => self.members(Reach::Node),
            LinkKind::GatewayIn if namespace != NODE_NAMESPACE => self.members(Reach::Cluster),
            LinkKind::GatewayIn | LinkKind::GatewayOut => 0,
        };
        let max = if self.queue.is_empty() { 1 } else { u32::MAX };
        members.min(max.into()) as u32
    }
}

#[derive(Default)]
struct Node {
    /// Wildcards are stored like other tokens.
    children: BTreeMap<Box<str>, Box<Node>>,
    groups: Vec<Group>,
}

impl Node {
    /// Changes the group at the end of `path`, and prunes the nodes that become empty.
    fn change(&mut self, path: &[&str], queue: &str, change: impl FnOnce(&mut Group)) {
        if let Some((token, rest)) = path.split_first() {
            let child = self.children.entry((*token).into()).or_default();
            child.change(rest, queue, change);
            if child.children.is_empty() && child.groups.is_empty() {
                self.children.remove(*token);
            }
            return;
        }
        let mut group = match self.groups.iter().position(|group| group.queue == queue) {
            Some(index) => self.groups.swap_remove(index),
            None => Group {
                queue: queue.to_owned(),
                ..Group::default()
            },
        };
        change(&mut group);
        if group.members(Reach::Supercluster) > 0 {
            self.groups.push(group);
        }
    }

    fn matching<'a>(&'a self, subject: &str, visit: &mut impl FnMut(&'a Group)) {
        if let Some(child) = self.children.get(">") {
            child.groups.iter().for_each(&mut *visit);
        }
        let (token, rest) = subject
            .split_once('.')
            .map_or((subject, None), |(token, rest)| (token, Some(rest)));
        let literal = if matches!(token, "*" | ">") {
            None
        } else {
            self.children.get(token)
        };
        for child in literal.into_iter().chain(self.children.get("*")) {
            match rest {
                Some(rest) => child.matching(rest, visit),
                None => child.groups.iter().for_each(&mut *visit),
            }
        }
    }

    /// Returns the tokens of the most specific filter in this cluster that matches a subject, in reverse order.
    fn closest<'a>(&self, subject: &[&'a str]) -> Option<Vec<&'a str>> {
        let Some((token, rest)) = subject.split_first() else {
            return self
                .groups
                .iter()
                .any(|group| group.members(Reach::Cluster) > 0)
                .then(Vec::new);
        };
        // Skip a token that is itself a wildcard, so that no child is visited twice.
        let mut candidates = [*token, "*", ">"]
            .into_iter()
            .skip(usize::from(matches!(*token, "*" | ">")));
        candidates.find_map(|own| {
            let mut filter = self.children.get(own)?.closest(if own == ">" { &[] } else { rest })?;
            filter.push(own);
            Some(filter)
        })
    }

    /// Returns the children whose token overlaps a token of a filter.
    fn overlapping(&self, token: &str) -> impl Iterator<Item = (&str, &Node)> {
        let is_wildcard = matches!(token, "*" | ">");
        let all = is_wildcard.then(|| self.children.iter());
        let some = (!is_wildcard).then(|| [token, "*", ">"].map(|token| self.children.get_key_value(token)));
        let children = all.into_iter().flatten().chain(some.into_iter().flatten().flatten());
        children.map(|(token, child)| (&**token, &**child))
    }

    /// Returns `true` if a subscription at or below this node overlaps the rest of a filter.
    fn overlaps(&self, filter: &[&str]) -> bool {
        let Some((token, rest)) = filter.split_first() else {
            return !self.groups.is_empty();
        };
        self.overlapping(token)
            .any(|(own, child)| own == ">" || *token == ">" || child.overlaps(rest))
    }

    fn announce_all<'a>(&'a self, path: &mut Vec<&'a str>, link: &Link) {
        if let Some((namespace, tokens)) = path.split_first() {
            for group in &self.groups {
                let members = group.announced(namespace, link);
                if members > 0 {
                    link.announce([namespace, &tokens.join("."), &group.queue], members);
                }
            }
        }
        for (token, child) in &self.children {
            path.push(token);
            child.announce_all(path, link);
            path.pop();
        }
    }
}

impl Bus {
    /// Returns the queue groups of this cluster's subscriptions whose filter is `token` and one more token.
    pub fn queues_below(&self, namespace: &str, token: &str) -> Vec<String> {
        let table = self.table.read();
        let parent = table
            .root
            .children
            .get(namespace)
            .and_then(|root| root.children.get(token));
        let nodes = parent.into_iter().flat_map(|parent| parent.children.values());
        let groups = nodes
            .flat_map(|node| &node.groups)
            .filter(|group| group.members(Reach::Cluster) > 0);
        groups.map(|group| group.queue.clone()).collect()
    }

    /// Returns the filter with which a requester receives replies: the most specific one that matches `reply`, or else
    /// `reply` itself. Broader filters belong to observers. Call this before the requester can unsubscribe.
    pub fn inbox_filter(&self, namespace: &str, reply: &str) -> String {
        let (table, tokens) = (self.table.read(), reply.split('.').collect::<Vec<_>>());
        let Some(mut filter) = table
            .root
            .children
            .get(namespace)
            .and_then(|root| root.closest(&tokens))
        else {
            return reply.to_owned();
        };
        filter.reverse();
        filter.join(".")
    }

    /// Returns `true` if a subscription overlaps the filter. Inboxes, JetStream's own subjects and subscriptions that
    /// start with a wildcard do not count.
    pub fn has_overlap(&self, namespace: &str, filter: &str) -> bool {
        let (table, tokens) = (self.table.read(), filter.split('.').collect::<Vec<_>>());
        table.root.children.get(namespace).is_some_and(|root| {
            root.overlapping(tokens[0])
                .filter(|(first, _)| !matches!(*first, "*" | ">" | "_INBOX" | "$JS"))
                .any(|(_, child)| filter == ">" || child.overlaps(&tokens[1..]))
        })
    }
}

/// Changes are announced while the table is locked, so each link receives them in order with the messages.
#[derive(Default)]
pub(super) struct Table {
    /// The children of the root are the namespaces.
    root: Node,
    pub links: Vec<Arc<Link>>,
    pub subscriptions: usize,
}

impl Table {
    pub fn change(&mut self, interest: &Interest, change: impl FnOnce(&mut Group)) {
        let Interest {
            namespace,
            filter,
            queue,
        } = interest;
        let path: Vec<&str> = std::iter::once(namespace.as_str()).chain(filter.split('.')).collect();
        self.root.change(&path, queue, |group| {
            let before: Vec<_> = self.links.iter().map(|link| group.announced(namespace, link)).collect();
            self.subscriptions -= group.local.len();
            change(group);
            self.subscriptions += group.local.len();
            for (link, before) in self.links.iter().zip(before) {
                let members = group.announced(namespace, link);
                if members != before {
                    link.announce([namespace, filter, queue], members);
                }
            }
        });
    }

    pub fn matching<'a>(&'a self, namespace: &str, subject: &str, visit: &mut impl FnMut(&'a Group)) {
        if let Some(root) = self.root.children.get(namespace) {
            root.matching(subject, visit);
        }
    }

    /// Returns the groups whose filter equals `subject`.
    pub fn literal(&self, namespace: &str, subject: &str) -> &[Group] {
        let mut path = std::iter::once(namespace).chain(subject.split('.'));
        let node = path.try_fold(&self.root, |node, token| node.children.get(token).map(|child| &**child));
        node.map_or(&[], |node| &node.groups)
    }

    pub fn add_link(&mut self, link: Arc<Link>) {
        self.root.announce_all(&mut Vec::new(), &link);
        self.links.push(link);
    }
}
