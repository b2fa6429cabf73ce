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

/// Module paths from earlier releases that existing log filters may still name, each with the module's current path.
const MOVED_MODULES: [(&str, &str); 5] = [
    ("mainstem::base", "mainstem_core::base"),
    ("mainstem::wire", "mainstem_core::wire"),
    ("mainstem::machine", "mainstem_core::machine"),
    ("mainstem::api", "mainstem::frontend::grpc"),
    ("mainstem::monitor", "mainstem::frontend::http"),
];

/// Rewrites a log filter directive that names one of [`MOVED_MODULES`], or a submodule of one, to use the current path.
fn with_current_path(directive: &str) -> String {
    let moved = MOVED_MODULES.iter().find_map(|(released, current)| {
        let rest = directive.trim_start().strip_prefix(released)?;
        (rest.is_empty() || rest.starts_with([':', '=', '['])).then(|| format!("{current}{rest}"))
    });
    moved.unwrap_or_else(|| directive.to_owned())
}

/// Builds the filter directives, and silences openraft unless the filter names it. openraft warns about every call to
/// an offline node, whereas this crate reports such a node once.
fn directives(level: &str) -> String {
    let level = level.split(',').map(with_current_path).collect::<Vec<_>>().join(",");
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
    fn released_module_paths_are_mapped() {
        assert_eq!(
            directives("info,mainstem::machine::shard=debug,mainstem::api=trace"),
            "info,mainstem_core::machine::shard=debug,mainstem::frontend::grpc=trace,openraft=off"
        );
        assert_eq!(with_current_path("mainstem::monitor"), "mainstem::frontend::http");
        assert_eq!(with_current_path("mainstem::apiary=debug"), "mainstem::apiary=debug");
    }

    #[test]
    fn openraft_is_silenced_unless_requested() {
        for (level, directives_of) in [
            ("info", "info,openraft=off"),
            ("debug", "debug,openraft=warn"),
            ("info,mainstem::raft=debug", "info,mainstem::raft=debug,openraft=off"),
            ("warn,openraft=info", "warn,openraft=info"),
        ] {
            assert_eq!(directives(level), directives_of);
        }
    }
}
