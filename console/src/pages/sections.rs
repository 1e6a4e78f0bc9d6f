//! The console's sections, and who may use each. A user gets no link to a page that would deny it.

use maud::{Markup, html};
use triune_member::users::Access;
use triune_mq::AUDIT_TOPIC;
use triune_mq::internal::api::Inspector;

use super::keys;
use super::request::PageRequest;

/// One tab of the console.
pub(super) struct Section {
    pub(super) href: &'static str,
    pub(super) name: &'static str,
    is_permitted: fn(&PageRequest) -> bool,
}

/// Lists the sections that the user may use.
pub(super) fn permitted(request: &PageRequest) -> impl Iterator<Item = Section> {
    SECTIONS.into_iter().filter(|section| (section.is_permitted)(request))
}

/// Renders the first page of a user who may not see the cluster.
pub(super) fn index(request: &PageRequest) -> Markup {
    let sections = Vec::from_iter(permitted(request));
    html! {
        @if sections.is_empty() {
            p { "Your roles do not allow reading any data." }
        } @else {
            p { "Your roles allow these pages." }
            ul { @for Section { href, name, .. } in sections { li { a href=(href) { (name) } } } }
        }
        p.dim { "The state of the cluster requires the monitor or root role." }
    }
}

fn may_monitor(request: &PageRequest) -> bool {
    request.visitor.may_monitor()
}

fn may_use_cache(request: &PageRequest) -> bool {
    let account = request.visitor.account.as_ref();
    may_monitor(request)
        || account.is_some_and(|it| !it.user.rules.is_empty() || it.names(Access::Read, "cache").next().is_some())
}

const fn section(href: &'static str, name: &'static str, is_permitted: fn(&PageRequest) -> bool) -> Section {
    Section { href, name, is_permitted }
}

const SECTIONS: [Section; 10] = [
    section("cluster", "Cluster", may_monitor),
    section("placement", "Groups", may_monitor),
    section("topics", "Topics", |request| Inspector::may_see_topics(&request.visitor)),
    section("consumer-groups", "Consumer groups", |request| Inspector::may_see_consumer_groups(&request.visitor)),
    section("keys", "Keys", |request| request.is_root() || !keys::readable_ranges(request).is_empty()),
    section("cache", "Cache", may_use_cache),
    section("sources", "Sources", may_monitor),
    section("clients", "Clients", PageRequest::is_root),
    section("slow", "Slow requests", PageRequest::is_root),
    section("audit", "Audit log", |request| Inspector::may_read(&request.visitor, AUDIT_TOPIC)),
];
