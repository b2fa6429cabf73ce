//! Parses and formats setting values, such as `128MiB`, `5s` and `127.0.0.1:7411`. Formatted values parse back to the
//! same value.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::remotes::RemotesError;
use crate::model::limits::PLACEMENT_TAGS_MAX;
use crate::model::size;
use crate::wire::spec::check_label;

/// The type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Text,
    Path,
    Address,
    Hosts,
    HostNames,
    Origins,
    Pairs,
    Remotes,
    Size,
    Duration,
    Count,
    Ratio,
    Switch,
    Choice(&'static [&'static str]),
}

impl Kind {
    /// Returns the value placeholder for help texts.
    pub fn placeholder(self) -> &'static str {
        match self {
            Kind::Text => "TEXT",
            Kind::Path => "PATH",
            Kind::Address => "ADDR",
            Kind::Hosts => "HOST:PORT",
            Kind::HostNames => "HOSTS",
            Kind::Origins => "ORIGINS",
            Kind::Pairs => "KEY=VALUE",
            Kind::Remotes => "LINKS",
            Kind::Size => "SIZE",
            Kind::Duration => "DURATION",
            Kind::Count => "N",
            Kind::Ratio => "RATIO",
            Kind::Switch => "true|false",
            Kind::Choice(_) => "WORD",
        }
    }

    /// Describes the accepted values, for errors and the reference page.
    pub fn allowed(self) -> String {
        match self {
            Kind::Text => "a string".into(),
            Kind::Path => "a path".into(),
            Kind::Address => {
                "an address with a port, such as 127.0.0.1:7411 or [::1]:7411 (port 0 selects a free port)".into()
            }
            Kind::Hosts => "HOST:PORT, such as node-1.example:7412; a list is comma-separated".into(),
            Kind::HostNames => "comma-separated host names or IP addresses, without a scheme or port".into(),
            Kind::Origins => {
                "comma-separated origins without a path, such as `https://app.example:8443`, or `*`".into()
            }
            Kind::Pairs => "comma-separated KEY=VALUE pairs with unique keys; letters, digits, '_', '-' and '.'".into(),
            Kind::Remotes => "a cluster's name, addresses and rights, such as \"us us1:7414 allow=read,mirror\"; \
                separate clusters with semicolons, and list each once. Rights: read, publish, admin, mirror, \
                take-over"
                .into(),
            Kind::Size => "bytes, with or without a unit: 65536, 64KiB, 128MiB, 2GiB, 10GB".into(),
            Kind::Duration => "a number with a unit: 250ms, 5s, 2m, 1h, 1m 30s".into(),
            Kind::Count => "a whole number".into(),
            Kind::Ratio => "a number such as 0.2".into(),
            Kind::Switch => "true or false".into(),
            Kind::Choice(words) => format!("one of {}", words.join(", ")),
        }
    }

    /// Whether the value needs quotes in TOML.
    pub fn is_quoted(self) -> bool {
        match self {
            Kind::Text
            | Kind::Path
            | Kind::Address
            | Kind::Hosts
            | Kind::HostNames
            | Kind::Origins
            | Kind::Pairs
            | Kind::Remotes
            | Kind::Size
            | Kind::Duration
            | Kind::Choice(_) => true,
            Kind::Count | Kind::Ratio | Kind::Switch => false,
        }
    }
}

/// A setting's value is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ValueError {
    #[error("\"{text}\" is not valid; allowed: {}", kind.allowed())]
    Invalid { text: String, kind: Kind },
    #[error("\"{text}\" is out of range; allowed: {low} to {high}")]
    OutOfRange { text: String, low: String, high: String },
    #[error(
        "\"{text}\" is not a log level; allowed: off, error, warn, info, debug, trace, or directives by \
         module such as \"info,mainstem::raft=debug\""
    )]
    LogFilter { text: String },
    #[error("{0}; allowed: {allowed}", allowed = Kind::Remotes.allowed())]
    Remotes(#[from] RemotesError),
    #[error("the path starts with `~`, but HOME is not set; write an absolute path")]
    NoHome,
}

/// A type that can be the value of a setting.
pub trait SettingValue: Sized {
    const KIND: Kind;

    /// Parses a value, or returns `None` if it is invalid.
    fn parse(text: &str) -> Option<Self>;

    /// Formats the value so that [`SettingValue::parse`] accepts it. Returns `None` if the value is not set.
    fn show(&self) -> Option<String>;

    /// Returns the number used for range checks, or `None` if the type has no order.
    fn magnitude(&self) -> Option<f64> {
        None
    }

    /// Parses a value and checks it against an inclusive range, whose bounds use the same syntax.
    fn read(text: &str, range: Option<(&str, &str)>) -> Result<Self, ValueError> {
        let value = Self::parse(text).ok_or_else(|| ValueError::Invalid {
            text: text.to_owned(),
            kind: Self::KIND,
        })?;
        if let Some((low, high)) = range {
            let at = |bound: &str| Self::parse(bound).and_then(|bound| bound.magnitude());
            let within = match (at(low), value.magnitude(), at(high)) {
                (Some(low), Some(value), Some(high)) => low <= value && value <= high,
                _ => true,
            };
            if !within {
                return Err(ValueError::OutOfRange {
                    text: text.to_owned(),
                    low: low.to_owned(),
                    high: high.to_owned(),
                });
            }
        }
        Ok(value)
    }
}

/// A number of bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct ByteSize(pub u64);

impl ByteSize {
    /// Creates a size of `count` MiB.
    pub const fn mib(count: u64) -> Self {
        Self(count << 20)
    }

    /// Converts to `usize`, saturating on 32-bit targets.
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

const BINARY: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

impl SettingValue for ByteSize {
    const KIND: Kind = Kind::Size;

    fn parse(text: &str) -> Option<Self> {
        size::parse_setting(text).ok().map(ByteSize)
    }

    fn show(&self) -> Option<String> {
        let fits = |(_, factor): &&(&str, u64)| self.0 >= *factor && self.0.is_multiple_of(*factor);
        Some(match BINARY.iter().find(fits) {
            Some((unit, factor)) => format!("{}{unit}", self.0 / factor),
            None => self.0.to_string(),
        })
    }

    fn magnitude(&self) -> Option<f64> {
        Some(self.0 as f64)
    }
}

impl SettingValue for Duration {
    const KIND: Kind = Kind::Duration;

    fn parse(text: &str) -> Option<Self> {
        humantime::parse_duration(text.trim()).ok()
    }

    fn show(&self) -> Option<String> {
        Some(humantime::format_duration(*self).to_string())
    }

    fn magnitude(&self) -> Option<f64> {
        Some(self.as_secs_f64())
    }
}

impl SettingValue for String {
    const KIND: Kind = Kind::Text;

    fn parse(text: &str) -> Option<Self> {
        (!text.trim().is_empty()).then(|| text.to_owned())
    }

    fn show(&self) -> Option<String> {
        Some(self.clone())
    }
}

impl SettingValue for PathBuf {
    const KIND: Kind = Kind::Path;

    fn parse(text: &str) -> Option<Self> {
        (!text.is_empty()).then(|| PathBuf::from(text))
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string_lossy().into_owned())
    }
}

impl SettingValue for SocketAddr {
    const KIND: Kind = Kind::Address;

    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        match text.strip_prefix("localhost:") {
            Some(port) => Some(SocketAddr::from(([127, 0, 0, 1], port.parse().ok()?))),
            None => text.parse().ok(),
        }
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

/// A non-empty list of `HOST:PORT` addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses(pub Vec<String>);

impl Addresses {
    /// Returns the first address.
    pub fn first(&self) -> &str {
        self.0.first().map_or("", String::as_str)
    }
}

impl SettingValue for Addresses {
    const KIND: Kind = Kind::Hosts;

    fn parse(text: &str) -> Option<Self> {
        let is_address = |text: &str| {
            let (host, port) = text.rsplit_once(':')?;
            let bracketed = host.starts_with('[') && host.ends_with(']');
            let plain = !host.contains([':', '[', ']', '/', '@']) && !host.contains(char::is_whitespace);
            let port: u16 = port.parse().ok()?;
            (!host.is_empty() && (bracketed || plain) && port != 0).then(|| text.to_owned())
        };
        let all: Option<Vec<String>> = text.split(',').map(|one| is_address(one.trim())).collect();
        all.map(Addresses)
    }

    fn show(&self) -> Option<String> {
        Some(self.0.join(","))
    }
}

/// A non-empty list of host names and IP addresses. Names are in lower case, and IPv6 addresses have no brackets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostNames(pub Vec<String>);

impl SettingValue for HostNames {
    const KIND: Kind = Kind::HostNames;

    fn parse(text: &str) -> Option<Self> {
        let host = |text: &str| {
            let bare = text.strip_circumfix('[', ']');
            if let Ok(ip) = bare.unwrap_or(text).parse::<IpAddr>() {
                return Some(ip.to_string());
            }
            let is_name = !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            is_name.then(|| text.to_ascii_lowercase())
        };
        let all: Option<Vec<String>> = text.split(',').map(|one| host(one.trim())).collect();
        all.map(HostNames)
    }

    fn show(&self) -> Option<String> {
        Some(self.0.join(","))
    }
}

/// A non-empty list of web origins, in the form that browsers send. `*` matches every origin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origins(pub Vec<String>);

impl SettingValue for Origins {
    const KIND: Kind = Kind::Origins;

    fn parse(text: &str) -> Option<Self> {
        let origin = |text: &str| {
            if text == "*" {
                return Some(text.to_owned());
            }
            let (scheme, host) = text.trim_end_matches('/').split_once("://")?;
            let host = match (scheme, host.rsplit_once(':')) {
                ("http", Some((host, "80"))) | ("https", Some((host, "443"))) => host,
                _ => host,
            };
            let is_valid = |part: &str| {
                !part.is_empty() && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:[]".contains(c))
            };
            (is_valid(scheme) && is_valid(host)).then(|| format!("{scheme}://{host}"))
        };
        let all: Option<Vec<String>> = text.split(',').map(|one| origin(one.trim())).collect();
        all.map(Origins)
    }

    fn show(&self) -> Option<String> {
        Some(self.0.join(","))
    }
}

/// A node's key-value tags, which stream placement can select.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tags(pub BTreeMap<String, String>);

impl SettingValue for Tags {
    const KIND: Kind = Kind::Pairs;

    fn parse(text: &str) -> Option<Self> {
        let mut tags = BTreeMap::new();
        for pair in text.split(',') {
            let (key, value) = pair.trim().split_once('=')?;
            let is_label = |text: &str| check_label("tags", text).is_ok();
            // Reject repeated keys rather than guess which value was meant.
            if !is_label(key) || !is_label(value) || tags.insert(key.to_owned(), value.to_owned()).is_some() {
                return None;
            }
        }
        (tags.len() <= PLACEMENT_TAGS_MAX).then_some(Tags(tags))
    }

    fn show(&self) -> Option<String> {
        let pairs: Vec<_> = self.0.iter().map(|(key, value)| format!("{key}={value}")).collect();
        Some(pairs.join(","))
    }
}

impl SettingValue for bool {
    const KIND: Kind = Kind::Switch;

    fn parse(text: &str) -> Option<Self> {
        match text.trim() {
            "true" | "1" | "yes" | "on" => Some(true),
            "false" | "0" | "no" | "off" => Some(false),
            _ => None,
        }
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl SettingValue for u32 {
    const KIND: Kind = Kind::Count;

    fn parse(text: &str) -> Option<Self> {
        text.trim().replace('_', "").parse().ok()
    }

    fn show(&self) -> Option<String> {
        Some(self.to_string())
    }

    fn magnitude(&self) -> Option<f64> {
        Some(f64::from(*self))
    }
}

impl SettingValue for f64 {
    const KIND: Kind = Kind::Ratio;

    fn parse(text: &str) -> Option<Self> {
        text.trim().parse().ok().filter(|value: &f64| value.is_finite())
    }

    fn show(&self) -> Option<String> {
        // Always with a decimal point, so that TOML reads it as a float.
        Some(format!("{self:?}"))
    }

    fn magnitude(&self) -> Option<f64> {
        Some(*self)
    }
}

/// An optional value. The empty string and `none` unset the value, for example to override the configuration file with
/// a flag.
impl<T: SettingValue> SettingValue for Option<T> {
    const KIND: Kind = T::KIND;

    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() || text == "none" {
            Some(None)
        } else {
            T::parse(text).map(Some)
        }
    }

    fn show(&self) -> Option<String> {
        self.as_ref().and_then(T::show)
    }

    fn magnitude(&self) -> Option<f64> {
        self.as_ref().and_then(T::magnitude)
    }
}

macro_rules! choice {
    ($(#[$doc:meta])* $name:ident { $($(#[$vdoc:meta])* $variant:ident = $word:literal),* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
        pub enum $name { $($(#[$vdoc])* $variant),* }

        impl SettingValue for $name {
            const KIND: Kind = Kind::Choice(&[$($word),*]);

            fn parse(text: &str) -> Option<Self> {
                match text.trim() { $($word => Some($name::$variant),)* _ => None }
            }

            fn show(&self) -> Option<String> {
                Some(match self { $($name::$variant => $word),* }.to_owned())
            }
        }
    };
}

choice! {
    /// The format of log lines.
    LogFormat {
        /// Human-readable text.
        Text = "text",
        /// One JSON object per line.
        Json = "json"
    }
}

choice! {
    /// Whether clients must present a certificate when `tls.client_ca` is set.
    ClientAuth {
        /// Clients without a certificate are anonymous.
        Optional = "optional",
        /// Clients without a certificate are rejected.
        Required = "required"
    }
}

choice! {
    /// How a node finds its peers without configured addresses.
    Discovery {
        /// The node uses only configured and stored addresses.
        Off = "off",
        /// The node announces itself and searches for peers with multicast DNS.
        Mdns = "mdns"
    }
}

/// A log filter: a level, or directives such as `info,mainstem::raft=debug`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogFilter(pub String);

impl SettingValue for LogFilter {
    const KIND: Kind = Kind::Text;

    fn parse(text: &str) -> Option<Self> {
        let is_level = |word: &str| {
            ["off", "error", "warn", "info", "debug", "trace"]
                .iter()
                .any(|level| level.eq_ignore_ascii_case(word))
        };
        // Check the levels here, because `EnvFilter` would treat a misspelt level as a module name and disable all
        // logging.
        let words_ok = text.split(',').all(|part| {
            if part.contains(['=', '[', ':']) {
                true
            } else {
                is_level(part.trim())
            }
        });
        let ok = words_ok && tracing_subscriber::EnvFilter::try_new(text).is_ok();
        ok.then(|| LogFilter(text.to_owned()))
    }

    fn show(&self) -> Option<String> {
        Some(self.0.clone())
    }

    fn read(text: &str, _range: Option<(&str, &str)>) -> Result<Self, ValueError> {
        Self::parse(text).ok_or_else(|| ValueError::LogFilter { text: text.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes() {
        let cases = [
            ("0", Some(0)),
            ("65536", Some(65_536)),
            ("64KiB", Some(65_536)),
            ("64 kib", Some(65_536)),
            ("1.5GiB", Some(3 << 29)),
            ("10GB", Some(10_000_000_000)),
            ("1_000", Some(1_000)),
            ("7B", Some(7)),
            ("10M", Some(10 << 20)),
            ("18446744073709551615", Some(u64::MAX)),
            ("", None),
            ("MiB", None),
            ("12 cows", None),
            ("-1", None),
            ("0.3B", None),
            ("20000000TiB", None),
        ];
        for (text, bytes) in cases {
            assert_eq!(ByteSize::parse(text), bytes.map(ByteSize), "{text}");
        }
        for bytes in [0, 1, 1_000, 1_024, 1_536, 128 << 20, 3 << 29, 5 << 40, u64::MAX] {
            let shown = ByteSize(bytes).show().expect("always shown");
            assert_eq!(ByteSize::parse(&shown), Some(ByteSize(bytes)), "{shown}");
        }
        assert_eq!(ByteSize::mib(128).show().as_deref(), Some("128MiB"));
    }

    #[test]
    fn durations_round_trip() {
        for text in ["0s", "250ms", "5s", "1m 30s", "1h"] {
            let value = Duration::parse(text).expect("a duration");
            assert_eq!(value.show().as_deref(), Some(text));
        }
        assert_eq!(Duration::parse("5"), None, "a unit is needed");
    }

    #[test]
    fn range_errors_state_the_allowed_range() {
        let range = Some(("1MiB", "4GiB"));
        assert_eq!(ByteSize::read("1MiB", range).ok(), Some(ByteSize::mib(1)));
        assert_eq!(ByteSize::read("4096MiB", range).ok(), Some(ByteSize::mib(4096)));
        let message = ByteSize::read("1048575", range)
            .expect_err("one byte too few")
            .to_string();
        assert_eq!(message, "\"1048575\" is out of range; allowed: 1MiB to 4GiB");
        assert!(
            u32::read("-3", None)
                .expect_err("negative")
                .to_string()
                .contains("a whole number")
        );
        assert!(
            LogFormat::read("xml", None)
                .expect_err("unknown")
                .to_string()
                .contains("one of text, json")
        );
    }

    #[test]
    fn log_filters() {
        for good in ["info", "WARN", "info,mainstem::raft=debug", "off", "mainstem=trace"] {
            assert!(LogFilter::parse(good).is_some(), "{good}");
        }
        for bad in ["loud", "mainstem", "info,loud", "mainstem=loud", ""] {
            assert!(LogFilter::parse(bad).is_none(), "{bad}");
        }
    }

    #[test]
    fn hosts() {
        let several = Addresses::parse("a:1, [::1]:2,b.example:3").expect("three");
        assert_eq!(several.show().as_deref(), Some("a:1,[::1]:2,b.example:3"));
        for bad in ["", "a", "a:", "a:0", "::1:2", "http://a:1", "a:1,", "a b:1"] {
            assert_eq!(Addresses::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn host_names() {
        let several = HostNames::parse("Console.Example, [::1],10.0.0.1").expect("three");
        assert_eq!(several.show().as_deref(), Some("console.example,::1,10.0.0.1"));
        for bad in ["", "a,", "a:7411", "https://a", "*.example", "[a]"] {
            assert_eq!(HostNames::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn tags() {
        let tags = Tags::parse("rack=7, disk=ssd").expect("two");
        assert_eq!(tags.show().as_deref(), Some("disk=ssd,rack=7"));
        for bad in ["", "a", "a=", "=a", "a=1,a=2", "a=b=c", "a=1,", "a b=1"] {
            assert_eq!(Tags::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn addresses() {
        assert_eq!(SocketAddr::parse("localhost:1"), SocketAddr::parse("127.0.0.1:1"));
        assert!(SocketAddr::parse("[::1]:0").is_some());
        assert!(SocketAddr::parse("127.0.0.1").is_none(), "a port is needed");
        assert_eq!(Option::<SocketAddr>::parse("none"), Some(None));
    }
}
