//! Selects benchmarks and their variants by name.

use anyhow::{Result, bail};

use super::{ALL, Benchmark};
use crate::variant::Variant;

/// The benchmarks that also run in each [`Variant`].
pub const WITH_VARIANTS: &[&str] = &[
    "read-128",
    "r3-read-128",
    "read-decoded",
    "filter-1of1000",
    "kv-prefix",
    "r3-consume-128",
    "r3-deliver",
    "consume-unary",
    "nats-pull",
    "mirror-128",
    "mirror-lag",
    "mirror-cut",
    "consumer-lag",
    "backup",
    "backup-runs",
    "backup-latency",
];

/// The benchmarks that also have the variant `@cloud`. Some others have only that variant, and its suffix in their name.
pub const WITH_CLOUD: &[&str] = &[
    "r3-pub-128",
    "r3-pub-1k",
    "r3-pub-one-p50",
    "r3-kv",
    "r3-deliver",
    "sync-200",
    "kafka-peer",
];
const CLOUD_SUFFIX: &str = "@cloud";

/// One variant of a benchmark.
pub struct Choice {
    /// The benchmark's name with the variant's suffix.
    pub name: String,
    pub benchmark: &'static Benchmark,
    pub variant: Variant,
    /// Targets apply only without an added suffix.
    pub has_targets: bool,
}

/// Returns the named benchmarks and variants in list order, or all of them if `names` is empty.
pub fn choose(names: &[String]) -> Result<Vec<Choice>> {
    let mut choices = Vec::new();
    for benchmark in ALL {
        let is_cloud = benchmark.name.ends_with(CLOUD_SUFFIX);
        let mut variants = vec![("", if is_cloud { Variant::CLOUD } else { Variant::PLAIN })];
        if WITH_VARIANTS.contains(&benchmark.name) {
            variants.extend(Variant::OF_READS);
        }
        if WITH_CLOUD.contains(&benchmark.name) {
            variants.push((CLOUD_SUFFIX, Variant::CLOUD));
        }
        for (suffix, variant) in variants {
            let name = format!("{}{suffix}", benchmark.name);
            if names.is_empty() || names.contains(&name) {
                choices.push(Choice {
                    name,
                    benchmark,
                    variant,
                    has_targets: suffix.is_empty(),
                });
            }
        }
    }
    for name in names {
        if !choices.iter().any(|choice| choice.name == *name) {
            bail!("unknown benchmark {name}; --list prints the names and variants");
        }
    }
    Ok(choices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variants_are_chosen_by_suffix() -> Result<()> {
        assert_eq!(
            choose(&[])?.len(),
            ALL.len() + 3 * WITH_VARIANTS.len() + WITH_CLOUD.len()
        );
        let chosen = choose(&["backup@remote".to_owned(), "backup".to_owned()])?;
        let variants: Vec<_> = chosen.iter().map(|choice| choice.variant).collect();
        assert_eq!(variants, [Variant::PLAIN, Variant::REMOTE]);
        assert!(choose(&["failover@single".to_owned()]).is_err());
        Ok(())
    }
}
