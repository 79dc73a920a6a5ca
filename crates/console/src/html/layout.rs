//! The frame around every page, and the elements that structure its content.

use chrono::Local;
use maud::{DOCTYPE, Markup, html};
use tidelog_admin::{advice::Advice, text::printable};

use super::{
    table::Column,
    text::{advice, name, sentence},
};
use crate::{
    assets,
    page::Refresh,
    urls,
    visit::{NOTICE, REPEATED, Visit},
};

const MENU: [(&str, &str); 5] = [
    ("Overview", ""),
    ("Topics", "topics"),
    ("Groups", "groups"),
    ("Schemas", "schemas"),
    ("Cluster", "cluster"),
];

/// Renders a whole document. `visit` is `None` if the request was not admitted.
pub(crate) fn document(
    visit: Option<&Visit>,
    title: &str,
    refresh: Refresh,
    content: Markup,
) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (printable(title)) " · Tidelog" }
                link rel="icon" href=(assets::url("icon.svg"));
                link rel="stylesheet" href=(assets::url("chart.css"));
                link rel="stylesheet" href=(assets::url("console.css"));
                script type="module" src=(assets::url("console.js")) {}
            }
            body {
                a.skip href="#content" { "Skip to the content" }
                (menu(visit))
                p #offline role="status" hidden {
                    "This page has lost contact with its node, and was last updated at "
                    time {} ". Reload it, or use another node. " span.consoles {}
                }
                main #content data-live[refresh == Refresh::Live] {
                    @if let Some(text) = visit.and_then(notice) {
                        p.box.good role="status" { (text) }
                    }
                    @if visit.is_some_and(|visit| visit.query.get(NOTICE).ends_with(REPEATED)) {
                        p.soft { "The form was then sent a second time, which changed nothing." }
                    }
                    (content)
                }
                @if let Some(visit) = visit { (footer(visit)) }
            }
        }
    };
    page.into_string()
}

fn menu(visit: Option<&Visit>) -> Markup {
    let section =
        visit.map(|visit| urls::segments(&visit.path).into_iter().next().unwrap_or_default());
    let section =
        section.map(|it| it.replace("new-topic", "topics").replace("new-schema", "schemas"));
    let has_registry = visit.is_some_and(|visit| visit.user.registry.is_some());
    let pages = MENU.into_iter().filter(|(_, path)| *path != "schemas" || has_registry);
    html! {
        header {
            a.brand href=(urls::HOME) { img src=(assets::url("icon.svg")) alt=""; "Tidelog" }
            nav aria-label="Main" {
                @for (label, path) in pages {
                    @let is_current = section.as_deref() == Some(path);
                    a href=(urls::page(path)) aria-current=[is_current.then_some("true")] {
                        (label)
                    }
                }
            }
            @if let Some(Visit { user, may_write, .. }) = visit {
                div.user {
                    @if !may_write { span.badge title="console.write is off" { "read-only" } }
                    @if let Some(principal) = &user.name { (name(principal)) }
                    @else if user.can_log_in { a href=(urls::page("login")) { "Log in" } }
                    button #pause type="button" hidden { "Pause" }
                }
            }
        }
    }
}

fn footer(visit: &Visit) -> Markup {
    html! {
        footer {
            span { "Node " (visit.user.server) }
            span { "Times are in UTC" (Local::now().format("%:z")) }
            @if visit.user.name.is_some() {
                span { "To change users, close the browser or open a private window" }
            }
            a href=(visit.url_with(&[("format", "json")])) { "This page as JSON" }
        }
    }
}

/// The texts are fixed, so that no link can make the console say something else.
fn notice(visit: &Visit) -> Option<&'static str> {
    match visit.query.get(NOTICE).trim_end_matches(REPEATED) {
        "create" => Some("The topic was created."),
        "alter" => Some("The topic was changed."),
        "delete" => Some("The topic was deleted."),
        "delete-group" => Some("The group was deleted."),
        "produce" => Some("The record was written."),
        "register" => Some("The schema is registered."),
        "registered-before" => Some("The subject had this schema already. Nothing has changed."),
        "reset" => Some("The offsets were reset."),
        _ => None,
    }
}

/// Renders a page's title, with links to its changes if those are allowed.
pub(crate) fn heading(visit: &Visit, title: &str, changes: &[(&str, String)]) -> Markup {
    html! {
        div.heading {
            h1 { (name(title)) }
            @if visit.may_write {
                div.actions { @for (label, url) in changes { a.button href=(url) { (label) } } }
            }
        }
    }
}

/// Renders links to the pages below `base`, each with its label and the rest of its path.
pub(crate) fn tabs(visit: &Visit, base: &str, pages: &[(&str, &str)]) -> Markup {
    let rest = visit.path.strip_prefix(base).unwrap_or_default();
    html! {
        nav.tabs aria-label="Sections" {
            @for (label, path) in pages {
                @let is_current = rest.starts_with(path) && rest.is_empty() == path.is_empty();
                a href={ (base) (path) } aria-current=[is_current.then_some("page")] { (label) }
            }
        }
    }
}

/// Renders some values of a result as large figures.
pub(crate) fn figures<R>(result: &R, columns: &[Column<R>]) -> Markup {
    html! {
        dl.figures {
            @for (_, label, cell) in columns { div { dt { (label) } dd { (cell(result)) } } }
        }
    }
}

pub(crate) fn warnings<'a>(
    visit: &Visit,
    warnings: impl IntoIterator<Item = &'a Advice>,
) -> Markup {
    html! { @for warning in warnings { p.box.warning { (advice(visit, warning)) } } }
}

/// Renders the text that stands in for missing content.
pub(crate) fn empty(text: &'static str) -> Markup {
    html! { p.empty { (sentence(text)) } }
}
