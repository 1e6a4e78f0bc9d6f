//! The page that shows group placement and the progress of replica moves.

use axum::response::Response;
use maud::{Markup, Render as _, html};

use super::request::{Failure, Page, PageRequest};
use crate::groups::{Group, MemberLoad};
use crate::markup::Column::{Name, Text};
use crate::markup::{Row, prose, table};

pub(super) async fn groups(request: PageRequest) -> Response {
    request.respond(Page::live("placement", "Groups"), content(&request).await)
}

async fn content(request: &PageRequest) -> Result<Markup, Failure> {
    request.require_monitor()?;
    let groups = request.site.status_poll.recorder.groups().await;
    let groups = groups.map_err(|error| Failure::unavailable(format!("Cannot list the groups: {error}.")))?;
    let columns = Group::COLUMNS.map(|heading| if heading == "Move" { Text(heading) } else { Name(heading) });
    Ok(html! {
        p.dim { (prose(&groups.summary())) }
        @if groups.data().next().is_some() {
            (table("shares", MemberLoad::COLUMNS.map(Name), groups.members.iter().map(|share| share.cells().map(|it| it.render()))))
            h2 { "Voters and moves" }
        }
        (table("groups", columns, groups.groups.iter().map(row)))
    })
}

fn row(group: &Group) -> Row<6> {
    let mut cells = group.cells().map(|cell| cell.render());
    if let Some((bytes, left)) = group.bytes.zip(group.bytes_left) {
        let [.., motion] = &mut cells;
        *motion = html! { (motion) " " progress aria-label="Copied" max=(bytes.max(1)) value=(bytes.saturating_sub(left)) {} };
    }
    Row { cells, is_bad: group.leader.is_none() || group.is_blocked || group.has_lost_disk }
}
