//! Maps a path to its page, and applies the settings that switch pages off.

use axum::{http::StatusCode, response::Response};
use maud::Markup;
use tidelog_admin::{advice, advice::suggest};

use crate::{
    page::{PageError, PageResult, redirect},
    pages::{
        cluster, group_delete, group_reset, groups, node, overview, produce, records, schema_form,
        schemas, topic_changes, topics,
    },
    urls,
    visit::Visit,
};

pub(crate) async fn respond(visit: &Visit) -> Response {
    let segments = urls::segments(&visit.path);
    let path = Vec::from_iter(segments.iter().map(String::as_str));
    let result = match path[..] {
        ["new-topic"]
        | ["topics", _, "alter" | "delete" | "produce"]
        | ["groups", _, "reset" | "delete"] => change(visit, &path).await,
        ["new-schema"] => submit_schema(visit, None).await,
        ["schemas", subject, "new-version"] => submit_schema(visit, Some(subject)).await,
        _ if visit.form.is_some() => Err(PageError::wrong_method()),
        ["topics", topic, "records", ref rest @ ..] => read_records(visit, topic, rest).await,
        _ => view(visit, &path).await,
    };
    result.unwrap_or_else(|error| error.respond_with(visit, Markup::default()))
}

async fn view(visit: &Visit, path: &[&str]) -> PageResult {
    let _permit = visit.limits.pages.acquire().await;
    match path {
        [] => overview::page(visit).await,
        ["topics"] => topics::list(visit).await,
        ["topics", topic] => topics::partitions(visit, topic).await,
        ["topics", topic, "settings"] => topics::settings(visit, topic).await,
        ["topics", topic, "schemas"] => {
            redirect(visit, &urls::with_query(&urls::page("schemas"), [("topic", *topic)]))
        }
        ["groups"] => groups::list(visit).await,
        ["groups", group] => groups::group(visit, group).await,
        ["schemas", ..] if !visit.may_read_records => Err(hidden(visit, "schemas")),
        ["schemas"] => schemas::list(visit).await,
        ["schemas", subject] => schemas::subject(visit, subject).await,
        ["cluster"] => cluster::quorum_and_moves(visit).await,
        ["cluster", "clients"] => cluster::clients(visit).await,
        ["cluster", "transactions"] => cluster::transactions(visit).await,
        ["cluster", "access"] => cluster::users_and_acls(visit).await,
        ["cluster", "load"] => cluster::load(visit).await,
        ["cluster", "nodes", id] => {
            node::page(visit, id.parse().map_err(|_| no_such_page())?).await
        }
        ["login"] if visit.user.can_log_in && visit.user.name.is_none() => {
            let tip = "reload the page, and enter the name and the password of a Kafka user";
            Err(PageError::new(StatusCode::UNAUTHORIZED, "you have not logged in", tip))
        }
        ["login"] => redirect(visit, urls::HOME),
        _ => Err(no_such_page()),
    }
}

async fn read_records(visit: &Visit, topic: &str, rest: &[&str]) -> PageResult {
    if !visit.may_read_records {
        return Err(hidden(visit, "records"));
    }
    match rest {
        [] => records::list(visit, topic).await,
        ["download"] => records::download(visit, topic).await,
        [partition, offset] => match (partition.parse(), offset.parse()) {
            (Ok(partition), Ok(offset)) => records::one(visit, topic, partition, offset).await,
            _ => Err(no_such_page()),
        },
        _ => Err(no_such_page()),
    }
}

/// A check changes nothing, so the form itself requires `console.write` for a registration.
async fn submit_schema(visit: &Visit, subject: Option<&str>) -> PageResult {
    if !visit.may_read_records {
        return Err(hidden(visit, "schemas"));
    }
    let _permit = visit.limits.pages.acquire().await;
    schema_form::page(visit, subject).await
}

async fn change(visit: &Visit, path: &[&str]) -> PageResult {
    visit.require_writable()?;
    let _permit = visit.limits.pages.acquire().await;
    match path {
        ["new-topic"] => topic_changes::create(visit).await,
        [_, topic, "alter"] => topic_changes::alter(visit, topic).await,
        ["topics", topic, "delete"] => topic_changes::delete(visit, topic).await,
        [_, topic, "produce"] => produce::page(visit, topic).await,
        ["groups", group, "delete"] => group_delete::page(visit, group).await,
        [_, group, "reset"] => group_reset::page(visit, group).await,
        _ => Err(no_such_page()),
    }
}

fn hidden(visit: &Visit, what: &str) -> PageError {
    let message = format!(
        "{what} are hidden: other machines may reach this port, and \
             console.records.anonymous is off"
    );
    let tip = match visit.user.can_log_in {
        true => advice!["log in, or start the node with `console.records.anonymous=true`"],
        false => advice![
            "start the node with `console.records.anonymous=true`, or with \
             `TIDELOG_CONSOLE_RECORDS_ANONYMOUS=true` in its environment. ",
            suggest("consume TOPIC"),
            " prints records too"
        ],
    };
    PageError::new(StatusCode::FORBIDDEN, message, tip)
}

fn no_such_page() -> PageError {
    PageError::new(StatusCode::NOT_FOUND, "there is no such page", "choose a page from the menu")
}
