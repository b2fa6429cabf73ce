//! Keeps a consumer's messages from being lost on a node whose subscribers decline them.

use std::sync::Arc;

use super::table::Group;
use super::{Bus, Hops, Reach, Subscriber};

/// In a frame's list of queue groups, this character and a node ID mark a node that has declined the message. No
/// group's name contains a tab.
pub(super) const DECLINED: char = '\t';

impl Bus {
    /// Returns this node's subscribers to a subject. Unless `queue` is empty, only the members of that group count.
    pub fn local_subscribers(&self, namespace: &str, subject: &str, queue: &str) -> Vec<Arc<dyn Subscriber>> {
        let mut found = Vec::new();
        self.table.read().matching(namespace, subject, &mut |group| {
            if queue.is_empty() || group.queue == queue {
                found.extend(group.local.iter().cloned());
            }
        });
        found
    }

    /// Passes a message that no local member of a queue group has accepted to a node that has not declined it yet.
    pub(super) fn reassign<'a>(&self, groups: &[&'a Group], queues: &str, hops: &mut Hops<'a>) {
        let declined = || queues.split(' ').filter(|word| word.starts_with(DECLINED));
        let marker = |node: u64| format!("{DECLINED}{node}");
        let links = groups
            .iter()
            .copied()
            .flat_map(|group| group.links_within(Reach::Cluster));
        let links: Vec<_> = links
            .filter(|(link, _)| declined().all(|word| word != marker(link.peer.node_id)))
            .collect();
        if !links.is_empty() {
            let (link, _) = links[rand::random_range(0..links.len())];
            hops.add(link, &groups[0].queue);
            hops.add(link, &marker(self.hello.node_id));
            declined().for_each(|word| hops.add(link, word));
        }
    }
}
