//! Query parameters.

use std::str::FromStr;

use super::ApiError;
use crate::model::access::ApiKey;
use crate::wire::v1;

#[derive(Debug, Clone)]
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query, and omits the parameter `ignored`.
    pub fn new(query: &str, ignored: Option<&str>) -> Result<Self, ApiError> {
        if percent_encoding::percent_decode_str(query).decode_utf8().is_err() {
            return Err(ApiError::bad_request("the query is not valid UTF-8"));
        }
        let mut pairs: Vec<(String, String)> = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        pairs.retain(|(name, _)| Some(name.as_str()) != ignored);
        for (name, value) in &pairs {
            if ApiKey::parse(name).is_ok() || ApiKey::parse(value).is_ok() {
                return Err(ApiError::bad_request(
                    "keys are not accepted in URLs; send the header `Authorization: Bearer KEY`",
                ));
            }
            // An unset shell variable must not select a default.
            if value.is_empty() {
                return Err(ApiError::bad_request(format!("the query parameter `{name}` is empty")));
            }
        }
        Ok(Self(pairs))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| name.as_str())
    }

    /// Returns the values of a parameter that may be repeated.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0
            .iter()
            .filter(|(key, _)| key == name)
            .map(|(_, value)| value.clone())
            .collect()
    }

    pub fn text(&self, name: &str) -> Result<Option<&str>, ApiError> {
        let mut pairs = self.0.iter().filter(|(key, _)| key == name);
        match (pairs.next(), pairs.next()) {
            (first, None) => Ok(first.map(|(_, value)| value.as_str())),
            (_, Some(_)) => Err(ApiError::bad_request(format!(
                "the query parameter `{name}` is repeated"
            ))),
        }
    }

    /// Parses a parameter. `expected` describes the valid values.
    pub fn parse<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, ApiError> {
        self.text(name)?;
        Ok(self.parse_all(name, expected, parse)?.pop())
    }

    /// Like [`parse`](Self::parse), for a parameter that may be repeated.
    pub fn parse_all<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, ApiError> {
        let invalid = |text: &str| {
            ApiError::bad_request(format!("the query parameter `{name}` must be {expected}, got {text:?}"))
        };
        self.all(name)
            .iter()
            .map(|text| parse(text).ok_or_else(|| invalid(text)))
            .collect()
    }

    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, ApiError> {
        self.parse(name, "a whole number", |text| text.parse().ok())
    }

    /// Returns a duration in microseconds.
    pub fn micros(&self, name: &str) -> Result<Option<u64>, ApiError> {
        self.parse(name, "a duration such as 500ms or 10s", parse_micros)
    }

    /// Returns the page size, or 0 for the method's default.
    pub fn limit(&self) -> Result<u32, ApiError> {
        match self.number::<u32>("limit")? {
            None => Ok(0),
            Some(limit @ 1..=1_000) => Ok(limit),
            Some(_) => Err(ApiError::bad_request(
                "the query parameter `limit` must be between 1 and 1000",
            )),
        }
    }

    pub fn namespace(&self) -> String {
        self.all("namespace").pop().unwrap_or_default()
    }

    pub fn consistency(&self) -> Result<v1::Consistency, ApiError> {
        let level = self.parse("consistency", "linearizable, writer or local", |text| match text {
            "writer" => Some(v1::Consistency::Writer),
            "linearizable" => Some(v1::Consistency::Linearizable),
            "local" => Some(v1::Consistency::Local),
            _ => None,
        })?;
        Ok(level.unwrap_or_default())
    }
}

pub(super) fn parse_micros(text: &str) -> Option<u64> {
    humantime::parse_duration(text).ok()?.as_micros().try_into().ok()
}
