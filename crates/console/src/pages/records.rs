//! A topic's records: the newest, from a position, a search, a live tail, or a single one.

use std::{convert::Infallible, time::Duration};

use axum::{
    http::{StatusCode, header},
    response::{IntoResponse as _, Response, Sse, sse::Event},
};
use futures_util::stream;
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    offset_argument::{self, Position},
    offset_lookup::Isolation,
    rights::Rights,
    text::count,
};
use tidelog_records::{Filter, Format as RecordFormat, Formats};
use tokio::{sync::mpsc, task::spawn_local};

use super::{
    record_rows,
    record_schemas::{self, RecordSchema},
    topics::header,
};
use crate::{
    html::{
        cell::Unit,
        inputs::{checkbox, input, select},
        layout,
    },
    page::{PageError, PageResult, Refresh, Section, error_box, show},
    records::{
        download,
        results::{ScanResults, ScanState},
        scan::{Scan, ScanKind, ScanRequest},
    },
    urls,
    visit::{Format, Visit},
};

/// How long a scan runs before its page is sent, and between two updates of that page.
const UPDATE_INTERVAL: Duration = Duration::from_millis(400);
/// Below a longer list, the link to the next page is repeated.
const RECORDS_ON_SCREEN: u64 = 15;

#[derive(Serialize)]
struct RecordsPage<'a> {
    topic: &'a str,
    /// The results, or the reason why the scan hasn't begun.
    #[serde(flatten)]
    scan: Section<ScanResults>,
    #[serde(skip)]
    rights: Rights,
}

#[derive(Serialize)]
struct RecordPage<'a> {
    topic: &'a str,
    #[serde(flatten)]
    results: ScanResults,
    schemas: Vec<RecordSchema>,
    #[serde(skip)]
    rights: Rights,
}

pub(crate) async fn list(visit: &Visit, topic: &str) -> PageResult {
    let mut opened = async { Scan::open(visit, request_of(visit, topic)?).await }.await;
    match (&mut opened, visit.query.format()) {
        (_, Format::Events) => return Ok(events(visit.clone(), topic.to_owned(), opened)),
        (Ok(scan), Format::Json) => scan.finish().await,
        (Ok(scan), Format::Html) if !visit.query.is_on("tail") => {
            scan.run_for(UPDATE_INTERVAL).await;
        }
        _ => {}
    }
    let advice = "Choose one of the available partitions to read its records";
    let results = opened.map(|scan| scan.results(visit));
    let scan = Section::of(visit, results.map_err(|error| error.if_unavailable(advice)));
    let status = match &scan {
        Section::Shown(ScanResults { error: Some(error), .. }) | Section::Failed { error } => {
            error.status
        }
        Section::Shown(_) => StatusCode::OK,
    };
    let page = RecordsPage { topic, scan, rights: rights(visit, topic).await };
    Ok((status, show(visit, topic, Refresh::Never, &page, list_view)?).into_response())
}

/// Records can be shown even if this request fails.
async fn rights(visit: &Visit, topic: &str) -> Rights {
    let Ok(session) = visit.session().await else { return Rights::UNKNOWN };
    session.topic_rights(topic).await.unwrap_or(Rights::UNKNOWN)
}

pub(crate) async fn one(visit: &Visit, topic: &str, partition: i32, offset: i64) -> PageResult {
    let request = ScanRequest {
        topic,
        partition: Some(partition),
        kind: ScanKind::Single(offset),
        search: "",
        formats: formats_of(visit)?,
        isolation: Isolation::ReadUncommitted,
        cursor: None,
    };
    let mut scan = Scan::open(visit, request).await?;
    scan.finish().await;
    let mut results = scan.results(visit);
    results.error.take().map_or(Ok(()), Err)?;
    if results.state != ScanState::Finished {
        return Err(PageError::busy("reading the record timed out"));
    }
    if results.records.is_empty() && results.notes.is_empty() {
        let message = format!("found no record at offset {offset} of {topic}-{partition}");
        let tip = "it may be deleted, compacted, not yet written, or a transaction marker";
        return Err(PageError::new(StatusCode::NOT_FOUND, message, tip));
    }
    let schemas = match results.records.first() {
        Some(record) => record_schemas::fetch(visit, topic, record).await,
        None => Vec::new(),
    };
    let page = RecordPage { topic, results, schemas, rights: rights(visit, topic).await };
    show(visit, topic, Refresh::Never, &page, |visit, page| {
        let RecordPage { topic, results, schemas, rights } = page;
        html! {
            (header(visit, topic, *rights))
            (layout::warnings(visit, &results.notes))
            section.card {
                div.heading { h2 { "1 record" } (download_link(visit, topic, results)) }
                (record_rows::single(visit, topic, &results.records))
            }
            @for schema in schemas { (record_schemas::view(visit, schema)) }
        }
    })
}

pub(crate) async fn download(visit: &Visit, topic: &str) -> PageResult {
    let wanted = visit.query.read("records", urls::parse_offsets)?.unwrap_or_default();
    let body = download::start(visit, topic, wanted, formats_of(visit)?).await?;
    // The topic exists, so its name needs no escaping.
    let attachment = format!("attachment; filename=\"{topic}.jsonl\"");
    let media_type = "application/jsonl".to_owned();
    Ok(([(header::CONTENT_TYPE, media_type), (header::CONTENT_DISPOSITION, attachment)], body)
        .into_response())
}

fn formats_of(visit: &Visit) -> Result<Formats, PageError> {
    let read = |name| visit.query.read(name, str::parse).map(Option::unwrap_or_default);
    Ok(Formats { key: read("key_format")?, value: read("value_format")? })
}

fn request_of<'a>(visit: &'a Visit, topic: &'a str) -> Result<ScanRequest<'a>, PageError> {
    let (query, search) = (&visit.query, visit.query.get("search"));
    let cursor = query.read("cursor", urls::parse_offsets)?;
    let kind = match query.read("from", offset_argument::parse)? {
        _ if query.is_on("tail") => ScanKind::Tail,
        None if search.is_empty() => ScanKind::Newest,
        from => ScanKind::From(from.unwrap_or(Position::Start)),
    };
    let isolation = match query.is_on("uncommitted") {
        true => Isolation::ReadUncommitted,
        false => Isolation::ReadCommitted,
    };
    Ok(ScanRequest {
        topic,
        partition: query.partition()?,
        kind,
        search,
        formats: formats_of(visit)?,
        isolation,
        cursor,
    })
}

/// Streams the results as HTML whenever they change, until the scan ends or the browser leaves.
fn events(visit: Visit, topic: String, opened: Result<Scan, PageError>) -> Response {
    let (updates, mut queue) = mpsc::channel::<Result<Event, Infallible>>(1);
    spawn_local(async move {
        let send = |html: Markup| updates.send(Ok(Event::default().data(html.0)));
        let run = async {
            let mut scan = match opened {
                Ok(scan) => scan,
                Err(error) => return send(html! { div { (error_box(&visit, &error)) } }).await,
            };
            let mut sent = String::new();
            loop {
                scan.run_for(UPDATE_INTERVAL).await;
                let found = scan.results(&visit);
                let shown = results(&visit, &topic, &found);
                if shown.0 == sent {
                    // Proxies close a silent connection.
                    updates.send(Ok(Event::DEFAULT_KEEP_ALIVE)).await?;
                } else {
                    sent.clone_from(&shown.0);
                    send(shown).await?;
                }
                if found.state != ScanState::Running {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            _ = run => {}
            () = updates.closed() => {}
        }
    });
    let events = Sse::new(stream::poll_fn(move |context| queue.poll_recv(context)));
    ([("x-accel-buffering", "no"), ("cache-control", "no-store")], events).into_response()
}

fn list_view(visit: &Visit, page: &RecordsPage) -> Markup {
    let query = &visit.query;
    // A tail begins where this page has found the end, so that it misses nothing.
    let cursor = match page.scan.shown() {
        Some(results) if query.is_on("tail") => results.cursor.as_deref().unwrap_or_default(),
        _ => query.get("cursor"),
    };
    let events = visit.url_with(&[("format", "events"), ("cursor", cursor)]);
    let formats = RecordFormat::ALL.map(|(name, _)| name);
    html! {
        (header(visit, page.topic, page.rights))
        form.query action=(visit.path) role="search" {
            (input(query, "search", "Search", "any text, or value.status=paid"))
            (input(query, "from", "From", "start, an offset, -1h, 2026-12-22T12:00"))
            (input(query, "partition", "Partition", "all"))
            (select(query, "key_format", "Keys", &formats))
            (select(query, "value_format", "Values", &formats))
            div.actions { button.primary { "Show" } button name="tail" value="1" { "Live tail" } }
            (checkbox(query, "uncommitted", "Include open and aborted transactions"))
        }
        div #scan data-events=(events) {
            @match &page.scan {
                Section::Shown(found) => (results(visit, page.topic, found)),
                Section::Failed { error } => div { (error_box(visit, error)) },
            }
        }
    }
}

/// Renders what a running scan keeps replacing. The script shows `.streaming` in place of `.idle`.
fn results(visit: &Visit, topic: &str, results: &ScanResults) -> Markup {
    use ScanState::{ByteLimit, Failed, Finished, Running, TimeLimit};
    let state = results.state;
    let search = visit.query.get("search");
    let is_tail = visit.query.is_on("tail");
    let found = results.records.len() as u64;
    let summary = match state {
        Finished if results.is_newest => count(found, "record") + ", newest first",
        Finished => count(found, if search.is_empty() { "record" } else { "matching record" }),
        ByteLimit => "The scan stopped at its byte limit".to_owned(),
        TimeLimit => "The scan stopped at its time limit".to_owned(),
        Running | Failed => "Stopped".to_owned(),
    };
    let nothing = match (state, search) {
        _ if is_tail => "no new record yet. The latest 50 appear here as they arrive",
        (Finished, "") => "no record here. Enter `start` in the From field, or produce a record",
        (Finished, _) => "no record matches. The search is case-sensitive",
        _ => "nothing found so far",
    };
    let is_deleted = results.error.as_ref().is_some_and(|it| it.status == StatusCode::NOT_FOUND);
    let cursor = results.cursor.as_deref().filter(|_| !is_deleted);
    let next = cursor.map(|cursor| visit.url_with(&[("cursor", cursor)]));
    let next_label = match state {
        Finished if results.is_newest => "Older records",
        Finished => "Next page",
        _ => "Continue",
    };
    let next = html! { @if let Some(url) = next { a.button.idle href=(url) { (next_label) } } };
    html! {
        section.card data-state=(state.name()) {
            div.heading {
                h2 aria-live="polite" {
                    span.idle { (summary) }
                    span.streaming { @if is_tail { "Live tail" } @else { "Searching" } }
                }
                div.actions {
                    @if let Some(progress) = results.progress {
                        progress.streaming value=(progress) aria-label="Progress" {}
                    }
                    span.soft {
                        (Unit::Count.of(results.read_records)) " scanned · "
                        (Unit::Bytes.of(results.read_bytes))
                    }
                    button.streaming #stop type="button" { "Stop" }
                    (download_link(visit, topic, results))
                    (next)
                }
            }
            @if let Some(error) = &results.error { (error_box(visit, error)) }
            (layout::warnings(visit, &results.notes))
            @if found == 0 && results.error.is_none() { (layout::empty(nothing)) }
            (record_rows::list(visit, topic, &results.records, Filter::new(search).highlighted()))
            @if found > RECORDS_ON_SCREEN && results.cursor.is_some() { div.pager.idle { (next) } }
        }
    }
}

/// Renders the link that downloads exactly the shown records, if there are any.
fn download_link(visit: &Visit, topic: &str, results: &ScanResults) -> Markup {
    let shown = urls::encode_offsets(results.records.iter().map(|it| (it.partition, it.offset)));
    let path = urls::topic(topic) + "/records/download";
    let url = record_rows::with_formats(visit, &path, &shown);
    html! { @if !shown.is_empty() { a.button href=(url) title="As JSON lines" { "Download" } } }
}
