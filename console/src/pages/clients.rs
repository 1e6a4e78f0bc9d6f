//! The page of the busiest clients, keys and topics.

use axum::response::Response;
use maud::{Markup, Render as _, html};
use triune_listener::escapes::unescape;

use super::request::{Failure, Page, PageRequest, link};
use crate::markup::Column::{Name, Number};
use crate::markup::{escaped_key, optional, short_name, table};
use crate::requests::{HotClient, HotName, Rate};
use crate::text::{decimal, size};

pub(super) async fn clients(request: PageRequest) -> Response {
    request.respond(Page::live("clients", "Clients"), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_root()?;
    let mut hottest = request.site.requests.hottest().await;
    let total_per_s: f64 = hottest.clients.iter().map(|client| client.rate.requests_per_s).sum();
    hottest.limit_each_port(ROWS_OF_A_PORT_MAX);
    let columns = [
        Name("Client"),
        Name("User"),
        Name("Address"),
        Name("Port"),
        Name("Members"),
        Number("Requests/s"),
        Number("Bytes/s"),
        Name("Share of requests"),
    ];
    Ok(html! {
        (missing_members(&hottest.unreachable))
        p.dim {
            "The busiest clients per port, estimated over the last 10 to 20 seconds. "
            "Connections with the same user, host and name count as one client."
        }
        (table("clients", columns, hottest.clients.iter().map(|client| client_row(client, total_per_s))))
        @if hottest.clients.is_empty() { p { "No recent requests." } }
        @for (id, title, heading, names) in [("keys", "Hottest keys", "Key", &hottest.keys), ("topics", "Hottest topics", "Topic", &hottest.topics)] {
            @if !names.is_empty() {
                h2 { (title) }
                (table(id, [Name(heading), Name("Port"), Number("Requests/s"), Number("Bytes/s")], names.iter().map(name_row)))
            }
        }
    })
}

fn client_row(client: &HotClient, total_per_s: f64) -> [Markup; 8] {
    let share = client.rate.requests_per_s / total_per_s.max(f64::MIN_POSITIVE);
    let host = if client.host.contains(':') { format!("[{}]", client.host) } else { client.host.clone() };
    [
        client.client_name.as_deref().map_or_else(|| html! { span.dim { "unnamed" } }, short_name),
        optional(client.user.as_deref().map(short_name)),
        // A SQL source and an embedding program have no address.
        html! { @if client.last_tcp_port != 0 { (host) span.dim { ":" (client.last_tcp_port) } } },
        client.port.render(),
        client.members.join(", ").render(),
        decimal(client.rate.requests_per_s).render(),
        bytes_cell(client.rate),
        html! { progress aria-hidden="true" value=(format!("{share:.3}")) {} " " (format!("{:.0} %", 100.0 * share)) },
    ]
}

fn name_row(HotName { port, database, name, rate }: &HotName) -> [Markup; 4] {
    [subject(port, *database, name), port.render(), decimal(rate.requests_per_s).render(), bytes_cell(*rate)]
}

/// Traffic is not measured for cache keys.
fn bytes_cell(rate: Rate) -> Markup {
    optional((rate.bytes_per_s > 0.0).then(|| size(rate.bytes_per_s.ceil() as u64)))
}

/// Renders the key or topic of a request, as a link to its page.
pub(super) fn subject(port: &str, database: Option<u8>, name: &str) -> Markup {
    let bytes = &*unescape(name.as_bytes());
    let url = match (port, database) {
        // The name was cut, so it is not the real one.
        _ if name.ends_with("\\...") => None,
        (_, Some(database)) => Some(link("cache", [("database", database.to_string().as_bytes()), ("key", bytes)])),
        ("etcd", None) => Some(link("keys", [("prefix", bytes)])),
        ("kafka", None) => Some(link("topic", [("name", bytes)])),
        _ => None,
    };
    html! {
        a href=[url] { (escaped_key(name)) }
        @if let Some(database @ 1..) = database { span.dim { " db " (database) } }
    }
}

pub(super) fn missing_members(names: &[String]) -> Markup {
    html! {
        @if !names.is_empty() { div.problem { "These members are unreachable, so their requests are missing: " (names.join(", ")) } }
    }
}

/// Explains those of the `outcomes` that are not `ok`.
pub(super) fn explain_outcomes<'a>(outcomes: impl Iterator<Item = &'a str>) -> Markup {
    let outcomes = Vec::from_iter(outcomes);
    html! {
        @for (outcome, meaning) in OUTCOMES {
            @if outcomes.contains(&outcome) { p.dim { span.bad { (outcome) } ": " (meaning) } }
        }
    }
}

const OUTCOMES: [(&str, &str); 3] = [
    ("denied", "The login was missing or wrong, its token had expired, or the user lacked a permission."),
    ("failed", "The client got an error other than a denial."),
    ("unanswered", "The client cancelled the request, or the connection closed. A write may have taken effect."),
];
const ROWS_OF_A_PORT_MAX: usize = 10;
