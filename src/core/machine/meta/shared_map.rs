//! A sorted map whose copies share their entries.

use std::borrow::Borrow;
use std::sync::Arc;

/// The number of entries at which a chunk is split.
const CHUNK_MAX: usize = 128;

/// A sorted map that is stored in reference-counted chunks. Cloning it copies one pointer per chunk, and changing a
/// clone copies one chunk. The catalog can therefore publish an immutable snapshot after each change.
#[derive(Debug, Clone)]
pub(super) struct SharedMap<K, V> {
    /// No chunk is empty.
    chunks: Vec<Arc<Vec<(K, V)>>>,
    len: usize,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        Self {
            chunks: Vec::new(),
            len: 0,
        }
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K, V> SharedMap<K, V> {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }
}

impl<K: Ord + Clone, V: Clone> SharedMap<K, V> {
    /// Returns the chunk that `key` belongs to, and the result of a binary search in that chunk.
    fn locate<Q: Ord + ?Sized>(&self, key: &Q) -> (usize, Result<usize, usize>)
    where
        K: Borrow<Q>,
    {
        let after = self.chunks.partition_point(|chunk| chunk[0].0.borrow() <= key);
        let index = after.saturating_sub(1);
        let search = |chunk: &Arc<Vec<(K, V)>>| chunk.binary_search_by(|(other, _)| other.borrow().cmp(key));
        (index, self.chunks.get(index).map_or(Err(0), search))
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (index, at) = self.locate(key);
        at.ok().map(|at| &self.chunks[index][at].1)
    }

    /// Returns the entries whose keys are greater than `key`, in order.
    pub fn after<'a, Q: Ord + ?Sized>(&'a self, key: &Q) -> impl Iterator<Item = &'a (K, V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let (index, at) = self.locate(key);
        let skipped = at.map_or_else(|at| at, |at| at + 1);
        self.chunks[index..].iter().flat_map(|chunk| chunk.iter()).skip(skipped)
    }

    pub fn insert(&mut self, key: K, value: V) {
        let (index, at) = self.locate(&key);
        if self.chunks.is_empty() {
            self.chunks.push(Arc::default());
        }
        let chunk = Arc::make_mut(&mut self.chunks[index]);
        match at {
            Ok(at) => chunk[at].1 = value,
            Err(at) => {
                chunk.insert(at, (key, value));
                self.len += 1;
            }
        }
        if chunk.len() >= CHUNK_MAX {
            let upper = chunk.split_off(CHUNK_MAX / 2);
            self.chunks.insert(index + 1, Arc::new(upper));
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (index, at) = self.locate(key);
        let at = at.ok()?;
        let (_, value) = Arc::make_mut(&mut self.chunks[index]).remove(at);
        self.len -= 1;
        if self.chunks[index].is_empty() {
            self.chunks.remove(index);
        } else if index > 0 && self.chunks[index - 1].len() + self.chunks[index].len() <= CHUNK_MAX / 2 {
            // Merge small chunks, because the cost of a clone grows with their number.
            let chunk = self.chunks.remove(index);
            Arc::make_mut(&mut self.chunks[index - 1]).extend(chunk.iter().cloned());
        }
        Some(value)
    }
}
