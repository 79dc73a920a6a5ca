//! A schema registry on loopback that serves fixed schemas, and counts its requests.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
};

use serde_json::json;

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
        let bodies =
            schemas.iter().map(|(kind, text)| json!({ "schemaType": kind, "schema": text }));
        let bodies = Vec::from_iter(bodies.map(|body| body.to_string()));
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("a bound socket"));
        let requests = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&requests);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let lines = BufReader::new(&socket).lines().map_while(Result::ok);
                let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
                let is_requested = |id: usize| head.starts_with(&format!("GET /schemas/ids/{id} "));
                let found = (1..).zip(&bodies).find(|(id, _)| is_requested(*id));
                let (status, body) = found.map_or((404, "{}"), |(_, body)| (200, body));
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
