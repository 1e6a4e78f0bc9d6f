//! The page that shows which members store each *group* (a replicated log), and the progress of each *move* of a group
//! to other members.

use axum::response::Response;
use maud::{Markup, html};

use super::visit::{Failure, Page, Visit};
use crate::groups::{Group, Share};

pub(super) async fn groups(visit: Visit) -> Response {
    visit.respond(Page::live("placement", "Groups"), content(&visit).await)
}

async fn content(visit: &Visit) -> Result<Markup, Failure> {
    visit.require_monitor()?;
    let groups = visit.site.status_poll.recorder.groups().await;
    let groups = groups.map_err(|refusal| Failure::unavailable(format!("Cannot list the groups: {refusal}.")))?;
    Ok(html! {
        p.dim { (groups.summary().replace('`', "")) }
        @if groups.data().next().is_some() {
            table id="shares" {
                tr { @for heading in Share::COLUMNS { th { (heading) } } }
                @for share in &groups.members { tr { @for cell in share.cells() { td { (cell) } } } }
            }
            h2 { "Voters and moves" }
        }
        table id="groups" {
            tr { @for heading in Group::COLUMNS { th { (heading) } } th {} }
            @for group in &groups.groups {
                tr.bad[group.leader.is_none() || group.is_blocked || group.has_lost_disk] {
                    @for cell in group.cells() { td { (cell) } }
                    td {
                        @if let Some((bytes, left)) = group.bytes.zip(group.bytes_left) {
                            progress aria-label="Copied" max=(bytes.max(1)) value=(bytes.saturating_sub(left)) {}
                        }
                    }
                }
            }
        }
    })
}
