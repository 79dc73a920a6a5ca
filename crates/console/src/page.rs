//! Turns a page, a finished change or an error into a response, as HTML or as JSON.

use std::fmt::Display;

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{Html, IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use serde_json::{Value, json};
use tidelog_admin::session::{Exit, Failure, format_json};

use crate::{
    html::{
        layout,
        text::{headline, sentence},
    },
    visit::{Format, Visit},
};

pub(crate) type PageResult = Result<Response, PageError>;

/// Renders a page's content from its data.
pub(crate) type View = fn(&Visit, &Value) -> Markup;

/// Whether the browser keeps reloading a page's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    Live,
    Never,
}

/// Responds with the data, or with its view.
pub(crate) fn show(
    visit: &Visit,
    title: &str,
    refresh: Refresh,
    data: &Value,
    view: View,
) -> PageResult {
    Ok(match visit.query.format() {
        Format::Json => json_response(data),
        Format::Html | Format::Events => {
            Html(layout::document(Some(visit), title, refresh, view(visit, data))).into_response()
        }
    })
}

/// Sends the browser on after a change, so that reloading the page doesn't repeat it.
pub(crate) fn redirect(visit: &Visit, url: &str) -> PageResult {
    Ok(match visit.query.format() {
        Format::Json => json_response(&json!({ "location": url })),
        Format::Html | Format::Events => Redirect::to(url).into_response(),
    })
}

fn json_response(data: &Value) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], format_json(data)).into_response()
}

/// The reason why a page or a change has failed, and what the user should do.
#[derive(Debug, Clone)]
pub(crate) struct PageError {
    pub status: StatusCode,
    message: String,
    tip: String,
}

impl PageError {
    pub fn new(status: StatusCode, message: impl Into<String>, tip: &str) -> PageError {
        PageError { status, message: message.into(), tip: tip.to_owned() }
    }

    pub fn invalid(field: &str, why: impl Display) -> PageError {
        PageError::new(StatusCode::BAD_REQUEST, format!("{field}: {why}"), "")
    }

    pub fn busy(message: impl Into<String>) -> PageError {
        PageError::new(StatusCode::TOO_MANY_REQUESTS, message, "try again, or use another node")
    }

    pub fn wrong_method() -> PageError {
        let tip = "pages take GET, and forms take POST";
        PageError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "this page doesn't accept that HTTP method",
            tip,
        )
    }

    /// Adds advice for the case that the cluster was not available.
    pub fn if_unavailable(mut self, advice: &str) -> PageError {
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            self.tip = format!("{}. {advice}", self.tip);
        }
        self
    }

    pub fn to_json(&self) -> Value {
        json!({ "message": self.message, "tip": self.tip })
    }

    /// Responds with an error page. `visit` is `None` if the request was not admitted.
    pub fn respond(&self, format: Format, visit: Option<&Visit>) -> Response {
        let (title, refresh) = match self.status {
            StatusCode::UNAUTHORIZED => ("Log in", Refresh::Never),
            StatusCode::FORBIDDEN => ("Not allowed", Refresh::Never),
            StatusCode::NOT_FOUND => ("Not found", Refresh::Never),
            StatusCode::SERVICE_UNAVAILABLE => ("Not available", Refresh::Live),
            _ => ("The request has failed", Refresh::Never),
        };
        let content = html! { h1 { (title) } (error_box(&self.to_json())) };
        let mut response = match format {
            Format::Json => json_response(&json!({ "error": self.to_json() })),
            _ => Html(layout::document(visit, title, refresh, content)).into_response(),
        };
        *response.status_mut() = self.status;
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"tidelog\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }

    /// Responds with a page that has this error in its data, such as a form with the user's input.
    pub fn within(&self, visit: &Visit, title: &str, mut data: Value, view: View) -> PageResult {
        data["error"] = self.to_json();
        Ok((self.status, show(visit, title, Refresh::Never, &data, view)?).into_response())
    }
}

impl From<Failure> for PageError {
    fn from(failure: Failure) -> PageError {
        let Failure::Message { exit, message, tip } = failure else {
            return PageError::new(StatusCode::INTERNAL_SERVER_ERROR, "the query has failed", "");
        };
        let (status, default_tip) = match exit {
            Exit::Refused => (StatusCode::FORBIDDEN, ""),
            Exit::NotFound => {
                (StatusCode::NOT_FOUND, "check the spelling, or choose from the list")
            }
            Exit::Failed | Exit::Usage => (StatusCode::BAD_REQUEST, ""),
            Exit::Unavailable | Exit::Retriable | Exit::Unhealthy | Exit::Interrupted => {
                (StatusCode::SERVICE_UNAVAILABLE, "the overview names the nodes that are down")
            }
        };
        PageError::new(status, message, tip.as_deref().unwrap_or(default_tip))
    }
}

/// Returns the data of one section, or an `error` in its place, so that the others are still shown.
pub(crate) fn or_error(section: Result<Value, Failure>) -> Value {
    section.unwrap_or_else(|failure| json!({ "error": PageError::from(failure).to_json() }))
}

/// Renders the JSON of a [`PageError`]. Renders nothing for null.
pub(crate) fn error_box(error: &Value) -> Markup {
    html! {
        @if !error.is_null() {
            div.box.problem role="alert" {
                p { (headline(&error["message"])) }
                @if error["tip"] != "" { p { (sentence(&error["tip"])) } }
            }
        }
    }
}
