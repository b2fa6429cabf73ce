//! Resolves a node name or ID given by a user.

use super::NodeId;

/// A candidate node for [`find`].
#[derive(Debug, Clone, Copy)]
pub struct Known<'a> {
    pub id: NodeId,
    pub name: &'a str,
    /// Whether the node was removed, in which case another node may now have its name.
    pub removed: bool,
}

/// Finds a node by name, or else by ID.
///
/// An ID is written as `6`, `#6` or `n6`. Each of these forms is disabled if any node's name has that form. For
/// example, if nodes are named `n1`, `n2` and so on, `n6` is only a name, because the node with that name need not have
/// ID 6.
pub fn find<'a>(name_or_id: &str, nodes: impl Iterator<Item = Known<'a>> + Clone) -> Option<NodeId> {
    // Among removed nodes, prefer the latest, so that a retried removal resolves to the same node.
    let called = nodes.clone().filter(|n| n.name == name_or_id);
    if let Some(node) = called.max_by_key(|n| (!n.removed, n.id)) {
        return Some(node.id);
    }
    let (prefix, number) = numbered(name_or_id).filter(|(prefix, _)| ["", "#", "n"].contains(prefix))?;
    let is_a_name = nodes
        .clone()
        .any(|n| numbered(n.name).is_some_and(|(before, _)| before == prefix));
    let id = NodeId::new(number);
    nodes.map(|n| n.id).find(|known| !is_a_name && *known == id)
}

/// Splits a trailing number from its prefix: `n6` becomes `("n", 6)`.
fn numbered(text: &str) -> Option<(&str, u64)> {
    let prefix = text.trim_end_matches(|c: char| c.is_ascii_digit());
    Some((prefix, text[prefix.len()..].parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(name_or_id: &str, nodes: &[(u64, &str, bool)]) -> Option<u64> {
        let nodes = nodes.iter().map(|&(id, name, removed)| Known {
            id: NodeId::new(id),
            name,
            removed,
        });
        find(name_or_id, nodes).map(NodeId::get)
    }

    #[test]
    fn name_is_never_mistaken_for_an_id() {
        // n4 was replaced with an empty disk, and joined as the sixth node.
        let machines = [(1, "n1", false), (2, "n2", false), (4, "n4", true), (6, "n4", false)];
        assert_eq!(found("n4", &machines), Some(6));
        assert_eq!(found("n4", &[(4, "n4", true), (6, "n4", true)]), Some(6));
        assert_eq!(found("n6", &machines), None);
        assert_eq!((found("6", &machines), found("#6", &machines)), (Some(6), Some(6)));
        assert_eq!(found("#4", &machines), Some(4), "the removed node");
        assert_eq!(found("2", &[(1, "2", false), (2, "1", false)]), Some(1));
        assert_eq!(found("3", &[(1, "2", false), (3, "1", false)]), None);
    }

    #[test]
    fn id_is_accepted_if_no_name_has_that_form() {
        let nodes = [(1, "alpha", false), (2, "node-1", false)];
        for (name_or_id, id) in [("alpha", 1), ("n1", 1), ("1", 1), ("#2", 2), ("node-1", 2)] {
            assert_eq!(found(name_or_id, &nodes), Some(id), "{name_or_id}");
        }
        for name_or_id in ["", "n", "n3", "node-2", "n-1", "x1", "n+1", "beta"] {
            assert_eq!(found(name_or_id, &nodes), None, "{name_or_id}");
        }
    }
}
