//! The access mode, users, roles and denied requests. The page has no live updates, because the report queries every
//! node.

use maud::{Html, html};

use super::super::call::{Call, Outcome};
use super::super::view::layout::{Page, Section};
use super::super::view::list::pager;
use super::super::view::ui::{self, Icon};
use super::super::view::{Tone, format};
use crate::base::reason;
use crate::model::access::password::is_password_id;
use crate::service::ServiceError;
use crate::wire::v1::{self, AccessMode, credential::Kind};

/// Number of users, roles and denials on a page.
const ROWS_MAX: u32 = 50;
/// Number of grants that a row shows.
const GRANTS_SHOWN: usize = 8;

pub async fn show(call: &Call) -> Outcome {
    let (access, context) = (&call.service().access, &call.context);
    // The requests below would be counted as denials, and the report would suggest making the visitor an administrator.
    if context.mode() != AccessMode::Open && !context.is_admin() {
        let message = "this page needs the role `admin`";
        return Err(ServiceError::new(reason::PERMISSION_DENIED, message));
    }
    let users = v1::ListUsersRequest {
        local_grants_only: false,
        page_size: ROWS_MAX,
        page_token: call.query.get("users").to_owned(),
    };
    let roles = v1::ListRolesRequest {
        page_size: ROWS_MAX,
        page_token: call.query.get("roles").to_owned(),
    };
    let report = access.get_access_report(context, v1::GetAccessReportRequest {}).await?;
    let users = access.list_users(context, users).await?;
    let roles = access.list_roles(context, roles).await?;
    let now_us = call.overview().await?.time_us();

    let role_rows = html! {
        @for role in &roles.roles {
            tr {
                td { strong { (role.name) } @if role.built_in { " " (ui::badge(Tone::Neutral, "built in")) } }
                td { (grants(&role.grants)) }
            }
        }
    };
    let body = html! {
        h1 { "Access" }
        (mode(&report))
        (ui::card("users", "Users", html! {}, html! {
            (user_table(&users.users, now_us))
            (pages(call, "users", &users.next_page_token))
        }))
        (denials(&report, now_us))
        (ui::card("roles", "Roles", html! {}, html! {
            (ui::table(html! { th { "Role" } th { "Grants" } }, role_rows))
            (pages(call, "roles", &roles.next_page_token))
        }))
    };
    Page::new(Section::Access, "Access", body).reply()
}

fn mode(report: &v1::GetAccessReportResponse) -> Html {
    let (tone, title, explanation) = match report.mode() {
        AccessMode::Closed => (Tone::Good, "Closed", "A request is allowed only if a grant covers it."),
        AccessMode::Watched => (
            Tone::Warn,
            "Watched",
            "Every request is allowed, and those that a closed cluster would deny are counted. Enforce the grants with \
             `mainstem access close --yes`.",
        ),
        AccessMode::Open | AccessMode::Unspecified => (
            Tone::Warn,
            "Open",
            "Every request is allowed. Create users, then run `mainstem access watch` to find missing grants.",
        ),
    };
    html! {
        section #mode class={ "card health " (tone.class()) } {
            header { (Icon::ACCESS) h2 { (title) } p { (ui::text(explanation)) } }
        }
    }
}

fn pages(call: &Call, parameter: &str, next_token: &str) -> Html {
    let first = call.query.has(parameter).then(|| call.url_with(&[(parameter, "")]));
    let next = (!next_token.is_empty()).then(|| call.url_with(&[(parameter, next_token)]));
    html! {
        @if first.is_some() || next.is_some() { (pager(html! { "Sorted by name" }, ("First", first), ("Next", next))) }
    }
}

fn user_table(users: &[v1::User], now_us: u64) -> Html {
    if users.is_empty() {
        let explanation = "Start with an administrator. The command prints the new user's key once.";
        return ui::empty(
            Icon::ACCESS,
            "No users",
            explanation,
            Some("mainstem user create NAME --role admin"),
        );
    }
    let rows = html! {
        @for user in users {
            tr {
                td { strong { (user.name) } @if user.disabled { " " (ui::badge(Tone::Bad, "disabled")) } }
                td {
                    @for role in &user.roles { (ui::badge(Tone::Info, role)) " " }
                    (grants(&user.grants))
                    @if user.roles.is_empty() && user.grants.is_empty() { span.muted { "none" } }
                }
                td.wide {
                    @for credential in &user.credentials {
                        div {
                            @match &credential.kind {
                                Some(Kind::CertificateName(name)) => { "certificate " code { (name) } },
                                Some(Kind::Nkey(nkey)) => { "nkey " code { (nkey) } },
                                Some(Kind::Token(token)) => { "token " code { (token.to_string()) } },
                                Some(_) if is_password_id(&credential.id) => { "password " code { (credential.id) } },
                                Some(Kind::KeySha256(_)) | None => { "key " code { (credential.id) } },
                            }
                            @match credential.expires_us {
                                Some(time) if time <= now_us => { " " (ui::badge(Tone::Bad, "expired")) },
                                Some(time) => { " " span.muted { "expires in " (format::duration(time - now_us)) } },
                                None => {},
                            }
                        }
                    }
                }
            }
        }
    };
    ui::table(
        html! { th { "User" } th { "Roles and grants" } th.wide { "Credentials" } },
        rows,
    )
}

fn grants(grants: &[v1::Grant]) -> Html {
    html! {
        @for grant in grants.iter().take(GRANTS_SHOWN) {
            @let actions: Vec<_> = grant.actions().map(
                |action| format::words(action.as_str_name(), "ACTION_", ""),
            ).collect();
            div {
                (actions.join(", ")) " on " code { (grant.namespace) "/" (grant.stream) }
                @if grant.subjects != [">"] { " for " (ui::codes(&grant.subjects)) }
            }
        }
        @if grants.len() > GRANTS_SHOWN { small { "and " (grants.len() - GRANTS_SHOWN) " more" } }
    }
}

fn denials(report: &v1::GetAccessReportResponse, now_us: u64) -> Html {
    let (shown, omitted) = report.denials.split_at(report.denials.len().min(ROWS_MAX as usize));
    let head = html! { th { "User" } th.number { "Requests" } th.wide { "Last" } th { "Command that allows them" } };
    let rows = html! {
        @for denial in shown {
            tr {
                td { strong { (denial.user) } }
                td.number { (format::count(denial.count)) }
                td.wide { (format::ago(denial.last_us, now_us)) }
                td {
                    code { (denial.command) }
                    @if denial.grant.as_ref().is_none_or(|grant| grant.stream == "*") {
                        " " (ui::badge(Tone::Warn, "privileged"))
                    }
                }
            }
        }
    };
    let body = html! {
        @if shown.is_empty() {
            (ui::empty(Icon::CHECK, "No denials", "Denials are counted while the cluster is watched or closed.", None))
        } @else {
            (ui::table(head, rows))
        }
        @if !omitted.is_empty() || report.unlisted > 0 {
            p.padded.muted { "Only the most frequent denials are shown. See " code { "mainstem access report" } "." }
        }
        @if !report.silent_nodes.is_empty() {
            p.padded.muted {
                "These nodes did not respond, so their denials are missing: " (report.silent_nodes.join(", "))
            }
        }
    };
    let title = if report.mode() == AccessMode::Watched {
        "Requests that would be denied"
    } else {
        "Denied requests"
    };
    ui::card("denials", title, html! {}, body)
}
