//! Requests the pages of a node's web console with `curl`.

use serde_json::Value;

use crate::{
    external_programs::{on_path, run},
    node::Node,
};

/// One user of one node's console.
pub struct Console {
    origin: String,
    arguments: Vec<String>,
}

impl Console {
    /// Passes these arguments to every `curl`, such as `-u name:password`.
    #[must_use]
    pub fn of(node: &Node, arguments: &[&str]) -> Console {
        let origin = format!("http://127.0.0.1:{}", node.admin_port());
        Console { origin, arguments: arguments.iter().map(ToString::to_string).collect() }
    }

    /// Returns the status and the body of a page below `/console/`.
    #[must_use]
    pub fn get(&self, page: &str) -> (u16, String) {
        self.request(page, &[])
    }

    /// Returns a page's data, whatever its status.
    #[must_use]
    pub fn json(&self, page: &str) -> Value {
        let (_, body) = self.request(page, &["--get", "--data", "format=json"]);
        serde_json::from_str(&body).unwrap_or_else(|error| panic!("{page}: {error}: {body}"))
    }

    /// Submits a form as the console's own pages do.
    #[must_use]
    pub fn post(&self, page: &str, form: &str) -> (u16, String) {
        self.request(page, &["--data", form, "--header", &format!("Origin: {}", self.origin)])
    }

    fn request(&self, page: &str, arguments: &[&str]) -> (u16, String) {
        let mut curl = on_path("curl");
        curl.args(["--silent", "--noproxy", "*", "--write-out", "%{http_code}"]);
        curl.args(&self.arguments).args(arguments).arg(format!("{}/console/{page}", self.origin));
        let mut body = run(curl, "");
        (body.split_off(body.len() - 3).parse().expect("a status"), body)
    }
}

/// Returns the value at a JSON pointer in each item of an array.
#[must_use]
pub fn column(rows: &Value, pointer: &str) -> Vec<Value> {
    let rows = rows.as_array().into_iter().flatten();
    rows.map(|row| row.pointer(pointer).cloned().unwrap_or_default()).collect()
}
