//! Pages of consumer names. Ordered consumers exist only on this node, so they are merged with the stored ones.

use crate::jetstream::api::Account;
use crate::jetstream::error::ApiResult;

/// The range of stored names that contains a page, wherever the ordered consumers sort.
struct Window {
    /// The position of the first stored name.
    start: usize,
    /// The number of merged names that precede the page.
    lead: usize,
    limit: usize,
}

impl Window {
    fn new(offset: usize, limit: usize, ordered: usize) -> Self {
        let lead = offset.min(ordered);
        Self {
            start: offset - lead,
            lead,
            limit,
        }
    }

    fn size(&self) -> usize {
        self.lead + self.limit
    }

    fn page(&self, mut stored: Vec<String>, ordered: Vec<String>) -> Vec<String> {
        stored.extend(ordered);
        stored.sort_unstable();
        stored.into_iter().skip(self.lead).take(self.limit).collect()
    }
}

impl Account<'_> {
    /// Returns up to `limit` consumer names from position `offset`, and the number of all consumers.
    pub(in crate::jetstream) async fn consumer_name_page(
        &self,
        stream: &str,
        offset: usize,
        limit: usize,
    ) -> ApiResult<(Vec<String>, usize)> {
        let ordered = self.ordered_names(stream);
        let window = Window::new(offset, limit, ordered.len());
        let (stored, stored_total) = self
            .service()
            .consumers
            .consumer_name_page(
                self.context(),
                &self.access.namespace,
                stream,
                window.start,
                window.size(),
            )
            .await?;
        let total = stored_total + ordered.len();
        Ok((window.page(stored, ordered), total))
    }
}

#[cfg(test)]
mod tests {
    use super::Window;

    #[test]
    fn consumer_page_reads_a_bounded_window() {
        let all = ["a", "b", "c", "d", "e", "f", "g"].map(String::from);
        for mask in 0..1_usize << all.len() {
            let select = |bit: usize| -> Vec<String> {
                let indexes = (0..all.len()).filter(|index: &usize| (mask >> *index) & 1 == bit);
                indexes.map(|index| all[index].clone()).collect()
            };
            let (stored, ordered) = (select(0), select(1));
            for offset in (0..9).chain([usize::MAX]) {
                for limit in 0..4 {
                    let window = Window::new(offset, limit, ordered.len());
                    assert!(window.size() <= limit + ordered.len());
                    let read = stored.iter().skip(window.start).take(window.size()).cloned().collect();
                    let expected: Vec<_> = all.iter().skip(offset).take(limit).cloned().collect();
                    assert_eq!(window.page(read, ordered.clone()), expected);
                }
            }
        }
    }
}
