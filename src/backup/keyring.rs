//! The keys of an encrypted location.
//!
//! A random data key seals all objects, manifests and checkpoints. The user's key only wraps the data key, so a rotation
//! rewrites no data. Anyone who has unwrapped the data key can still read the location after a rotation. The keys are
//! symmetric, because a run reads earlier manifests and merges segments.
//!
//! A wrapped key is stored as `encryption-keys/DATA_KEY_ID-USER_KEY_ID.COPY`. With these names, no command can overwrite
//! another data key, and a wrong key is never mistaken for damage. There are two copies, because one bad byte would
//! otherwise destroy every run. A location has several data keys only if it was merged with another one.
//!
//! A location is either encrypted or not. The data key is created under an exclusive lease, and only in a location without
//! runs and objects. Every run checks the keys again under its own lease.
//!
//! Encryption does not hide the names and sizes of objects. It also cannot reveal that a whole run was deleted.

use std::collections::BTreeSet;

use mainstem_objects::directory::unfinished_key;

use super::cipher::{EncryptionKey, ID_BYTES, key_id_of};
use super::lease::{Lease, Purpose};
use super::manifest::RunId;
use super::object::Inventory;
use super::{Damage, Error, Store};

const PREFIX: &str = "encryption-keys";
const COPIES: [&str; 2] = ["1", "2"];

/// The name of a wrapped key, without the number of its copy.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct WrappedKey {
    data_key_id: String,
    user_key_id: String,
}

impl WrappedKey {
    /// Returns `None` unless `name` has exactly the layout of a wrapped key.
    fn parse(name: &str) -> Option<Self> {
        let is_id = |text: &str| text.len() == 2 * ID_BYTES && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let (ids, copy) = name.strip_prefix(PREFIX)?.strip_prefix('/')?.split_once('.')?;
        let (data_key_id, user_key_id) = ids.split_once('-')?;
        (is_id(data_key_id) && is_id(user_key_id) && COPIES.contains(&copy)).then(|| WrappedKey {
            data_key_id: data_key_id.to_owned(),
            user_key_id: user_key_id.to_owned(),
        })
    }

    fn copies(&self) -> [String; 2] {
        COPIES.map(|copy| format!("{PREFIX}/{}-{}.{copy}", self.data_key_id, self.user_key_id))
    }
}

/// The data keys that a user's key unwraps.
#[derive(Debug)]
pub(super) struct Keyring {
    user_key: EncryptionKey,
    /// Never empty.
    data_keys: Vec<EncryptionKey>,
    /// The IDs of the data keys that only another user's key unwraps.
    inaccessible: BTreeSet<String>,
    /// The unusable copies of the wrapped keys.
    pub(super) damage: Vec<Damage>,
}

impl Keyring {
    /// Returns `None` if the location has no wrapped key. Otherwise, fails unless `user_key` unwraps one.
    pub(super) async fn load(store: &Store, user_key: Option<&EncryptionKey>) -> Result<Option<Self>, Error> {
        let names = store.keys(PREFIX, None).await?;
        let stored = BTreeSet::from_iter(names.iter().filter_map(|name| WrappedKey::parse(name)));
        if stored.is_empty() {
            return Ok(None);
        }
        let user_key = user_key.ok_or_else(|| Error::KeyRequired(store.location.clone()))?;
        let user_key_id = user_key.id();
        let mut inaccessible = BTreeSet::from_iter(stored.iter().map(|key| key.data_key_id.clone()));
        let (mut data_keys, mut damage) = (Vec::new(), Vec::new());
        for wrapped in stored.iter().filter(|key| key.user_key_id == user_key_id) {
            inaccessible.remove(&wrapped.data_key_id);
            let mut intact = None;
            for name in wrapped.copies() {
                let content = store.get(&name).await?;
                match content.map(|content| user_key.unwrap_key(&name, &content)) {
                    Some(Some(data_key)) => intact = Some(data_key),
                    Some(None) => damage.push(Damage::Authentication(name)),
                    None => damage.push(Damage::Missing(name)),
                }
            }
            data_keys.extend(intact);
        }
        if data_keys.is_empty() {
            // If both copies are missing, a rotation has deleted them since the listing.
            let damage = damage.into_iter().find(|copy| !matches!(copy, Damage::Missing(_)));
            return Err(damage.map_or_else(|| Error::WrongKey(store.location.clone()), Error::DataKeyLost));
        }
        Ok(Some(Keyring {
            user_key: user_key.clone(),
            data_keys,
            inaccessible,
            damage,
        }))
    }

    /// Like [`load`](Self::load), for a location that is known to be encrypted.
    async fn reload(store: &Store, user_key: &EncryptionKey) -> Result<Self, Error> {
        Self::load(store, Some(user_key)).await?.ok_or_else(keys_missing)
    }

    /// Encrypts an empty location, unless another command has done so first. `store` has no keyring yet.
    pub(super) async fn create(
        store: &Store,
        user_key: &EncryptionKey,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, Error> {
        let lease = Lease::new(store, Purpose::CreateKey);
        let work = async {
            if let Some(keyring) = Self::load(store, Some(user_key)).await? {
                return Ok(keyring);
            }
            check_empty(store).await?;
            lease.check()?;
            write_wrapped(store, user_key, &[EncryptionKey::generate()]).await?;
            Self::reload(store, user_key).await
        };
        lease.hold(Box::pin(work), stop).await
    }

    /// Returns the key for new objects.
    pub(super) fn data_key(&self) -> &EncryptionKey {
        &self.data_keys[0]
    }

    pub(super) fn open(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>, Damage> {
        let unauthentic = || Damage::Authentication(name.to_owned());
        let id = key_id_of(sealed).ok_or_else(unauthentic)?;
        let Some(data_key) = self.data_keys.iter().find(|key| key.id() == id) else {
            let key = name.to_owned();
            return Err(Damage::UnknownDataKey { key, id });
        };
        data_key.open(name, sealed).ok_or_else(unauthentic)
    }

    /// Returns whether an object names a data key that only another user's key unwraps.
    pub(super) fn needs_another_key(&self, sealed: &[u8]) -> bool {
        key_id_of(sealed).is_some_and(|id| self.inaccessible.contains(&id))
    }
}

fn keys_missing() -> Error {
    Error::DataKeyLost(Damage::Missing(format!("{PREFIX}/")))
}

async fn write_wrapped(store: &Store, user_key: &EncryptionKey, data_keys: &[EncryptionKey]) -> Result<(), Error> {
    for data_key in data_keys {
        let wrapped = WrappedKey {
            data_key_id: data_key.id(),
            user_key_id: user_key.id(),
        };
        for name in wrapped.copies() {
            store.put(&name, user_key.wrap_key(&name, data_key).into()).await?;
        }
    }
    Ok(())
}

/// Fails if a location without wrapped keys has runs or objects. `store` has no keyring.
pub(super) async fn check_empty(store: &Store) -> Result<(), Error> {
    let runs = match RunId::list(store).await {
        Err(Error::KeyRequired(_)) => return Err(keys_missing()),
        runs => runs?,
    };
    if runs.is_empty() && Inventory::list(store).await?.0.is_empty() {
        return Ok(());
    }
    Err(Error::NotEncrypted(store.location.clone()))
}

/// Checks that the location has not been encrypted and its key not rotated since `store` was opened. Also repairs the
/// wrapped keys. The caller holds the lease of a run, so that a repair cannot undo a rotation.
pub(super) async fn prepare_run(store: &Store) -> Result<(), Error> {
    let Some(opened) = store.keyring() else {
        return Keyring::load(store, None).await.map(drop);
    };
    let keyring = Keyring::reload(store, &opened.user_key).await?;
    if let Some(damage) = keyring.damage.first() {
        store.warn(format!("writing the data key again, because {damage}"));
        write_wrapped(store, &keyring.user_key, &keyring.data_keys).await?;
    }
    Ok(())
}

/// Replaces the key with which `store` was opened. Waits for running backups, and fails with [`Error::Stopped`] if `stop`
/// completes. After an interruption, at least one of the two keys opens the location.
///
/// Also retires any other key that wraps the same data keys, which an interrupted rotation can leave behind.
pub async fn rotate_key(store: &Store, new_key: &EncryptionKey, stop: impl Future<Output = ()>) -> Result<(), Error> {
    let Some(opened) = store.keyring() else {
        return Err(Error::NotEncrypted(store.location.clone()));
    };
    let (old_id, new_id) = (opened.user_key.id(), new_key.id());
    if old_id == new_id {
        return Err(Error::SameKey);
    }
    let lease = Lease::new(store, Purpose::RotateKey);
    let work = async {
        let old = Keyring::reload(store, &opened.user_key).await?;
        write_wrapped(store, new_key, &old.data_keys).await?;
        // An old wrapped key is deleted only after its replacement has been read back.
        let new = Keyring::reload(store, new_key).await?;
        let ids = |keyring: &Keyring| BTreeSet::from_iter(keyring.data_keys.iter().map(EncryptionKey::id));
        let rewrapped = &ids(&old) & &ids(&new);
        let mut names = store.keys(PREFIX, None).await?;
        // The old key's copies are deleted last, because a repeated command needs them to finish the rotation.
        names.sort_by_key(|name| WrappedKey::parse(name).is_some_and(|key| key.user_key_id == old_id));
        for name in names {
            let wrapped = WrappedKey::parse(unfinished_key(&name).unwrap_or(&name));
            if wrapped.is_some_and(|key| key.user_key_id != new_id && rewrapped.contains(&key.data_key_id)) {
                lease.check()?;
                store.delete(&name).await?;
            }
        }
        store.sync_deletions(PREFIX)
    };
    lease.hold(Box::pin(work), stop).await
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;
    use std::future::pending;
    use std::path::PathBuf;

    use bytes::Bytes;
    use mainstem_client::proto::BackupPiece;
    use tempfile::TempDir;

    use super::*;
    use crate::checkpoint::{Checkpoint, PartialRun};
    use crate::manifest::{Segment, ShardBackup};
    use crate::object::{ObjectBuffer, ObjectRef};
    use crate::{Location, Prune};

    const STEM: &str = "0123456789abcdef0123456789abcdef/0/1-2";

    struct Vault(TempDir);

    impl Vault {
        fn new() -> Self {
            Vault(tempfile::tempdir().unwrap())
        }

        fn location(&self) -> Location {
            Location::Directory(self.0.path().to_owned())
        }

        async fn create(&self, key: Option<&EncryptionKey>) -> Result<Store, Error> {
            Store::create(&self.location(), key, drop, pending()).await
        }

        async fn open(&self, key: Option<&EncryptionKey>) -> Result<Store, Error> {
            Store::open(&self.location(), key, drop).await
        }

        fn wrapped_keys(&self) -> Vec<PathBuf> {
            let entries = fs::read_dir(self.0.path().join(PREFIX)).unwrap();
            entries.map(|entry| entry.unwrap().path()).collect()
        }
    }

    async fn write_object(store: &Store) -> ObjectRef {
        let mut buffer = ObjectBuffer::default();
        buffer.push(&BackupPiece::default());
        buffer.write(store, STEM).await.unwrap()
    }

    #[tokio::test]
    async fn concurrent_first_runs_share_one_data_key() {
        let (vault, key) = (Vault::new(), EncryptionKey::generate());
        let (first, second) = tokio::join!(vault.create(Some(&key)), vault.create(Some(&key)));
        assert_eq!(vault.wrapped_keys().len(), COPIES.len());
        let object = write_object(&first.unwrap()).await;
        assert_eq!(write_object(&second.unwrap()).await, object, "equal content is reused");

        let other = Vault::new();
        let elsewhere = write_object(&other.create(Some(&key)).await.unwrap()).await;
        assert_ne!(elsewhere.key, object.key, "the digest depends on the data key");
    }

    #[tokio::test]
    async fn location_never_mixes_plaintext_and_ciphertext() {
        let (vault, key) = (Vault::new(), EncryptionKey::generate());
        let plain = vault.create(None).await.unwrap();
        let object = write_object(&plain).await;
        assert!(matches!(vault.create(Some(&key)).await, Err(Error::NotEncrypted(_))));
        plain.delete(&object.key).await.unwrap();
        assert!(matches!(vault.open(Some(&key)).await, Err(Error::NoRuns(_))));

        vault.create(Some(&key)).await.unwrap();
        assert!(matches!(vault.create(None).await, Err(Error::KeyRequired(_))));
        assert!(matches!(prepare_run(&plain).await, Err(Error::KeyRequired(_))));
    }

    #[tokio::test]
    async fn damaged_copy_of_the_data_key_is_repaired_and_a_lost_key_is_never_replaced() {
        let (vault, key) = (Vault::new(), EncryptionKey::generate());
        let object = write_object(&vault.create(Some(&key)).await.unwrap()).await;
        for copy in vault.wrapped_keys() {
            fs::write(copy, "damaged").unwrap();
            let store = vault.open(Some(&key)).await.unwrap();
            assert_eq!(store.keyring().unwrap().damage.len(), 1);
            assert_eq!(object.read::<BackupPiece>(&store).await.unwrap().len(), 1);
            prepare_run(&store).await.unwrap();
        }
        let store = vault.open(Some(&key)).await.unwrap();
        assert!(store.keyring().unwrap().damage.is_empty());
        RunId::write_marker(&store, "nightly").await.unwrap();

        for copy in vault.wrapped_keys() {
            fs::write(copy, "damaged").unwrap();
        }
        assert!(matches!(vault.create(Some(&key)).await, Err(Error::DataKeyLost(_))));
        fs::remove_dir_all(vault.0.path().join(PREFIX)).unwrap();
        assert!(matches!(vault.create(Some(&key)).await, Err(Error::DataKeyLost(_))));
        let plain = vault.create(None).await.unwrap();
        for name in ["nightly", "other"] {
            let newest = RunId::newest(&plain, name, None).await;
            assert!(matches!(newest, Err(Error::KeyRequired(_))), "{name}");
        }
    }

    #[tokio::test]
    async fn rotation_retires_the_key_that_an_interrupted_rotation_left() {
        let vault = Vault::new();
        let [first, second, third] = [(); 3].map(|()| EncryptionKey::generate());
        let store = vault.create(Some(&first)).await.unwrap();
        write_wrapped(&store, &second, &store.keyring().unwrap().data_keys)
            .await
            .unwrap();
        let store = vault.open(Some(&second)).await.unwrap();
        rotate_key(&store, &third, pending()).await.unwrap();
        assert!(matches!(vault.open(Some(&first)).await, Err(Error::WrongKey(_))));
        assert_eq!(vault.wrapped_keys().len(), COPIES.len());
        vault.open(Some(&third)).await.unwrap();
    }

    #[tokio::test]
    async fn unknown_data_key_is_named() {
        let vault = Vault::new();
        let store = vault.create(Some(&EncryptionKey::generate())).await.unwrap();
        let foreign = EncryptionKey::generate();
        let damage = store.unseal("name", foreign.seal("name", b"{}").into()).unwrap_err();
        assert!(
            damage
                .to_string()
                .contains(&format!("unknown data key {}", foreign.id())),
            "{damage}"
        );
    }

    #[tokio::test]
    async fn interrupted_rotation_can_be_repeated() {
        let (vault, old, new) = (Vault::new(), EncryptionKey::generate(), EncryptionKey::generate());
        let store = vault.create(Some(&old)).await.unwrap();
        let object = write_object(&store).await;
        assert!(matches!(rotate_key(&store, &old, pending()).await, Err(Error::SameKey)));

        let data_keys = &store.keyring().unwrap().data_keys;
        let copy = vault.wrapped_keys().remove(0);
        write_wrapped(&store, &new, data_keys).await.unwrap();
        fs::rename(&copy, format!("{}#1", copy.display())).unwrap();
        rotate_key(&store, &new, pending()).await.unwrap();

        assert_eq!(vault.wrapped_keys().len(), COPIES.len());
        assert!(matches!(vault.open(Some(&old)).await, Err(Error::WrongKey(_))));
        assert!(matches!(prepare_run(&store).await, Err(Error::WrongKey(_))));
        let rotated = vault.open(Some(&new)).await.unwrap();
        assert_eq!(object.read::<BackupPiece>(&rotated).await.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn run_under_another_users_key_is_not_damage() {
        let (vault, key) = (Vault::new(), EncryptionKey::generate());
        let store = vault.create(Some(&key)).await.unwrap();
        let data_keys = [EncryptionKey::generate()];
        let other_key = EncryptionKey::generate();
        write_wrapped(&store, &other_key, &data_keys).await.unwrap();
        let name = "runs/merged/20260101T000000.000Z.json.sealed";
        store.put(name, data_keys[0].seal(name, b"{}").into()).await.unwrap();

        let store = vault.open(Some(&key)).await.unwrap();
        let runs = RunId::list(&store).await.unwrap();
        assert!(matches!(runs[0].inspect(&store).await, Err(Error::WrongKey(_))));
    }

    #[tokio::test]
    async fn checkpoint_is_sealed_and_protects_its_objects_from_a_prune() {
        let (vault, key) = (Vault::new(), EncryptionKey::generate());
        let store = vault.create(Some(&key)).await.unwrap();
        let mut shard = ShardBackup::default();
        shard.segments.push(Segment {
            first: 1,
            end: 2,
            first_time_us: None,
            object: write_object(&store).await,
        });
        let run = PartialRun {
            previous: None,
            full: true,
            shards: [("shard".to_owned(), shard)].into(),
        };
        let plaintext = Bytes::from(crate::manifest::encode(&run, 1));
        let checkpoint = Checkpoint::new(&store, "nightly");
        checkpoint.start(run).await.unwrap();
        assert!(checkpoint.load(None).await.unwrap().is_some());
        let prune = Prune::named(Vec::new());
        assert_eq!(prune.dry_run(&store).await.unwrap().objects, 0);

        store.put("leases/checkpoint-nightly.sealed", plaintext).await.unwrap();
        assert!(checkpoint.load(None).await.unwrap().is_none());
        assert_eq!(prune.dry_run(&store).await.unwrap().objects, 2);
    }
}
