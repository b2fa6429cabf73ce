//! The last successful run of each backup. There are few backups, so they are stored in the cluster record.

use super::cluster::ClusterState;
use super::commit::{Applied, Commit};
use super::{MetaOutcome, MetaRejection};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::BackupRecord;

/// Maximum number of backup names in the catalog.
const BACKUPS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
const TARGET_BYTES_MAX: usize = 1_024;
const RUN_BYTES_MAX: usize = 255;
/// A backup is overdue after its interval plus `1 / GRACE_DIVISOR` of it, because the duration of runs varies.
const GRACE_DIVISOR: u64 = 10;

/// Returns whether the next run of a backup should have finished by `now_us`.
pub fn is_backup_overdue(backup: &BackupRecord, now_us: u64) -> bool {
    let allowed = backup.interval_us.saturating_add(backup.interval_us / GRACE_DIVISOR);
    backup.interval_us > 0 && now_us.saturating_sub(backup.finished_us) > allowed
}

fn invalid(why: String) -> Result<(), MetaRejection> {
    Err(MetaRejection::BadSettings { why })
}

pub(super) fn check_name(name: &str) -> Result<(), MetaRejection> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.bytes().all(is_allowed) {
        return invalid(format!(
            "a backup's name must have 1-{NAME_BYTES_MAX} letters, digits, '_' and '-'"
        ));
    }
    Ok(())
}

pub(super) fn check_record(backup: &BackupRecord) -> Result<(), MetaRejection> {
    check_name(&backup.name)?;
    for (field, text, max) in [
        ("target", &backup.target, TARGET_BYTES_MAX),
        ("run", &backup.run, RUN_BYTES_MAX),
    ] {
        if text.len() > max || text.chars().any(char::is_control) {
            return invalid(format!(
                "a backup's {field} must have at most {max} bytes and no control characters"
            ));
        }
    }
    Ok(())
}

impl ClusterState {
    pub fn record_backup(&self, time_us: u64, backup: &BackupRecord) -> Applied {
        let mut cluster = self.edit()?;
        let backup = BackupRecord {
            finished_us: time_us,
            ..backup.clone()
        };
        match cluster.backups.binary_search_by(|other| other.name.cmp(&backup.name)) {
            Ok(at) => cluster.backups[at] = backup,
            Err(_) if cluster.backups.len() >= BACKUPS_MAX => {
                return Err(MetaRejection::BadSettings {
                    why: format!(
                        "the cluster has reached its limit of {BACKUPS_MAX} backup names; remove one with `mainstem \
                         backup forget`"
                    ),
                });
            }
            Err(at) => cluster.backups.insert(at, backup),
        }
        Ok(Commit::Cluster(cluster))
    }

    pub fn forget_backup(&self, name: &str) -> Applied {
        let known = self.initialised()?;
        let mut cluster = pb::ClusterRecord::clone(known);
        cluster.backups.retain(|backup| backup.name != name);
        if cluster.backups.len() == known.backups.len() {
            return Ok(Commit::Done(MetaOutcome::ClusterChanged(known.clone())));
        }
        Ok(Commit::Cluster(cluster))
    }
}
