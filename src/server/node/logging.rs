//! Sets up logging to standard error.

use std::ffi::OsString;
use std::io::IsTerminal;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::FmtSpan;

use super::config::{LogFormat, LogSection};

/// Installs the global log subscriber. Later calls, as in tests, have no effect.
pub fn install(log: &LogSection) {
    let directives = directives(&log.level.0);
    // Show module paths only with debug levels or custom filters; operators do not need them.
    let is_plain = ["off", "error", "warn", "info"].contains(&log.level.0.trim());
    let filter = EnvFilter::try_new(&directives).unwrap_or_else(|_| EnvFilter::new("info"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_span_events(FmtSpan::NONE)
        .with_target(!is_plain)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal() && wants_colour(|name| std::env::var_os(name)));
    // An error means that a subscriber is already installed.
    let _ = match log.format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder
            .json()
            .flatten_event(true)
            .with_current_span(true)
            .with_span_list(false)
            .try_init(),
    };
}

/// Returns whether to use colours. Any non-empty `NO_COLOR` disables them; see no-color.org.
fn wants_colour(env: impl Fn(&str) -> Option<OsString>) -> bool {
    env("NO_COLOR").is_none_or(|text| text.is_empty()) && env("TERM").is_none_or(|term| term != "dumb")
}

/// Layers that are crates of their own. Log filters name them as the `mainstem` crate re-exports them.
const LAYER_CRATES: [&str; 11] = [
    "broker", "bus", "control", "frontend", "gateway", "kafka", "nats", "node", "raft", "service", "storage",
];

/// Rewrites a log filter directive for `mainstem::MODULE` to use the path at which the module is defined.
fn with_crate_path(directive: &str) -> String {
    let Some(path) = directive.trim_start().strip_prefix("mainstem::") else {
        return directive.to_owned();
    };
    let module = &path[..path.find([':', '=', '[']).unwrap_or(path.len())];
    match module {
        "base" | "machine" | "wire" => format!("mainstem_core::{path}"),
        // A filter matches by prefix.
        _ if LAYER_CRATES.iter().any(|layer| layer.starts_with(module)) => format!("mainstem_{path}"),
        _ => directive.to_owned(),
    }
}

/// Builds the filter directives, and silences openraft unless the filter names it. openraft warns about every call to
/// an offline node, whereas this crate reports such a node once.
fn directives(level: &str) -> String {
    let level = level.split(',').map(with_crate_path).collect::<Vec<_>>().join(",");
    if level.contains("openraft") {
        level
    } else if ["debug", "trace"].contains(&level.trim()) {
        format!("{level},openraft=warn")
    } else {
        format!("{level},openraft=off")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_can_be_switched_off() {
        let with =
            |name: &'static str, text: &'static str| move |requested: &str| (requested == name).then(|| text.into());
        assert!(wants_colour(|_| None) && wants_colour(with("NO_COLOR", "")) && wants_colour(with("TERM", "xterm")));
        assert!(!wants_colour(with("NO_COLOR", "1")) && !wants_colour(with("TERM", "dumb")));
    }

    #[test]
    fn module_paths_are_mapped_to_crates() {
        assert_eq!(
            directives("info,mainstem::machine::shard=debug,mainstem::frontend=trace"),
            "info,mainstem_core::machine::shard=debug,mainstem_frontend=trace,openraft=off"
        );
        assert_eq!(with_crate_path("mainstem::node::logging::tests"), module_path!());
        assert_eq!(with_crate_path("mainstem::apiary=debug"), "mainstem::apiary=debug");
    }

    #[test]
    fn openraft_is_silenced_unless_requested() {
        for (level, directives_of) in [
            ("info", "info,openraft=off"),
            ("debug", "debug,openraft=warn"),
            ("info,mainstem::raft=debug", "info,mainstem_raft=debug,openraft=off"),
            ("warn,openraft=info", "warn,openraft=info"),
        ] {
            assert_eq!(directives(level), directives_of);
        }
    }
}
