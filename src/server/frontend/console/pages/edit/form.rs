//! The steps that all forms share: detecting concurrent changes, confirming data loss, and showing the result.
//!
//! A form contains the ID and revision of its object. The handler rejects a submission for any other version, and makes the
//! service call conditional where the API allows it. An update mask lists only the fields whose text changed, so an edit
//! preserves both the settings that the form omits and the values that it rounds.
//!
//! The server checks the typed name of a destructive action. After a change, the handler waits for a new snapshot before it
//! redirects, so the next page shows the change.

use maud::{Html, html};

use crate::base::{RetryClass, reason};
use crate::console::bad_request;
use crate::console::call::{Call, Outcome, Reply};
use crate::console::view::layout::Page;
use crate::console::view::{Tone, ui};
use crate::service::ServiceError;

pub struct Form<'a> {
    pub call: &'a Call,
    pub title: &'a str,
    /// The name of the object, which the user types to confirm a destructive action. Empty for a new object.
    pub name: &'a str,
    /// The object's current ID and revision. A form that was opened for another version is rejected.
    pub version: String,
    pub fields: Html,
    pub button: &'a str,
    pub cancel_url: String,
}

/// The reason why a request did not complete its change.
pub enum Incomplete {
    NotSubmitted,
    /// The user has yet to confirm these effects.
    Unconfirmed(Vec<String>),
    Failed(ServiceError),
}

impl From<ServiceError> for Incomplete {
    fn from(error: ServiceError) -> Self {
        Self::Failed(error)
    }
}

impl<'a> Form<'a> {
    /// Returns the form for a new object.
    pub fn create(call: &'a Call, title: &'a str, fields: Html, cancel_url: String) -> Self {
        Self {
            call,
            title,
            name: "",
            version: String::new(),
            fields,
            button: "Create",
            cancel_url,
        }
    }

    fn is_outdated(&self) -> bool {
        self.call.has_form() && self.call.form.get("version") != self.version
    }

    /// Succeeds if the form was submitted for the object's current version.
    pub fn require_submitted(&self) -> Result<(), Incomplete> {
        if !self.call.has_form() {
            return Err(Incomplete::NotSubmitted);
        }
        if self.is_outdated() {
            let message = format!(
                "`{}` has changed since you opened this form, so nothing was done",
                self.name
            );
            return Err(ServiceError::new(reason::REVISION_MISMATCH, message).into());
        }
        Ok(())
    }

    /// Like [`Self::require_submitted`], but the user must also have typed the name if there are destructive `effects`.
    pub fn require_confirmed(&self, effects: Vec<String>) -> Result<(), Incomplete> {
        if effects.is_empty() || self.is_outdated() || self.call.form.get("confirm").trim() == self.name {
            self.require_submitted()
        } else {
            Err(Incomplete::Unconfirmed(effects))
        }
    }

    /// Redirects to the URL that a completed change returned, or else shows the next step on a page built by `page`.
    pub async fn reply(&self, result: Result<String, Incomplete>, page: impl FnOnce(&str, Html) -> Page) -> Outcome {
        let call = self.call;
        let (effects, error) = match result {
            Ok(location) => {
                call.service().overview.refresh().await;
                return Ok(Reply::redirect(&location));
            }
            Err(Incomplete::NotSubmitted) => (Vec::new(), None),
            Err(Incomplete::Failed(error)) => (Vec::new(), Some(error)),
            Err(Incomplete::Unconfirmed(effects)) => {
                let mismatch = || bad_request("the name does not match, so nothing was done");
                (effects, call.form.has("confirm").then(mismatch))
            }
        };
        let url = call.url_with(&[]);
        let body = html! {
            h1 { (self.title) " " span.muted { (self.name) } }
            @if let Some(error) = &error {
                (ui::error(error))
                @if error.retry == RetryClass::MayHaveHappened {
                    (ui::notice(Tone::Warn, html! { "The change may have taken effect. Check before you repeat it." }))
                }
            }
            form #edit .card.stack.padded method="post" action=(url)
                autocomplete="off" autocapitalize="none" spellcheck="false" {
                input type="hidden" name="version" value=(call.form.find("version").unwrap_or(&self.version));
                @if effects.is_empty() { (self.fields) } @else { (self.confirmation(&effects)) }
                div.actions {
                    @if self.is_outdated() {
                        a.button.primary href=(url) { "Reload the form" }
                    } @else if effects.is_empty() {
                        button.primary { (self.button) }
                    } @else {
                        button.primary.danger { (self.title) }
                    }
                    a.button href=(self.cancel_url) { "Cancel" }
                }
            }
        };
        page(self.title, body).failed(error.as_ref()).reply()
    }

    /// Asks for the name. The submitted values are hidden, so they cannot change after their effects were shown.
    fn confirmation(&self, effects: &[String]) -> Html {
        html! {
            @for (name, value) in &self.call.form.0 {
                @if name != "version" && name != "confirm" { input type="hidden" name=(name) value=(value); }
            }
            (ui::notice(Tone::Warn, html! { @for effect in effects { p { (ui::text(effect)) } } }))
            label {
                span { "Type " code { (self.name) } " to confirm" }
                input.mono name="confirm" required autofocus;
            }
        }
    }
}
