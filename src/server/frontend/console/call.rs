//! An authenticated request, and the replies that a handler can give.

use std::str::FromStr;
use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::{IntoResponse as _, Redirect, Response};
use mainstem_protocol::payloads::{MessageType, TYPE_KEY};

use super::guard::Channel;
use super::session::SessionCookie;
use super::view::layout::Page;
use super::{Console, bad_request};
use crate::service::{NodeLabel, Overview, RequestContext, Service, ServiceError};
use crate::wire::v1;

pub(super) type Outcome = Result<Reply, ServiceError>;

pub(super) enum Reply {
    /// A page that is shown inside the console's layout.
    Page(Page),
    Raw(Response),
}

impl Reply {
    pub fn redirect(location: &str) -> Self {
        Self::Raw(Redirect::to(location).into_response())
    }
}

pub(super) struct Call {
    pub console: Arc<Console>,
    pub context: RequestContext,
    pub channel: Channel,
    pub label: NodeLabel,
    pub cookie: SessionCookie,
    pub has_session: bool,
    pub path: String,
    pub headers: HeaderMap,
    /// The values of the placeholders in the route's path.
    pub params: Fields,
    pub query: Fields,
    pub form: Fields,
    /// The request is a periodic update of an open page. Handlers skip the parts that are not updated.
    pub is_live: bool,
}

impl Call {
    pub fn service(&self) -> &Service {
        &self.console.service
    }

    pub async fn overview(&self) -> Result<Overview, ServiceError> {
        self.service().overview.get(&self.context).await
    }

    /// Returns the type of a stream's payloads, if the stream names one that the node's descriptor set has.
    pub fn payload_type(&self, stream: &v1::StreamSpec) -> Option<MessageType> {
        let set = self.console.settings.descriptor_set.as_ref()?;
        set.message_type(stream.metadata.get(TYPE_KEY)?).ok()
    }

    /// Tells the audit log that the caller was shown the messages at these shards and sequences. A search without a match
    /// counts too, because it reveals that a text is absent.
    pub fn audit_read(&self, action: &'static str, stream: &v1::StreamSpec, shown: Vec<(u32, u64)>) {
        let target = format!("{}/{}", stream.namespace, stream.name);
        self.service().audit.count_read(&self.context, action, &target, &shown);
    }

    pub fn has_form(&self) -> bool {
        !self.form.0.is_empty()
    }

    /// Returns the URL of this page with some parameters replaced. An empty value removes a parameter.
    pub fn url_with(&self, changes: &[(&str, &str)]) -> String {
        let is_kept =
            |name: &str| !matches!(name, "live" | "done") && changes.iter().all(|(changed, _)| *changed != name);
        let current = self.query.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let kept = current.filter(|(name, _)| is_kept(name));
        url(&self.path, kept.chain(changes.iter().copied()))
    }
}

/// Appends the parameters that are not empty to a path.
pub(super) fn url<'a>(path: &str, parameters: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
    let parameters = parameters.into_iter().filter(|(_, value)| !value.is_empty());
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(parameters)
        .finish();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    }
}

/// The decoded fields of a query string or a form.
#[derive(Default)]
pub(super) struct Fields(pub Vec<(String, String)>);

impl Fields {
    /// No page uses more fields than this. Further fields are ignored.
    const FIELDS_MAX: usize = 32;

    pub fn parse(encoded: &[u8]) -> Self {
        let fields = form_urlencoded::parse(encoded).take(Self::FIELDS_MAX);
        Self(fields.map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// Returns a field's value, or an empty string if the field is missing.
    pub fn get(&self, name: &str) -> &str {
        self.find(name).unwrap_or_default()
    }

    pub fn find(&self, name: &str) -> Option<&str> {
        let field = self.0.iter().find(|(field, _)| field == name);
        field.map(|(_, value)| value.as_str())
    }

    pub fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Parses a numeric field that may be missing or empty.
    pub fn number<T: FromStr>(&self, name: &str) -> Result<Option<T>, ServiceError> {
        self.has(name).then(|| self.required_number(name)).transpose()
    }

    pub fn required_number<T: FromStr>(&self, name: &str) -> Result<T, ServiceError> {
        let number = self.get(name).parse();
        number.map_err(|_| bad_request(format!("`{name}` must be a whole number")))
    }
}
