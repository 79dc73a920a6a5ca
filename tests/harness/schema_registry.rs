//! A schema registry on loopback that serves fixed schemas, and counts its requests.

use std::{
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use serde_json::{Value, json};

/// A registry that runs until the test process ends.
pub struct SchemaRegistry {
    /// Its URL.
    pub url: String,
    requests: Arc<AtomicUsize>,
}

impl SchemaRegistry {
    /// Serves these types and schemas, with the ids from 1 on.
    #[must_use]
    pub fn start(schemas: &[(&str, &str)]) -> SchemaRegistry {
        let schemas = (1..).zip(schemas).map(|(id, (kind, text))| {
            (format!("/schemas/ids/{id}"), json!({ "schemaType": kind, "schema": text }))
        });
        SchemaRegistry::serve(schemas.collect())
    }

    /// Serves Avro schemas, with the ids from 1 on, as the only version of their subjects.
    #[must_use]
    pub fn with_subjects(schemas: &[(&str, &str)]) -> SchemaRegistry {
        let responses = (1..).zip(schemas).flat_map(|(id, (subject, text))| {
            let versions = ["1", "latest"].map(|it| format!("/subjects/{subject}/versions/{it}"));
            let body = json!({ "id": id, "version": 1, "schema": text });
            let paths = versions.into_iter().chain([format!("/schemas/ids/{id}")]);
            paths.map(move |path| (path, body.clone()))
        });
        SchemaRegistry::serve(responses.collect())
    }

    /// Responds with the first body whose path is the requested one, with or without its query.
    #[must_use]
    pub fn serve(responses: Vec<(String, Value)>) -> SchemaRegistry {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a bound socket"));
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&requests);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let head = read_request(&socket);
                let target = head.split(' ').nth(1).unwrap_or_default();
                let path = target.split('?').next().unwrap_or_default();
                let found = responses.iter().find(|it| it.0 == target || it.0 == path);
                let code = match path.split('/').nth(1) {
                    Some("schemas") => 40_403,
                    Some("subjects") => 40_401,
                    _ => 404,
                };
                let missing = json!({ "error_code": code });
                let (status, body) = found.map_or((404, &missing), |(_, body)| (200, body));
                counted.fetch_add(1, Ordering::SeqCst);
                // The client may have gone.
                let _ = write!(&socket, "HTTP/1.0 {status} X\r\nconnection: close\r\n\r\n{body}");
            }
        });
        SchemaRegistry { url, requests }
    }

    /// Returns the number of requests so far.
    #[must_use]
    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Returns the request line. Reads the body too, because unread bytes would reset the connection.
fn read_request(socket: &TcpStream) -> String {
    let mut input = BufReader::new(socket);
    let lines = (&mut input).lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
    let length = head.iter().find_map(|it| it.strip_prefix("content-length: ")?.parse().ok());
    let _ = input.read_exact(&mut vec![0; length.unwrap_or(0)]);
    head.into_iter().next().unwrap_or_default()
}
