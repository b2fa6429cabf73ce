//! The connected clients.

use maud::{Html, html};

use crate::console::call::{Call, Outcome, Reply};
use crate::console::view::layout::{Page, Section};
use crate::console::view::list::{paginate, search_form};
use crate::console::view::{Tone, format, ui};
use crate::wire::v1;

pub async fn list(call: &Call) -> Outcome {
    let filter = call.query.get("q").trim().to_owned();
    let list = call
        .service()
        .clients
        .list_clients(&call.context, v1::ListClientsRequest { filter })
        .await?;
    let (listed, pager) = paginate(call, &list.clients)?;
    let head = html! {
        th { "Client" } th { "User" } th.wide { "Connection" } th.number.wide { "Sessions" } th { "Held messages" } th { "Action" }
    };
    let body = html! {
        h1 #title { "Clients" }
        @if !list.silent_nodes.is_empty() {
            (ui::notice(Tone::Warn, html! { "No response from " (list.silent_nodes.join(", ")) ", whose clients are missing." }))
        }
        @if list.omitted > 0 {
            (ui::notice(Tone::Warn, html! { (format::plural(list.omitted, "more client")) " can be found by a search." }))
        }
        section.card #clients {
            (search_form(call, "Search clients and consumers", html! {}))
            @if listed.is_empty() {
                (ui::empty(ui::Icon::CLIENTS, "No clients", "No connected client matches.", None))
            } @else {
                (ui::table(head, html! { @for client in listed { (row(client)) } }))
                (pager)
            }
        }
    };
    Page::new(Section::Clients, "Clients", body).reply()
}

fn row(client: &v1::ConnectedClient) -> Html {
    html! {
        tr {
            td.fill { div.clip title=(client.name) { (client.name) } small.mono.clip { (client.address) } }
            td { (client.user) }
            td.wide { (client.protocol) " to " (client.node) small { "since " (format::time(client.connected_us)) } }
            td.number.wide { (client.sessions) }
            td {
                (format::count(client.consumers.iter().map(|consumer| consumer.held).sum()))
                @for consumer in &client.consumers { small.mono.clip { (consumer.to_string()) } }
            }
            td { form method="post" action="/clients/disconnect" { button name="id" value=(client.id) { "Disconnect" } } }
        }
    }
}

pub async fn disconnect(call: &Call) -> Outcome {
    let id = call.form.get("id").to_owned();
    call.service()
        .clients
        .disconnect_client(&call.context, v1::DisconnectClientRequest { id })
        .await?;
    Ok(Reply::redirect("/clients?done=disconnected"))
}
