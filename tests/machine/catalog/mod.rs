//! Tests of the catalog: nodes, Raft groups and streams.

mod directory;
mod membership;
mod migrate;
mod node_removal;
mod pools;
mod recovery;
mod republish;
mod rescue;
mod reuse;
mod streams;
mod tombstones;
