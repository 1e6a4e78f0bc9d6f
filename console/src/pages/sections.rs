//! The console's sections, and who may use each. A user gets no link to a page that would deny it.

use maud::{Markup, html};
use triune_listener::http::Visitor;
use triune_listener::login::Logins;
use triune_member::users::{Access, Permission};
use triune_mq::AUDIT_TOPIC;
use triune_mq::internal::api::Inspector;

/// One tab of the console.
pub(super) struct Section {
    pub(super) href: &'static str,
    pub(super) name: &'static str,
}

/// The user who looks at a page.
#[derive(Clone, Copy)]
pub(super) struct Viewer<'a> {
    pub(super) visitor: &'a Visitor,
    pub(super) logins: &'a Logins,
}

impl Viewer<'_> {
    pub(super) fn is_root(self) -> bool {
        self.visitor.account.as_ref().is_none_or(|account| account.is_root())
    }

    /// Lists the sections that the user may use.
    pub(super) fn sections(self) -> impl Iterator<Item = Section> {
        let may_monitor = self.visitor.may_monitor();
        let all = [
            ("cluster", "Cluster", may_monitor),
            ("placement", "Groups", may_monitor),
            ("topics", "Topics", Inspector::may_see_topics(self.visitor)),
            ("consumer-groups", "Consumer groups", Inspector::may_see_consumer_groups(self.visitor)),
            ("keys", "Keys", self.is_root() || !self.readable_ranges().is_empty()),
            ("cache", "Cache", may_monitor || self.may_read_cache()),
            ("sources", "Sources", may_monitor),
            ("clients", "Clients", self.is_root()),
            ("slow", "Slow requests", self.is_root()),
            ("audit", "Audit log", Inspector::may_read(self.visitor, AUDIT_TOPIC)),
        ];
        all.into_iter().filter_map(|(href, name, is_permitted)| is_permitted.then_some(Section { href, name }))
    }

    /// Lists the user's permissions to read keys. Those under `.triune/` are permissions in the other stores.
    pub(super) fn readable_ranges(self) -> Vec<Permission> {
        let accounts = self.logins.accounts();
        let names = self.visitor.account.iter().flat_map(|account| &account.user.roles);
        let permissions = names.filter_map(|name| accounts.role(name)).flat_map(|role| &role.permissions);
        permissions.filter(|it| it.kind != Permission::WRITE && !it.key.starts_with(b".triune/")).cloned().collect()
    }

    /// Renders the first page of a user who may not see the cluster.
    pub(super) fn index(self) -> Markup {
        let sections = Vec::from_iter(self.sections());
        html! {
            @if sections.is_empty() {
                p { "Your roles do not allow reading any data." }
            } @else {
                p { "Your roles allow these pages." }
                ul { @for Section { href, name } in sections { li { a href=(href) { (name) } } } }
            }
            p.dim { "The state of the cluster requires the monitor or root role." }
        }
    }

    fn may_read_cache(self) -> bool {
        let account = self.visitor.account.as_ref();
        account.is_some_and(|it| !it.user.rules.is_empty() || it.names(Access::Read, "cache").next().is_some())
    }
}
