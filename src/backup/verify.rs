//! Checks the runs in a store.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use mainstem_client::proto::{AccessBackup, BackupPiece};
use serde::Serialize;

use super::CONCURRENCY;
use super::Error;
use super::manifest::{Manifest, RunId};
use super::object::{Inventory, ObjectRef};
use super::progress::Progress;
use super::store::Store;

/// The result of checking one run. The run is intact if there are no problems.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct RunReport {
    #[serde(flatten)]
    pub id: RunId,
    pub objects: u64,
    pub bytes: u64,
    pub problems: Vec<String>,
}

struct Verifier<'a> {
    store: &'a Store,
    /// Set for a quick check.
    inventory: Option<Inventory>,
    progress: Progress,
    /// The problem, if any, of each checked object. An object that several runs share is read only once.
    checked: BTreeMap<String, Option<String>>,
}

impl Verifier<'_> {
    async fn check_object(&self, object: &ObjectRef, is_access: bool) -> Result<Option<String>, Error> {
        let damage = if let Some(inventory) = &self.inventory {
            inventory.check(object).err()
        } else if is_access {
            object.inspect::<AccessBackup>(self.store).await?.err()
        } else {
            let damage = object.inspect::<BackupPiece>(self.store).await?.err();
            self.progress.advance(object.raw_bytes).await;
            damage
        };
        Ok(damage.map(|damage| damage.to_string()))
    }

    async fn problems(&mut self, manifest: &Manifest) -> Result<Vec<String>, Error> {
        let verifier = &*self;
        let unchecked = manifest.objects().filter(|o| !verifier.checked.contains_key(&o.key));
        let results: Vec<_> = stream::iter(unchecked)
            .map(|object| async move {
                let problem = verifier.check_object(object, manifest.access.as_ref() == Some(object));
                Ok::<_, Error>((object.key.clone(), problem.await?))
            })
            .buffer_unordered(CONCURRENCY)
            .try_collect()
            .await?;
        self.checked.extend(results);

        let problem = |object: &ObjectRef| self.checked.get(&object.key).cloned().flatten();
        let mut problems: Vec<_> = manifest.access.iter().filter_map(problem).collect();
        if let Some(keyring) = self.store.keyring() {
            problems.extend(keyring.damage.iter().map(ToString::to_string));
        }
        for stream in &manifest.streams {
            let name = super::qualified(&stream.namespace, &stream.name);
            let mut found: Vec<_> = stream.objects().filter_map(problem).collect();
            found.extend(stream.decode_spec().err().map(|damage| damage.to_string()));
            for (index, shard) in stream.shards.iter().enumerate() {
                let gaps = shard
                    .segments
                    .array_windows()
                    .filter(|[one, next]| one.end < next.first);
                found.extend(gaps.map(|[one, _]| format!("shard {index} has a gap at sequence {}", one.end)));
            }
            problems.extend(found.into_iter().map(|problem| format!("{name}: {problem}")));
        }
        Ok(problems)
    }
}

/// Checks that runs are complete and undamaged. A `quick` check compares only the sizes of the objects, without
/// downloading them.
pub async fn verify(store: &Store, ids: Vec<RunId>, quick: bool) -> Result<Vec<RunReport>, Error> {
    let mut verifier = Verifier {
        store,
        inventory: if quick {
            Some(Inventory::list(store).await?)
        } else {
            None
        },
        progress: Progress::new(store, "checked", None),
        checked: BTreeMap::new(),
    };
    let mut reports = Vec::new();
    for id in ids {
        let (objects, bytes, problems) = match id.inspect(store).await? {
            Ok(manifest) => {
                let problems = verifier.problems(&manifest).await?;
                (manifest.objects().count() as u64, manifest.bytes(), problems)
            }
            Err(damage) => (0, 0, vec![damage.to_string()]),
        };
        reports.push(RunReport {
            id,
            objects,
            bytes,
            problems,
        });
    }
    Ok(reports)
}
